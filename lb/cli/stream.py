"""Server-sent events over http.client: one connection's worth of them, and where they end."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from http.client import HTTPResponse

LINE_BYTES_MAX = 16 * 1024 * 1024  # One revision may change 10,000 backends.


class StreamEndedError(Exception):
    """The stream ended, or broke; the text says how. What comes next is on another connection."""


@dataclass(frozen=True, slots=True)
class StreamedEvent:
    """One frame. `number` is its id, where it has one."""

    kind: str
    number: int | None
    plain: dict[str, Any]


def events_of(response: HTTPResponse) -> Iterator[StreamedEvent]:
    """Yield frames until the stream ends; it always ends with StreamEndedError."""
    kind, number, data = "message", None, ""
    while True:
        line = _line(response)
        if line == "":
            if data:
                yield StreamedEvent(kind, number, _object(data))
            kind, number, data = "message", None, ""
            continue
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        match field:
            case "event":
                kind = value
            case "id" if value.isascii() and value.isdigit():
                number = int(value)
            case "data":
                data = f"{data}\n{value}" if data else value
            case _:
                continue  # A comment keeps the connection alive; other fields are not for us.


def _line(response: HTTPResponse) -> str:
    from http.client import HTTPException  # noqa: PLC0415 - loaded by who opened the stream

    try:
        raw = response.readline(LINE_BYTES_MAX)
    except TimeoutError:
        raise StreamEndedError("timed out waiting for data") from None
    except (OSError, HTTPException, ValueError) as error:
        raise StreamEndedError(str(error) or type(error).__name__) from None
    if not raw.endswith(b"\n"):
        raise StreamEndedError("the connection was closed")
    return raw.rstrip(b"\r\n").decode(errors="replace")


def _object(data: str) -> dict[str, Any]:
    try:
        plain = json.loads(data)
    except ValueError:
        raise StreamEndedError("an event is not valid JSON") from None
    return plain if isinstance(plain, dict) else {"data": plain}
