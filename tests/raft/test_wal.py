"""The write-ahead log format: intact, torn and corrupt logs are always told apart."""

import contextlib
import struct
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.raft.messages import ConfState, Entry, EntryKind, HardState, SnapMeta
from lb.storage.log_store import PreallocSizes
from lb.storage.wal import (
    FRAME_HEADER_BYTES,
    SECTOR,
    CorruptLog,
    Frame,
    FrameSeqAndChecksum,
    LogIdentity,
    Record,
    SegmentHeader,
    SnapshotMark,
    WalReplay,
    checksum,
    decode_records,
    decode_segment_header,
    encode_frame,
    encode_records,
    read_frames,
    read_segment,
    segment_name,
)
from raft.fake_disk import (
    CONF,
    GROUP,
    SMALL,
    FakeDisk,
    entry,
    fake_disk,
    indexes,
    new_log,
    persist,
    read_back,
    reopened,
    segments,
    texts,
)

NUMBERS = st.integers(0, 2**63 - 1)
IDS = st.frozensets(st.integers(1, 2**63 - 1), max_size=5)
RECORDS = st.one_of(
    st.builds(HardState, NUMBERS, NUMBERS, NUMBERS),
    st.builds(Entry, NUMBERS, NUMBERS, st.sampled_from(list(EntryKind)), st.binary(max_size=600)),
    st.builds(
        SnapshotMark, st.builds(SnapMeta, NUMBERS, NUMBERS, st.builds(ConfState, IDS, IDS)), st.booleans()
    ),
)


def frames_of(disk: FakeDisk) -> list[Frame]:
    """The frames of the last segment."""
    name = segments(disk)[-1]
    return read_segment(name, disk.read(name), None, last=True).frames


def three_frames(data: bytes = b"") -> FakeDisk:
    """Return a one-segment log: its opening and three frames, the last containing `data`."""
    disk = fake_disk()
    new_log(
        disk,
        persist(entry(1), hard=(1, 7, 0)),
        persist(entry(2), entry(3), hard=(1, 7, 2)),
        persist(entry(4, data=data), hard=(2, 1, 3)),
    ).close()
    return disk


# --- Intact -----------------------------------------------------------------------------------


def test_checksum_is_standard_crc32c() -> None:
    assert checksum(b"123456789") == 0xE3069283
    assert checksum(b"56789", checksum(b"1234")) == 0xE3069283


@given(st.lists(RECORDS, max_size=8))
def test_records_round_trip(records: list[Record]) -> None:
    assert list(decode_records(encode_records(records))) == records


@given(st.lists(st.lists(RECORDS, min_size=1, max_size=4), max_size=5))
def test_frames_round_trip(frames: list[list[Record]]) -> None:
    header = SegmentHeader(GROUP, 3, 64 * SECTOR, 5, FrameSeqAndChecksum(8, 99))
    data, link = header.encode(), header.previous
    for records in frames:
        frame, link = encode_frame(header.salt, link, records)
        assert len(frame) % SECTOR == 0
        data += frame

    segment = read_segment(segment_name(3), data, None, last=True)

    assert [list(frame.records) for frame in segment.frames] == frames
    assert (segment.end, segment.link, segment.torn) == (len(data), link, None)


def test_written_state_is_recovered() -> None:
    recovered = reopened(three_frames())

    assert recovered.identity == GROUP
    assert recovered.hard == HardState(2, 1, 3)
    assert recovered.conf == CONF
    assert (recovered.base_index, recovered.base_term, recovered.data) == (0, 0, None)
    assert texts(recovered.entries) == [f"entry {index} of term 1" for index in (1, 2, 3, 4)]
    assert recovered.notes == ()


def test_empty_log_retains_its_vote_and_group() -> None:
    disk = fake_disk()
    new_log(disk).close()

    recovered = reopened(disk)

    assert (recovered.hard, recovered.conf, recovered.entries) == (HardState(0, 0, 0), CONF, ())


# --- Torn -------------------------------------------------------------------------------------


def test_last_frame_truncated_at_any_byte_is_recovered() -> None:
    """T58: the file ends early, as it does if its size was not yet durable."""
    whole = three_frames(b"x" * 700)
    last = frames_of(whole)[-1]
    name = segments(whole)[-1]
    for size in range(last.offset, last.offset + last.size):
        disk = three_frames(b"x" * 700)
        disk.cut(name, size)

        recovered = reopened(disk) if size % 16 == 0 else read_back(disk)

        assert indexes(recovered) == [1, 2, 3], size
        assert recovered.hard == HardState(1, 7, 2)
        assert bool(recovered.notes) == (size > last.offset)


@pytest.mark.parametrize("data", [b"x" * 2000, bytes(2000), b"x" * 300 + bytes(1800) + b"y"])
def test_last_frame_with_unwritten_sectors_is_discarded(data: bytes) -> None:
    """T61: a frame is either recovered completely or discarded completely."""
    whole = three_frames(data)
    name = segments(whole)[-1]
    last = frames_of(whole)[-1]
    bytes_written = whole.read(name)[last.offset : last.offset + last.size]
    sectors = [bytes_written[at : at + SECTOR] for at in range(0, last.size, SECTOR)]
    assert len(sectors) == 5
    for written in product([False, True], repeat=len(sectors)):
        disk = three_frames(data)
        surviving = [
            sector if there else bytes(SECTOR) for sector, there in zip(sectors, written, strict=True)
        ]
        disk.put(name, disk.read(name)[: last.offset] + b"".join(surviving) + bytes(2048))

        recovered = reopened(disk)

        assert indexes(recovered) == ([1, 2, 3, 4] if surviving == sectors else [1, 2, 3]), written


def test_torn_tail_is_saved_aside_and_cleared() -> None:
    disk = three_frames(b"x" * 700)
    name = segments(disk)[-1]
    last = frames_of(disk)[-1]
    data = disk.read(name)
    torn = data[last.offset : last.offset + SECTOR] + bytes(SECTOR)
    disk.put(name, data[: last.offset] + torn + data[last.offset + len(torn) :])

    recovered = reopened(disk)

    assert len(recovered.notes) == 1
    assert f"byte {last.offset}" in recovered.notes[0]
    assert disk.read(name + ".broken") == torn
    assert len(disk.read(name)) == SMALL.segment
    assert [frame.seq for frame in frames_of(disk)] == [1, 2, 3, 4]
    assert read_back(disk).notes == ()


def test_torn_segment_opening_is_rewritten() -> None:
    """The rename was durable but the end of the file was not, so the older segments apply."""
    disk = fake_disk()
    new_log(disk, *[persist(entry(i, data=b"x" * 900), hard=(1, 7, i - 1)) for i in range(1, 9)])
    name = segments(disk)[-1]
    opening = frames_of(disk)[0]
    assert len(segments(disk)) == 2
    disk.cut(name, opening.offset)

    disk.kill()
    before = read_back(disk)
    reopened(disk)

    assert isinstance(frames_of(disk)[0].records[0], SnapshotMark)
    assert read_back(disk).hard == before.hard


# --- Damaged ----------------------------------------------------------------------------------


def test_any_flipped_byte_is_reported_at_its_offset() -> None:
    """A bit flip in or directly after written data is never mistaken for a torn tail."""
    disk = three_frames(b"\0\0data with zeros \0\0\0" + bytes(1100))
    name = segments(disk)[-1]
    whole = disk.read(name)
    frames = frames_of(disk)
    end = frames[-1].offset + frames[-1].size
    starts = [0, *(frame.offset for frame in frames), end]
    for offset in range(end + SECTOR):
        for mask in (0x01, 0x80, 0xFF):
            data = bytearray(whole)
            data[offset] ^= mask
            with pytest.raises(CorruptLog) as caught:
                read_segment(name, bytes(data), None, last=True)
            start = max(at for at in starts if at <= offset)
            assert caught.value.offset == start or (start == 0 and offset < SECTOR)
            assert caught.value.file == name


def test_flipped_byte_in_unused_space_is_harmless() -> None:
    disk = three_frames()
    disk.flip(segments(disk)[-1], SMALL.segment - 1)

    assert indexes(reopened(disk)) == [1, 2, 3, 4]


@pytest.mark.parametrize("which", [0, 1, 2])
def test_a_sector_missing_with_whole_frames_behind_it_is_damage(which: int) -> None:
    disk = three_frames()
    name = segments(disk)[-1]
    offset = frames_of(disk)[which].offset
    data = disk.read(name)
    disk.put(name, data[:offset] + bytes(SECTOR) + data[offset + SECTOR :])

    with pytest.raises(CorruptLog, match=f"byte {offset}: .* but a later cluster log record"):
        read_back(disk)


def test_flipped_length_is_not_mistaken_for_truncation() -> None:
    disk = three_frames()
    name = segments(disk)[-1]
    disk.flip(name, frames_of(disk)[-1].offset + 6, 0x40)  # Adds 4 MiB to the length.

    with pytest.raises(CorruptLog, match="header checksum mismatch"):
        read_back(disk)


def many_segments() -> FakeDisk:
    disk = fake_disk()
    writes = [persist(entry(i, data=b"x" * 900), hard=(1, 7, i - 1)) for i in range(1, 23)]
    new_log(disk, *writes).close()
    assert len(segments(disk)) == 4
    return disk


def test_only_the_last_segment_may_be_torn() -> None:
    disk = many_segments()
    name = segments(disk)[1]
    segment = read_segment(name, disk.read(name), None, last=True)
    disk.cut(name, segment.frames[-1].offset + SECTOR)

    with pytest.raises(CorruptLog, match="but later cluster log files exist"):
        read_back(disk)


@pytest.mark.parametrize("missing", [0, 1, 2])
def test_a_missing_segment_is_damage(missing: int) -> None:
    disk = many_segments()
    disk.unlink(segments(disk)[missing])

    with pytest.raises(CorruptLog, match="missing"):
        read_back(disk)


def test_a_segment_that_lost_its_last_frame_whole_is_damage() -> None:
    disk = many_segments()
    name = segments(disk)[1]
    segment = read_segment(name, disk.read(name), None, last=True)
    disk.cut(name, segment.frames[-1].offset)

    with pytest.raises(CorruptLog, match="continues from record"):
        read_back(disk)


def test_a_segment_of_another_group_or_place_is_damage() -> None:
    disk, other = many_segments(), many_segments()
    first, second = segments(disk)[:2]
    disk.put(second, other.read(first))
    with pytest.raises(CorruptLog, match="the header identifies the file as segment 1"):
        read_back(disk)

    header = SegmentHeader(LogIdentity(b"another group's!", 7), 2, 8192, 1, FrameSeqAndChecksum(0, 0))
    disk.put(second, header.encode())
    with pytest.raises(CorruptLog, match="different member or cluster"):
        read_back(disk)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"", "header of the cluster log file is truncated"),
        (b"not a log".ljust(SECTOR), "is not a cluster log file"),
        (b"accrdwal\x09\x00\x01\x00".ljust(SECTOR, b"\0"), "has format 9.1"),
        (
            SegmentHeader(GROUP, 1, SECTOR, 1, FrameSeqAndChecksum(0, 0)).encode() + b"more",
            "larger than its original size",
        ),
    ],
)
def test_invalid_segment_files_are_rejected(data: bytes, why: str) -> None:
    with pytest.raises(CorruptLog, match=why):
        read_segment(segment_name(1), data, None, last=True)


def test_the_frames_before_damage_can_still_be_shown() -> None:
    disk = three_frames()
    name = segments(disk)[-1]
    disk.flip(name, frames_of(disk)[2].offset + FRAME_HEADER_BYTES)
    segment = decode_segment_header(name, disk.read(name), None)

    with pytest.raises(CorruptLog):
        read_frames(segment, disk.read(name), last=True)

    assert [frame.seq for frame in segment.frames] == [1, 2]


@given(st.binary(max_size=3000))
def test_any_bytes_are_read_or_refused(data: bytes) -> None:
    header = SegmentHeader(GROUP, 1, 8 * SECTOR, 1, FrameSeqAndChecksum(0, 0)).encode()
    for found in (data, header + data):
        with contextlib.suppress(CorruptLog):
            read_segment(segment_name(1), found[: 8 * SECTOR], None, last=True)


@given(st.binary(max_size=60))
def test_any_body_is_read_or_refused(body: bytes) -> None:
    with contextlib.suppress(ValueError, struct.error):
        records = list(decode_records(body))
        assert len(encode_records(records)) == len(body)


# --- Replay -----------------------------------------------------------------------------------


def replayed(*records: Record) -> WalReplay:
    replay = WalReplay()
    for record in (SnapshotMark(SnapMeta(0, 0, CONF), False), HardState(1, 0, 0), *records):
        replay.apply_record(record)
    return replay


def mark(index: int, term: int, restart: bool = False) -> SnapshotMark:
    return SnapshotMark(SnapMeta(index, term, CONF), restart)


def test_entry_replaces_its_index_and_all_later_entries() -> None:
    replay = replayed(entry(1), entry(2), entry(3), entry(2, term=2))

    assert [(e.index, e.term) for e in replay.entries] == [(1, 1), (2, 2)]


@pytest.mark.parametrize(
    ("restart", "left"), [(False, [1, 2, 3]), (True, [])], ids=["matching", "other history"]
)
def test_snapshot_keeps_only_matching_entries(restart: bool, left: list[int]) -> None:
    replay = replayed(entry(1), entry(2), entry(3), mark(2, 1, restart))

    hard, snapshot = replay.finish()

    assert [e.index for e in replay.entries] == left
    assert (hard.commit, snapshot.index) == (2, 2)


def test_log_may_restart_after_a_snapshot() -> None:
    replay = replayed(entry(1), mark(8, 2, restart=True), entry(9, term=2))

    replay.finish()

    assert [e.index for e in replay.entries] == [9]


@pytest.mark.parametrize(
    ("records", "why"),
    [
        ([entry(1), entry(3)], "entry 3 follows entry 1"),
        ([HardState(3, 0, 0), HardState(2, 0, 0)], "term 2 follows term 3"),
        ([mark(5, 1), mark(4, 1)], "snapshot at index 4 follows one at index 5"),
        ([entry(5)], "missing entries 1 to 4"),
        ([mark(3, 1, True), entry(5)], "missing entries 4 to 4"),
        ([entry(1), HardState(1, 0, 2)], "ends at entry 1, but entry 2 was committed"),
    ],
)
def test_invalid_record_sequence_is_rejected(records: list[Record], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        replayed(*records).finish()


def test_missing_vote_and_term_record_is_an_error() -> None:
    with pytest.raises(ValueError, match="missing its leader election state"):
        WalReplay().finish()


def test_a_large_frame_gets_a_segment_of_its_own_size() -> None:
    disk = fake_disk()
    big = b"big" * 10_000
    new_log(disk, persist(entry(1)), persist(entry(2, data=big)), persist(entry(3))).close()

    assert reopened(disk, PreallocSizes(8 << 10, 0)).entries[1].data == big
