"""Events that an HTTP/2 `Connection` reports to its owner."""

from collections.abc import Mapping

from lb.http2.fields import Headers


class Event:
    """Base class of all connection events."""

    __slots__ = ()


class StreamEvent(Event):
    """Base class of the events of a stream that is already open."""

    __slots__ = ("stream_id",)

    stream_id: int


class RequestReceived(Event):
    """A client opened a stream. `headers` is None if they exceed the size or count limit."""

    __slots__ = ("end_stream", "headers", "stream_id")

    def __init__(self, stream_id: int, headers: Headers | None, end_stream: bool) -> None:
        self.stream_id = stream_id
        self.headers = headers
        self.end_stream = end_stream


class ResponseReceived(StreamEvent):
    """The headers of a final (non-1xx) response arrived."""

    __slots__ = ("end_stream", "headers")

    def __init__(self, stream_id: int, headers: Headers, end_stream: bool) -> None:
        self.stream_id = stream_id
        self.headers = headers
        self.end_stream = end_stream


class InformationalResponseReceived(StreamEvent):
    """An interim (1xx) response arrived."""

    __slots__ = ("headers",)

    def __init__(self, stream_id: int, headers: Headers) -> None:
        self.stream_id = stream_id
        self.headers = headers


class TrailersReceived(StreamEvent):
    """A trailer section arrived, which ends the message."""

    __slots__ = ("headers",)

    def __init__(self, stream_id: int, headers: Headers) -> None:
        self.stream_id = stream_id
        self.headers = headers


class DataReceived(StreamEvent):
    """
    Body bytes from consecutive DATA frames of one stream.

    The owner must pass their size to `acknowledge_received_data` to reopen the flow-control window.
    """

    __slots__ = ("end_stream", "pieces")

    def __init__(self, stream_id: int, data: bytes, end_stream: bool) -> None:
        self.stream_id = stream_id
        self.pieces = [data]
        self.end_stream = end_stream

    @property
    def data(self) -> bytes:
        """All pieces, joined."""
        if len(self.pieces) > 1:
            self.pieces = [b"".join(self.pieces)]
        return self.pieces[0]

    def clear(self) -> None:
        """Make this an event without any effect, because it has been handled ahead of its turn."""
        self.pieces, self.end_stream = [b""], False


class StreamClosed(StreamEvent):
    """A stream closed: normally if `error_code` is 0, otherwise prematurely."""

    __slots__ = ("error_code", "reason")

    def __init__(self, stream_id: int, error_code: int, reason: str = "") -> None:
        self.stream_id = stream_id
        self.error_code = error_code
        self.reason = reason  # the reason, if this endpoint reset the stream for a stream error


class SettingsReceived(Event):
    """The peer sent a SETTINGS frame."""

    __slots__ = ("settings",)

    def __init__(self, settings: Mapping[int, int]) -> None:
        self.settings = settings


class SettingsAcknowledged(Event):
    """The peer acknowledged our SETTINGS, which gives a round-trip time sample."""

    __slots__ = ()


class PingReceived(Event):
    """The peer sent a PING. The acknowledgement is queued automatically."""

    __slots__ = ()


class GoAwayReceived(Event):
    """The peer sent GOAWAY."""

    __slots__ = ("error_code", "last_stream_id")

    def __init__(self, last_stream_id: int, error_code: int) -> None:
        self.last_stream_id = last_stream_id
        self.error_code = error_code


class ConnectionClosed(Event):
    """The connection ended, after a graceful shutdown or a connection error by the peer."""

    __slots__ = ("error_code", "reason")

    def __init__(self, error_code: int, reason: str = "") -> None:
        self.error_code = error_code
        self.reason = reason
