"""The hooks of the `compress` plugin: they choose the responses to compress, and adapt the headers."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from lb.builtin.compress.bodies import ReusableCompression
from lb.builtin.compress.negotiation import EVENT_STREAM, Negotiator
from lb.http.header_lists import LIST_ITEMS_MAX, split_list_header
from lb.http.headers import Headers, _HeaderName
from lb.limits.client_slots import ClientSlots
from lb.plugin.api import Context, Request, Response
from lb.plugin.message_state import (
    RequestState,
    ResponseState,
    headers_of_request,
    headers_of_response,
    request_headers,
    state_of,
)
from lb.plugin.protocols import Transform

DIGEST_HEADERS: Final = ("content-digest", "content-md5", "digest", "repr-digest")
_IF_MATCH: Final = _HeaderName("if-match")
_PREVENTING_HEADERS: Final = [
    _HeaderName(each) for each in ("content-encoding", "content-range", *DIGEST_HEADERS)
]


class Coding:
    """
    A content coding that the plugin offers.

    Args:
        settings: Identifies the coding and its level.
        make: Creates a compressor from a body's length, if it is known, and whether the body is a stream.
        count: Counts a response in the metrics.
    """

    def __init__(
        self, settings: bytes, make: Callable[[int | None, bool], Transform], count: Callable[[], None]
    ) -> None:
        self.settings = settings
        self.make = make
        self.count = count


class CompressHooks:
    """Compresses the eligible responses with one of `codings`. `config` has the plugin's settings."""

    def __init__(self, negotiator: Negotiator, codings: dict[str, Coding], config: Any, ctx: Context) -> None:
        self._negotiator = negotiator
        self._codings = codings
        self._size_min = int(config.size_min)
        self._offload = bool(config.offload)
        self._slots = ClientSlots(config.concurrent_max)
        self._state_key = f"compress/{ctx.config_path}"
        self._count_skipped: Callable[[], None] = ctx.count("skipped")

    def on_request(self, req: RequestState) -> None:
        """Adapt If-Match, and choose a coding now if Accept-Encoding changes."""
        headers = headers_of_request(req)
        has_if_match = headers._has_line(_IF_MATCH)
        if not (self._offload or has_if_match or headers._has_claimed("accept-encoding")):
            return
        if has_if_match:
            _strengthen_if_match(headers)
        state_of(req)[self._state_key] = self._negotiator.choose_codings(headers)
        if self._offload and any(headers.all("accept-encoding")):
            headers.remove("accept-encoding")

    def on_response(self, req: Request, res: Response) -> None:
        """Compress a response if it is eligible."""
        state: ResponseState = res  # The same object, typed for faster attribute access.
        status, length = state._status, state._fields.length
        if status == 304:
            headers = headers_of_response(state)
            _weaken_304_etag(headers_of_request(req), headers)
            if "vary" in headers:  # It replaces the Vary that a cache has stored (RFC 9111 3.2).
                _vary_on_encoding(headers)
            return
        if 0 <= length < self._size_min or status in (204, 206):
            return
        headers = headers_of_response(state)
        content_type = headers.get("content-type", "") or ""
        if not self._negotiator.is_compressible(content_type) or _prevents_compression(headers):
            return
        _vary_on_encoding(headers)
        is_stream = length < 0 or content_type.lower().startswith(EVENT_STREAM)
        for_known_length, for_stream = self._codings_of(req)
        name = for_stream if is_stream else for_known_length
        if not name or not state.has_body or not self._take_slot(req):
            return
        coding = self._codings[name]
        count = coding.count
        count()
        _mark_as_encoded(headers, name)
        make = partial(coding.make, None if length < 0 else length, is_stream)
        res.transform_body(ReusableCompression(coding.settings, make))

    def _codings_of(self, req: RequestState) -> tuple[str, str]:
        chosen: tuple[str, str] | None = None if req._state is None else req._state.get(self._state_key)
        if chosen is not None:
            return chosen
        # A later plugin may have changed Accept-Encoding, so use the header as it was received.
        headers = headers_of_request(req)
        return self._negotiator.choose_codings(request_headers(req._head) if headers.changed else headers)

    def _take_slot(self, req: Request) -> bool:
        """Take a slot until the request ends, or count the response as skipped."""
        client = req.client
        if not self._slots.take(client):
            count = self._count_skipped
            count()
            return False
        req.call_at_end(partial(self._slots.release, client))
        return True


def _prevents_compression(headers: Headers) -> bool:
    """Whether a response is encoded or partial, has a digest, or must not be transformed."""
    for field in _PREVENTING_HEADERS:
        if headers._has_line(field):
            return True
    if _has_token(headers.all("trailer"), DIGEST_HEADERS):
        return True
    return _has_token(headers.all("cache-control"), ("no-transform",))


def _mark_as_encoded(headers: Headers, coding: str) -> None:
    headers.set("Content-Encoding", coding)
    etags = headers.all("etag")
    if etags and etags[0].startswith('"'):
        headers.set("ETag", f"W/{etags[0]}")
    headers.remove("accept-ranges")  # The backend's ranges refer to the uncompressed content.


def _has_token(values: list[str], tokens: tuple[str, ...]) -> bool:
    """Whether a list has one of these words. After `LIST_ITEMS_MAX` items, a substring counts."""
    if not values:
        return False
    items = ",".join(values).lower().split(",", LIST_ITEMS_MAX)
    rest = items.pop() if len(items) > LIST_ITEMS_MAX else ""
    return any(each.strip() in tokens for each in items) or any(token in rest for token in tokens)


def _strengthen_if_match(headers: Headers) -> None:
    """
    Turn the weak entity tags in If-Match back into the backend's strong ones.

    Compression weakens the ETag. If-Match uses strong comparison, so a weak tag could never match
    (RFC 9110 13.1.1). If-None-Match is left unchanged: it uses weak comparison, and some backends
    compare it byte for byte.
    """
    if "range" in headers:
        return  # Let it fail, or the client would append plain bytes to compressed ones.
    if_match = ", ".join(headers.all("if-match"))
    pieces = if_match.split('"', 2 * LIST_ITEMS_MAX)  # Every second piece is inside a tag.
    pieces[:-2:2] = [between.removesuffix("W/") for between in pieces[:-2:2]]
    strong = '"'.join(pieces)
    if strong != if_match:
        headers.set("If-Match", strong)


def _vary_on_encoding(headers: Headers) -> None:
    values = headers.all("vary")
    varies = split_list_header([value.encode("latin-1") for value in values]) if values else []
    if b"accept-encoding" not in varies and b"*" not in varies:
        headers.append("Vary", "Accept-Encoding")


def _weaken_304_etag(request: Headers, headers: Headers) -> None:
    """Weaken the ETag of a 304 if the client validated with the weak form of it."""
    etag = headers.get("etag")
    strong = etag is not None and etag.startswith('"')
    if strong and any(f"W/{etag}" in value for value in request.all("if-none-match")):
        headers.set("ETag", f"W/{etag}")
