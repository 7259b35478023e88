"""
The snapshot file format: a checksummed header followed by the serialised state.

`storage` does the I/O. It writes the file under a temporary name and renames it once it is durable,
so an incomplete file with its final name must have been corrupted later.
"""

import re
import struct

from lb.raft.messages import ConfState, SnapMeta, Snapshot
from lb.storage.wal import CRC32C, FORMAT, CorruptLog, LogIdentity, checksum

SNAPSHOT_MAGIC = b"accrdsnp"

# magic, format, checksum type, cluster ID, member ID, index, term, voter count, learner count,
# state length, state checksum; followed by the member IDs and the header checksum
_HEADER = struct.Struct("<8sHH4x16sQQQHH4xQI")
_CRC = struct.Struct("<I")
_NAME = re.compile(r"snap-(\d{16})-(\d{16})")


def snapshot_name(meta: SnapMeta) -> str:
    """Return the snapshot's file name. Names sort by term and then by index."""
    return f"snap-{meta.term:016d}-{meta.index:016d}"


def parse_snapshot_name(name: str) -> tuple[int, int] | None:
    """Parse (term, index) from a snapshot file name. Return None for any other name."""
    parts = _NAME.fullmatch(name)
    return (int(parts[1]), int(parts[2])) if parts else None


def encode_snapshot_header(identity: LogIdentity, snapshot: Snapshot) -> bytes:
    """Encode the header that precedes the snapshot's data."""
    meta = snapshot.meta
    voters, learners = sorted(meta.conf.voters), sorted(meta.conf.learners)
    header = _HEADER.pack(
        SNAPSHOT_MAGIC,
        FORMAT,
        CRC32C,
        identity.cluster,
        identity.member,
        meta.index,
        meta.term,
        len(voters),
        len(learners),
        len(snapshot.data),
        checksum(snapshot.data),
    ) + struct.pack(f"<{len(voters) + len(learners)}Q", *voters, *learners)
    return header + _CRC.pack(checksum(header))


def decode_snapshot(name: str, data: bytes, identity: LogIdentity | None) -> Snapshot:
    """Parse a snapshot file. Raise `CorruptLog` if it is corrupt, or differs from a given `identity`."""
    if len(data) < _HEADER.size:
        raise CorruptLog(name, len(data), "the header of the registry snapshot is truncated")
    magic, version, kind, cluster, member, index, term, voters, learners, length, crc = _HEADER.unpack_from(
        data
    )
    start = _HEADER.size + 8 * (voters + learners)
    if magic != SNAPSHOT_MAGIC:
        raise CorruptLog(name, 0, "the file is not a snapshot of the registry")
    if version != FORMAT or kind != CRC32C:
        raise CorruptLog(
            name,
            8,
            f"the registry snapshot has format {version}.{kind}, but this version reads {FORMAT}.{CRC32C}",
        )
    if data[start : start + _CRC.size] != _CRC.pack(checksum(data[:start])):
        raise CorruptLog(name, 0, "the registry snapshot is corrupt: header checksum mismatch")
    ids = struct.unpack_from(f"<{voters + learners}Q", data, _HEADER.size)
    meta = SnapMeta(index, term, ConfState(frozenset(ids[:voters]), frozenset(ids[voters:])))
    if identity not in (None, LogIdentity(cluster, member)) or snapshot_name(meta) != name.rpartition("/")[2]:
        raise CorruptLog(
            name, 0, "the registry snapshot does not match its file name or its position in the cluster log"
        )
    start += _CRC.size
    body = data[start:]
    if len(body) != length:
        raise CorruptLog(
            name, len(data), f"the registry snapshot holds {len(body)} bytes instead of {length}"
        )
    if checksum(body) != crc:
        raise CorruptLog(name, start, "the registry snapshot is corrupt: data checksum mismatch")
    return Snapshot(meta, body)
