"""The HTTP/2 memory budget and the limits of one connection, without sockets or clocks."""

import gc
import random
import tracemalloc
from contextlib import suppress

import pytest

from http2.harness import PREFACE, SETTINGS, frame
from lb.http2.codes import ErrorCode
from lb.http2.connection import ACKNOWLEDGEMENTS_MAX, UNWRITTEN_MAX, Connection
from lb.http2.events import ConnectionClosed, RequestReceived
from lb.http2.memory_budget import (
    PROGRESS_BYTES_MIN,
    READER_BYTES,
    READER_S,
    UNCOUNTED_BYTES_MAX,
    ConnectionMemoryAccount,
    MemoryBudget,
)
from lb.http2.sender import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PING,
    RST_STREAM,
    WINDOW_UPDATE,
    H2ClosedError,
)
from lb.http2.settings import CLIENT_ENTRIES_MAX, new_downstream_connection

pytestmark = pytest.mark.pure_only("subclasses a compiled class; test_client_memory.py covers it")

KIB = 1024
GET = b"\x82\x86\x84\x01\x01a"
OK = [(b":status", b"200")]


def initial_window(size: int) -> bytes:
    return frame(4, 0, 0, b"\0\x04" + size.to_bytes(4, "big"))


def window(stream: int, size: int) -> bytes:
    return frame(WINDOW_UPDATE, 0, stream, size.to_bytes(4, "big"))


def greeted() -> Connection:
    engine = new_downstream_connection(8 * KIB)
    engine.receive_data(PREFACE + SETTINGS)
    engine.data_to_send()
    engine.events()
    return engine


def close_codes(engine: Connection) -> list[int]:
    return [each.error_code for each in engine.events() if isinstance(each, ConnectionClosed)]


class Frames:
    """Generates a client's frames at random. Most are valid, so that the connection lasts."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.last = -1
        self.in_block = False

    def next(self) -> bytes:
        rng = self.rng
        padding = b"\x00\x01x\x64" + b"v" * 100
        if self.in_block:
            self.in_block = rng.random() < 0.7
            flags = 0 if self.in_block else END_HEADERS
            return frame(CONTINUATION, flags, self.last, padding * rng.randrange(40))
        if self.last < 0 or rng.random() < 0.4:
            self.last += 2
            self.in_block = rng.random() < 0.15
            flags = rng.choice([0, END_STREAM]) | (0 if self.in_block else END_HEADERS)
            return frame(HEADERS, flags, self.last, GET + padding * rng.choice([0, 0, 60]))
        stream = rng.randrange(1, self.last + 1, 2)
        if rng.random() < 0.01:
            return frame(rng.randrange(12), rng.randrange(256), stream, rng.randbytes(4))
        return rng.choice([
            frame(DATA, rng.choice([0, 0, END_STREAM]), stream, bytes(rng.choice([0, 1, 3000]))),
            frame(RST_STREAM, 0, stream, bytes(4)),
            frame(PING, 0, 0, bytes(8)),
            window(rng.choice([0, stream]), rng.choice([1, 5000, 100_000])),
            initial_window(rng.choice([0, 0, 1, 20_000])),
        ])  # fmt: skip


class Peer(ConnectionMemoryAccount):
    """A connection that responds immediately, and closes if it has to shed memory."""

    def __init__(self, rng: random.Random, now: float) -> None:
        super().__init__(now)
        self.engine = greeted()
        self.frames = Frames(rng)
        self.closed = False

    def measure_memory(self) -> int:
        return self.engine.buffered_bytes

    def bytes_transferred(self) -> int:
        return self.engine.sent - self.engine.unwritten_frame_bytes

    def shed_memory(self, size: int) -> None:
        self.engine.close_and_drop_buffers()
        self.engine.close_and_release_resources()
        self.closed = True

    def step(self, rng: random.Random) -> None:
        engine = self.engine
        engine.receive_data(self.frames.next())
        for event in engine.events():
            if isinstance(event, ConnectionClosed):
                self.shed_memory(0)
            elif isinstance(event, RequestReceived):
                with suppress(H2ClosedError):
                    engine.send_response(event.stream_id, OK)
                    for size in rng.choice([[10] * 50, [5000], [100_000]]):
                        engine.send_data(event.stream_id, bytes(size))
                    engine.send_trailers(event.stream_id, [(b"x", bytes(rng.choice([1, 3000])))])
        if rng.random() < 0.1:
            engine.data_to_send(rng.choice([1, 50_000]))
            engine.free_sent_queue_bytes()


@pytest.mark.parametrize("seed", range(4))
def test_no_frame_sequence_exceeds_the_budget(seed: int) -> None:
    """The limit holds for the reported bytes, and for the memory that is really allocated."""
    rng, budget, now, shed = random.Random(seed), MemoryBudget(1024 * KIB, 256 * KIB), 0.0, 0
    peers = [Peer(rng, now) for _ in range(4)]
    gc.collect()
    tracemalloc.start()
    try:
        for _ in range(800):
            now += rng.choice([0.0, 0.001, 0.1])
            peer = rng.choice(peers)
            peer.step(rng)
            shed += len(budget.report_usage_and_enforce(peer, peer.measure_memory(), now))
            peers = [Peer(rng, now) if each.closed else each for each in peers]

            assert budget.held <= budget.limit
            uncounted = len(peers) * UNCOUNTED_BYTES_MAX
            assert sum(each.measure_memory() for each in peers) <= budget.held + uncounted
            # The stream objects and HPACK tables have their own limits and are not counted.
            fixed = sum(16 * KIB + 2 * KIB * len(each.engine.streams) for each in peers)
            assert tracemalloc.get_traced_memory()[0] <= budget.held + uncounted + fixed
    finally:
        tracemalloc.stop()
    assert shed, "the sequence never reached the budget"


class Holder(ConnectionMemoryAccount):
    """An account whose held and transferred bytes are set by the test."""

    def __init__(self, size: int, moved: int = 0) -> None:
        super().__init__(0.0)
        self.size = size
        self.moved = moved

    def measure_memory(self) -> int:
        return self.size

    def bytes_transferred(self) -> int:
        return self.moved

    def shed_memory(self, size: int) -> None:
        self.size = 0


def test_slow_readers_are_shed_only_once_they_stall() -> None:
    budget = MemoryBudget(100 * READER_BYTES, 4 * READER_BYTES)
    readers = [Holder(READER_BYTES, PROGRESS_BYTES_MIN) for _ in range(50)]
    assert not [shed for each in readers for shed in budget.report_usage_and_enforce(each, each.size, 0.0)]
    assert not budget.enforce_limits(0.0)
    reading, trickling = readers[:25], readers[25:]

    for each in reading:
        each.moved += PROGRESS_BYTES_MIN
    for each in trickling:
        each.moved += 1
    assert not budget.enforce_limits(READER_S - 1)
    shed = budget.enforce_limits(READER_S + 1)

    assert set(shed) <= set(trickling)
    assert sum(each.size for each in trickling) <= budget.stalled_limit


def test_credit_does_not_lift_the_total_limit() -> None:
    budget = MemoryBudget(10 * READER_BYTES, READER_BYTES)
    readers = [Holder(READER_BYTES, 10**9) for _ in range(30)]
    for each in readers:
        budget.report_usage_and_enforce(each, each.size, 0.0)
    assert budget.stalled_limit < sum(each.size for each in readers) <= budget.limit


def test_reservations_count_towards_the_total_and_take_at_most_half() -> None:
    budget = MemoryBudget(10 * READER_BYTES, READER_BYTES)
    holders = [Holder(READER_BYTES, 10**9) for _ in range(30)]
    for number, each in enumerate(holders):
        budget.reserve(each, f"192.0.2.{number}", READER_BYTES)
    assert (budget.reserved, budget.under_pressure) == (budget.limit // 2, False)
    assert not budget.can_reserve("198.51.100.1")

    for each in holders:
        budget.report_usage_and_enforce(each, each.size, 0.0)
    assert 0 < sum(each.size for each in holders) <= budget.limit // 2


def test_growing_connections_of_one_network_leave_room_for_others() -> None:
    budget = MemoryBudget(10 * READER_BYTES, READER_BYTES)
    holders = [Holder(READER_BYTES, 0) for _ in range(30)]
    for size in (1024, READER_BYTES):
        for each in holders:
            budget.reserve(each, "192.0.2.1", size)
    assert (budget.can_reserve("192.0.2.1"), budget.can_reserve("192.0.2.2")) == (False, True)

    for each in holders:
        budget.reserve(each, "192.0.2.1", 0)
    assert (budget.reserved, budget._reserved_by_network) == (0, {})


def test_unread_acknowledgements_end_the_connection() -> None:
    engine, ping = greeted(), frame(PING, 0, 0, bytes(8))
    for _ in range(3):
        engine.data_to_send()
        engine.receive_data(ping * ACKNOWLEDGEMENTS_MAX)
        assert not close_codes(engine)
    engine.receive_data(ping)
    assert close_codes(engine) == [ErrorCode.ENHANCE_YOUR_CALM]


def test_unread_frames_of_any_kind_are_counted_and_limited() -> None:
    """Each request here is valid, so no limit on useless frames applies."""
    engine, codes = greeted(), list[int]()
    for number in range(1, 2 * UNWRITTEN_MAX, 2):
        engine.receive_data(frame(HEADERS, END_HEADERS, number, GET))
        if codes := close_codes(engine):
            break
        before = engine.buffered_bytes
        engine.reset_stream(number, ErrorCode.CANCEL)
        assert engine.buffered_bytes > before
    assert codes == [ErrorCode.ENHANCE_YOUR_CALM]


def test_an_incomplete_header_block_counts_as_decoded_until_it_is_discarded() -> None:
    engine = greeted()
    tracemalloc.start()
    try:
        for kind in (HEADERS, CONTINUATION, CONTINUATION, CONTINUATION):
            # Huffman coding turns these 5,000 bytes into 8,000.
            engine.receive_data(frame(kind, 0, 1, b"\x00\x01x\xff\x89\x26" + bytes(5000)))
        assert engine.buffered_bytes >= 32_000
        before = tracemalloc.get_traced_memory()[0]
        engine.close_and_drop_buffers()
        assert before - tracemalloc.get_traced_memory()[0] >= 32_000
    finally:
        tracemalloc.stop()
    assert engine.buffered_bytes == 0


@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize("excess", [0, 1])
def test_the_entries_of_a_clients_header_block_are_limited(excess: int, split: bool) -> None:
    engine, block = greeted(), b"\x90" * (CLIENT_ENTRIES_MAX + excess)
    if split:
        engine.receive_data(frame(HEADERS, 0, 1, block[:9]) + frame(CONTINUATION, END_HEADERS, 1, block[9:]))
    else:
        engine.receive_data(frame(HEADERS, END_HEADERS, 1, block))
    assert close_codes(engine) == [ErrorCode.COMPRESSION_ERROR] * excess


def test_compacting_frees_sent_bytes_and_keeps_the_body_intact() -> None:
    engine, body = greeted(), random.Random(1).randbytes(100_000)
    engine.receive_data(frame(HEADERS, END_HEADERS | END_STREAM, 1, GET))
    engine.send_response(1, OK)
    engine.data_to_send()
    engine.send_data(1, body, end_stream=True)
    sent = engine.data_to_send()

    before = engine.buffered_bytes
    engine.free_sent_queue_bytes()
    assert engine.buffered_bytes == before - 65535

    engine.receive_data(window(0, len(body)) + window(1, len(body)))
    sent += engine.data_to_send()
    received = b""
    while sent:
        end = 9 + int.from_bytes(sent[:3], "big")
        received, sent = received + sent[9:end], sent[end:]
    assert (received, engine.buffered_bytes) == (body, 0)
