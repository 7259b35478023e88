"""When an order keeps the HTTP-01 challenges away from a backend, and for how long."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from certificates.test_acme import NOW, ordered
from lb.certificates import reservations
from lb.certificates.order.order_messages import OrderRequest
from lb.certificates.order.order_process import CaRefusedError, RateLimitedError, TransientError
from lb.certificates.renewal import AcmeManager
from lb.certificates.reservations import ChallengeReservations, ReserveChallenges
from lb.config.sections.schema import Config

NAME = "a.example"
STANDALONE: Any = SimpleNamespace(ask_all=lambda _request, own, _seconds: own)


async def publish() -> None:
    """There are no workers to wait for."""


@pytest.mark.parametrize(
    ("host", "error", "expected"),
    [
        (NAME, CaRefusedError("no"), [False, True, True]),
        ("*.example", CaRefusedError("no"), [False, True, True]),
        ("b.example", CaRefusedError("no"), [False, False]),
        (NAME, TransientError("down"), [False, False]),
        (NAME, RateLimitedError("later", 60, ""), [False, False]),
    ],
)
async def test_only_the_first_refused_order_is_repeated_at_once(
    monkeypatch: pytest.MonkeyPatch, host: str, error: Exception, expected: list[bool]
) -> None:
    route = {"host": host, "path": "/.well-known/acme-challenge/", "respond": {"status": 200}}
    listener = {"address": ":1", "tls": ordered(Path("/acme"))}
    config = Config.model_validate({"listener": {"web": listener}, "route": {"challenge": route}})
    store: Any = SimpleNamespace(has_file_error=lambda _: True)
    history: list[tuple[str, ...]] = [()]
    reserving = ChallengeReservations(STANDALONE, history.append, publish)
    manager = AcmeManager(STANDALONE, store, lambda: config, lambda: True, lambda: NOW, reserving)
    was_reserved = []

    async def fail(*_: object) -> None:
        was_reserved.append(NAME in history[-1])
        raise error

    monkeypatch.setattr(manager.orders, "run", fail)
    for _ in range(2):
        with pytest.raises(type(error)):
            await manager._run_order_beside_backend(OrderRequest(NAME, "", config.acme.directory))
        manager._record_failure(NAME, config.acme.directory, error)
    assert (was_reserved, history[-1]) == (expected, ())


async def test_the_reservation_of_a_dead_member_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reservations, "RESERVED_MAX_S", 0.0)
    changes: asyncio.Queue[tuple[str, ...]] = asyncio.Queue()
    reserving = ChallengeReservations(STANDALONE, changes.put_nowait, publish)
    await reserving.apply(ReserveChallenges(NAME, reserved=True))
    assert [await changes.get(), await changes.get()] == [(NAME,), ()]
