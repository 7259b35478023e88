"""A parser for server-sent events from one http.client response."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from http.client import HTTPResponse

LINE_BYTES_MAX = 16 * 1024 * 1024  # One revision may change 10,000 backends.


class StreamEndedError(Exception):
    """The stream ended or failed, for the reason in the message. The caller may reconnect."""


@dataclass(frozen=True, slots=True)
class ServerSentEvent:
    """One server-sent event. `id` is its `id` field, if it has one."""

    kind: str
    id: int | None
    data: dict[str, Any]


def read_events(response: HTTPResponse) -> Iterator[ServerSentEvent]:
    """Yield events until the stream ends, and then raise StreamEndedError."""
    kind, event_id, data = "message", None, ""
    while True:
        line = _read_line(response)
        if line == "":
            if data:
                yield ServerSentEvent(kind, event_id, _parse_data(data))
            kind, event_id, data = "message", None, ""
            continue
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        match field:
            case "event":
                kind = value
            case "id" if value.isascii() and value.isdigit():
                event_id = int(value)
            case "data":
                data = f"{data}\n{value}" if data else value
            case _:
                continue  # Ignore keep-alive comments and unknown fields.


def _read_line(response: HTTPResponse) -> str:
    from http.client import HTTPException  # noqa: PLC0415  # already loaded by the caller

    try:
        raw = response.readline(LINE_BYTES_MAX)
    except TimeoutError:
        raise StreamEndedError("timed out waiting for data from the admin API") from None
    except (OSError, HTTPException, ValueError) as error:
        raise StreamEndedError(str(error) or type(error).__name__) from None
    if not raw.endswith(b"\n"):
        raise StreamEndedError("the connection was closed")
    return raw.rstrip(b"\r\n").decode(errors="replace")


def _parse_data(data: str) -> dict[str, Any]:
    try:
        parsed = json.loads(data)
    except ValueError:
        raise StreamEndedError("an event from the admin API is not valid JSON") from None
    return parsed if isinstance(parsed, dict) else {"data": parsed}
