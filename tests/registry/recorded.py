"""
Records the registry's disk and wire formats in `recorded.json`.

`make -f tools/Makefile compat-list` adds new entries but leaves changed ones, so `test_recorded` keeps
failing. An intended change needs a new data format; see docs/design/formats.md.
"""

import dataclasses
import json
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

from harness.registries import new_registry
from lb.edits.file_edits import AppliedRecord
from lb.registry.client_blocks import BlockClient
from lb.registry.commands import COMMANDS, BackendFields, Command, command_from_dict, command_to_dict
from lb.registry.hosts import Host, HostCertificate, HostFailure, HostTable
from lb.registry.idempotency import IdempotencyCache, RecordedResult
from lb.registry.locks import AcquireLock
from lb.registry.maintenance import SetMaintenance
from lb.registry.serialize import to_dict, to_full_dict
from lb.registry.splits import SetSplits
from lb.registry.state import Registry, state_hash
from lb.registry.state_machine import apply
from lb.registry.values import Actor
from registry.harness import A, B, first_file, json_round_trip, patch, put, remove

FILE = Path(__file__).with_name("recorded.json")
ABOUT: dict[str, Any] = {"by": Actor("ops", "a"), "at": 2_000.0}
COURSE: tuple[Command, ...] = (
    first_file(A, B),
    put("web-1", BackendFields(address="web-1.example:80", ttl=15.0), idempotency_key="first"),
    patch(A, BackendFields(weight=3, labels={"zone": "é"})),
    patch(B, BackendFields(backup=True), duration_s=60.0),
    remove(A),
    SetSplits(splits=(("r", (("app", 0.25), ("next", 0.75))),), **ABOUT),
    BlockClient(client="203.0.113.7", duration_s=600.0, **ABOUT),
    SetMaintenance(site="shop", enabled=True, allow=("10.0.0.0/8",), **ABOUT),
    AcquireLock(lock="x", owner="o", ttl=30.0, idempotency_key="l", **ABOUT),
)


@cache
def kinds() -> dict[str, type]:
    """Return all classes that have a plain form, by name."""
    found: dict[str, type] = {}

    def look_into(hint: Any) -> None:
        for each in get_args(hint):
            look_into(each)
        if is_dataclass(hint) and isinstance(hint, type) and hint.__name__ not in found:
            found[hint.__name__] = hint
            for each in fields(hint):
                look_into(get_type_hints(hint, include_extras=True)[each.name])

    for kind in (Registry, RecordedResult, AppliedRecord, *COMMANDS.values()):
        look_into(kind)
    return dict(sorted(found.items()))


# One return per type.
def sample(hint: Any, name: str, default: Any = MISSING) -> Any:  # noqa: PLR0911
    """Return a sample value of a type that differs from the default."""
    origin, inside = get_origin(hint), get_args(hint)
    if NoneType in inside:
        return sample(inside[0], name)
    if origin is tuple:
        return tuple(sample(each, name) for each in inside if each is not Ellipsis)
    if origin is Annotated:
        value = sample(get_args(inside[0])[1], name)
        return {getattr(value, inside[1]): value}
    if origin in (Mapping, dict):
        return {name: sample(inside[1], name)}
    if is_dataclass(hint) and isinstance(hint, type):
        return largest(hint)
    if hint is HostTable:
        host = Host("site", "owner", 1, largest(HostCertificate), largest(HostFailure))
        return HostTable().with_edits({"shop.example.org": host})
    if hint is IdempotencyCache:
        return IdempotencyCache().with_result("a key", largest(RecordedResult))
    words = inside if origin is Literal else hint if hasattr(hint, "__members__") else ()
    if words := [each for each in words if each != default]:
        return words[-1]
    return {str: name, int: 1 if default is MISSING else 7, float: 1.5, bool: True, Any: 7}[hint]


def largest(kind: type) -> Any:
    """Return a value with every field set to a non-default value."""
    hints = get_type_hints(kind, include_extras=True)
    return kind(**{each.name: sample(hints[each.name], each.name, each.default) for each in fields(kind)})


def defaults(kind: type) -> dict[str, Any]:
    """Return the defaults of a class, in their plain forms."""
    value = largest(kind)
    given = {each.name: getattr(value, each.name) for each in fields(kind)}
    bare = {each.name for each in fields(kind) if (each.default, each.default_factory) == (MISSING, MISSING)}
    plain = to_full_dict(kind(**{name: given[name] for name in bare}))
    return {name: each for name, each in plain.items() if name not in bare}


def course(commands: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Apply commands and yield a record of the state after each."""
    registry = dataclasses.replace(new_registry(), feature_level=1)  # The recorded hashes include the level.
    for plain in commands:
        registry, reply = apply(registry, command_from_dict(plain), term=1)
        assert reply.refusal is None, reply.refusal
        yield {"command": plain, "state": state_hash(registry)}


def now() -> dict[str, Any]:
    """Return the current value of everything that is recorded."""
    current: dict[str, Any] = json_round_trip(
        {
            "values": {name: to_dict(largest(kind)) for name, kind in kinds().items()},
            "defaults": {name: defaults(kind) for name, kind in kinds().items()},
            "course": list(course([command_to_dict(each) for each in COURSE])),
        }
    )
    return current


def main() -> None:
    """Add new entries to the file."""
    current, known = now(), json.loads(FILE.read_text()) if FILE.exists() else {}
    for part in ("values", "defaults"):
        for name, plain in known.get(part, {}).items():
            current[part][name] = current[part].get(name, {}) | plain
    current["course"] = known.get("course", current["course"])
    FILE.write_text(json.dumps(current, indent=1, ensure_ascii=False) + "\n")


if __name__ == "__main__":
    main()
