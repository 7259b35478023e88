"""Messages and frames arrive intact, in order and with their descriptors; closes are detected."""

import asyncio
import os
import resource
import socket
from collections.abc import Callable
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import InternalError
from lb.ipc import channel
from lb.ipc.channel import Channel, FrameParser, FrameStream, pack_frame
from lb.ipc.message import Message
from lb.ipc.worker_messages import CommitSnapshot, FromController, PutPart

WAIT_TIMEOUT_S = 5.0


class Numbered(Message):
    number: int
    padding: str = ""


class Empty(Message):
    pass


Accepted = Numbered | Empty


class RecordingEnd:
    """One end of a channel that records the messages it receives."""

    def __init__(self, sock: socket.socket, spare: int = 0) -> None:
        self.received: list[tuple[Message, list[int]]] = []
        self.ended = False
        self.channel = Channel(
            sock, asyncio.get_running_loop(), Accepted, self._on_message, self._on_end, spare
        )
        self._changed = asyncio.Event()

    def _on_message(self, message: Message, fds: list[int]) -> None:
        self.received.append((message, fds))
        self._changed.set()

    def _on_end(self) -> None:
        self.ended = True
        self._changed.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


async def test_a_message_brings_its_descriptors() -> None:
    ours, theirs = channel.make_channel_sockets()
    here, there = RecordingEnd(ours), RecordingEnd(theirs)
    fd = channel.write_sealed_memfd("snapshot", b"seven")
    here.channel.send(Numbered(7), [fd])
    await there.until(lambda: bool(there.received))
    [(message, fds)] = there.received
    assert message == Numbered(7)
    assert [channel.read_memfd(got) for got in fds] == [b"seven"]
    assert not os.get_inheritable(fds[0])
    channel.close_fds([fd, *fds])
    there.channel.close()
    await here.until(lambda: here.ended)


async def test_descriptors_arrive_even_at_the_descriptor_limit() -> None:
    """Otherwise a worker full of clients could not receive a new controller and become ready."""
    ours, theirs = channel.make_channel_sockets()
    here, there = RecordingEnd(ours), RecordingEnd(theirs, channel.SPARE_FDS)
    fds, used = [channel.write_sealed_memfd("snapshot", b"seven")] * 3, list[int]()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))), hard))
    try:
        with suppress(OSError):
            while True:
                used.append(os.dup(0))
        for number in range(2):
            here.channel.send(Numbered(number), fds)
        await there.until(lambda: len(there.received) == 2)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        channel.close_fds(used)
    assert [[channel.read_memfd(got) for got in fds] for _, fds in there.received] == [[b"seven"] * 3] * 2
    channel.close_fds([fds[0], *(fd for _, fds in there.received for fd in fds)])
    there.channel.close()
    await here.until(lambda: here.ended)


async def test_messages_wait_for_a_slow_reader_with_their_descriptors() -> None:
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    filler = "x" * 60_000
    for number in range(20):  # This exceeds the socket buffer before the peer reads.
        fd = channel.write_sealed_memfd("n", str(number).encode())
        here.channel.send(Numbered(number, filler), [fd])
        os.close(fd)
    there = RecordingEnd(theirs)
    await there.until(lambda: len(there.received) == 20)
    assert [message for message, _ in there.received] == [Numbered(number, filler) for number in range(20)]
    assert [int(channel.read_memfd(fds[0])) for _, fds in there.received] == list(range(20))
    for _, fds in there.received:
        channel.close_fds(fds)
    here.channel.close()
    there.channel.close()


async def test_stream_of_snapshots_does_not_disconnect_a_slow_reader() -> None:
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    fd, count = channel.write_sealed_memfd("snapshot", b""), 2 * channel.CHANNEL_QUEUE_MAX
    for number in range(count):
        here.channel.send_latest(Numbered(number, "x" * 30_000), [fd])
        if number == 100:
            here.channel.send(Empty())
    there = RecordingEnd(theirs)
    last = Numbered(count - 1, "x" * 30_000)
    await there.until(lambda: any(message == last for message, _ in there.received))
    assert [message for message, _ in there.received][-3:] == [Numbered(100, last.padding), Empty(), last]
    channel.close_fds([fd, *(fd for _, fds in there.received for fd in fds)])
    here.channel.close()
    there.channel.close()


async def test_peer_that_never_reads_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "CHANNEL_QUEUE_MAX", 3)
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    for _ in range(30):
        here.channel.send(Numbered(0, "x" * 60_000))
    assert here.ended
    theirs.close()


async def test_messages_sent_before_a_close_are_delivered() -> None:
    ours, theirs = channel.make_channel_sockets()
    there = RecordingEnd(theirs)
    here = RecordingEnd(ours)
    here.channel.send(Numbered(1))
    here.channel.close()
    await there.until(lambda: there.ended)
    assert there.received == [(Numbered(1), [])]
    there.channel.send(Empty())  # Sending to a closed peer does not raise.


async def test_unknown_message_is_dropped_with_its_descriptors(caplog: pytest.LogCaptureFixture) -> None:
    ours, theirs = channel.make_channel_sockets()
    there = RecordingEnd(theirs)
    attached, watcher = socket.socketpair()
    with ours, watcher:
        with attached:
            socket.send_fds(ours, [b'{"kind":"from-a-later-version"}'], [attached.fileno()])
        ours.send(b'{"kind":"numbered","number":1,"added_later":[]}')
        await there.until(lambda: bool(there.received))
        assert watcher.recv(1, socket.MSG_DONTWAIT) == b"", "every copy of the descriptor is closed"
    assert there.received == [(Numbered(1), [])]
    assert "unknown message 'from-a-later-version'" in caplog.text
    there.channel.close()


async def test_oversized_message_is_an_internal_error() -> None:
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    with pytest.raises(InternalError):
        here.channel.send(Numbered(0, "x" * channel.MESSAGE_BYTES_MAX))
    here.channel.close()
    theirs.close()


def test_a_sealed_memory_cannot_be_written() -> None:
    fd = channel.write_sealed_memfd("x", b"as it is")
    with pytest.raises(PermissionError):
        os.pwrite(fd, b"A", 0)
    assert channel.read_memfd(fd) == channel.read_memfd(fd) == b"as it is"
    os.close(fd)


@given(
    st.lists(st.tuples(st.builds(PutPart) | st.builds(CommitSnapshot), st.binary(max_size=300)), max_size=8),
    st.integers(1, 64),
)
def test_frames_survive_any_split(sent: list[tuple[Message, bytes]], step: int) -> None:
    data = b"".join(pack_frame(*frame) for frame in sent)
    framer = FrameParser(FromController)
    got = [frame for i in range(0, len(data), step) for frame in framer.feed(data[i : i + step])]
    assert got == sent


def test_oversized_frame_is_refused() -> None:
    with pytest.raises(InternalError):
        list(FrameParser(FromController).feed(b"\xff" * 8))


async def test_stream_carries_frames_and_reports_its_close() -> None:
    ours, theirs = channel.make_frame_stream_socketpair()
    got: list[tuple[Message, bytes]] = []
    arrived, ended = asyncio.Event(), asyncio.Event()

    def on_frame(_: FrameStream, message: Message, body: bytes) -> None:
        got.append((message, body))
        if isinstance(message, CommitSnapshot):
            arrived.set()

    there = await channel.open_frame_stream(theirs, FromController, on_frame, lambda _: ended.set())
    here = await channel.open_frame_stream(ours, FromController, on_frame)
    here.send(PutPart("upstream/api/0"), b"x" * 1_000_000)
    here.send(CommitSnapshot(3))
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await arrived.wait()
        here.close()
        await ended.wait()
    assert got == [(PutPart("upstream/api/0"), b"x" * 1_000_000), (CommitSnapshot(3), b"")]
    there.send(Empty())  # Sending to a closed peer does not raise.
