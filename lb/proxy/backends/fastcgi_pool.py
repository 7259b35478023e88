"""
Opens the connections to one FastCGI endpoint.

No connection is reused, because an idle one would occupy a PHP worker. Since every request connects, the
sockets are used directly: an asyncio transport and its task would cost more than the request itself.
"""

import asyncio
import errno
import os
import socket
from functools import partial
from time import monotonic
from typing import Final

from lb.balance.retry import Failure
from lb.errors import InternalError
from lb.model import HTTPS, SOCKET_PERMISSION_HINT
from lb.proxy.backends.fastcgi import EndpointState, FastCgiConnection
from lb.proxy.backends.pool import CONNECTS_MAX, TIMED_OUT, ConnectionWaiter, Pool, format_connect_error
from lb.proxy.interfaces.backend import DEFAULT_KEY, BackendExchange, BackendStream, PoolKey
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.worker_state import WorkerState

_STREAM: Final = int(socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
_NO_TLS: Final = "FastCGI does not use TLS: remove https:// from the backend's address"
_BACKLOG_FULL: Final = "the backend's queue of connections is full (listen.backlog)"


class _ConnectAttempt(ConnectionWaiter):
    """A pending connection."""

    __slots__ = ("_pool", "deadline", "sock", "started")

    def __init__(self, exchange: BackendExchange, timeout: float, pool: FastCgiPool) -> None:
        super().__init__(exchange)
        self.started = monotonic()
        self.deadline = self.started + timeout
        self.sock: socket.SocketType | None = None  # Set while the TCP handshake is in progress.
        self._pool = pool

    def on_deadline(self, now: float) -> None:
        """Cancel the connection attempt, because `timeouts.connect` has expired."""
        self.deadline = NEVER
        self._pool.fail_connect(self, Failure.CONNECT_TIMEOUT, TIMED_OUT)


class FastCgiPool(Pool):
    """Opens one connection for each request."""

    def __init__(self, address: str, worker: WorkerState) -> None:
        self._connecting: set[_ConnectAttempt] = set()
        self._state = EndpointState(address, worker)
        super().__init__(address, worker)

    @property
    def idle_count(self) -> int:
        return 0

    @property
    def busy_count(self) -> int:
        return self._state.open_count

    def is_connecting(self) -> bool:
        return len(self._connecting) > 0

    def acquire(self, now: float) -> BackendStream | None:
        return None

    def acquire_matching(
        self, pool_key: PoolKey, now: float, *, avoid_race: bool = False
    ) -> BackendStream | None:
        return None

    def connect(self, exchange: BackendExchange, pool_key: PoolKey = DEFAULT_KEY) -> ConnectionWaiter | None:
        if len(self._connecting) >= CONNECTS_MAX:
            return None
        attempt = _ConnectAttempt(exchange, self.connect_timeout, self)
        self._connecting.add(attempt)
        self._loop.call_soon(self._start_connect, attempt)  # The caller expects no result before it returns.
        return attempt

    def limit_connects(self, deadline: float) -> None:
        for attempt in self._connecting:
            attempt.deadline = min(attempt.deadline, deadline)

    def close_idle_connections(self) -> None:
        """Do nothing, because no connection is ever idle."""

    def close_unused_connections(self) -> None:
        """Do nothing, because no connection is ever idle."""

    def _start_connect(self, attempt: _ConnectAttempt) -> None:
        address = self._address
        if attempt.exchange is None:
            self._connecting.discard(attempt)
            return
        if address.startswith(HTTPS):
            self.warn_throttled(address, _NO_TLS)
            self.fail_connect(attempt, Failure.TLS, _NO_TLS)
            return
        try:
            self._state.worker.read_poller.prepare()
            if address.startswith("unix:"):
                sock = attempt.sock = socket.SocketType(socket.AF_UNIX, _STREAM)
                code = sock.connect_ex(address[5:])
            else:
                family = socket.AF_INET6 if ":" in self._host else socket.AF_INET
                sock = attempt.sock = socket.SocketType(family, _STREAM)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                code = sock.connect_ex((self._host, int(self._port)))
        except OSError as error:
            self._report_connect_error(attempt, error)
            return
        if code == errno.EINPROGRESS:
            self._deadlines.watch(attempt)
            self._loop.add_writer(sock.fileno(), self._on_handshake_done, attempt, sock)
        else:
            self._finish_connect(attempt, sock, code)

    def _on_handshake_done(self, attempt: _ConnectAttempt, sock: socket.SocketType) -> None:
        self._loop.remove_writer(sock.fileno())
        self._deadlines.unwatch(attempt)
        self._finish_connect(attempt, sock, sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))

    def _finish_connect(self, attempt: _ConnectAttempt, sock: socket.SocketType, code: int) -> None:
        if code:
            self._report_connect_error(attempt, OSError(code, os.strerror(code)))
            return
        self._connecting.discard(attempt)
        exchange, attempt.exchange = attempt.exchange, None
        if exchange is None:
            sock.close()
            return
        connection = FastCgiConnection(
            sock,
            self._state,
            exchange.response_timeout or self.response_timeout,
            exchange.response_timeout or self.stall_timeout,
        )
        exchange.on_connected(connection, monotonic() - attempt.started)

    def _report_connect_error(self, attempt: _ConnectAttempt, error: OSError) -> None:
        is_unix = self._address.startswith("unix:")
        if is_unix and error.errno == errno.EAGAIN:
            self.fail_connect(attempt, Failure.REFUSED, _BACKLOG_FULL)
            return
        if is_unix and error.errno == errno.EACCES:
            self.warn_throttled(self._address, SOCKET_PERMISSION_HINT)
        self.fail_connect(attempt, self.classify_connect_error(error), format_connect_error(error))

    def fail_connect(self, attempt: _ConnectAttempt, failure: Failure, detail: str) -> None:
        """End a connection attempt, and notify its request."""
        self._connecting.discard(attempt)
        self._deadlines.unwatch(attempt)
        sock, attempt.sock = attempt.sock, None
        if sock is not None:
            self._loop.remove_writer(sock.fileno())
            sock.close()
        exchange, attempt.exchange = attempt.exchange, None
        if exchange is not None:
            exchange.on_connect_failed(failure, detail)


class ContainerFastCgiPool(FastCgiPool):
    """Opens the connections to a container. Each needs a task, because it first waits for DNS."""

    def __init__(self, address: str, worker: WorkerState) -> None:
        self._tasks: dict[_ConnectAttempt, asyncio.Task[socket.socket]] = {}
        super().__init__(address, worker)

    def _start_connect(self, attempt: _ConnectAttempt) -> None:
        assert self.gate is not None, "internal error: the backend is not a container"
        if attempt.exchange is None or self._address.startswith(HTTPS):
            super()._start_connect(attempt)  # This ends the attempt without connecting.
            return
        try:
            self._state.worker.read_poller.prepare()
        except OSError as error:
            self._report_connect_error(attempt, error)
            return
        task = self._tasks[attempt] = self._loop.create_task(self.open_container_socket(self.gate))
        task.add_done_callback(partial(self._on_task_done, attempt))
        self._deadlines.watch(attempt)

    def _on_task_done(self, attempt: _ConnectAttempt, task: asyncio.Task[socket.socket]) -> None:
        del self._tasks[attempt]
        self._deadlines.unwatch(attempt)
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            self._finish_connect(attempt, task.result(), 0)
            return
        self.fail_connect(attempt, self.classify_connect_error(error), format_connect_error(error))
        if not isinstance(error, OSError):
            raise InternalError(f"internal error while connecting: {error!r}") from error

    def fail_connect(self, attempt: _ConnectAttempt, failure: Failure, detail: str) -> None:
        if attempt in self._tasks:
            self._tasks[attempt].cancel()
        super().fail_connect(attempt, failure, detail)
