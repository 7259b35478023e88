"""The shared ring returns a record exactly as it was stored or not at all, whatever other workers do."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.waiting import until
from lb.proxy.cache.ring import CHECKSUM_BYTES, WAYS, Record, RecordRing, release_pages
from lb.support.linux import create_growable_memfd

SIZE = 128 * 1024


@contextmanager
def shared_memory() -> Iterator[int]:
    fd = create_growable_memfd("test")
    try:
        yield fd
    finally:
        os.close(fd)


@pytest.fixture
def fd() -> Iterator[int]:
    with shared_memory() as descriptor:
        yield descriptor


def content(metadata: bytes) -> bytes:
    """Return the body that belongs to the metadata "KEY LENGTH VERSION"."""
    return Random(metadata).randbytes(int(metadata.split()[1]))


def put(ring: RecordRing, key: int, length: int, version: int = 0) -> Record | None:
    """Store a record in place of the key's earlier ones."""
    digest, metadata = ring.digest(b"%d" % key), b"%d %d %d" % (key, length, version)
    record = ring.append(digest, metadata, content(metadata))
    for other in ring.find(digest):
        if record is None or other.position != record.position:
            ring.unlink(other)
    return record


def get(ring: RecordRing, key: int) -> list[Record]:
    """Return a key's readable records, after checking that they have the right contents."""
    records = []
    for record in ring.find(ring.digest(b"%d" % key)):
        assert int(record.metadata.split()[0]) == key
        body = ring.read_body(record, 0, record.length)
        if body is not None:
            assert body == content(record.metadata)
            records.append(record)
    return records


KEYS = st.integers(0, 11)
LENGTHS = st.sampled_from([0, 1, 63, 500, 4000, 15_000, 30_000, 70_000, SIZE])
STEPS = st.lists(
    st.tuples(st.sampled_from(["put", "put", "use", "remove"]), st.integers(0, 1), KEYS, LENGTHS)
)


@settings(max_examples=60)
@given(STEPS)
def test_workers_see_the_latest_record_and_every_loss_is_counted(
    steps: list[tuple[str, int, int, int]],
) -> None:
    with shared_memory() as fd:
        rings = RecordRing(fd, SIZE), RecordRing(fd, SIZE)
        expected: dict[int, bytes] = {}
        for version, (action, worker, key, length) in enumerate(steps * 3):
            ring = rings[worker]
            for record in get(ring, key):
                if action == "use":
                    ring.mark_used(record)
                else:
                    ring.unlink(record)
                    del expected[key]
            if action == "put":
                stored = put(ring, key, length, version)
                assert (stored is None) == (length == SIZE)
                if stored is not None:
                    assert get(rings[1 - worker], key)
                    expected[key] = stored.metadata
            found = {each: record for each in expected for record in get(rings[1 - worker], each)}
            assert all(record.metadata == expected[each] for each, record in found.items())
            assert len(expected) - len(found) == ring.evicted
            assert ring.live_bytes == sum(record.size for record in found.values())
            expected, ring.evicted = {each: expected[each] for each in found}, 0


@settings(max_examples=60)
@given(st.lists(st.tuples(st.integers(0, SIZE), st.integers(0, SIZE), st.integers(1, 5000)), max_size=8))
def test_misplaced_bytes_never_produce_a_wrong_record(copies: list[tuple[int, int, int]]) -> None:
    """A late writer, or stores that become visible out of order, leave valid bytes in the wrong place."""
    with shared_memory() as fd:
        ring = RecordRing(fd, SIZE)
        for version in range(60):
            put(ring, version % 12, 5000, version)
        for source, target, length in copies:
            os.pwrite(fd, os.pread(fd, min(length, SIZE - target), source), target)
        for key in range(12):
            get(ring, key)
            put(ring, key, 5000, 60)
            get(ring, key)


@given(st.data())
@settings(max_examples=30)
def test_any_range_of_a_body_is_read_and_verified(data: st.DataObject) -> None:
    with shared_memory() as fd:
        ring = RecordRing(fd, 400_000)
        put(ring, 0, data.draw(st.integers(0, 250_000)))  # The next record may wrap around.
        record = put(ring, 1, 3 * CHECKSUM_BYTES + 5)
        assert record is not None
        edges = st.builds(lambda n, d: max(0, n * CHECKSUM_BYTES + d), st.integers(0, 3), st.integers(-2, 5))
        start, end = sorted((data.draw(edges), data.draw(edges)))
        body = content(record.metadata)
        assert ring.read_body(record, start, end) == body[start:end]
        if start < end:
            ring._write(record.position + record.body_offset + end - 1, bytes([body[end - 1] ^ 1]))
            assert ring.read_body(record, start, end) is None


class KilledError(Exception):
    """Ends a writer at an arbitrary point."""


def append_with_interruption(ring: RecordRing, nth: int, interrupt: Callable[[], None]) -> bool:
    """Call `interrupt` before the nth line of an append. Return False if it has fewer lines."""
    lines = 0

    def trace(frame: object, event: str, argument: object) -> object:
        nonlocal lines
        lines += event == "line"
        if event == "line" and lines == nth:
            interrupt()
        return trace

    digest, body, previous = ring.digest(b"99"), content(b"99 20000 0"), sys.gettrace()
    sys.settrace(trace)  # type: ignore[arg-type]
    try:
        ring.append(digest, b"99 20000 0", body)
    except KilledError:
        pass
    finally:
        sys.settrace(previous)
    return lines >= nth


@pytest.mark.slow
@pytest.mark.pure_only("compiled code cannot be traced")
@pytest.mark.parametrize("how", ["killed", "preempted", "stopped for a lap"])
def test_writer_is_interrupted_at_every_line(how: str) -> None:
    def interrupt() -> None:
        if how == "killed":
            raise KilledError
        for key in range(20, 21 if how == "preempted" else 28):
            assert put(other, key, 20_000)  # The interrupted writer does not block this one.
            assert get(other, key)

    nth, interrupted = 0, True
    while interrupted:
        nth += 1
        with shared_memory() as fd:
            writer, other = RecordRing(fd, SIZE), RecordRing(fd, SIZE)
            records = [put(other, key, 20_000) for key in range(5)]
            assert records[0] is not None
            other.mark_used(records[0])  # The append moves this record, and evicts the next.
            interrupted = append_with_interruption(writer, nth, interrupt)
            for key in (*range(5), *range(20, 28), 99):
                get(other, key)
            assert put(other, 7, 20_000)
            assert get(other, 7)
    assert nth > 100


def test_reader_notices_that_a_writer_has_reserved_its_record(fd: int) -> None:
    """The checksum is not the only defence, because a client can choose a body with any checksum."""
    ring = RecordRing(fd, SIZE)
    record = put(ring, 1, 100)
    assert record is not None
    os.lseek(fd, ring.capacity, os.SEEK_CUR)
    assert ring.read_body(record, 0, 100) is None
    assert not ring.find(record.digest)


def test_used_record_outlives_many_unused_ones(fd: int) -> None:
    ring = RecordRing(fd, SIZE)
    put(ring, 0, 5000)
    for key in range(1, 200):
        [popular] = get(ring, 0)
        ring.mark_used(popular)
        put(ring, key, 5000)
    assert not get(ring, 1)


def test_replacing_one_record_evicts_no_other(fd: int) -> None:
    ring = RecordRing(fd, SIZE)
    for key in range(6):
        put(ring, key, 5000)
    for version in range(500):
        put(ring, 9, 5000, version)
    assert [len(get(ring, key)) for key in range(6)] == [1] * 6
    assert ring.evicted == 0


def test_full_bucket_evicts_its_oldest_unused_record(fd: int) -> None:
    ring = RecordRing(fd, SIZE)
    digest = ring.digest(b"key")
    records = [ring.append(digest, b"%d" % number, b"") for number in range(WAYS)]
    assert records[0] is not None
    ring.mark_used(records[0])
    ring.append(digest, b"%d" % WAYS, b"")
    assert {int(each.metadata) for each in ring.find(digest)} == set(range(WAYS + 1)) - {1}


def test_note_and_flag_move_with_their_record(fd: int) -> None:
    ring = RecordRing(fd, SIZE)
    record = put(ring, 0, 5000)
    assert record is not None
    ring.write_note(record, 12.5)
    ring.set_flag(record)
    for version in range(50):
        put(ring, 1, 5000, version)
    ring.write_note(record, 99.0)  # The record is no longer there.
    [moved], [other] = get(ring, 0), get(ring, 1)
    assert moved.position != record.position
    assert [(each.note, ring.is_flagged(each)) for each in (moved, other)] == [(12.5, True), (0.0, False)]


def test_resizing_empties_the_ring_and_frees_its_memory(fd: int) -> None:
    assert os.fstat(fd).st_blocks == 0
    lagging = RecordRing(fd, 8 * SIZE)
    for key in range(10):
        put(lagging, key, 90_000)
    assert get(RecordRing(fd, 8 * SIZE), 9)  # A restarted worker keeps the records.

    resized = RecordRing(fd, SIZE)
    assert os.fstat(fd).st_blocks * 512 <= SIZE
    assert put(resized, 1, 5000)
    assert put(lagging, 2, 5000) is None
    assert not get(resized, 9)
    assert not get(RecordRing(fd, 8 * SIZE), 9)

    release_pages(fd, 0)
    assert os.fstat(fd).st_blocks == 0


def hammer(fd: int, seed: int, rounds: int) -> None:
    """Write and verify records, as one of several processes."""
    ring, rng, found = RecordRing(fd, SIZE), Random(seed), 0
    for version in range(rounds):
        put(ring, rng.randrange(20), rng.choice([10, 3000, 20_000]), version)
        for record in get(ring, rng.randrange(20)):
            ring.mark_used(record)
            found += 1
    assert found > rounds // 10


@pytest.mark.slow
def test_processes_race_while_one_is_stopped_and_resumed(fd: int) -> None:
    ring = RecordRing(fd, SIZE)
    with ExitStack() as stack:

        def start(seed: int, rounds: int) -> subprocess.Popen[bytes]:
            code = f"from proxy.test_cache_ring import hammer; hammer({fd}, {seed}, {rounds})"
            environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
            process = subprocess.Popen([sys.executable, "-c", code], pass_fds=[fd], env=environment)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        victim = start(0, 1_000_000)
        until(lambda: ring._head() > SIZE, "the first process's records")
        other = start(1, 3000)
        for seed in range(40):
            victim.send_signal(signal.SIGSTOP if seed % 2 == 0 else signal.SIGCONT)
            hammer(fd, seed, 80)
        assert other.wait(60) == 0
        assert victim.poll() is None
