"""Request records in peer calls, where the field `instance` keeps the name that 1.0.0rc6 gave it."""

from __future__ import annotations

from typing import Any, TypeVar, cast

T = TypeVar("T")


def record_for_peer(record: T) -> T:
    """Return a copy of a record as it is sent to a peer. None stays None."""
    return _renamed(record, "instance", "node")


def record_from_peer(record: T) -> T:
    """Invert `record_for_peer`. The record has not been validated yet."""
    return _renamed(record, "node", "instance")


def _renamed(record: T, old: str, new: str) -> T:
    if not isinstance(record, dict):
        return record
    return cast("T", {new if key == old else key: value for key, value in record.items()})


def list_from_peer(found: Any) -> Any:
    """Apply `record_from_peer` to the records of a `RequestList` that has not been validated yet."""
    if isinstance(found, dict) and isinstance(found.get("requests"), list):
        return found | {"requests": list(map(record_from_peer, found["requests"]))}
    return found
