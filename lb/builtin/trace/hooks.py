"""The hooks of the `trace` plugin, which propagate W3C trace context and encode spans as OTLP JSON."""

import re
from collections import deque
from collections.abc import Callable
from json.encoder import encode_basestring_ascii
from typing import TYPE_CHECKING, Any, Final

from lb.http.headers import Headers
from lb.plugin.message_state import RequestState, headers_of_request
from lb.support.memo import memoise
from lb.support.wall_clock import wall_time

if TYPE_CHECKING:
    import random

SPANS_MAX: Final = 4096  # Spans queued for export. Further spans are dropped and counted.
DESCRIPTIONS_MAX: Final = 1024  # Memoised parts of spans. Clients choose their hosts and methods.
DESCRIPTION_CHARS_MAX: Final = 2048
# OTLP's values for two span kinds and the error status.
_SERVER: Final = "2"
_CLIENT: Final = "3"
_ERROR: Final = "2"
# Version, trace ID, parent ID and flags. Later versions may append fields (W3C Trace Context 4.3).
_PARENT: Final = re.compile(
    r"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?"
)
_SAMPLED: Final = 1
_quote: Final[Callable[[str], str]] = encode_basestring_ascii


class Span:
    """The identity of a span. `parent` is "" for a root span."""

    def __init__(self, trace: str, parent: str, own: str) -> None:
        self.trace = trace
        self.parent = parent
        self.own = own


class SpanRecorder:
    """
    Records a span for each sampled request, and one for each of its attempts.

    Args:
        state_key: The plugin's key in `Request.state`.
        sample: The fraction of new traces to record.
        accepts_parent: Whether to continue the client's trace.
        count_dropped: Called with the number of spans that do not fit into the queue.

    Attributes:
        spans: The spans that wait for their export, each as a JSON object.
    """

    def __init__(
        self,
        state_key: str,
        rng: random.Random,
        sample: float,
        count_dropped: Callable[[int], object],
        *,
        accepts_parent: bool,
    ) -> None:
        self._state_key = state_key
        self._rng = rng
        self._sample = sample
        self._count_dropped = count_dropped
        self._accepts_parent = accepts_parent
        self._descriptions: dict[object, str] = {}
        self.spans: deque[str] = deque()

    def drop_invalid_context(self, req: RequestState) -> None:
        """Only forward a valid context. Starting an unsampled trace would disable backend tracing."""
        headers = headers_of_request(req)
        if self._parse_traceparent(headers) is None:
            headers.remove("traceparent")
            headers.remove("tracestate")

    def on_request(self, req: RequestState) -> None:
        """Insert the proxy's span between the client's and the backend's."""
        headers = headers_of_request(req)
        given = self._parse_traceparent(headers)
        if given is None:
            headers.remove("tracestate")  # It belongs to a trace that is not continued.
            span = Span(self._new_id(16), "", self._new_id(8))
            is_sampled = self._rng.random() < self._sample
        else:
            span = Span(given[2], given[3], self._new_id(8))
            is_sampled = bool(int(given[4], 16) & _SAMPLED)
        headers.set("traceparent", f"00-{span.trace}-{span.own}-{'01' if is_sampled else '00'}")
        if is_sampled:
            req.state[self._state_key] = span

    def on_finish(self, req: RequestState, result: Any) -> None:
        """Queue the spans of a sampled request. `result` is its `Result`."""
        span: Span | None = None if req._state is None else req._state.get(self._state_key)
        if span is None:
            return
        tries: tuple[Any, ...] = result.tries
        if len(self.spans) + len(tries) >= SPANS_MAX:
            count_dropped = self._count_dropped
            count_dropped(1 + len(tries))
            return
        seconds: float = result.seconds
        start = wall_time() - seconds
        public: Any = req  # The `Request`, which is not compiled.
        attributes = (
            _string("url.path", req.path_with_params)
            + _string("client.address", req.client)
            + _string("accord.request_id", public.request_id)
        )
        self.spans.append(_encode_span(span, self._describe_request(req, result), start, seconds, attributes))
        for resend_count, (backend, outcome, started_after, duration) in enumerate(tries):
            child = Span(span.trace, span.own, self._new_id(8))
            description = self._describe_attempt(req, result.upstream, backend, outcome, resend_count)
            self.spans.append(_encode_span(child, description, start + started_after, duration, ""))

    def _describe_request(self, req: RequestState, result: Any) -> str:
        """Return the part of a request's span that many requests share."""
        origin, head = req._origin, req._head
        listener, route, _ = origin.route_labels
        status, outcome, upstream, backend = result.status, result.outcome, result.upstream, result.backend
        host, scheme = req.new_host or head.fields.host, origin.client_info.proto
        key: object = (head.method, scheme, host, listener, route, status, outcome, upstream, backend)
        known = self._descriptions.get(key)
        if known is not None:
            return known
        attributes = [
            _integer("http.response.status_code", status),
            _string("http.request.method", req.method),
            _string("url.scheme", req.scheme),
            _string("server.address", req.host),
            _string("accord.listener", listener),
            _string("accord.route", route),
            _string("accord.upstream", upstream),
            _string("accord.backend", backend),
            _string("accord.outcome", outcome),
        ]
        name = f"{req.method} {route or upstream}".strip()
        error = outcome if status >= 500 or outcome != "ok" else ""
        return self._memoise(key, _describe(_SERVER, name, error, attributes))

    def _describe_attempt(
        self, req: RequestState, upstream: str, backend: str, outcome: str, resend_count: int
    ) -> str:
        """Like `_describe_request`, for an attempt."""
        key: object = (req._head.method, upstream, backend, outcome, resend_count)
        known = self._descriptions.get(key)
        if known is not None:
            return known
        attributes = [
            _integer("http.request.resend_count", resend_count),
            _string("http.request.method", req.method),
            _string("accord.upstream", upstream),
            _string("accord.backend", backend),
            _string("accord.outcome", outcome),
        ]
        error = "" if outcome == "ok" else outcome
        return self._memoise(key, _describe(_CLIENT, f"try {backend}", error, attributes))

    def _memoise(self, key: object, description: str) -> str:
        if len(description) <= DESCRIPTION_CHARS_MAX:
            memoise(self._descriptions, key, description, DESCRIPTIONS_MAX)
        return description

    def _parse_traceparent(self, headers: Headers) -> re.Match[str] | None:
        given = headers.all("traceparent") if self._accepts_parent else []
        match = _PARENT.fullmatch(given[0]) if len(given) == 1 else None
        return None if match is None or (match[1] == "00" and match[5]) else match

    def _new_id(self, size: int) -> str:
        """Return an ID of `size` bytes in hexadecimal. It must not be zero."""
        return (self._rng.getrandbits(8 * size) or 1).to_bytes(size, "big").hex()


def _describe(kind: str, name: str, error: str, attributes: list[str]) -> str:
    """Return members of a span's JSON object. They end inside the list of attributes, so more can follow."""
    status = f'"status":{{"code":{_ERROR},"message":{_quote(error)}}},' if error else ""
    return f'"name":{_quote(name)},"kind":{kind},{status}"attributes":[{"".join(attributes)[1:]}'


def _encode_span(span: Span, description: str, start: float, seconds: float, attributes: str) -> str:
    """`description` comes from `_describe`, and `start` is Unix time."""
    parent = f'"parentSpanId":"{span.parent}",' if span.parent else ""
    return (
        f'{{"traceId":"{span.trace}","spanId":"{span.own}",{parent}"startTimeUnixNano":"{int(start * 1e9)}",'
        f'"endTimeUnixNano":"{int((start + seconds) * 1e9)}",{description}{attributes}]}}'
    )


def _integer(key: str, value: int) -> str:
    """Encode an attribute, with a leading comma."""
    return f',{{"key":"{key}","value":{{"intValue":"{value}"}}}}'


def _string(key: str, value: str) -> str:
    """Like `_integer`, but omit an empty value."""
    return f',{{"key":"{key}","value":{{"stringValue":{_quote(value)}}}}}' if value else ""


def encode_export_request(service: str, instance: str, spans: list[str]) -> bytes:
    """Return the body of a request to a collector, for some of a recorder's `spans`."""
    attributes = _string("service.name", service) + _string("service.instance.id", instance)
    scope = f'{{"scope":{{"name":"accord"}},"spans":[{",".join(spans)}]}}'
    resource = f'{{"attributes":[{attributes[1:]}]}}'
    return f'{{"resourceSpans":[{{"resource":{resource},"scopeSpans":[{scope}]}}]}}'.encode()
