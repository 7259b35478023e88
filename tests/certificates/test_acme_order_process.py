"""The order process: reuse, concurrency, cancellation and crashes."""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from certificates.test_acme_invalid_responses import FaultyCa, RawResponse, faulty_ca, order_request
from harness.waiting import async_until
from lb.certificates.order import order_messages as msg
from lb.certificates.order import order_process
from lb.certificates.order.order_process import OrderProcess, TransientError
from lb.errors import OperatorError

__all__ = ["faulty_ca"]


@asynccontextmanager
async def process_with_stalled_order(
    ca: FaultyCa,
) -> AsyncIterator[tuple[OrderProcess, asyncio.Task[object]]]:
    """Yield a process, and an order of it that the CA does not respond to."""
    released, orders = threading.Event(), OrderProcess()

    def stall() -> RawResponse:
        del ca.overrides["/order"]
        released.wait(60)
        return 500, {}, b""

    ca.overrides["/order"] = stall
    stalled = asyncio.create_task(orders.run(order_request(ca)))
    try:
        await async_until(lambda: "/order" not in ca.overrides, 60, 0.01)
        yield orders, stalled
    finally:
        released.set()
        stalled.cancel()
        await asyncio.wait([stalled])
        await orders.close()


async def test_orders_pass_a_stalled_one_and_share_a_session(
    faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with process_with_stalled_order(faulty_ca) as (orders, stalled):
        process = orders._process
        for _ in range(2):
            assert isinstance(await orders.run(order_request(faulty_ca)), msg.Issued)
        assert faulty_ca.asked.count("/dir") == 2
        assert process is not None
        assert process is orders._process

        monkeypatch.setattr(order_process, "IDLE_S", 0.0)
        stalled.cancel()
        await async_until(lambda: process.returncode == 0, 30)


async def test_killed_process_fails_its_order_and_is_replaced(faulty_ca: FaultyCa) -> None:
    async with process_with_stalled_order(faulty_ca) as (orders, stalled):
        assert orders._process is not None
        orders._process.kill()

        with pytest.raises(OperatorError, match="process died"):
            await stalled
        await orders._process.wait()
        assert isinstance(await orders.run(order_request(faulty_ca)), msg.Issued)


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_failure_after_an_installation_asks_for_an_upgrade_and_is_retried_soon(
    faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_replaced: bool
) -> None:
    """The usual backoff would grow to a day, and would outlast the upgrade."""
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\nhead -c 1 > /dev/null\necho No module named order_server >&2\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    if is_replaced:
        monkeypatch.setattr(order_process, "build_id_on_disk", lambda: "other")
    orders = OrderProcess()

    with pytest.raises(OperatorError, match="process died") as raised:
        await orders.run(order_request(faulty_ca))
    await orders.close()

    assert isinstance(raised.value, TransientError) == ("lb upgrade" in raised.value.message) == is_replaced
