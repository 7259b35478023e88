"""
The snapshot file format: a checksummed header followed by the serialised state.

`storage` does the I/O. It writes the file under a temporary name and renames it once it is durable,
so an incomplete file with its final name must have been corrupted later.
"""

from __future__ import annotations

import re
import struct

from lb.raft.messages import ConfState, SnapMeta, Snapshot
from lb.storage.wal import CRC32C, FORMAT, DamagedLog, Identity, checksum

SNAPSHOT_MAGIC = b"accrdsnp"

# magic, format, checksum type, cluster ID, member ID, index, term, voter count, learner count,
# state length, state checksum; followed by the member IDs and the header checksum
_HEAD = struct.Struct("<8sHH4x16sQQQHH4xQI")
_CRC = struct.Struct("<I")
_NAME = re.compile(r"snap-(\d{16})-(\d{16})")


def snapshot_name(meta: SnapMeta) -> str:
    """Return the snapshot's file name. Names sort by term and then by index."""
    return f"snap-{meta.term:016d}-{meta.index:016d}"


def snapshot_position(name: str) -> tuple[int, int] | None:
    """Parse (term, index) from a snapshot file name. Return None for any other name."""
    parts = _NAME.fullmatch(name)
    return (int(parts[1]), int(parts[2])) if parts else None


def encode_head(identity: Identity, snapshot: Snapshot) -> bytes:
    """Encode the header that precedes the snapshot's data."""
    meta = snapshot.meta
    voters, learners = sorted(meta.conf.voters), sorted(meta.conf.learners)
    head = _HEAD.pack(
        SNAPSHOT_MAGIC,
        FORMAT,
        CRC32C,
        identity.group,
        identity.member,
        meta.index,
        meta.term,
        len(voters),
        len(learners),
        len(snapshot.data),
        checksum(snapshot.data),
    ) + struct.pack(f"<{len(voters) + len(learners)}Q", *voters, *learners)
    return head + _CRC.pack(checksum(head))


def decode_snapshot(name: str, data: bytes, identity: Identity) -> Snapshot:
    """Parse a snapshot file. Raise `DamagedLog` if it is corrupt or is not the expected one."""
    if len(data) < _HEAD.size:
        raise DamagedLog(name, len(data), "the header of the cluster state snapshot is truncated")
    magic, form, kind, group, member, index, term, voters, learners, length, crc = (
        _HEAD.unpack_from(data)
    )
    start = _HEAD.size + 8 * (voters + learners)
    if magic != SNAPSHOT_MAGIC:
        raise DamagedLog(name, 0, "the file is not a snapshot of the cluster state")
    if form != FORMAT or kind != CRC32C:
        raise DamagedLog(
            name,
            8,
            f"the cluster state snapshot has format {form}.{kind}, but this version reads "
            f"{FORMAT}.{CRC32C}",
        )
    if data[start : start + _CRC.size] != _CRC.pack(checksum(data[:start])):
        raise DamagedLog(name, 0, "the cluster state snapshot is corrupt: header checksum mismatch")
    ids = struct.unpack_from(f"<{voters + learners}Q", data, _HEAD.size)
    meta = SnapMeta(index, term, ConfState(frozenset(ids[:voters]), frozenset(ids[voters:])))
    if Identity(group, member) != identity or snapshot_name(meta) != name.rpartition("/")[2]:
        raise DamagedLog(
            name,
            0,
            "the cluster state snapshot does not match its file name or its position in the Raft "
            "log",
        )
    start += _CRC.size
    body = data[start:]
    if len(body) != length:
        raise DamagedLog(
            name,
            len(data),
            f"the cluster state snapshot holds {len(body)} bytes instead of {length}",
        )
    if checksum(body) != crc:
        raise DamagedLog(
            name, start, "the cluster state snapshot is corrupt: data checksum mismatch"
        )
    return Snapshot(meta, body)
