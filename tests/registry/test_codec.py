"""Command encoding for the log: round trips, and errors on unknown commands."""

import json
import math
import zlib
from dataclasses import replace
from typing import Any

import pytest

from harness.next_version import NEXT
from lb.registry import codec
from lb.registry.codec import UnknownCommandError, decode_command, encode_command
from lb.registry.commands import COMMANDS as COMMANDS_KNOWN
from lb.registry.commands import (
    BackendFields,
    Command,
    ExpireLeases,
    RaiseFeatureLevel,
    RemoveUpstream,
    RenewLease,
    Restore,
    SyncFile,
    command_digest,
    command_to_dict,
    command_type,
    field_requiring_feature_level,
    required_feature_level,
)
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.purges import PurgeCache
from lb.registry.serialize import to_dict
from lb.registry.splits import SetSplits
from lb.registry.values import FileBackend
from registry.harness import BASE, BY, A, B, edit, first_file, patch, put, remove, with_backends

COMMANDS: list[Command] = [
    put(A, BackendFields(weight=3, ttl=15.0, labels={"zone": "é"}), if_match=(1, 2)),
    patch(A, BackendFields(labels={"zone": None}), if_match="*", idempotency_key="k"),
    remove(A, force=True),
    edit({A: BackendFields(), B: None}),
    first_file(A, B),
    SyncFile(declared=(FileBackend(A, name="x"),), serial=3, **BASE),
    RemoveUpstream(used_by=("a", "b"), **BASE),
    RenewLease(key=A, **BASE),
    ExpireLeases(term=3, due=(("app", A, 7),), at=5.0),
    RaiseFeatureLevel(level=1, by=BY, at=5.0),
    Restore(content=to_dict(with_backends(A)), by=BY, at=5.0),
    AcquireLock(lock="x", owner="é", ttl=5, wait=3.0, by=BY, at=5.0, idempotency_key="k"),
    SetSplits(splits=(("r", (("a", 0.5), ("b", 0.5))), ("s", ())), by=BY, at=5.0),
    ReleaseLock(lock="x", token=7, by=BY, at=5.0),
    EndLocks(requests=(("x", "ops/k"),), term=3, at=5.0),
    PurgeCache(tags=("a", "b"), host="x", path="/", route="r", by=BY, at=5.0),
]


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.kind)
def test_command_survives_an_encoding_round_trip(command: Command) -> None:
    assert decode_command(encode_command(command)) == command


@pytest.mark.parametrize("weight", [2**63 - 1, 2**64, -(2**70), math.inf, -math.inf, "\ud800"])
def test_invalid_value_survives_a_round_trip_unchanged(weight: Any) -> None:
    """If the type or size changed, another version could refuse the command differently."""
    read: Any = decode_command(encode_command(put(A, BackendFields(weight=weight))))

    assert (type(read.fields.weight), read.fields.weight) == (type(weight), weight)


def test_command_digest_ignores_the_member_and_time() -> None:
    first = put(A, BackendFields(weight=3), idempotency_key="k")
    again = replace(first, at=7.0, by=replace(BY, member="b"), active_min=0.5)
    assert command_digest(again) == command_digest(first)
    for other in (
        put(A, BackendFields(weight=4)),
        put(B, BackendFields(weight=3)),
        replace(first, force=True),
    ):
        assert command_digest(other) != command_digest(first)


def test_newer_field_requires_its_level_only_when_set() -> None:
    @command_type("paint")
    class Paint(Command):
        colour: str = field_requiring_feature_level(NEXT, "white")

    try:
        for colour, level in (("white", 1), ("red", NEXT)):
            command = Paint(colour=colour, **BASE)
            assert required_feature_level(command) == level
            assert ("colour" in command_to_dict(command)) == (level == NEXT)
            assert decode_command(encode_command(command)) == command
    finally:
        del COMMANDS_KNOWN["paint"]


def test_long_command_is_compressed() -> None:
    command = first_file(*(f"10.0.{n >> 8}.{n & 255}:80" for n in range(5_000)))

    data = encode_command(command)

    assert len(data) < len(json.dumps(command_to_dict(command))) / 5
    assert decode_command(data) == command


def as_json(**fields: object) -> bytes:
    return bytes([codec.JSON]) + json.dumps(command_to_dict(remove(A)) | fields).encode()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x00{}",
        b"\x03{}",
        b"\x01",
        b"\x01null",
        b"\x01[]",
        b"\x01{}",
        b"\x01" + b"[" * 100_000,
        b"\x01\xff",
        b"\x02not packed",
        b"\x02" + zlib.compress(b"{}" * 100)[:-3],
        b"\x02" + zlib.compress(b"{}") + b"more",
        as_json(kind="take-over"),
        as_json(colour="red"),
        as_json(kind="raise-feature-level", level=99),
        as_json(kind="put-backend", fields={"state": "resting"}),
    ],
)
def test_unreadable_command_raises_and_is_never_skipped(data: bytes) -> None:
    with pytest.raises(UnknownCommandError):
        decode_command(data)


def test_decompressed_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "COMMAND_BYTES_MAX", 1_000)

    with pytest.raises(UnknownCommandError, match="longer than 1000 bytes"):
        decode_command(bytes([codec.COMPRESSED]) + zlib.compress(b" " * 1_001))
