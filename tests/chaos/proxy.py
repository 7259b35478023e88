"""
A user-space proxy that injects network faults between cluster members.

The configs list one proxy address per member. Peer traffic uses TLS, so the proxy identifies the
connecting member through the kernel: the process that owns the socket runs in a directory named
after the member. Faults are set per directed pair. The link from `a` to `b` covers all bytes that
`a` sends to `b`, whichever of them opened the connection.

A link can be cut, delayed, throttled or reset, and can swap, duplicate or corrupt TLS records. On a
cut link, bytes and the closing of the connection wait, as with TCP retransmission.
"""

import asyncio
import contextlib
import os
import random
import socket
import struct
import threading
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from dataclasses import dataclass
from pathlib import Path

HEADER = struct.Struct(">3sH")  # TLS record header: type and version, then payload length.
RECORD_BYTES_MAX = 1 << 17
SOCK_DIAG, BY_FAMILY, REQUEST, INODE_AT = 4, 20, 1, 84  # Of linux/inet_diag.h.
HELD_BYTES_MAX = 4 << 20  # Buffer limit per connection and direction; reading then pauses.
CHUNK_BYTES = 64 << 10
SWAP_WITHIN = 1.0  # Seconds that a record waits for another to overtake it.
UNKNOWN_PEER = "*"  # A connecting process that exited before it was identified.
WAIT_TIMEOUT_S = 60.0


@dataclass(slots=True)
class Link:
    """The faults on the link from one member to another. May be set from any thread."""

    cut: bool = False
    delay: float = 0.0  # Seconds, plus up to `jitter` for each piece.
    jitter: float = 0.0
    pace: float = 0.0  # Bytes per second; 0 is unlimited.
    swaps: int = 0  # Number of records still to be swapped with their successor.
    repeats: int = 0  # Number of records still to be duplicated.
    spoils: int = 0  # Number of records still to have a bit flipped.

    def heal(self) -> None:
        """Clear all faults."""
        self.cut = False
        self.delay = self.jitter = self.pace = 0.0
        self.swaps = self.repeats = self.spoils = 0


class Proxy:
    """
    The network of one cluster whose members run in `directory`. It has its own thread.

    `fired` counts faults that affected traffic, because cutting an unused link tests nothing. Call
    `expect` before the instances start, since it returns the addresses for their configs.
    """

    def __init__(self, workdir: Path, seed: int = 0) -> None:
        self.fired: Counter[str] = Counter()
        self.dialled: Counter[tuple[str, str]] = Counter()  # Connections per member pair.
        self.directory = workdir
        self._rng = random.Random(seed)
        self._closing = False
        self._links: dict[tuple[str, str], Link] = {}
        self._passages: set[_ProxiedConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._servers: list[asyncio.Server] = []
        self._loop = asyncio.new_event_loop()
        self._changed = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="proxy", daemon=True)
        self._thread.start()

    # --- Called by tests ----------------------------------------------------------------------

    def expect(self, name: str, target: tuple[str, int]) -> str:
        """Proxy for the member that listens at `target`, and return the proxy's address."""
        sock = socket.socket()
        sock.bind(("127.0.0.1", 0))
        sock.listen(256)

        async def serve() -> None:
            async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
                await self._accept(name, target, reader, writer)

            server = await asyncio.start_server(accept, sock=sock, limit=RECORD_BYTES_MAX)
            self._servers.append(server)

        self._do(serve)
        return f"127.0.0.1:{sock.getsockname()[1]}"

    def link(self, frm: str, to: str) -> Link:
        """Return the link from one member to another, for inspection."""
        return self._links.setdefault((frm, to), Link())

    def set(self, frm: str, to: str, change: Callable[[Link], None]) -> None:
        """Change a link. The change immediately affects data that is waiting on it."""

        async def apply() -> None:
            change(self.link(frm, to))
            self._wake()

        self._do(apply)

    def cut(self, frm: str, to: str) -> None:
        """Block traffic from `frm` to `to`, leaving the reverse direction unchanged."""

        def change(link: Link) -> None:
            link.cut = True

        self.set(frm, to, change)

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Cut a member off from others, both ways."""
        for other in others:
            self.cut(name, other)
            self.cut(other, name)

    def reset(self, frm: str, to: str) -> int:
        """Reset the connections that `frm` opened to `to`, and return their number."""

        async def apply() -> int:
            hit = [each for each in self._passages if (each.frm, each.to) == (frm, to)]
            for passage in hit:
                passage.abort()
            self.fired["reset"] += len(hit)
            return len(hit)

        return self._do(apply)

    def heal(self) -> None:
        """Clear the faults on all links."""

        async def apply() -> None:
            for link in self._links.values():
                link.heal()
            self._wake()

        self._do(apply)

    def connections(self) -> list[tuple[str, str]]:
        """Return the source and target member of each open connection."""

        async def look() -> list[tuple[str, str]]:
            return sorted((each.frm, each.to) for each in self._passages)

        return self._do(look)

    def close(self) -> None:
        """Stop the proxy and reset all open connections."""

        async def end() -> None:
            self._closing = True
            # asyncio leaks a connection that it has accepted but not yet set up when its server closes.
            for server in self._servers:
                self._loop.remove_reader(server.sockets[0].fileno())
            for task in self._tasks:
                task.cancel()
            while others := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(others)
            for server in self._servers:
                server.close()
            await self._loop.shutdown_default_executor()

        self._do(end)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(WAIT_TIMEOUT_S)
        self._loop.close()

    def _do[T](self, work: Callable[[], Awaitable[T]]) -> T:
        async def call() -> T:
            return await work()

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result(WAIT_TIMEOUT_S)

    # --- In the thread ------------------------------------------------------------------------

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        self._loop.run_forever()

    def _wake(self) -> None:
        """Wake all tasks that wait for a link to change."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def changed(self, seconds: float | None) -> None:
        """Wait until a link changes or `seconds` have passed."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._changed.wait(), seconds)

    async def _accept(
        self, name: str, target: tuple[str, int], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        passage = _ProxiedConnection(self, name, target, _End(reader, writer))
        self._passages.add(passage)
        try:
            if not self._closing:
                await passage.run()
        except OSError, TimeoutError, EOFError:
            self.fired["broken off"] += 1  # One side disconnected, which is normal.
        except asyncio.CancelledError:
            if not self._closing:
                raise
        finally:
            passage.abort()
            self._passages.discard(passage)
            self._tasks.discard(task)

    def treat(self, link: Link, record: bytes) -> list[bytes]:
        """Apply the link's faults, except swapping, to one record."""
        if link.spoils and len(record) > HEADER.size:
            link.spoils -= 1
            self.fired["spoilt"] += 1
            place = self._rng.randrange(HEADER.size, len(record))
            spoilt = bytearray(record)
            spoilt[place] ^= 1 << self._rng.randrange(8)
            return [bytes(spoilt)]
        if link.repeats:
            link.repeats -= 1
            self.fired["repeated"] += 1
            return [record, record]
        return [record]

    def lateness(self, link: Link) -> float:
        """Return the delay of the next piece, in seconds."""
        if not link.delay and not link.jitter:
            return 0.0
        self.fired["delayed"] += 1
        return link.delay + link.jitter * self._rng.random()


@dataclass(frozen=True, slots=True)
class _End:
    """One side of a connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def abort(self) -> None:
        self.writer.transport.abort()


class _ProxiedConnection:
    """One proxied connection: its two members and a `_Direction` for each direction."""

    def __init__(self, proxy: Proxy, to: str, target: tuple[str, int], dialer: _End) -> None:
        self.frm = UNKNOWN_PEER
        self.to = to
        self._proxy = proxy
        self._target = target
        self._dialer = dialer
        self._ends = [dialer]

    async def run(self) -> None:
        """Forward bytes until either side closes."""
        dialer = self._dialer.writer
        (_, at), (_, port) = map(dialer.get_extra_info, ("sockname", "peername"))
        # On a busy machine, these searches would stall every link while members redial a dead one.
        self.frm = await asyncio.to_thread(who_dialled, port, at, self._proxy.directory)
        self._proxy.dialled[self.frm, self.to] += 1
        out = self._proxy.link(self.frm, self.to)
        # Wait for the link, so that an unreachable target sees no connection.
        while out.cut:
            self._proxy.fired["cut"] += 1
            await self._proxy.changed(None)
        try:
            responder = _End(*await asyncio.open_connection(*self._target, limit=RECORD_BYTES_MAX))
        except OSError:
            return  # The target is not listening, so the source sees a reset.
        self._ends.append(responder)
        there = _Direction(self._proxy, out, self._dialer.reader, responder.writer)
        back = _Direction(
            self._proxy, self._proxy.link(self.to, self.frm), responder.reader, self._dialer.writer
        )
        works = [asyncio.ensure_future(work) for way in (there, back) for work in way.works()]
        try:
            # EOF is delayed like data. The connection ends once either EOF has been forwarded.
            await asyncio.wait([works[1], works[3]], return_when=asyncio.FIRST_COMPLETED)
        finally:
            for work in works:
                work.cancel()
            await asyncio.gather(*works, return_exceptions=True)

    def abort(self) -> None:
        """Reset both sides."""
        for end in self._ends:
            end.abort()


class _Direction:
    """One direction of a connection, with its queue of data to forward."""

    def __init__(
        self, proxy: Proxy, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._proxy = proxy
        self._link = link
        self._reader = reader
        self._writer = writer
        self._held: deque[tuple[float, bytes]] = deque()  # Up to HELD_BYTES_MAX; b"" is EOF.
        self._held_bytes = 0
        self._news = asyncio.Event()
        self._reading: asyncio.Future[bytes] | None = None

    def works(self) -> tuple[Coroutine[None, None, None], Coroutine[None, None, None]]:
        """Return the reading and the forwarding coroutine."""
        return self._take(), self._give()

    def _hold(self, piece: bytes) -> None:
        due = time.monotonic() + self._proxy.lateness(self._link)
        if self._held:
            due = max(due, self._held[-1][0])  # TCP preserves order regardless of delay.
        self._held.append((due, piece))
        self._held_bytes += len(piece)
        self._news.set()

    async def _take(self) -> None:
        try:
            while piece := await self._next():
                for each in await self._swapped(piece):
                    for treated in self._proxy.treat(self._link, each):
                        self._hold(treated)
                while self._held_bytes > HELD_BYTES_MAX:
                    self._news.clear()
                    await self._news.wait()
            self._hold(b"")
        finally:
            if self._reading is not None:
                self._reading.cancel()

    async def _next(self, within: float | None = None) -> bytes | None:
        """Return the next piece, b"" at EOF, or None on timeout."""
        if self._reading is None:
            self._reading = asyncio.ensure_future(read_record(self._reader))
        # `wait_for` would discard a partially read record.
        await asyncio.wait([self._reading], timeout=within)
        if not self._reading.done():
            return None
        reading, self._reading = self._reading, None
        try:
            return reading.result()
        except OSError:
            return b""  # Forward a reset as an ordinary EOF.

    async def _swapped(self, record: bytes) -> list[bytes]:
        """Swap this record with the next, if a swap is requested and one arrives soon."""
        if not self._link.swaps:
            return [record]
        after = await self._next(SWAP_WITHIN)
        if not after:
            return [record]
        self._link.swaps = max(0, self._link.swaps - 1)
        self._proxy.fired["reordered"] += 1
        return [after, record]

    async def _give(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                while not self._held:
                    self._news.clear()
                    await self._news.wait()
                await self._until_passable()
                _, piece = self._held.popleft()
                self._held_bytes -= len(piece)
                self._news.set()
                if not piece:
                    return
                self._writer.write(piece)
                await self._writer.drain()

    async def _until_passable(self) -> None:
        """Wait until the link's faults allow the oldest piece to be sent."""
        due, piece = self._held[0]
        if self._link.pace and piece:
            self._proxy.fired["slowed"] += 1
            due = max(due, time.monotonic() + len(piece) / self._link.pace)
        is_reported = False
        while self._link.cut or time.monotonic() < due:
            if self._link.cut and not is_reported:
                self._proxy.fired["cut"] += 1
                is_reported = True
            await self._proxy.changed(None if self._link.cut else due - time.monotonic())


async def read_record(reader: asyncio.StreamReader) -> bytes:
    """Read one TLS record. At EOF, return any partial record, and then b""."""
    try:
        header = await reader.readexactly(HEADER.size)
        return header + await reader.readexactly(HEADER.unpack(header)[1])
    except asyncio.IncompleteReadError as error:
        return error.partial


def who_dialled(port: int, at: int, workdir: Path) -> str:
    """Return the member that connected from `port` to `at`, by its working directory."""
    sought = f"socket:[{inode_of(port, at)}]"
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has exited.
            own = (process / "cwd").readlink()
            if own.parent == workdir and sought in links_in(process / "fd"):
                return own.name
    return UNKNOWN_PEER


def links_in(workdir: Path) -> set[str]:
    """Return the targets of the symlinks in a directory that may change concurrently."""
    found = set()
    for each in workdir.iterdir():
        with contextlib.suppress(OSError):
            found.add(os.readlink(each))
    return found


def inode_of(port: int, to: int) -> int:
    """Query the kernel for one loopback socket's inode. Listing all sockets can be slow."""
    here = socket.inet_aton("127.0.0.1").ljust(16, b"\0")
    ends = struct.pack(">HH", port, to) + here + here + bytes(4) + b"\xff" * 8
    asked = struct.pack("=BBxxI", socket.AF_INET, socket.IPPROTO_TCP, 0xFFFFFFFF) + ends
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, SOCK_DIAG) as kernel:
        kernel.send(struct.pack("=IHHII", 16 + len(asked), BY_FAMILY, REQUEST, 0, 0) + asked)
        response = kernel.recv(4096)
    return int(struct.unpack_from("=I", response, INODE_AT)[0]) if len(response) > INODE_AT else 0
