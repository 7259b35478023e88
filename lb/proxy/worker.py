"""
The worker process, which serves clients on the listening sockets that the supervisor gives it.

A worker takes commands from the supervisor's channel, and config snapshots ("editions") from the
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

from lb.ipc import channel as link
from lb.ipc import child
from lb.ipc.channel import Frame, FrameStream, Message
from lb.ipc.child import SupervisorLink
from lb.ipc.config_snapshot import Assembly, EditionChange, unpack
from lb.ipc.shared_table import SharedTables
from lb.proxy.cache.purges import Scope
from lb.proxy.listener import Listeners
from lb.proxy.server import ProxyServer
from lb.proxy.sockets.tls_contexts import quiet_names
from lb.support.gc_control import no_collections
from lb.support.linux import keep_freed_memory
from lb.telemetry import daemon_log
from lb.telemetry.metrics import Meters

log = logging.getLogger(__name__)

GC_AFTER_OBJECTS = 50_000
FREED_BYTES_MAX = 4 * 1024 * 1024  # Freed memory that malloc keeps for reuse by later bodies.
MESSAGES_MAX = 1024  # Pending commands from the supervisor.
FRAMES_MAX = 65_536  # Frames not yet applied. The publisher may have two snapshots in flight.

# An accept queue: the address as written in the config, and the worker slot that owns it.
Queue = tuple[str, int]


class Worker:
    """The state of one worker process. `main` runs for the lifetime of the process."""

    def __init__(self, slot: int) -> None:
        self._slot = slot
        self._inbox: asyncio.Queue[tuple[Message, list[int]]] = asyncio.Queue(MESSAGES_MAX)
        self._held: dict[Queue, socket.socket] = {}  # Received, but not yet accepting.
        self._open: set[Queue] = set()
        self._leaving: dict[Queue, bool] = {}  # Queues to close; True if permanently.
        self._wanted: frozenset[str] = frozenset()  # The addresses in the latest snapshot.
        self._frames: deque[Frame] = deque()
        self._assembly = Assembly()
        self._live_number = 0
        self._serving = False
        self._server: ProxyServer | None = None  # None until the "welcome" message.
        self._meters: Meters | None = None  # None until the "welcome" message.
        self._stream: FrameStream | None = None
        self._drain = 0.0  # Default drain timeout, in seconds.
        self._end: float | None = None  # Drain timeout in seconds; set when shutdown begins.
        self._followed = False  # Whether replacement workers take over after this one exits.

    async def main(self, fd: int) -> int:
        """Run the commands that arrive on descriptor `fd` until shutdown. Return the exit code."""
        self._loop = asyncio.get_running_loop()
        self._hurry = asyncio.Event()
        self._post = SupervisorLink(
            fd, self._on_message, self._orphaned, self._take_asked, self._show_lag
        )
        while self._end is None:
            message, fds = await self._inbox.get()
            await self._obey(message, fds)
            await self._tend_queues()
        if self._stream is not None:
            self._stream.close()
        if self._server is not None:
            self._server.ready = False
            self._server.config.cache.limit(0)  # Disable the cache: purges no longer arrive.
            await self._finish(self._end)
            self._server.close()
        self._post.close()
        return 0

    async def _finish(self, seconds: float) -> None:
        """Drain for up to `seconds`, or until the supervisor orders an immediate stop."""
        draining = self._loop.create_task(self._listeners.drain(seconds, followed=self._followed))
        hurrying = self._loop.create_task(self._hurry.wait())
        await asyncio.wait({draining, hurrying}, return_when=asyncio.FIRST_COMPLETED)
        hurrying.cancel()
        if draining.done():
            draining.result()
        else:
            draining.cancel()
            await self._listeners.end_the_rest("immediate shutdown was requested")

    # Commands from the supervisor.

    def _on_message(self, message: Message, fds: list[int]) -> None:
        if message["kind"] == "stop":
            self._hurry.set()
        self._inbox.put_nowait((message, fds))

    def _orphaned(self) -> None:
        log.warning(
            "the supervisor has exited, so this worker process is stopping: no longer "
            "accepting connections, finishing in-flight requests"
        )
        # Start draining, because a new supervisor needs to bind the same ports.
        self._inbox.put_nowait(({"kind": "drain", "seconds": self._drain, "followed": False}, []))

    async def _obey(self, message: Message, fds: list[int]) -> None:
        """Run one command from the supervisor."""
        await {
            "welcome": self._begin,
            "sockets": self._take_sockets,
            "return": self._give_back,
            "forget": self._forget,
            "link": self._open_stream,
            "settings": self._take_settings,
            "unready": self._fail_readiness,
            "drain": self._start_drain,
            "stop": self._stop,
            "reopen": self._reopen,
            "edition": self._take_edition,
            "tend": self._do_nothing,
        }[message["kind"]](message, fds)

    async def _take_settings(self, message: Message, _: list[int]) -> None:
        self._drain = message["drain"]
        daemon_log.adopt(message["log"])

    async def _take_edition(self, _: Message, fds: list[int]) -> None:
        """
        Apply a snapshot from the previous version, during an upgrade, until a controller is up.
        """
        edition = unpack(link.unseal(fds[0]))
        link.close_all(fds)
        if self._stream is None and edition.number > self._assembly.number:
            self._install(self._assembly.load(edition))

    async def _fail_readiness(self, message: Message, _: list[int]) -> None:
        self._post.beat_now()
        if self._server is not None:
            self._server.ready = False
            self._listeners.say_goodbye(message["grace"])

    async def _start_drain(self, message: Message, _: list[int]) -> None:
        self._end, self._followed = message["seconds"], message["followed"]

    async def _stop(self, _: Message, __: list[int]) -> None:
        self._end = 0.0

    async def _reopen(self, _: Message, __: list[int]) -> None:
        daemon_log.reopen()
        if self._server is not None:
            self._server.config.reopen_logs()

    async def _do_nothing(self, _: Message, __: list[int]) -> None:
        """Handle "tend", which only wakes the main loop so that it runs `_tend_queues`."""

    def _take_asked(self) -> bool:
        if self._server is None:
            return False
        asked, self._server.ready_asked = self._server.ready_asked, False
        return asked

    def _show_lag(self, seconds: float) -> None:
        """Export the event loop lag, which indicates an overloaded worker."""
        if self._meters is not None:
            slot = self._meters.gauge("lb_worker_loop_lag_seconds", worker=str(self._slot))
            self._meters.view[slot] = max(0, int(seconds * 1e6))

    async def _begin(self, message: Message, fds: list[int]) -> None:
        """Initialise from the metrics, snapshot and shared tables that the supervisor holds."""
        metrics, edition, tables = fds
        await self._take_settings(message, [])
        self._meters = meters = Meters(metrics)
        server = ProxyServer(
            self._loop,
            self._slot,
            message["workers"],
            meters,
            random.Random(),
            SharedTables(tables).table,
        )
        server.ready = not message["stopping"]
        self._server = server
        self._listeners = Listeners(self._loop, server)
        if message["stopping"]:
            self._listeners.say_goodbye(0.0)
        # Freeze the long-lived objects so that the garbage collector never scans them. There is no
        # garbage to collect before that. Request objects are freed by reference counting, so raise
        # the threshold too: the default of 700 objects is only 40 requests.
        with no_collections():
            self._install(self._assembly.load(unpack(link.unseal(edition))))
            gc.freeze()
        gc.set_threshold(GC_AFTER_OBJECTS)
        link.close_all(fds)

    # Accept queues.

    def _queues(self) -> set[Queue]:
        return self._open | self._held.keys()

    async def _take_sockets(self, message: Message, fds: list[int]) -> None:
        for (address, slot), fd in zip(message["open"], fds, strict=True):
            assert (address, slot) not in self._held, (
                "internal error: a worker got the same socket twice"
            )
            self._held[address, slot] = socket.socket(fileno=fd)

    async def _give_back(self, message: Message, _: list[int]) -> None:
        lent = {queue for queue in self._queues() if queue[1] == message["slot"]}
        self._leave(lent, for_good=False)

    async def _forget(self, message: Message, _: list[int]) -> None:
        given, slots = message["given"], message["slots"]
        gone = {queue for queue in self._queues() if queue[0] in message["addresses"]}
        if slots is not None:
            gone = {queue for queue in gone if queue[1] in slots}
        # Sockets from the service manager (socket activation) outlive this process and may be used
        # again, so they must not be shut down permanently.
        kept = {queue for queue in gone if queue[0] in given}
        self._leave(gone - kept, for_good=True)
        self._leave(kept, for_good=False)

    def _leave(self, queues: set[Queue], *, for_good: bool) -> None:
        for queue in queues:
            if queue in self._held:
                self._held.pop(queue).close()
            else:
                self._leaving[queue] = for_good

    async def _tend_queues(self) -> None:
        """Close removed queues, open those in the snapshot, and report the worker's status."""
        while self._leaving:
            queue, for_good = self._leaving.popitem()
            self._open.discard(queue)
            lent = queue[1] != self._slot  # This queue was borrowed from another worker.
            await self._listeners.close(*queue, for_good=for_good, followed=lent and not for_good)
        for queue in [queue for queue in self._held if queue[0] in self._wanted]:
            await self._listeners.open(*queue, self._held.pop(queue))
            self._open.add(queue)
        self._say_where_we_are()

    def _say_where_we_are(self) -> None:
        """Report "serving" and the active snapshot number, once all its addresses are open."""
        if self._server is None or any(
            (address, self._slot) not in self._open for address in self._wanted
        ):
            return
        if not self._serving:
            self._serving = True
            self._post.send("serving")
        if self._stream is not None and self._assembly.number > self._live_number:
            self._live_number = self._assembly.number
            self._stream.send("live", number=self._live_number)

    # Messages from the controller.

    async def _open_stream(self, _: Message, fds: list[int]) -> None:
        if self._stream is not None:
            self._stream.close()
        self._frames.clear()  # Drop the old controller's frames; the new one resends the rest.
        self._stream = await link.open_stream(
            socket.socket(fileno=fds[0]), self._take_frame, self._stream_ended
        )
        assembly = self._assembly
        self._stream.send("hello", number=assembly.number, parts=assembly.digests)
        self._live_number = 0
        self._say_where_we_are()
        if self._server is not None:
            self._server.config.ejections.attach(self._stream.send)

    def _stream_ended(self, stream: FrameStream) -> None:
        """Make outlier ejection decisions locally until a controller reconnects."""
        if stream is self._stream and self._server is not None:
            self._server.config.ejections.detach()

    def _take_frame(self, stream: FrameStream, frame: Frame) -> None:
        if stream is not self._stream:
            return  # The frame is from a controller that has been replaced.
        assert len(self._frames) < FRAMES_MAX, "internal error: too many config updates are queued"
        self._frames.append(frame)
        if len(self._frames) == 1:
            self._loop.call_soon(self._next_frame)

    def _next_frame(self) -> None:
        """Apply one frame, then yield to the event loop so that requests are not delayed."""
        if not self._frames:
            return
        frame = self._frames[0]
        understood = False
        try:
            self._apply(frame)
            understood = True
        finally:
            if not understood and self._stream is not None:
                # Keep serving with the current snapshot. The controller sees the stream close and
                # has this worker replaced.
                self._frames.clear()
                self._stream.close()
        self._frames.popleft()
        if self._frames:
            self._loop.call_soon(self._next_frame)

    def _apply(self, frame: Frame) -> None:
        match frame.kind:
            case "part":
                self._assembly.put(frame.fields["name"], frame.body)
            case "gone":
                self._assembly.drop(frame.fields["name"])
            case "commit":
                self._install(self._assembly.commit(frame.fields["number"]))
            case "cut":
                assert self._server is not None, "internal error: the worker is not initialized"
                self._server.config.cut(**frame.fields)
            case "exchanges" | "clients":
                assert self._server is not None, "internal error: the worker is not initialized"
                assert self._stream is not None, "internal error: the worker has no controller link"
                config, id_ = self._server.config, frame.fields.get("id")
                told = config.clients() if id_ is None else config.exchanges(id_)
                self._stream.send("told", told, number=frame.fields["number"])
            case "kept":
                assert self._server is not None, "internal error: the worker is not initialized"
                assert self._stream is not None, "internal error: the worker has no controller link"
                number = frame.fields.pop("number")
                kept = self._server.config.cache.told(self._slot, self._loop.time(), **frame.fields)
                self._stream.send("told", kept, number=number)
            case "purge":
                assert self._server is not None, "internal error: the worker is not initialized"
                assert self._stream is not None, "internal error: the worker has no controller link"
                scopes = frame.fields["scopes"]
                self._server.config.purges.add(Scope(*each) for each in scopes)
                self._stream.send("told", b"[{}]", number=frame.fields["number"])
            case kind:
                log.error(
                    "internal error: the controller process sent an unknown message type %r to a "
                    "worker",
                    kind,
                )

    def _install(self, change: EditionChange) -> None:
        """Apply a snapshot. Removed addresses stay open until the supervisor says to close them."""
        if change.plans is not None:
            self._wanted = frozenset(
                address for listener in change.plans.listeners for address in listener.addresses
            )
        assert self._server is not None, "internal error: the worker is not initialized"
        self._server.config.install(
            change.plans,
            change.upstreams,
            change.verdicts,
            change.material,
            change.ejections,
            change.sources,
        )
        if change.blocks is not None:
            self._server.config.block(change.blocks)
        if change.purges is not None:
            self._server.config.purges.adopt(change.purges)
        if any(queue[0] in self._wanted for queue in self._held):
            self._inbox.put_nowait(({"kind": "tend"}, []))
        self._say_where_we_are()


def main() -> int:
    """Run a worker process and return its exit code."""
    words = child.parse_words(fd=int, slot=int)
    daemon_log.start(f"worker {words.slot}")
    quiet_names()
    keep_freed_memory(FREED_BYTES_MAX)
    return child.main(lambda: Worker(words.slot).main(words.fd))


if __name__ == "__main__":
    sys.exit(main())
