"""
Detects long-polling requests and streaming responses, which may legitimately be idle for long.

Headers are the main evidence: Accept, Content-Type and RPC markers. Otherwise the path is compared
with those of well-known APIs. Bodies are never inspected. The checks run only for slow requests and
for cache misses, so they add no cost to other requests.
"""

import re
from functools import lru_cache
from typing import Final

from lb.http.header_lists import split_list_header
from lb.http.message import RequestHead, ResponseHead, find_header_values, header_values

MEDIA_TYPE_BYTES_MAX: Final = 256  # Bytes examined per media type, including parameters.
TYPE_LISTS_CACHED_MAX: Final = 64  # Memoised Accept and Content-Type values of up to that many bytes.
PATH_TAIL_MAX: Final = 512  # Bytes at the end of a path that are searched for a well-known API.
EVENT_STREAM_HEADERS: Final = frozenset({b"content-type", b"x-accel-buffering"})  # for `is_event_stream`

# Media types for streams of messages or events.
_STREAM_TYPES: Final = re.compile(
    rb"(?:(?:text|application)/(?:x-)?(?:dom-)?event-stream|multipart/(?:x-mixed-replace|mixed)|application/(?:grpc|connect\+"
    rb"|vnd\.amazon\.eventstream|vnd\.docker\.|stream\+json|(?:[\w.-]+\+)?(?:x-)?(?:json|cbor)-seq)"
    rb"|(?:application|text)/(?:[\w.-]+\+)?(?:x-)?(?:[nl]d-?json|json-?l|json-stream"
    rb"|concat(?:enated)?-json)"
    rb"|(?:application|text)/[^\r,]*;[ \t]*stream=watch)"
)
_RPC_CONTENT_TYPE: Final = re.compile(rb"\r\ncontent-type:[ \t]*+application/(?:grpc|connect\+)")
_PREFER_WAIT: Final = re.compile(rb"wait=(?<!\wwait=)")
_WATCH_QUERY: Final = re.compile(rb"&(?:watch|follow)=(?:1|[Tt]rue)(?:&|\Z)")
_DOCKER_PATHS: Final = re.compile(
    rb"/v\d+\.[\d.]+/(?:libpod/)?(?:events|build|containers/[^/]+/(?:attach|logs|stats|wait))\Z"
)
_CONSUL_PATHS: Final = re.compile(rb"/v1/(?:kv/|health/|catalog/(?:services?|nodes?)(?:/|\Z))")
_LONG_POLL_PATHS: Final = re.compile(
    rb"/(?:http-bind|bosh|cometd(?:/[\d.]+)?(?:/connect)?|longpolling/poll|api/v4/jobs/request)/?\Z"
)
# Path suffixes of LLM and other inference APIs, under any prefix: OpenAI, Anthropic, Ollama,
# llama.cpp, vLLM, Hugging Face, Google, Amazon, KServe, LangGraph, Dify, Flowise and ElevenLabs.
_INFERENCE_PATHS: Final = re.compile(
    rb"(?:/(?:completions?|complete|responses(?:/compact)?|(?:chat-|completion-)?messages"
    rb"|embeddings?|rerank(?:ing)?|infill|generate(?:[_/]stream)?|inference|ocr|pooling|classify|score"
    rb"|runs/(?:wait|stream)|workflows/run|text-to-speech/[^/]+(?:/stream)?"
    rb"|images/(?:generations|edits|variations)|audio/(?:speech|transcriptions|translations)"
    rb"|api/(?:chat|embed|pull|push|create)|v\d/chat|threads/(?:[^/]+/)?runs|invocations|infer"
    rb"|predict(?:ions?(?:/[^/]+)?)?"
    rb"|model/[^/]+/(?:invoke|converse)(?:-[a-z-]+)?|sdapi/v1/(?:txt|img)2img)"
    rb"|:(?:(?:stream)?generateContent|(?:batch)?embedContents?|(?:stream)?(?:raw)?predict))/?\Z",
    re.IGNORECASE,
)


def is_event_stream(head: ResponseHead) -> bool:
    """Whether a response's headers mark it as a stream of messages or events."""
    lines = head.fields.forwarded
    # With X-Accel-Buffering, an application can mark a response of any type as a stream.
    return _has_stream_type(header_values(lines, b"content-type")) or b"no" in split_list_header(
        header_values(lines, b"x-accel-buffering")
    )


def is_live_stream(head: ResponseHead) -> bool:
    """Whether a stream asks not to be buffered or is usually endless, unlike an export in NDJSON."""
    lines = head.fields.forwarded
    return any(
        each.lower().startswith((b"text/event-stream", b"multipart/x-mixed-replace"))
        for each in header_values(lines, b"content-type")
    ) or b"no" in split_list_header(header_values(lines, b"x-accel-buffering"))


def is_reconnecting_event_stream(method: bytes, head: ResponseHead) -> bool:
    """
    Whether a response has server-sent events for a client that reconnects automatically (HTML 9.2.3).

    An EventSource always uses GET. Other streams, such as an LLM's response to a POST, usually finish, and
    would be lost if they were closed early. A response with a Content-Length always finishes.
    """
    if method != b"GET" or head.fields.length >= 0:
        return False
    types = header_values(head.fields.forwarded, b"content-type")
    return any(each.lower().startswith(b"text/event-stream") for each in types)


def _has_stream_type(values: list[bytes]) -> bool:
    if not values:
        return False
    header = b",".join(values)
    return _lists_stream_type(header) if len(header) > MEDIA_TYPE_BYTES_MAX else _memoised_stream_type(header)


def _lists_stream_type(header: bytes) -> bool:
    return any(_STREAM_TYPES.match(item[:MEDIA_TYPE_BYTES_MAX]) for item in split_list_header([header]))


@lru_cache(maxsize=TYPE_LISTS_CACHED_MAX)
def _memoised_stream_type(header: bytes) -> bool:
    return _lists_stream_type(header)


def is_streaming(request: RequestHead, head: ResponseHead) -> bool:
    """Whether a response body may be idle for long, as opposed to being a stalled download."""
    return is_event_stream(head) or (
        head.fields.length < 0 and (is_watch_or_follow_url(request.target) or _is_llm_api_request(request))
    )


def is_long_poll(request: RequestHead) -> bool:
    """Whether the response head may be delayed until an event occurs or generation finishes."""
    lines = request.fields.forwarded.lower()
    return (
        _has_stream_type(find_header_values(lines, lines, b"accept"))
        or _RPC_CONTENT_TYPE.search(lines) is not None
        or b"\r\nconnect-protocol-version:" in lines
        or (b"\r\nprefer:" in lines and any(map(_PREFER_WAIT.search, header_values(lines, b"prefer"))))
        or b": microsoft signalr/" in lines  # SignalR may use any path, but clients name it.
        or is_long_poll_target(request.target)
        or _is_llm_api_request(request)
    )


def _is_llm_api_request(request: RequestHead) -> bool:
    if request.method != b"POST":
        return False
    return _INFERENCE_PATHS.search(request.target.partition(b"?")[0][-PATH_TAIL_MAX:]) is not None


def is_watch_or_follow_url(target: bytes) -> bool:
    """
    Whether the target is a watch or follow request to Kubernetes, Docker, CouchDB or Syncthing.

    Their response headers do not identify them as streams. This covers `kubectl get -w` and `logs
    -f`, and `docker run`, `logs -f`, `wait` and `events`. It also covers CouchDB change feeds and
    Syncthing events, which send data once a minute, just too late for `timeouts.stall`.
    """
    path, _, query = target.partition(b"?")
    if b"/api/" in path or b"/apis/" in path:
        return _WATCH_QUERY.search(b"&" + query) is not None
    if path.endswith((b"/_changes", b"/_db_updates")):
        return b"&feed=" in b"&" + query
    if path.endswith((b"/rest/events", b"/rest/events/disk")):
        return b"&since=" in b"&" + query
    return _DOCKER_PATHS.search(path[-PATH_TAIL_MAX:]) is not None


def is_long_poll_target(target: bytes) -> bool:
    """
    Whether the target is a long-polling request to a well-known API.

    This covers Consul, Nomad and Matrix by their queries; BOSH (XMPP over HTTP), CometD, Odoo and
    GitLab runners by their paths; and Elasticsearch and OpenSearch by `wait_for_`. Other APIs use
    `index` for pagination, so it counts only together with `wait` or a Consul path.
    """
    path, _, query = target.partition(b"?")
    if _LONG_POLL_PATHS.search(path[-PATH_TAIL_MAX:]):
        return True
    query = b"&" + query
    if b"/_" in path and b"&wait_for_" in query:
        return True
    if path.endswith(b"/sync"):
        return b"/_matrix/client/" in path and b"&timeout=" in query
    if b"/v1/" not in path or b"&index=" not in query:
        return False
    return b"&wait=" in query or _CONSUL_PATHS.search(path) is not None
