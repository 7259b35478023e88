"""
TLS, between a socket's transport and a connection that knows nothing of it.

`TlsTransport` is a protocol to the one and a transport to the other. It is ours, and not the
loop's, for what the loop's cannot do: send the alert of a handshake that failed, end our side
and read on, say how much is unsent, take what the kernel holds when a connection was reset,
and change what a handshake demands without a new listening socket.

Records are opened and sealed in the turn in which they come: nothing is queued here, so that
pausing, buffers and their bounds are those of the socket's transport.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, Final, Protocol, TypeVar

from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.unread import unread

RECORD_BYTES: Final = 16 * 1024  # what one record holds at most, and one read returns


class TlsError(OSError):
    """No handshake: the text says why, in words for an operator."""


class App(Protocol):
    """The connection inside, as asyncio has it."""

    def connection_made(self, transport: asyncio.Transport) -> None: ...

    def data_received(self, data: bytes) -> None: ...

    def eof_received(self) -> bool: ...

    def connection_lost(self, error: Exception | None) -> None: ...

    def pause_writing(self) -> None: ...

    def resume_writing(self) -> None: ...


class HandshakeObserver(Protocol):
    """Who cares how a handshake went."""

    def shaken(self, transport: TlsTransport) -> None:
        """Learn that it stands; the connection inside is told next."""
        ...

    def failed(self, transport: TlsTransport, error: Exception | None) -> bytes:
        """Learn that there is none, None if the peer just left; return octets to send yet."""
        ...


class TlsPhase(Enum):
    """Where a connection stands."""

    SHAKING = "shaking"  # hands
    OPEN = "open"
    CLOSED = "closed"  # by us or by them, or never opened


# Looked up once: see `backend_http1`.
_SHAKING, _OPEN, _CLOSED = TlsPhase.SHAKING, TlsPhase.OPEN, TlsPhase.CLOSED


class TlsTransport(asyncio.Transport):
    """One TLS connection. What stands inside is told of it once the handshake is done."""

    __slots__ = (
        "_app",
        "_end_sent",
        "_ended",
        "_error",
        "_incoming",
        "_observer",
        "_outgoing",
        "_phase",
        "_preface",
        "_raw",
        "_tls",
        "deadline",
        "subject",
    )

    def __init__(
        self,
        context: ssl.SSLContext,
        app: App,
        observer: HandshakeObserver,
        *,
        server: bool,
        name: str | None = None,
        preface: bytes = b"",
        session: ssl.SSLSession | None = None,
    ) -> None:
        """
        `name`: whom the other side must be, for a client. `preface` goes before the hello.
        `session`: of an earlier connection by the same context and name, to be resumed.
        """
        super().__init__()
        self._app = app
        self._observer = observer
        self._raw: asyncio.Transport = None  # type: ignore[assignment]  # until made
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server, name, session)
        self._phase = _SHAKING
        self._preface = preface
        self._end_sent = False  # we have sent close_notify
        self._ended = False  # theirs has come, or their FIN
        self._error: Exception | None = None
        self.deadline = NEVER  # of the handshake
        self.subject = b""  # of the certificate that they showed, if they had to

    # Called by the loop.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._raw = transport
        if self._preface:
            transport.write(self._preface)
        if not self._tls.server_side:
            self._shake()

    def data_received(self, data: bytes) -> None:
        self._incoming.write(data)
        if self._phase is _SHAKING:
            self._shake()
        if self._phase is _OPEN:
            self._read()

    def eof_received(self) -> bool:
        if self._phase is not _OPEN:
            return False
        if self._ended:
            return True  # The connection inside has known, and wanted to go on.
        if not self._tls.server_side:
            # Anybody on the way could have cut it there (RFC 9112 9.8).
            self._error = ConnectionResetError("the connection closed without a TLS close_notify")
            return False
        self._ended = True
        return self._app.eof_received()

    def connection_lost(self, error: Exception | None) -> None:
        if error is not None and self._phase is _OPEN:
            self.look()
        self._settle(error)
        self._phase = _CLOSED
        app = self._app
        del self._app, self._observer  # They name us: freed now, not once the collector comes.
        app.connection_lost(error or self._error)

    def pause_writing(self) -> None:
        if self._phase is _OPEN:
            self._app.pause_writing()

    def resume_writing(self) -> None:
        if self._phase is _OPEN:
            self._app.resume_writing()

    def on_deadline(self, now: float) -> None:
        self.deadline = NEVER
        self._settle(TimeoutError("the TLS handshake timed out"))
        self._raw.abort()

    # Called by the connection inside.

    def write(self, data: Any) -> None:
        if data and self._phase is _OPEN and not self._end_sent:
            try:
                self._tls.write(data)
            except ssl.SSLError as error:
                self._break(error)
            else:
                self._raw.write(self._outgoing.read())

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """End our side, and go on reading."""
        self._send_end()
        if not self._raw.is_closing():
            self._raw.write_eof()

    def close(self) -> None:
        self._send_end()
        self._phase = _CLOSED
        self._raw.close()

    def abort(self) -> None:
        if self._phase is _OPEN:
            self._phase = _CLOSED
        if self._raw is not None:
            self._raw.abort()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def pause_reading(self) -> None:
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._raw.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """`tls`: ourselves; all else is the socket's transport's to answer."""
        if name == "tls":
            return self
        return default if self._raw is None else self._raw.get_extra_info(name, default)

    def look(self) -> None:
        """Take in what has come and was not read yet: a ticket is nothing to the one inside."""
        for data in unread(self._raw):
            if self._phase is not _OPEN or not data:
                return
            self.data_received(data)

    def set_protocol(self, protocol: Any) -> None:
        """Have another one be the connection inside."""
        self._app = protocol

    @property
    def inside(self) -> App | None:
        """The connection inside; None before there is a socket."""
        return None if self._raw is None else self._app

    @property
    def context(self) -> ssl.SSLContext:
        """By which certificates, for a server the one that SNI led to."""
        return self._tls.context

    @property
    def protocol(self) -> str:
        """What both sides agreed to speak, by ALPN; "" if nothing."""
        return self._tls.selected_alpn_protocol() or ""

    @property
    def version(self) -> str:
        """As OpenSSL names it, `TLSv1.3`."""
        return self._tls.version() or ""

    @property
    def resumed(self) -> bool:
        """Whether the handshake was a short one."""
        return bool(self._tls.session_reused)

    @property
    def session(self) -> ssl.SSLSession | None:
        """What a later connection may resume; with TLS 1.3 it comes after the handshake."""
        return self._tls.session

    @property
    def certificate(self) -> Mapping[str, Any]:
        """What the other side showed and we checked; empty if nothing."""
        return self._tls.getpeercert() or {}

    # Within.

    def _shake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
            return
        except ssl.SSLError as error:
            self._flush()  # The alert, which says to the other side what we say to ours.
            self._settle(error)
            self._raw.close()
            return
        self._flush()
        self._phase = _OPEN
        self.deadline = NEVER
        self._observer.shaken(self)
        self._app.connection_made(self)

    def _settle(self, error: Exception | None) -> None:
        """The handshake has failed, if it was under way."""
        if self._phase is _SHAKING:
            self._phase = _CLOSED
            self.deadline = NEVER
            last = self._observer.failed(self, error)
            if last and not self._raw.is_closing():
                self._raw.write(last)

    def _read(self) -> None:
        """Take in what has come, and pass on what was in it."""
        pieces: list[bytes] = []
        ended, broken = self._open_records(pieces)
        if self._outgoing.pending:
            self._flush()  # An answer to a change of keys, or an alert.
        if pieces:
            self._app.data_received(pieces[0] if len(pieces) == 1 else b"".join(pieces))
        if broken is not None:
            self._break(broken)
        elif ended and not self._ended:
            self._ended = True
            if self._phase is _OPEN and not self._app.eof_received():
                self.close()

    def _open_records(self, pieces: list[bytes]) -> tuple[bool, ssl.SSLError | None]:
        """Open those that are whole; return whether close_notify was one, and what is wrong."""
        read, incoming = self._tls.read, self._incoming
        try:
            while piece := read(RECORD_BYTES):
                pieces.append(piece)
                if not incoming.pending and not self._tls.pending():
                    return False, None
        except ssl.SSLWantReadError:
            return False, None
        except ssl.SSLZeroReturnError:
            pass  # As a read says it once we have ended our side.
        except ssl.SSLError as error:
            return False, error
        return True, None

    def _send_end(self) -> None:
        if self._phase is _OPEN and not self._end_sent:
            self._end_sent = True
            with suppress(ssl.SSLError):  # Theirs has not come yet, and need not.
                self._tls.unwrap()
            self._flush()

    def _break(self, error: ssl.SSLError) -> None:
        """What came is no TLS any more: nothing after it can be trusted."""
        self._flush()
        self._error = ConnectionResetError(in_words(error))
        self._phase = _CLOSED
        self._raw.close()

    def _flush(self) -> None:
        data = self._outgoing.read()
        if data and not self._raw.is_closing():
            self._raw.write(data)


class _Dialled:
    """Waits for the handshake of a connection that we make."""

    __slots__ = ("_future",)

    def __init__(self, future: asyncio.Future[None]) -> None:
        self._future = future

    def shaken(self, transport: TlsTransport) -> None:
        if not self._future.done():
            self._future.set_result(None)

    def failed(self, transport: TlsTransport, error: Exception | None) -> bytes:
        if not self._future.done():
            self._future.set_exception(TlsError(in_words(error)))
        return b""


A = TypeVar("A", bound=App)


async def dial(
    connect: Callable[[Callable[[], TlsTransport]], Awaitable[object]],
    make: Callable[[], A],
    context: ssl.SSLContext,
    name: str,
    preface: bytes = b"",
    session: ssl.SSLSession | None = None,
) -> tuple[asyncio.Transport, A]:
    """
    Connect, and shake hands with whom `name` must be. TlsError where that fails.

    `connect` is the loop's way to make a connection, given what makes its protocol; `preface`
    is what to send before the handshake, `session` one to resume.
    """
    shaken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    app = make()
    transport = TlsTransport(
        context,
        app,
        _Dialled(shaken),
        server=False,
        name=name,
        preface=preface,
        session=session,
    )
    try:
        await connect(lambda: transport)
        await shaken
    except asyncio.CancelledError:
        transport.abort()
        raise
    finally:
        if shaken.done() and not shaken.cancelled():
            shaken.exception()  # Raised already, or the connection itself has failed.
        del make, shaken  # An error has this frame, and these lead to who has the error.
    return transport, app


def in_words(error: Exception | None) -> str:
    """Say what went wrong, without OpenSSL's file and line."""
    match error:
        case None:
            return "the connection was closed during the handshake"
        case ssl.SSLCertVerificationError():
            return f"certificate verification failed: {error.verify_message.rstrip('.')}"
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER"):
            return "the peer does not use TLS; you may need http:// instead of https://"
        case ssl.SSLError():
            return f"TLS: {(error.reason or str(error)).replace('_', ' ').lower()}"
        case _:
            return f"during the handshake: {error}"
