"""A real HTTP server on the test's event loop, for plugins that make requests."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web

from lb.plugin import Plugin

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def serving(handler: Handler, tls: ssl.SSLContext | None = None) -> AsyncIterator[str]:
    """Serve on a free port and yield the URL without a trailing slash."""
    app = web.Application(client_max_size=64 * 1024 * 1024)
    app.router.add_route("*", "/{path:.*}", handler, expect_handler=_ignore_expectation)
    runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def _ignore_expectation(request: web.Request) -> None:
    """Leave a request with an Expect header to the handler, so that it can play a broken server."""


def stop_plugin(plugin: Plugin[Any]) -> None:
    """Stop a plugin and assert that it closes its connections immediately."""
    plugin.stop()
    client: Any = plugin
    session = client._http._session
    assert session is None or session.closed, "at once"


async def never_respond(request: web.Request) -> web.StreamResponse:
    await asyncio.Event().wait()
    raise AssertionError


async def respond_invalid(request: web.Request) -> web.StreamResponse:
    """Respond with invalid HTTP."""
    assert request.transport is not None
    request.transport.write(b"what?\r\n\r\n")
    request.transport.close()
    return web.Response()
