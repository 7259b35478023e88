"""The events that the order process sends to the controller while an order is in progress."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Final

from lb.support.json_types import JsonDict


@dataclass(frozen=True, slots=True)
class RecordInUse:
    """The CA is about to look up the challenge `record`, and may then cache it for `ttl_s` seconds."""

    record: str
    ttl_s: int


@dataclass(frozen=True, slots=True)
class CacheWait:
    """The order takes up to `wait_s` seconds longer, because a resolver has an old answer for `record`."""

    record: str
    wait_s: float


Progress = RecordInUse | CacheWait
_EVENTS: Final[dict[str, type[Progress]]] = {each.__name__: each for each in (RecordInUse, CacheWait)}


def encode_progress(event: Progress) -> str:
    """Return an event as one line of JSON."""
    return json.dumps({"event": type(event).__name__, "fields": asdict(event)})


def decode_progress(message: JsonDict) -> Progress | None:
    """Return the event in a parsed line, or None if the line is the result of the order."""
    return _EVENTS[message["event"]](**message["fields"]) if "event" in message else None
