"""
The worker process, which serves clients on the listening sockets that the supervisor gives it.

A worker takes commands from the supervisor's channel, and config snapshots from the
controller's stream. If the controller is unavailable, the worker continues with its last snapshot.
If the supervisor exits, the worker stops accepting connections, finishes its in-flight requests,
and exits.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import socket
import sys
from collections import deque
from collections.abc import Iterator
from time import monotonic

import orjson

from lb.ipc import channel, child_runtime
from lb.ipc.channel import Frame, FrameStream, Message
from lb.ipc.child_runtime import SupervisorLink
from lb.ipc.config_snapshot import CONFIG, SnapshotAssembler, SnapshotDelta, unpack
from lb.ipc.shared_table import SharedTableMemory
from lb.proxy.explain_cache import explain_cache
from lb.proxy.listener import Listeners
from lb.proxy.server import ProxyServer
from lb.proxy.sockets.tls_contexts import suppress_sni_decode_tracebacks
from lb.support.gc_control import YOUNG_OBJECTS, gc_paused
from lb.support.linux import malloc_trim, set_trim_threshold
from lb.telemetry import daemon_log
from lb.telemetry.metrics import MetricsWriter

log = logging.getLogger(__name__)

GC_AFTER_OBJECTS = 50_000
FREED_BYTES_MAX = 4 * 1024 * 1024  # Freed memory that malloc keeps for reuse by later bodies.
MESSAGES_MAX = 1024  # Pending commands from the supervisor.
FRAMES_MAX = 262_144  # Frames not yet applied. The publisher may have two snapshots in flight.
APPLY_SLICE_S = 0.002  # Time per loop iteration for applying frames; requests are served in between.

# An accept queue: the address as written in the config, and the worker slot that owns it.
AcceptQueue = tuple[str, int]


class Worker:
    """The state of one worker process. `main` runs for the lifetime of the process."""

    def __init__(self, slot: int) -> None:
        self._slot = slot
        self._inbox: asyncio.Queue[tuple[Message, list[int]]] = asyncio.Queue(MESSAGES_MAX)
        self._pending_sockets: dict[AcceptQueue, socket.socket] = {}  # Received, but not yet accepting.
        self._open_queues: set[AcceptQueue] = set()
        self._closing_queues: dict[AcceptQueue, bool] = {}  # Queues to close; True if permanently.
        self._addresses: frozenset[str] = frozenset()  # The addresses in the latest snapshot.
        self._frames: deque[Frame] = deque()
        self._steps: Iterator[None] | None = None  # The remaining work, while `_frames` is being applied.
        self._assembly = SnapshotAssembler()
        self._upgrade_snapshot: list[int] = []  # The descriptor of the newest one that is not applied yet.
        self._active_snapshot = 0
        self._serving = False
        self._server: ProxyServer | None = None  # None until the "welcome" message.
        self._meters: MetricsWriter | None = None  # None until the "welcome" message.
        self._stream: FrameStream | None = None
        self._default_drain_s = 0.0  # Default drain timeout, in seconds.
        self._shutdown_drain_s: float | None = None  # Drain timeout in seconds; set when shutdown begins.
        self._has_successor = False  # Whether replacement workers take over after this one exits.

    async def main(self, fd: int) -> int:
        """Run the commands that arrive on descriptor `fd` until shutdown. Return the exit code."""
        self._loop = asyncio.get_running_loop()
        self._stop_now = asyncio.Event()
        self._supervisor = SupervisorLink(
            fd,
            self._on_message,
            self._on_supervisor_exit,
            self._take_readiness_probed_flag,
            self._export_loop_lag,
        )
        while self._shutdown_drain_s is None:
            message, fds = await self._inbox.get()
            await self._run_command(message, fds)
            await self._reconcile_accept_queues()
        if self._stream is not None:
            self._stream.close()
        if self._server is not None:
            self._server.ready = False
            self._server.config.cache.set_memory_limit(0)  # Disable the cache: purges no longer arrive.
            await self._drain_clients(self._shutdown_drain_s)
            self._server.close()
        self._supervisor.close()
        return 0

    async def _drain_clients(self, seconds: float) -> None:
        """Drain for up to `seconds`, or until the supervisor orders an immediate stop."""
        draining = self._loop.create_task(self._listeners.drain(seconds, has_successor=self._has_successor))
        stopping = self._loop.create_task(self._stop_now.wait())
        await asyncio.wait({draining, stopping}, return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if draining.done():
            draining.result()
        else:
            draining.cancel()
            await self._listeners.abort_all_clients("immediate shutdown was requested")

    # Commands from the supervisor.

    def _on_message(self, message: Message, fds: list[int]) -> None:
        if message["kind"] == "stop":
            self._stop_now.set()
        if message["kind"] == "edition":
            # Snapshots can arrive faster than they are applied, so only the newest one is queued.
            outdated, self._upgrade_snapshot, fds = self._upgrade_snapshot, fds, []
            if outdated:
                channel.close_fds(outdated)
                return
        self._inbox.put_nowait((message, fds))

    def _on_supervisor_exit(self) -> None:
        log.warning(
            "the supervisor has exited, so this worker process is stopping: no longer "
            "accepting connections, finishing in-flight requests"
        )
        # Start draining, because a new supervisor needs to bind the same ports.
        self._inbox.put_nowait(({"kind": "drain", "seconds": self._default_drain_s, "followed": False}, []))

    async def _run_command(self, message: Message, fds: list[int]) -> None:
        """Run one command from the supervisor."""
        await {
            "welcome": self._initialise,
            "sockets": self._receive_sockets,
            "return": self._return_borrowed_sockets,
            "forget": self._stop_listening_on_addresses,
            "link": self._connect_controller,
            "settings": self._apply_settings,
            "unready": self._fail_readiness,
            "drain": self._request_drain,
            "stop": self._request_immediate_stop,
            "reopen": self._reopen_logs,
            "edition": self._load_upgrade_snapshot,
            "tend": self._do_nothing,
        }[message["kind"]](message, fds)

    async def _apply_settings(self, message: Message, _: list[int]) -> None:
        self._default_drain_s = message["drain"]
        daemon_log.apply_settings(message["log"])

    async def _load_upgrade_snapshot(self, _: Message, __: list[int]) -> None:
        """
        Apply a snapshot from the previous version, during an upgrade, until a controller is up.
        """
        fds, self._upgrade_snapshot = self._upgrade_snapshot, []
        snapshot = unpack(channel.read_memfd(fds[0]))
        channel.close_fds(fds)
        if self._stream is None and snapshot.number > self._assembly.number:
            self._install_snapshot(self._assembly.load(snapshot))

    async def _fail_readiness(self, message: Message, _: list[int]) -> None:
        self._supervisor.send_heartbeat()
        if self._server is not None:
            self._server.ready = False
            self._listeners.start_closing_clients(message["grace"])

    async def _request_drain(self, message: Message, _: list[int]) -> None:
        self._shutdown_drain_s, self._has_successor = message["seconds"], message["followed"]

    async def _request_immediate_stop(self, _: Message, __: list[int]) -> None:
        self._shutdown_drain_s = 0.0

    async def _reopen_logs(self, _: Message, __: list[int]) -> None:
        daemon_log.reopen()
        if self._server is not None:
            self._server.config.reopen_logs()

    async def _do_nothing(self, _: Message, __: list[int]) -> None:
        """Handle "tend", which only wakes the main loop so that it runs `_reconcile_accept_queues`."""

    def _take_readiness_probed_flag(self) -> bool:
        if self._server is None:
            return False
        probed, self._server.ready_probed = self._server.ready_probed, False
        return probed

    def _export_loop_lag(self, seconds: float) -> None:
        """Export the event loop lag, which indicates an overloaded worker."""
        if self._meters is not None:
            slot = self._meters.gauge("lb_worker_loop_lag_seconds", worker=str(self._slot))
            self._meters.view[slot] = max(0, int(seconds * 1e6))

    async def _initialise(self, message: Message, fds: list[int]) -> None:
        """Initialise from the metrics, snapshot, shared tables and cache that the supervisor holds."""
        metrics, snapshot, tables, cache, invalidations = fds
        await self._apply_settings(message, [])
        self._meters = meters = MetricsWriter(metrics)
        server = ProxyServer(
            self._loop,
            self._slot,
            message["workers"],
            meters,
            random.Random(),
            SharedTableMemory(tables).table,
        )
        server.config.cache.use_shared_memory(cache, invalidations, message["supervisor"])
        server.config.purges.unknown_before = monotonic()
        server.ready = not message["stopping"]
        self._server = server
        self._listeners = Listeners(self._loop, server)
        if message["stopping"]:
            self._listeners.start_closing_clients(0.0)
        # Freeze the long-lived objects so that the garbage collector never scans them. There is no
        # garbage to collect before that. Request objects are freed by reference counting, so raise
        # the threshold too: the default of 700 objects is only 40 requests.
        with gc_paused():
            self._install_snapshot(self._assembly.load(unpack(channel.read_memfd(snapshot))))
            gc.freeze()
        gc.set_threshold(GC_AFTER_OBJECTS)
        malloc_trim()
        channel.close_fds(fds)

    # Accept queues.

    def _all_accept_queues(self) -> set[AcceptQueue]:
        return self._open_queues | self._pending_sockets.keys()

    async def _receive_sockets(self, message: Message, fds: list[int]) -> None:
        for (address, slot), fd in zip(message["open"], fds, strict=True):
            assert (address, slot) not in self._pending_sockets, (
                "internal error: a worker got the same socket twice"
            )
            self._pending_sockets[address, slot] = socket.socket(fileno=fd)

    async def _return_borrowed_sockets(self, message: Message, _: list[int]) -> None:
        borrowed = {queue for queue in self._all_accept_queues() if queue[1] == message["slot"]}
        self._mark_accept_queues_closing(borrowed, permanent=False)

    async def _stop_listening_on_addresses(self, message: Message, _: list[int]) -> None:
        inherited, slots = message["given"], message["slots"]
        removed = {queue for queue in self._all_accept_queues() if queue[0] in message["addresses"]}
        if slots is not None:
            removed = {queue for queue in removed if queue[1] in slots}
        # Sockets from the service manager (socket activation) outlive this process and may be used
        # again, so they must not be shut down permanently.
        activated = {queue for queue in removed if queue[0] in inherited}
        self._mark_accept_queues_closing(removed - activated, permanent=True)
        self._mark_accept_queues_closing(activated, permanent=False)

    def _mark_accept_queues_closing(self, queues: set[AcceptQueue], *, permanent: bool) -> None:
        for queue in queues:
            if queue in self._pending_sockets:
                self._pending_sockets.pop(queue).close()
            else:
                self._closing_queues[queue] = permanent

    async def _reconcile_accept_queues(self) -> None:
        """Close removed queues, open those in the snapshot, and report the worker's status."""
        while self._closing_queues:
            queue, permanent = self._closing_queues.popitem()
            self._open_queues.discard(queue)
            borrowed = queue[1] != self._slot  # This queue was borrowed from another worker.
            await self._listeners.close(*queue, permanent=permanent, has_successor=borrowed and not permanent)
        for queue in [queue for queue in self._pending_sockets if queue[0] in self._addresses]:
            await self._listeners.open(*queue, self._pending_sockets.pop(queue))
            self._open_queues.add(queue)
        self._report_serving_and_snapshot()

    def _report_serving_and_snapshot(self) -> None:
        """Report "serving" and the active snapshot number, once all its addresses are open."""
        if self._server is None or any(
            (address, self._slot) not in self._open_queues for address in self._addresses
        ):
            return
        if not self._serving:
            self._serving = True
            self._supervisor.send("serving")
        if self._stream is not None and self._assembly.number > self._active_snapshot:
            self._active_snapshot = self._assembly.number
            self._stream.send("live", number=self._active_snapshot)

    # Messages from the controller.

    async def _connect_controller(self, _: Message, fds: list[int]) -> None:
        if self._stream is not None:
            self._stream.close()
        self._frames.clear()  # Drop the old controller's frames; the new one resends the rest.
        self._steps = None
        self._stream = await channel.open_frame_stream(
            socket.socket(fileno=fds[0]), self._on_frame, self._on_controller_lost
        )
        assembly = self._assembly
        self._stream.send("hello", number=assembly.number, parts=assembly.digests)
        self._active_snapshot = 0
        self._report_serving_and_snapshot()
        if self._server is not None:
            self._server.config.ejections.attach(self._stream.send)

    def _on_controller_lost(self, stream: FrameStream) -> None:
        """Make outlier ejection decisions locally until a controller reconnects."""
        if stream is self._stream and self._server is not None:
            self._server.config.ejections.detach()

    def _on_frame(self, stream: FrameStream, frame: Frame) -> None:
        if stream is not self._stream:
            return  # The frame is from a controller that has been replaced.
        assert len(self._frames) < FRAMES_MAX, "internal error: too many config updates are queued"
        self._frames.append(frame)
        if self._steps is None:
            self._steps = self._apply_frames()
            self._loop.call_soon(self._run_steps, self._steps)

    def _run_steps(self, steps: Iterator[None]) -> None:
        """Apply frames for a short time, then yield to the event loop so that requests are not delayed."""
        if steps is not self._steps:
            return  # The controller has been replaced.
        until = monotonic() + APPLY_SLICE_S
        try:
            for _ in steps:
                if monotonic() >= until:
                    if gc.get_count()[0] > YOUNG_OBJECTS:
                        gc.collect(0)  # Collecting a large config in one piece would take 15 ms.
                    self._loop.call_soon(self._run_steps, steps)
                    return
        except BaseException:
            # Keep serving with the current snapshot. The controller sees the stream close and has
            # this worker replaced.
            self._frames.clear()
            if self._stream is not None:
                self._stream.close()
            raise
        self._steps = None

    def _apply_frames(self) -> Iterator[None]:
        """Apply the queued frames in order, and yield after each small step."""
        while self._frames:
            frame = self._frames.popleft()
            if frame.kind == "part" and frame.fields["name"] == CONFIG:
                assert self._server is not None, "internal error: the worker is not initialized"
                yield from self._assembly.put_config(frame.body)
                yield from self._server.config.prepare(self._assembly.config)
            else:
                self._apply_frame(frame)
            yield

    def _apply_frame(self, frame: Frame) -> None:
        match frame.kind:
            case "part":
                self._assembly.put(frame.fields["name"], frame.body)
            case "gone":
                self._assembly.remove_part(frame.fields["name"])
            case "commit":
                self._install_snapshot(self._assembly.commit(frame.fields["number"]))
                assert self._server is not None, "internal error: the worker is not initialized"
                self._server.config.purges.unknown_before = 0.0
            case "cut":
                assert self._server is not None, "internal error: the worker is not initialized"
                self._server.config.schedule_backend_abort(**frame.fields)
            case "exchanges" | "clients":
                assert self._server is not None, "internal error: the worker is not initialized"
                assert self._stream is not None, "internal error: the worker has no controller link"
                config, id_ = self._server.config, frame.fields.get("id")
                body = config.top_clients_json() if id_ is None else config.recent_requests_json(id_)
                self._stream.send("told", body, number=frame.fields["number"])
            case "cache":
                assert self._server is not None, "internal error: the worker is not initialized"
                assert self._stream is not None, "internal error: the worker has no controller link"
                number = frame.fields.pop("number")
                result = explain_cache(self._server.worker, self._server.config, frame.fields)
                self._stream.send("told", orjson.dumps([{"worker": self._slot, **result}]), number=number)
            case kind:
                log.error(
                    "internal error: the controller process sent an unknown message type %r to a worker", kind
                )

    def _install_snapshot(self, change: SnapshotDelta) -> None:
        """Apply a snapshot. Removed addresses stay open until the supervisor says to close them."""
        if change.config is not None:
            self._addresses = frozenset(
                address for listener in change.config.listeners for address in listener.addresses
            )
        assert self._server is not None, "internal error: the worker is not initialized"
        self._server.config.install(
            change.config,
            change.upstreams,
            change.health,
            change.tls_material,
            change.ejections,
            change.sources,
        )
        if change.tickets is not None:
            self._server.worker.ticket_secrets = change.tickets
        if change.blocks is not None:
            self._server.config.set_blocklist(change.blocks)
        if change.purges is not None:
            self._server.config.purges.replace(change.purges)
        if any(queue[0] in self._addresses for queue in self._pending_sockets):
            self._inbox.put_nowait(({"kind": "tend"}, []))
        self._report_serving_and_snapshot()


def main() -> int:
    """Run a worker process and return its exit code."""
    args = child_runtime.parse_args(fd=int, slot=int)
    daemon_log.start(f"worker {args.slot}")
    suppress_sni_decode_tracebacks()
    set_trim_threshold(FREED_BYTES_MAX)
    return child_runtime.main(lambda: Worker(args.slot).main(args.fd))


if __name__ == "__main__":
    sys.exit(main())
