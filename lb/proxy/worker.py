"""One worker: serves clients by the newest edition it got, on the sockets it was given.

It obeys the supervisor's channel and takes editions from the controller's stream. Without
either controller or new editions it serves on by what it has. When the supervisor is gone
it accepts nobody any more, finishes what runs and ends.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import socket
import sys
from collections import deque

from lb.ipc import child, link
from lb.ipc.child import SupervisorLink
from lb.ipc.collector import no_collections
from lb.ipc.edition import Assembly, EditionChange, unpack
from lb.ipc.link import Frame, FrameStream, Message
from lb.ipc.shared_table import SharedTables
from lb.linux import keep_freed_memory
from lb.proxy.listener import Listeners
from lb.proxy.purges import Scope
from lb.proxy.server import ProxyServer
from lb.proxy.sockets.tls_contexts import quiet_names
from lb.telemetry import daemon_log
from lb.telemetry.metrics import Meters

log = logging.getLogger(__name__)

GC_AFTER_OBJECTS = 50_000
FREED_BYTES_MAX = 4 * 1024 * 1024  # That wait for the next bodies, instead of going back.
MESSAGES_MAX = 1024  # From the supervisor and not yet obeyed.
FRAMES_MAX = 65_536  # Received and not yet decoded; the publisher has two editions on their way.

Queue = tuple[str, int]  # An address as the config writes it, and the slot whose queue it is.


class Worker:
    """All of one worker; `main` lives as long as the process."""

    def __init__(self, slot: int) -> None:
        self._slot = slot
        self._inbox: asyncio.Queue[tuple[Message, list[int]]] = asyncio.Queue(MESSAGES_MAX)
        self._held: dict[Queue, socket.socket] = {}  # Given to us, and not opened.
        self._open: set[Queue] = set()
        self._leaving: dict[Queue, bool] = {}  # Whether it is closed for good.
        self._wanted: frozenset[str] = frozenset()  # The addresses of the newest edition.
        self._frames: deque[Frame] = deque()
        self._assembly = Assembly()
        self._live_number = 0
        self._serving = False
        self._server: ProxyServer | None = None  # None until we are welcomed,
        self._meters: Meters | None = None  # as this is.
        self._stream: FrameStream | None = None
        self._drain = 0.0  # Seconds for what runs when nobody says how many.
        self._end: float | None = None  # The same, once this worker is to end.
        self._followed = False  # Then: whether another program's workers serve on.

    async def main(self, fd: int) -> int:
        """Do what the supervisor says until that is to end; return the exit status."""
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
            self._server.config.cache.limit(0)  # No purge reaches us any more.
            await self._finish(self._end)
            self._server.close()
        self._post.close()
        return 0

    async def _finish(self, seconds: float) -> None:
        """Accept no more and let what runs end, until it must or we are told to hurry."""
        draining = self._loop.create_task(self._listeners.drain(seconds, followed=self._followed))
        hurrying = self._loop.create_task(self._hurry.wait())
        await asyncio.wait({draining, hurrying}, return_when=asyncio.FIRST_COMPLETED)
        hurrying.cancel()
        if draining.done():
            draining.result()
        else:
            draining.cancel()
            await self._listeners.end_the_rest("immediate shutdown was requested")

    # The supervisor's channel

    def _on_message(self, message: Message, fds: list[int]) -> None:
        if message["kind"] == "stop":
            self._hurry.set()
        self._inbox.put_nowait((message, fds))

    def _orphaned(self) -> None:
        log.warning(
            "the supervisor has exited: no longer accepting connections, finishing in-flight "
            "requests"
        )
        # A new supervisor wants our ports now, not after what stands in the inbox.
        self._inbox.put_nowait(({"kind": "drain", "seconds": self._drain, "followed": False}, []))

    async def _obey(self, message: Message, fds: list[int]) -> None:
        """Do one thing that the supervisor said."""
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
        """Serve by this edition, from the program before ours: our controller is not up yet."""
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
        """Answer "tend": an edition names other addresses, and `_tend_queues` follows anyway."""

    def _take_asked(self) -> bool:
        if self._server is None:
            return False
        asked, self._server.ready_asked = self._server.ready_asked, False
        return asked

    def _show_lag(self, seconds: float) -> None:
        """Show how late our loop was: what a worker with too much to do looks like."""
        if self._meters is not None:
            slot = self._meters.gauge("lb_worker_loop_lag_seconds", worker=str(self._slot))
            self._meters.view[slot] = max(0, int(seconds * 1e6))

    async def _begin(self, message: Message, fds: list[int]) -> None:
        """Take up what the supervisor keeps for this slot."""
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
        # What lives from here to the end is not worth looking at in each collection, nor in one
        # before: there is no garbage yet. What a request makes is freed by its counts: 700 objects,
        # the default, are 40 requests.
        with no_collections():
            self._install(self._assembly.load(unpack(link.unseal(edition))))
            gc.freeze()
        gc.set_threshold(GC_AFTER_OBJECTS)
        link.close_all(fds)

    # Queues

    def _queues(self) -> set[Queue]:
        return self._open | self._held.keys()

    async def _take_sockets(self, message: Message, fds: list[int]) -> None:
        for (address, slot), fd in zip(message["open"], fds, strict=True):
            assert (address, slot) not in self._held, "the supervisor gives each once"
            self._held[address, slot] = socket.socket(fileno=fd)

    async def _give_back(self, message: Message, _: list[int]) -> None:
        lent = {queue for queue in self._queues() if queue[1] == message["slot"]}
        self._leave(lent, for_good=False)

    async def _forget(self, message: Message, _: list[int]) -> None:
        given, slots = message["given"], message["slots"]
        gone = {queue for queue in self._queues() if queue[0] in message["addresses"]}
        if slots is not None:
            gone = {queue for queue in gone if queue[1] in slots}
        # What a service manager holds is to take clients again one day, ours or another's.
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
        """Close what is to leave, open what the edition names, and say so."""
        while self._leaving:
            queue, for_good = self._leaving.popitem()
            self._open.discard(queue)
            lent = queue[1] != self._slot  # Its own worker serves, if it is not closed for good.
            await self._listeners.close(*queue, for_good=for_good, followed=lent and not for_good)
        for queue in [queue for queue in self._held if queue[0] in self._wanted]:
            await self._listeners.open(*queue, self._held.pop(queue))
            self._open.add(queue)
        self._say_where_we_are()

    def _say_where_we_are(self) -> None:
        """Tell that we serve, and by which edition, once all its addresses are open."""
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

    # The controller's stream

    async def _open_stream(self, _: Message, fds: list[int]) -> None:
        if self._stream is not None:
            self._stream.close()
        self._frames.clear()  # From a controller that is gone; the next sends what we lack.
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
        """Decide by ourselves until there is a controller again."""
        if stream is self._stream and self._server is not None:
            self._server.config.ejections.detach()

    def _take_frame(self, stream: FrameStream, frame: Frame) -> None:
        if stream is not self._stream:
            return  # From a controller that another has followed.
        assert len(self._frames) < FRAMES_MAX, "a publisher waits until we are live"
        self._frames.append(frame)
        if len(self._frames) == 1:
            self._loop.call_soon(self._next_frame)

    def _next_frame(self) -> None:
        """Take in one frame; requests get their turn before the next."""
        if not self._frames:
            return
        frame = self._frames[0]
        understood = False
        try:
            self._apply(frame)
            understood = True
        finally:
            if not understood and self._stream is not None:
                # Serve on by what we have: the controller sees the end and has us replaced.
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
                assert self._server is not None, "a stream comes after the welcome"
                self._server.config.cut(**frame.fields)
            case "exchanges" | "clients":
                assert self._server is not None, "a stream comes after the welcome"
                assert self._stream is not None, "the request arrived over a controller link"
                config, id_ = self._server.config, frame.fields.get("id")
                told = config.clients() if id_ is None else config.exchanges(id_)
                self._stream.send("told", told, number=frame.fields["number"])
            case "kept":
                assert self._server is not None, "a stream comes after the welcome"
                assert self._stream is not None, "the request arrived over a controller link"
                number = frame.fields.pop("number")
                kept = self._server.config.cache.told(self._slot, self._loop.time(), **frame.fields)
                self._stream.send("told", kept, number=number)
            case "purge":
                assert self._server is not None, "a stream comes after the welcome"
                assert self._stream is not None, "the request arrived over a controller link"
                scopes = frame.fields["scopes"]
                self._server.config.purges.add(Scope(*each) for each in scopes)
                self._stream.send("told", b"[{}]", number=frame.fields["number"])
            case kind:
                log.error("the controller sent an unknown message type %r", kind)

    def _install(self, change: EditionChange) -> None:
        """Swap to an edition. An address that it left out is closed when we are told to."""
        if change.plans is not None:
            self._wanted = frozenset(
                address for listener in change.plans.listeners for address in listener.addresses
            )
        assert self._server is not None, "a config snapshot never precedes the welcome"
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
    """Run one worker."""
    words = child.parse_words(fd=int, slot=int)
    daemon_log.start(f"worker {words.slot}")
    quiet_names()
    keep_freed_memory(FREED_BYTES_MAX)
    return child.main(lambda: Worker(words.slot).main(words.fd))


if __name__ == "__main__":
    sys.exit(main())
