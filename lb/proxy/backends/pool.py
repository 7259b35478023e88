"""
Base class of the HTTP/1.1 and HTTP/2 connection pools: connecting, TLS and settings.

Every `now` argument is monotonic time in seconds.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import random
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from time import monotonic
from typing import TYPE_CHECKING, Final, TypeVar

from lb.balance.retry import Failure
from lb.model import HTTPS, Upstream
from lb.proxy.backends.connection import ANY, Backend, Opening
from lb.proxy.backends.idle_estimator import IdleLimit
from lb.proxy.sockets import tls
from lb.proxy.sockets.deadlines import Deadlines
from lb.support.linux import is_own_lack

if TYPE_CHECKING:
    from lb.proxy.exchange_interface import RunningExchange

log = logging.getLogger(__name__)

CONNECTS_MAX: Final = 1024  # pending connections per endpoint
AGE_S: Final = 600.0
AGE_JITTER: Final = 0.2  # so that connections do not all expire together
WARN_AGAIN_S: Final = 60.0  # minimum interval between repeats of a warning


A = TypeVar("A", bound=tls.App)
_NO_POLICY: Final = Upstream("")  # placeholder until `configure` is called


class Awaited:
    """A request's pending wait for a connection. Setting `exchange` to None cancels the wait."""

    __slots__ = ("exchange",)

    def __init__(self, exchange: RunningExchange) -> None:
        self.exchange: RunningExchange | None = exchange


class Pool(ABC):
    """One worker's connections to one endpoint of an upstream."""

    def __init__(
        self,
        address: str,
        loop: asyncio.AbstractEventLoop,
        deadlines: Deadlines,
        rng: random.Random,
    ) -> None:
        self._address = address
        self._loop = loop
        self._deadlines = deadlines
        self._rng = rng
        self._closing = False
        self._limit = IdleLimit()
        self.wary_until = 0.0  # until then, avoid racing the backend's idle close: see `IdleLimit`
        self.send_proxy = ""  # the PROXY protocol version to send, or ""
        self._context: ssl.SSLContext | None = None
        self._name = ""
        self.by_host = False  # The SNI name comes from the request's Host header.
        self.particular = False  # A connection can be reused only for a matching `Opening`.
        self._session: ssl.SSLSession | None = None  # for TLS session resumption
        self._last_warning = ""
        self._next_warning_at = 0.0
        self.configure(_NO_POLICY)

    def configure(self, policy: Upstream) -> None:
        """Apply an upstream's timeouts and limits. This also reopens a closed pool."""
        self.connect_timeout = policy.timeouts.connect
        self.response_timeout = policy.timeouts.response_header
        self.stall_timeout = policy.timeouts.stall
        self._idle_max = policy.keepalive.idle_max
        self._idle_s = policy.keepalive.idle
        self._closing = False
        send_proxy = "" if policy.proxy_protocol == "off" else policy.proxy_protocol
        if send_proxy != self.send_proxy:
            self.send_proxy = send_proxy
            self._outdate()
        self.particular = bool(send_proxy) or self.by_host

    def secure(self, context: ssl.SSLContext, name: str, *, by_host: bool = False) -> None:
        """
        Use TLS with `context` and the SNI name `name`.

        If the settings have changed, existing connections are not reused. If `by_host` is set, the
        SNI name comes from the Host header, and `name` is the fallback if Host has no DNS name.
        """
        if context is not self._context or (name, by_host) != (self._name, self.by_host):
            self._context, self._name, self.by_host = context, name, by_host
            self.particular = bool(self.send_proxy) or by_host
            self._outdate()

    def _outdate(self) -> None:
        """Stop reusing the connections and TLS session that were made with the old settings."""
        self._session = None
        self.drop_idle()

    @property
    @abstractmethod
    def idle_count(self) -> int:
        """The number of idle connections."""

    @property
    @abstractmethod
    def busy_count(self) -> int:
        """The number of connections that are carrying a request."""

    # Called by `Exchange`.

    @abstractmethod
    def take(self, now: float) -> Backend | None:
        """Return a reusable connection or a new stream, or None if a connection must be made."""

    @abstractmethod
    def take_of(self, opening: Opening, now: float, *, calm: bool = False) -> Backend | None:
        """
        Return a reusable connection that was opened with `opening`, or None.

        The HTTP/2 pool ignores `opening` and `calm`.

        Args:
            opening: The PROXY header and SNI name that the connection must have used.
            now: Monotonic time, in seconds.
            calm: Skip connections that the backend may be about to close (RFC 9112 9.3.1). Set for
                requests that cannot be retried.
        """

    @abstractmethod
    def connect(self, exchange: RunningExchange, opening: Opening = ANY) -> Awaited | None:
        """Start connecting for `exchange`. Return None if `CONNECTS_MAX` are already pending."""

    # Called by the upstream.

    def close_idle(self) -> None:
        """Close idle connections, and close busy ones as soon as they become idle."""
        self._closing = True
        self.drop_idle()

    @abstractmethod
    def drop_idle(self) -> None:
        """Close all idle connections."""

    @abstractmethod
    def drop_unused(self) -> None:
        """Close the idle connections that have not been used since the previous call."""

    # Called by pending connections.

    def dial(
        self, make: Callable[[], A], opening: Opening
    ) -> asyncio.Task[tuple[asyncio.Transport, A]]:
        """Start connecting. `make` creates the protocol, which sends a non-TLS PROXY header."""
        loop, address = self._loop, self._address
        if address.startswith(HTTPS):
            return loop.create_task(self._dial_securely(make, opening))
        if address.startswith("unix:"):
            return loop.create_task(loop.create_unix_connection(make, address[5:]))  # type: ignore[type-var]
        host, _, port = address.rpartition(":")
        return loop.create_task(
            loop.create_connection(make, host.strip("[]"), int(port))  # type: ignore[type-var]
        )

    def _dial_securely(
        self, make: Callable[[], A], opening: Opening
    ) -> Coroutine[None, None, tuple[asyncio.Transport, A]]:
        assert self._context is not None, "internal error: backend TLS is not set up"
        host, _, port = self._address.removeprefix(HTTPS).rpartition(":")

        def connect(protocol: Callable[[], tls.TlsTransport]) -> Awaitable[object]:
            return self._loop.create_connection(  # type: ignore[type-var]
                protocol, host.strip("[]"), int(port)
            )

        name = opening.name or self._name
        return tls.dial(connect, make, self._context, name, opening.proxy_header, self._session)

    def blame(self, error: BaseException) -> Failure:
        """Classify a connection error. Log TLS errors and local resource shortages."""
        if isinstance(error, tls.TlsError):
            expected = "the name in the Host header" if self.by_host else self._name
            self._warn(f"{self._address} (expected: {expected})", in_words(error))
            return Failure.TLS
        ip = self._address.removeprefix(HTTPS).rpartition(":")[0].strip("[]")
        if isinstance(error, OSError) and is_own_lack(error, ip):
            self._warn(
                self._address, f"cannot open a connection from this instance: {in_words(error)}"
            )
            return Failure.LIMITED
        return Failure.REFUSED

    def _warn(self, whom: str, trouble: str) -> None:
        now = monotonic()
        # With `by_host`, the text includes names chosen by clients, which could flood the log.
        new = trouble != self._last_warning and not self.by_host
        if new or now >= self._next_warning_at:
            self._last_warning, self._next_warning_at = trouble, now + WARN_AGAIN_S
            log.warning("%s: %s", whom, trouble)

    def age(self) -> float:
        """Return the maximum lifetime of a new connection in seconds, with jitter."""
        return AGE_S * (1 + AGE_JITTER * (2 * self._rng.random() - 1))


def in_words(error: BaseException) -> str:
    """Describe a connection error, for logs and error responses."""
    if isinstance(error, tls.TlsError):
        return f"TLS handshake with the backend failed: {error}"
    if isinstance(error, ConnectionRefusedError):
        return "the backend refused the connection"
    if isinstance(error, socket.gaierror):
        return "the backend's hostname did not resolve to an address"
    if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
        return "all local ports to this backend are in use (net.ipv4.ip_local_port_range)"
    return f"cannot connect to the backend: {getattr(error, 'strerror', None) or error}"
