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
from lb.ipc.channel import Channel, Frame, FrameParser, FrameStream, Message

WAIT_TIMEOUT_S = 5.0


class RecordingEnd:
    """One end of a channel that records the messages it receives."""

    def __init__(self, sock: socket.socket, spare: int = 0) -> None:
        self.heard: list[tuple[Message, list[int]]] = []
        self.ended = False
        self.channel = Channel(sock, asyncio.get_running_loop(), self._hear, self._end, spare)
        self._news = asyncio.Event()

    def _hear(self, message: Message, fds: list[int]) -> None:
        self.heard.append((message, fds))
        self._news.set()

    def _end(self) -> None:
        self.ended = True
        self._news.set()

    async def until(self, true: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while not true():
                self._news.clear()
                await self._news.wait()


async def test_a_message_brings_its_descriptors() -> None:
    ours, theirs = channel.make_channel_sockets()
    here, there = RecordingEnd(ours), RecordingEnd(theirs)
    fd = channel.write_sealed_memfd("edition", b"seven")
    here.channel.send("edition", [fd], number=7)
    await there.until(lambda: bool(there.heard))
    [(message, fds)] = there.heard
    assert message == {"kind": "edition", "number": 7}
    assert [channel.read_memfd(got) for got in fds] == [b"seven"]
    assert not os.get_inheritable(fds[0])
    channel.close_fds([fd, *fds])
    there.channel.close()
    await here.until(lambda: here.ended)


async def test_descriptors_arrive_even_at_the_descriptor_limit() -> None:
    """Otherwise a worker full of clients could not receive a new controller and become ready."""
    ours, theirs = channel.make_channel_sockets()
    here, there = RecordingEnd(ours), RecordingEnd(theirs, channel.SPARE_FDS)
    fds, used = [channel.write_sealed_memfd("edition", b"seven")] * 3, list[int]()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))), hard))
    try:
        with suppress(OSError):
            while True:
                used.append(os.dup(0))
        for number in range(2):
            here.channel.send("link", fds, number=number)
        await there.until(lambda: len(there.heard) == 2)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        channel.close_fds(used)
    assert [[channel.read_memfd(got) for got in fds] for _, fds in there.heard] == [[b"seven"] * 3] * 2
    channel.close_fds([fds[0], *(fd for _, fds in there.heard for fd in fds)])
    there.channel.close()
    await here.until(lambda: here.ended)


async def test_messages_wait_for_a_slow_reader_with_their_descriptors() -> None:
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    filler = "x" * 60_000
    for number in range(20):  # This exceeds the socket buffer before the peer reads.
        fd = channel.write_sealed_memfd("n", str(number).encode())
        here.channel.send("filler", [fd], number=number, filler=filler)
        os.close(fd)
    there = RecordingEnd(theirs)
    await there.until(lambda: len(there.heard) == 20)
    assert [message["number"] for message, _ in there.heard] == list(range(20))
    assert [int(channel.read_memfd(fds[0])) for _, fds in there.heard] == list(range(20))
    for _, fds in there.heard:
        channel.close_fds(fds)
    here.channel.close()
    there.channel.close()


async def test_stream_of_snapshots_does_not_disconnect_a_slow_reader() -> None:
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    fd, count = channel.write_sealed_memfd("snapshot", b""), 2 * channel.CHANNEL_QUEUE_MAX
    for number in range(count):
        here.channel.send_latest("snapshot", [fd], number=number, filler="x" * 30_000)
        if number == 100:
            here.channel.send("other", number=-1)
    there = RecordingEnd(theirs)
    await there.until(lambda: any(message["number"] == count - 1 for message, _ in there.heard))
    assert [message["number"] for message, _ in there.heard][-3:] == [100, -1, count - 1]
    channel.close_fds([fd, *(fd for _, fds in there.heard for fd in fds)])
    here.channel.close()
    there.channel.close()


async def test_peer_that_never_reads_is_disconnected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channel, "CHANNEL_QUEUE_MAX", 3)
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    for _ in range(30):
        here.channel.send("filler", filler="x" * 60_000)
    assert here.ended
    theirs.close()


async def test_messages_sent_before_a_close_are_delivered() -> None:
    ours, theirs = channel.make_channel_sockets()
    there = RecordingEnd(theirs)
    here = RecordingEnd(ours)
    here.channel.send("hello", slot=1)
    here.channel.close()
    await there.until(lambda: there.ended)
    assert [message["slot"] for message, _ in there.heard] == [1]
    there.channel.send("late")  # Sending to a closed peer does not raise.


async def test_oversized_message_is_an_internal_error() -> None:
    ours, theirs = channel.make_channel_sockets()
    here = RecordingEnd(ours)
    with pytest.raises(InternalError):
        here.channel.send("big", text="x" * channel.MESSAGE_BYTES_MAX)
    here.channel.close()
    theirs.close()


def test_a_sealed_memory_cannot_be_written() -> None:
    fd = channel.write_sealed_memfd("x", b"as it is")
    with pytest.raises(PermissionError):
        os.pwrite(fd, b"A", 0)
    assert channel.read_memfd(fd) == channel.read_memfd(fd) == b"as it is"
    os.close(fd)


@given(
    st.lists(st.tuples(st.sampled_from(["part", "commit"]), st.binary(max_size=300)), max_size=8),
    st.integers(1, 64),
)
def test_frames_survive_any_split(frames: list[tuple[str, bytes]], step: int) -> None:
    sent = [Frame(kind, {"name": f"n{i}"}, body) for i, (kind, body) in enumerate(frames)]
    data = b"".join(frame.pack() for frame in sent)
    framer = FrameParser()
    got = [frame for i in range(0, len(data), step) for frame in framer.feed(data[i : i + step])]
    assert got == sent


def test_oversized_frame_is_refused() -> None:
    with pytest.raises(InternalError):
        list(FrameParser().feed(b"\xff" * 8))


async def test_stream_carries_frames_and_reports_its_close() -> None:
    ours, theirs = channel.make_frame_stream_socketpair()
    got: list[Frame] = []
    arrived, ended = asyncio.Event(), asyncio.Event()

    def hear(_: FrameStream, frame: Frame) -> None:
        got.append(frame)
        if frame.kind == "commit":
            arrived.set()

    there = await channel.open_frame_stream(theirs, hear, lambda _: ended.set())
    here = await channel.open_frame_stream(ours, hear)
    here.send("part", b"x" * 1_000_000, name="upstream/api/0")
    here.send("commit", number=3)
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await arrived.wait()
        here.close()
        await ended.wait()
    assert got[0] == Frame("part", {"name": "upstream/api/0"}, b"x" * 1_000_000)
    assert got[1] == Frame("commit", {"number": 3})
    there.send("live", number=3)  # Sending to a closed peer does not raise.
