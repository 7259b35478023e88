"""Applies the load shedding policy of `lb.net.shedding` to a worker's requests and accept queues."""

from __future__ import annotations

import logging
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from lb.http.reply import Reply
from lb.model import Listener
from lb.net.ip import normalise_peer_ip
from lb.net.shedding import (
    BACKLOG_MAX,
    BUDGET_MIN,
    CALM_S,
    QueueSample,
    QueueState,
    RequestGate,
    next_queue_state,
)
from lb.proxy.sockets.deadlines import TICK_S
from lb.proxy.worker_state import WorkerState
from lb.support.linux import reset_on_close
from lb.support.log_throttle import LogThrottle

log = logging.getLogger(__name__)

OVERLOADED: Final = Reply(503, "overloaded", "this worker is overloaded")
LOG_EVERY_S: Final = 10.0
BEHIND_LAG_S: Final = 0.05  # A busy worker whose tick is this late keeps its surplus backend connections.
ITERATION_MIN_S: Final = 0.005  # Shorter iterations share a budget, so that the loop can still sleep.
PROBERS_MAX: Final = 64  # The remembered addresses that have sent readiness checks over TLS.
PROBES_PER_TICK_MAX: Final = 16  # The connections of one queue that are spared as readiness checks.
PROBES_PER_ADDRESS_MAX: Final = 2  # The same limit for one address, if only the address identifies them.
PEEK_BYTES: Final = 512  # Enough for a PROXY header and a request line.
_SO_MEMINFO: Final = 55
_MEMINFO_DROPS: Final = struct.Struct("32xI")  # `SK_MEMINFO_DROPS` in linux/sock_diag.h


class LoadShedder:
    """Measures the worker for its `gate`, and reports what is rejected."""

    def __init__(self, worker: WorkerState) -> None:
        self.gate = RequestGate()
        self.probers: dict[str, None] = {}  # An ordered set of addresses, with the most recent one last.
        self._worker = worker
        self._ticked_at: float | None = None
        self._behind_until = 0.0
        self._is_counting_iterations = False
        self._is_queue_shedding = False
        self._connection_ratio = 0.0
        self._is_logged = False  # The log has reported the start of an overload, but not its end.
        self._log_throttle = LogThrottle(LOG_EVERY_S)
        meters, name = worker.meters, str(worker.worker)
        self._ratio_gauge = meters.gauge("lb_worker_shed_ratio", worker=name)
        self._shed_requests = meters.counter("lb_worker_shed_total", worker=name, kind="request")
        self._shed_connections = meters.counter("lb_worker_shed_total", worker=name, kind="connection")

    def on_tick(self, now: float) -> None:
        """Update the budget and the metrics. `now` is monotonic time."""
        deadlines, view = self._worker.deadlines, self._worker.view
        elapsed = 0.0 if deadlines.has_slept or self._ticked_at is None else now - self._ticked_at
        self._ticked_at = now
        sample = self.gate.end_tick(elapsed, is_queue_shedding=self._is_queue_shedding)
        ratio = max(sample.rejected / max(sample.requests, 1), self._connection_ratio)
        view[self._ratio_gauge] = int(ratio * 1e6)
        view[self._shed_requests] += sample.rejected
        self._is_queue_shedding, self._connection_ratio = False, 0.0
        is_overloaded = self.gate.state.budget > 0
        if is_overloaded or (elapsed >= TICK_S + BEHIND_LAG_S and sample.requests > BUDGET_MIN):
            self._behind_until = now + CALM_S
        deadlines.is_behind = now < self._behind_until
        if is_overloaded:
            deadlines.wake()  # Only ticks can end the overload.
            if not self._is_counting_iterations:
                self._end_iteration()
        self._log_change(now, is_overloaded=is_overloaded)

    def count_connections(self, accepted: int, rejected: int) -> None:
        """Count one tick's connections of an overloaded accept queue."""
        self._is_queue_shedding = True
        self._connection_ratio = max(self._connection_ratio, rejected / max(accepted + rejected, 1))
        self._worker.view[self._shed_connections] += rejected

    def remember_prober(self, address: str) -> None:
        """Remember that `address` sends readiness checks, which TLS hides until after the handshake."""
        self.probers.pop(address, None)
        self.probers[address] = None
        if len(self.probers) > PROBERS_MAX:
            del self.probers[next(iter(self.probers))]

    def _end_iteration(self) -> None:
        self.gate.end_iteration()
        self._is_counting_iterations = self.gate.state.budget > 0
        if self._is_counting_iterations:  # A timer fires at most once per iteration.
            self._worker.loop.call_later(ITERATION_MIN_S, self._end_iteration)

    def _log_change(self, now: float, *, is_overloaded: bool) -> None:
        if self._is_logged and not is_overloaded:
            self._is_logged = False
            log.info("no longer overloaded: serving all connections and requests again")
        elif is_overloaded and not self._is_logged and self._log_throttle.allow(now):
            self._is_logged = True
            log.warning(
                "overloaded: this worker cannot keep up, so it rejects some new connections and "
                "requests; add workers (node.workers), CPU time or instances"
            )


class QueueShedder:
    """Keeps the wait in one TCP accept queue short. The caller counts connections in `accepted`."""

    def __init__(
        self, sock: socket.socket, shedder: LoadShedder, serve: Callable[[socket.socket], None]
    ) -> None:
        """`serve` takes ownership of a connection that is spared as a readiness check."""
        self.accepted = 0
        self._sock = sock
        self._shedder = shedder
        self._serve = serve
        self._state = QueueState()
        self._drops = 0

    def update(self, elapsed: float, length: int, listener: Listener) -> None:
        """Apply the policy after a tick of `elapsed` seconds, at whose end `length` connections wait."""
        previous, accepted = self._state, self.accepted
        state = self._state = next_queue_state(previous, QueueSample(elapsed, accepted, length))
        self.accepted = 0
        if not (state.is_shedding or previous.is_shedding):
            return
        # The kernel would drop the SYNs of readiness checks along with the others. The size is set at
        # every tick, because other processes that share the socket also set it.
        self._sock.listen(BACKLOG_MAX if listener.ready_path else state.backlog)
        drops, self._drops = self._drops, _dropped_packets(self._sock)
        dropped = (self._drops - drops) % (1 << 32) if previous.is_shedding else 0
        self._shedder.count_connections(accepted, dropped + self._discard(state.discard, listener))

    def reset(self) -> None:
        """Stop shedding, and restore the size of the queue, which outlives this process."""
        if self._state.is_shedding:
            self._sock.listen(BACKLOG_MAX)
        self._state, self.accepted = QueueState(), 0

    def _discard(self, count: int, listener: Listener) -> int:
        """Reset the `count` oldest connections, except readiness checks. Return how many were reset."""
        spared: list[str] = []
        discarded = 0
        for _ in range(count):
            try:
                connection, peer = self._sock.accept()
            except OSError:  # Another process has emptied the queue, or no descriptor is free.
                break
            if len(spared) < PROBES_PER_TICK_MAX and self._is_probe(connection, peer[0], listener, spared):
                spared.append(peer[0])
                self._serve(connection)
            else:
                with connection:
                    reset_on_close(connection)
                discarded += 1
        return discarded

    def _is_probe(self, connection: socket.socket, host: str, listener: Listener, spared: list[str]) -> bool:
        if not listener.ready_path:
            return False
        if listener.tls is not None:
            is_known = normalise_peer_ip(host) in self._shedder.probers
            return is_known and spared.count(host) < PROBES_PER_ADDRESS_MAX
        with suppress(OSError):  # The client has sent nothing, or has left.
            start = connection.recv(PEEK_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            return b" %b HTTP/" % listener.ready_path.encode() in start
        return False


def _dropped_packets(sock: socket.socket) -> int:
    """Return the 32-bit count of the packets that the kernel has dropped for a listening socket."""
    try:
        return int(_MEMINFO_DROPS.unpack(sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 36))[0])
    except (OSError, struct.error):  # Some sandboxes lack the option. Only the metrics depend on it.
        return 0
