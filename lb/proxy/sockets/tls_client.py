"""Opens a TLS connection to a backend."""

# Not compiled: it has a coroutine.

import asyncio
import ssl
from collections.abc import Awaitable, Callable

from lb.net.tls import alert_name_from_error
from lb.proxy.sockets.tls import AppProtocol, TlsTransport
from lb.proxy.sockets.tls_errors import TlsError, format_tls_error


class _HandshakeWaiter:
    """Resolves a future with the handshake result of an outgoing connection."""

    __slots__ = ("_future",)

    def __init__(self, future: asyncio.Future[None]) -> None:
        self._future = future

    def on_handshake_data(self, data: bytes) -> None:
        pass

    def on_handshake_done(self, transport: TlsTransport) -> None:
        if not self._future.done():
            self._future.set_result(None)

    def on_handshake_failed(self, transport: TlsTransport, error: Exception | None) -> bytes:
        if not self._future.done():
            failure = TlsError(format_tls_error(error))
            failure.alert = alert_name_from_error(error)
            self._future.set_exception(failure)
        return b""


async def connect_tls[A: AppProtocol](
    connect: Callable[[Callable[[], TlsTransport]], Awaitable[object]],
    app_factory: Callable[[], A],
    context: ssl.SSLContext,
    name: str,
    preface: bytes = b"",
    session: ssl.SSLSession | None = None,
) -> tuple[asyncio.Transport, A]:
    """
    Open a TLS client connection, and return its transport and application protocol.

    Args:
        connect: Opens the socket, given a protocol factory.
        app_factory: Creates the application protocol.
        name: The server name to send in SNI and to verify.
        preface: Plaintext to send before the handshake.
        session: A session to resume.

    Raises:
        TlsError: The handshake failed.
    """
    handshake: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    app = app_factory()
    transport = TlsTransport(
        context, app, _HandshakeWaiter(handshake), server=False, name=name, preface=preface, session=session
    )
    try:
        await connect(lambda: transport)
        await handshake
    except asyncio.CancelledError:
        transport.abort()
        raise
    finally:
        if handshake.done() and not handshake.cancelled():
            handshake.exception()  # Mark it as retrieved: it was raised, or connecting failed.
        del app_factory, handshake  # Break the cycle through an exception's traceback.
    return transport.as_transport(), app
