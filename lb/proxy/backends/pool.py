"""What the pools of all protocols share: how an endpoint is connected to, and by which terms."""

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
from lb.linux import is_own_lack
from lb.model import HTTPS, Upstream
from lb.proxy.backends.backend import ANY, Backend, Opening
from lb.proxy.backends.idle_limit import IdleLimit
from lb.proxy.sockets import tls
from lb.proxy.sockets.deadlines import Deadlines

if TYPE_CHECKING:
    from lb.proxy.running import RunningExchange

log = logging.getLogger(__name__)

CONNECTS_MAX: Final = 1024  # connections being made to one endpoint at a time
AGE_S: Final = 600.0
AGE_JITTER: Final = 0.2  # so that a fleet does not reconnect as one
WARN_AGAIN_S: Final = 60.0  # of the same trouble


A = TypeVar("A", bound=tls.App)
_NO_POLICY: Final = Upstream("")  # what a pool has for a policy until it is told one


class Awaited:
    """What an exchange waits for a connection by; it may lose interest."""

    __slots__ = ("exchange",)

    def __init__(self, exchange: RunningExchange) -> None:
        self.exchange: RunningExchange | None = exchange


class Pool(ABC):
    """Connections to one endpoint of one upstream, in one worker."""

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
        self.wary_until = 0.0  # of what its backend closes: see there
        self.send_proxy = ""  # the version of the PROXY header that connections begin with
        self._context: ssl.SSLContext | None = None
        self._name = ""
        self.by_host = False  # TLS asks for the site that the request is for
        self.particular = False  # not every connection will do for every request
        self._session: ssl.SSLSession | None = None  # by that context and name
        self._last_warning = ""
        self._next_warning_at = 0.0
        self.configure(_NO_POLICY)

    def configure(self, policy: Upstream) -> None:
        """Take on an upstream's timeouts and bounds; also puts a closed pool back to use."""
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
        Speak TLS, by this; what was agreed on by other terms carries nothing more.

        `by_host`: `name` is only for requests whose Host has none.
        """
        if context is not self._context or (name, by_host) != (self._name, self.by_host):
            self._context, self._name, self.by_host = context, name, by_host
            self.particular = bool(self.send_proxy) or by_host
            self._outdate()

    def _outdate(self) -> None:
        """Use no connection again that was made by other terms, and no session."""
        self._session = None
        self.drop_idle()

    @property
    @abstractmethod
    def idle_count(self) -> int:
        """Connections that nobody uses now."""

    @property
    @abstractmethod
    def busy_count(self) -> int:
        """Connections that carry an exchange now."""

    # Called by exchanges.

    @abstractmethod
    def take(self, now: float) -> Backend | None:
        """Lend what is there for an exchange, None if nothing is."""

    @abstractmethod
    def take_of(self, opening: Opening, now: float, *, calm: bool = False) -> Backend | None:
        """
        Lend what has rested, and began so.

        With a PROXY header it is one client's alone.
        `calm`: one that its backend will hardly close now.
        """

    @abstractmethod
    def connect(self, exchange: RunningExchange, opening: Opening = ANY) -> Awaited | None:
        """Begin to make a connection for `exchange`; None if too many wait for one."""

    # Called by the upstream.

    def close_idle(self) -> None:
        """Close what nobody uses, and from now on keep nothing."""
        self._closing = True
        self.drop_idle()

    @abstractmethod
    def drop_idle(self) -> None:
        """Close what nobody uses."""

    @abstractmethod
    def drop_unused(self) -> None:
        """Close what nobody has used since this was called before."""

    # Called by those being made.

    def dial(
        self, make: Callable[[], A], opening: Opening
    ) -> asyncio.Task[tuple[asyncio.Transport, A]]:
        """Begin to connect; `make` makes the protocol, sending the header if there is no TLS."""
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
        assert self._context is not None, "`secure` comes before the first connection"
        host, _, port = self._address.removeprefix(HTTPS).rpartition(":")

        def connect(protocol: Callable[[], tls.TlsTransport]) -> Awaitable[object]:
            return self._loop.create_connection(  # type: ignore[type-var]
                protocol, host.strip("[]"), int(port)
            )

        name = opening.name or self._name
        return tls.dial(connect, make, self._context, name, opening.proxy_header, self._session)

    def blame(self, error: BaseException) -> Failure:
        """Say whose fault it is that there is no connection; log what only an operator can mend."""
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
        new = trouble != self._last_warning and not self.by_host  # Clients' names are in its words.
        if new or now >= self._next_warning_at:
            self._last_warning, self._next_warning_at = trouble, now + WARN_AGAIN_S
            log.warning("%s: %s", whom, trouble)

    def age(self) -> float:
        """Return for how many seconds a new connection is to be used."""
        return AGE_S * (1 + AGE_JITTER * (2 * self._rng.random() - 1))


def in_words(error: BaseException) -> str:
    """Say why there is no connection."""
    if isinstance(error, tls.TlsError):
        return f"TLS handshake with the backend failed: {error}"
    if isinstance(error, ConnectionRefusedError):
        return "the backend refused the connection"
    if isinstance(error, socket.gaierror):
        return "the backend's hostname did not resolve to an address"
    if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
        return "all local ports to this backend are in use (net.ipv4.ip_local_port_range)"
    return f"cannot connect to the backend: {getattr(error, 'strerror', None) or error}"
