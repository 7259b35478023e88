"""
Base class of the connection pools: connecting, TLS and settings.

Every `now` argument is monotonic time in seconds.
"""

import asyncio
import errno
import logging
import socket
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import Any, Final

from lb.balance.retry import Failure
from lb.model import HTTPS, Upstream
from lb.net.container_gate import ContainerGate, UnconfirmedError, start_protocol
from lb.net.listen_table import ForbiddenBackendError
from lb.net.tls import CLIENT_CERT_ALERTS, alert_hint
from lb.proxy.backends.idle_estimator import IdleTimeoutEstimator
from lb.proxy.interfaces.backend import DEFAULT_KEY, BackendExchange, BackendStream, PoolKey
from lb.proxy.sockets.tls import AppProtocol
from lb.proxy.sockets.tls_client import connect_tls
from lb.proxy.sockets.tls_errors import TlsAlertError, TlsError
from lb.proxy.worker_state import WorkerState
from lb.support.host_port import split_host_port
from lb.support.linux import is_local_resource_error
from lb.support.log_throttle import LogThrottle

log = logging.getLogger(__name__)

CONNECTS_MAX: Final = 1024  # pending connections per endpoint
LIFETIME_S: Final = 600.0
LIFETIME_JITTER: Final = 0.2  # This fraction of jitter keeps connections from all expiring together.
WARN_INTERVAL_S: Final = 60.0  # minimum interval between repeats of a warning
TIMED_OUT: Final = "the upstream's timeouts.connect expired"


_NO_POLICY: Final = Upstream("")  # placeholder until `configure` is called


class ConnectionWaiter:
    """A request's pending wait for a connection. Setting `exchange` to None cancels the wait."""

    __slots__ = ("exchange",)

    def __init__(self, exchange: BackendExchange) -> None:
        self.exchange: BackendExchange | None = exchange


class Pool(ABC):
    """One worker's connections to one endpoint of an upstream."""

    def __init__(self, address: str, worker: WorkerState) -> None:
        self._address = address
        self._host, self._port = split_host_port(address.removeprefix(HTTPS))  # Unused for a Unix socket.
        self._loop = worker.loop
        self._deadlines = worker.deadlines
        self._rng = worker.rng
        self._gates = worker.container_gates
        self.gate: ContainerGate | None = None  # If the endpoint is a container, it opens all sockets.
        self._closing = False
        self._idle_estimator = IdleTimeoutEstimator()
        # Until then, avoid racing the backend's idle close: see `IdleTimeoutEstimator`.
        self.avoid_race_until = 0.0
        self.send_proxy = ""  # the PROXY protocol version to send, or ""
        self._context: ssl.SSLContext | None = None
        self._server_name = ""
        self.sni_from_host = False  # The SNI name comes from the request's Host header.
        self.is_keyed = False  # A connection can be reused only for a matching `PoolKey`.
        self._session: ssl.SSLSession | None = None  # for TLS session resumption
        self._last_warning = ""
        self._log_throttle = LogThrottle(WARN_INTERVAL_S)
        self.configure(_NO_POLICY)

    def configure(self, policy: Upstream) -> None:
        """Apply an upstream's timeouts and limits. This also reopens a closed pool."""
        self.connect_timeout = policy.timeouts.connect
        self.response_timeout = policy.timeouts.response_header
        self.stall_timeout = policy.timeouts.stall
        self._idle_max = policy.keepalive.idle_max
        self._idle_s = policy.keepalive.idle_timeout
        self._closing = False
        send_proxy = "" if policy.proxy_protocol == "off" else policy.proxy_protocol
        if send_proxy != self.send_proxy:
            self.send_proxy = send_proxy
            self._discard_after_settings_change()
        self.is_keyed = bool(send_proxy) or self.sni_from_host

    def set_container(self, container: str) -> None:
        """Apply `Endpoint.container`."""
        self.gate = self._gates.get(container, self._host) if container else None

    def configure_tls(self, context: ssl.SSLContext, name: str, *, sni_from_host: bool = False) -> None:
        """
        Use TLS with `context` and the SNI name `name`.

        If the settings have changed, existing connections are not reused. If `sni_from_host` is
        set, the SNI name comes from the Host header, and `name` is the fallback if Host has no DNS
        name. Apache answers 421 if the two name different sites.
        """
        if context is not self._context or (name, sni_from_host) != (self._server_name, self.sni_from_host):
            self._context, self._server_name, self.sni_from_host = context, name, sni_from_host
            self.is_keyed = bool(self.send_proxy) or sni_from_host
            self._discard_after_settings_change()

    def _discard_after_settings_change(self) -> None:
        """Stop reusing the connections and TLS session that were made with the old settings."""
        self._session = None
        self.close_idle_connections()

    @property
    @abstractmethod
    def idle_count(self) -> int:
        """The number of idle connections."""

    @property
    @abstractmethod
    def busy_count(self) -> int:
        """The number of connections that are carrying a request."""

    @abstractmethod
    def is_connecting(self) -> bool:
        """Whether a connection is being opened or is about to be, even if its request has ended."""

    # Called by `Exchange`.

    @abstractmethod
    def acquire(self, now: float) -> BackendStream | None:
        """Return a reusable connection or a new stream, or None if a connection must be made."""

    @abstractmethod
    def acquire_matching(
        self, pool_key: PoolKey, now: float, *, avoid_race: bool = False
    ) -> BackendStream | None:
        """
        Return a reusable connection that was opened with `pool_key`, or None.

        The HTTP/2 pool ignores `avoid_race`, and uses only `pool_key.is_exclusive`.

        Args:
            pool_key: The PROXY header and SNI name that the connection must have used.
            now: Monotonic time, in seconds.
            avoid_race: Skip connections that the backend may be about to close (RFC 9112 9.3.1).
                Set for requests that cannot be retried.
        """

    @abstractmethod
    def connect(self, exchange: BackendExchange, pool_key: PoolKey = DEFAULT_KEY) -> ConnectionWaiter | None:
        """Start connecting for `exchange`. Return None if `CONNECTS_MAX` are already pending."""

    # Called by the upstream.

    def set_connection_limit(self, name: str, limit: int) -> None:  # noqa: B027  # Only HTTP/1.1 needs it.
        """Limit the connections of all workers' pools that have this `name`. 0 means no limit."""

    def drain(self) -> None:
        """Close idle connections, and close busy ones as soon as they become idle."""
        self._closing = True
        self.close_idle_connections()

    @abstractmethod
    def limit_connects(self, deadline: float) -> None:
        """Let the pending connection attempts time out at `deadline` (monotonic time) at the latest."""

    @abstractmethod
    def close_idle_connections(self) -> None:
        """Close all idle connections."""

    @abstractmethod
    def close_unused_connections(self) -> None:
        """Close the idle connections that have not been used since the previous call."""

    # Called by pending connections.

    def open_connection[A: AppProtocol](
        self, factory: Callable[[], A], pool_key: PoolKey, *, encrypt: bool = True
    ) -> asyncio.Task[tuple[asyncio.Transport, A]]:
        """
        Start connecting. `factory` creates the protocol, which sends a non-TLS PROXY header.

        If `encrypt` is false, even an https:// endpoint gets a plain socket, for TLS passthrough.
        """
        loop, address = self._loop, self._address
        if encrypt and address.startswith(HTTPS):
            return loop.create_task(self._open_tls_connection(factory, pool_key))
        if address.startswith("unix:"):
            return loop.create_task(loop.create_unix_connection(factory, address[5:]))  # type: ignore[type-var]
        return loop.create_task(self._open_tcp_connection(factory))

    def _open_tcp_connection(self, factory: Callable[[], Any]) -> Coroutine[Any, Any, Any]:
        if self.gate is None:
            return self._loop.create_connection(factory, self._host, int(self._port))
        return start_protocol(partial(self.open_container_socket, self.gate), factory)

    def open_container_socket(self, gate: ContainerGate) -> Coroutine[Any, Any, socket.socket]:
        """Connect to the endpoint through its `gate`."""
        return gate.connect(
            self._host, int(self._port), self.connect_timeout, self.may_wait_for_open_connection
        )

    def may_wait_for_open_connection(self) -> bool:
        """Whether a request that has no DNS answer for its container might still get an open connection."""
        return False

    def _open_tls_connection[A: AppProtocol](
        self, factory: Callable[[], A], pool_key: PoolKey
    ) -> Coroutine[None, None, tuple[asyncio.Transport, A]]:
        assert self._context is not None, "internal error: backend TLS is not set up"
        name = pool_key.server_name or self._server_name
        return connect_tls(
            self._open_tcp_connection, factory, self._context, name, pool_key.proxy_header, self._session
        )

    def classify_connect_error(self, error: BaseException) -> Failure:
        """Classify a connection error. Log TLS and DNS errors, forbidden backends and local shortages."""
        if isinstance(error, TlsError):
            expected = "the name in the Host header" if self.sni_from_host else self._server_name
            self.warn_throttled(
                f"{self._address} (expected: {expected})",
                format_connect_error(error) + alert_hint(error.alert),
            )
            return Failure.TLS
        if isinstance(error, UnconfirmedError):
            self.warn_throttled(self._address, format_connect_error(error))
            return Failure.DNS
        if isinstance(error, ForbiddenBackendError):
            self.warn_throttled(self._address, f"refused to relay a connection: {error}")
        elif isinstance(error, OSError) and is_local_resource_error(error, self._host):
            self.warn_throttled(
                self._address, f"cannot open a connection from this instance: {format_connect_error(error)}"
            )
            return Failure.LIMITED
        return Failure.REFUSED

    def log_and_classify_alert(self, error: TlsAlertError, *, responded: bool) -> Failure:
        """
        Log a TLS alert that the backend sent after the handshake, and classify it.

        If the backend rejects the client certificate before it has `responded` on the connection,
        its handshake has failed. It has then processed no request, so any request may be retried.
        """
        self.warn_throttled(self._address, str(error) + ("" if responded else alert_hint(error.alert)))
        if responded or error.alert not in CLIENT_CERT_ALERTS:
            return Failure.RESET
        self._session = None
        return Failure.TLS

    def warn_throttled(self, target: str, problem: str) -> None:
        """Log a problem with `target`, unless it repeats the last one within `WARN_INTERVAL_S`."""
        # With `sni_from_host`, the text includes names chosen by clients, which could flood the
        # log.
        if problem != self._last_warning and not self.sni_from_host:
            self._log_throttle.reset()
        if self._log_throttle.allow(monotonic()):
            self._last_warning = problem
            log.warning("%s: %s", target, problem)

    def jittered_connection_lifetime(self) -> float:
        """Return the maximum lifetime of a new connection in seconds, with jitter."""
        return LIFETIME_S * (1 + LIFETIME_JITTER * (2 * self._rng.random() - 1))


def format_connect_error(error: BaseException) -> str:
    """Describe a connection error, for logs and error responses."""
    if isinstance(error, TlsError):
        return f"TLS handshake with the backend failed: {error}"
    if isinstance(error, ConnectionRefusedError):
        return "the backend refused the connection"
    if isinstance(error, socket.gaierror):
        return "the backend's hostname did not resolve to an address"
    if isinstance(error, OSError) and error.errno == errno.EADDRNOTAVAIL:
        return "all local ports to this backend are in use (net.ipv4.ip_local_port_range)"
    return f"cannot connect to the backend: {getattr(error, 'strerror', None) or error}"
