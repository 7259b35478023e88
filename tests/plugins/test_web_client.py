"""The HTTP client that plugins use to call other services."""

import asyncio
import importlib
import ssl

import pytest

from lb.plugin.web import Web

pytestmark = pytest.mark.core


def test_first_requests_load_the_ca_certificates_once(monkeypatch: pytest.MonkeyPatch) -> None:
    loads: list[ssl.SSLContext] = []

    async def count_loads(requests: int) -> int:
        loads.clear()
        web = Web(requests, 1.0)
        try:
            sessions = await asyncio.gather(*(web.session() for _ in range(requests)))
        finally:
            web.close()
        assert len(set(sessions)) == 1
        return len(loads)

    importlib.import_module("aiohttp")  # It loads the certificates for its own default context.
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda context, *_: loads.append(context))

    assert asyncio.run(count_loads(20)) == 1


def test_cancelled_request_does_not_fail_the_others() -> None:
    async def cancel_the_first() -> None:
        web = Web(2, 1.0)
        first, second = asyncio.create_task(web.session()), asyncio.create_task(web.session())
        await asyncio.sleep(0)  # Lets both tasks start.
        first.cancel()
        try:
            assert not (await second).closed
        finally:
            web.close()

    asyncio.run(cancel_the_first())
