"""
Translate field names between the admin API and the calls that members make to each other.

Some peer calls return objects that the admin API passes on to its client. The peer format is
older than the public field names and must stay stable, so those objects are translated when
they are sent, and again when they are received.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

from lb.support.json_types import JsonDict

Caller = TypeVar("Caller")

_REASON: Final = {"reason": "why"}
_RATES: Final = {"requests_per_s": "per_s", "failures_per_s": "failing_per_s"}
_OUTCOME: Final = {"outcome": "end", "duration_ms": "ms"}

# For each peer method: where objects are in its result, and the peer name of each public field.
# `*` stands for every item of a list or mapping. Locations are explicit because the keys of some
# mappings are backend and upstream names, which must never be translated.
FIELDS: Final[Mapping[str, Mapping[str, Mapping[str, str]]]] = {
    "view": {"backends.*": _REASON, "upstreams.*.*": _REASON},
    "summary": {"": {"not_ready_reason": "unready"}},
    "clients": {"clients.*": _RATES},
    "exchange": {
        "": {**_OUTCOME, "reason": "because"},
        "tries.*": _OUTCOME,
        "routes.*": _REASON,
        "candidates.*": _REASON,
    },
}


def wrap_with_peer_field_names(
    name: str, method: Callable[[Caller, JsonDict], Awaitable[JsonDict]]
) -> Callable[[Caller, JsonDict], Awaitable[JsonDict]]:
    """Wrap the peer method `name` so that its result uses the peer format's field names."""
    if name not in FIELDS:
        return method

    async def translated(caller: Caller, params: JsonDict) -> JsonDict:
        result = await method(caller, params)
        for location, names in FIELDS[name].items():
            result = _rename_keys(result, _split_path(location), names)
        return result

    return translated


def to_public_field_names(name: str, result: JsonDict) -> JsonDict:
    """Return another member's result of the peer method `name` with the public field names."""
    for location, names in FIELDS.get(name, {}).items():
        public = {peer: field for field, peer in names.items()}
        result = _rename_keys(result, _split_path(location), public)
    return result


def _split_path(location: str) -> list[str]:
    return location.split(".") if location else []


def _rename_keys(value: Any, steps: Sequence[str], names: Mapping[str, str]) -> Any:
    """Return a copy with the keys at `steps` renamed. Unexpected shapes are left unchanged."""
    if isinstance(value, list) and steps and steps[0] == "*":
        return [_rename_keys(item, steps[1:], names) for item in value]
    if not isinstance(value, dict):
        return value
    if not steps:
        return {names.get(key, key): item for key, item in value.items()}
    return {
        key: _rename_keys(item, steps[1:], names) if steps[0] in ("*", key) else item
        for key, item in value.items()
    }
