"""A script's response must not wait for a client that has used up its share of the buffers."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from harness.waiting import async_until
from lb.fastcgi.responses import parse_cgi_head
from lb.http.reply import Reply
from lb.http1.framing import ContentLengthReader
from lb.proxy.bodies.buffer_store import PENDING_WRITE_MAX, BufferBudget, ByteCounts
from lb.proxy.exchanges import buffer

pytestmark = pytest.mark.pure_only("replaces a constant and the request of a compiled module")

DISK_BYTES = 8 * PENDING_WRITE_MAX


def test_a_response_is_aborted_if_the_share_fills_while_it_waits_for_the_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(buffer, "OVER_SHARE_S_MAX", 0.0)
    replies: list[Reply] = []

    async def fill() -> None:
        loop = asyncio.get_running_loop()
        budget = BufferBudget(loop, 1)
        budget.limits = ByteCounts(0, DISK_BYTES)
        exchange: Any = SimpleNamespace(
            worker=SimpleNamespace(buffers=budget, loop=loop),
            client_info=SimpleNamespace(address="192.0.2.1"),
            script="index.php",
            request_complete=True,
            send_head=lambda *_: None,
            pause_source_of=lambda _: None,
            end_early=replies.append,
        )
        client: Any = SimpleNamespace(write_paused=True)
        limits: Any = SimpleNamespace(response=1, disk=DISK_BYTES)
        response = buffer.ResponseBufferFilter(exchange, client, limits)
        response.next_filter = exchange
        response.send_head(parse_cgi_head(b"Status: 200"), ContentLengthReader(DISK_BYTES), b"", 0.0)
        upload = buffer.create_buffer_store(exchange, limits, 1, lambda: None, replayable=True)

        response.send_data(bytes(PENDING_WRITE_MAX))
        upload.add(bytes(DISK_BYTES // 2))

        try:
            await async_until(lambda: bool(replies))
        finally:
            response.close()
            upload.close()
            await async_until(lambda: not budget.files)
            budget.close()

    asyncio.run(fill())

    assert [each.status for each in replies] == [503]
