"""
The request handler for a route's static files. Cached files are served without waiting.

Responses pass through the same stages as a backend's. If a file does not exist, the request goes to
the route's upstream, or gets the fallback page, or gets a 404.
"""

from __future__ import annotations

import os
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.http.conditional import (
    NOT_MODIFIED,
    OK,
    PARTIAL_CONTENT,
    UNCONDITIONAL,
    Selection,
    derive_response_head,
    evaluate_conditions,
    request_conditions,
)
from lb.http.file_guards import FileGuards, FileRequest
from lb.http.local_reply import Reply
from lb.http.message import header_values
from lb.http.routing import normalise_host
from lb.http.static_paths import (
    accepted_encodings,
    accepts_html,
    add_trailing_slash,
    mount_prefix,
    resolve_file_name,
)
from lb.http.value_patterns import RequestValues
from lb.http1.framing import LengthBody
from lb.proxy.bodies.filters import FilterExchange
from lb.proxy.static.file_cache import (
    ENTRIES_MAX,
    CachedFile,
    FileCache,
    LookupResult,
    MissingFile,
    NeedsTrailingSlash,
    Representation,
)
from lb.proxy.static.file_origin import FileOrigin

if TYPE_CHECKING:
    from lb.model import Route

_ALLOW: Final = (("Allow", "GET, HEAD"),)
_NOT_FOUND: Final = Reply(404, "ok", headers=(("Cache-Control", "no-store"),))
_BUSY: Final = Reply(503, "resource_limited", "too many requests are waiting for disk I/O in this directory")
TARGET_CACHED_MAX: Final = 256  # longest request target that is cached, in bytes
_COMPLETE_BODY: Final = LengthBody(0)  # used when the whole body is passed with the headers


class StaticHandler:
    """Serves the files of one route."""

    __slots__ = ("_allowed", "_cache", "_fallback", "_guards", "_names", "_prefix")

    def __init__(self, cache: FileCache, route: Route, guards: FileGuards | None) -> None:
        self._guards = guards
        self._allowed: dict[tuple[bytes, bytes | None, bytes, str, str], bool] = {}
        self._cache = cache
        self._prefix = mount_prefix(route.path)
        self._fallback = cache.settings.missing
        self._names: dict[bytes, str] = {}  # file names cached by request target

    def try_serve(self, exchange: FilterExchange, target: bytes) -> bool:
        """Respond now or later. Return False if the request should go to the upstream."""
        if exchange.method not in (b"GET", b"HEAD"):
            if exchange.has_upstream:
                return False
            self._send_reply(
                exchange, Reply(405, "no_route", "static files support only GET and HEAD", _ALLOW)
            )
            return True
        exchange.backend_key = self._cache.settings.folder
        name = self._names.get(target)
        if name is None:
            name = resolve_file_name(target, self._prefix)
            if name is not None and len(target) <= TARGET_CACHED_MAX:
                if len(self._names) >= ENTRIES_MAX:
                    self._names.clear()
                self._names[target] = name
        if name is None:
            return self._handle_missing(exchange)
        return self._serve_file(exchange, target, name, fallback=False)

    def _send_reply(self, exchange: FilterExchange, reply: Reply) -> None:
        """Send a response that has no file."""
        self._cache.responses[reply.status // 100] += 1
        exchange.respond(reply)

    def _serve_file(self, exchange: FilterExchange, target: bytes, name: str, *, fallback: bool) -> bool:
        now = monotonic()
        found = self._cache.get_cached(name, now)
        if isinstance(found, CachedFile) and self._send_file(exchange, found, now):
            return True
        if isinstance(found, MissingFile):
            return not fallback and self._handle_missing(exchange)
        self._look_up_on_disk(exchange, target, name, fallback=fallback)
        return True

    def _look_up_on_disk(self, exchange: FilterExchange, target: bytes, name: str, *, fallback: bool) -> None:
        """Look up the file in a disk thread, then respond."""

        def on_done(result: LookupResult | OSError) -> None:
            if exchange.awaiting_response and not self._on_lookup_done(
                exchange, target, result, fallback=fallback
            ):
                exchange.try_cache_or_proxy(monotonic())

        if not self._cache.look_up(name, on_done):
            self._send_reply(exchange, _BUSY)

    def _on_lookup_done(
        self, exchange: FilterExchange, target: bytes, result: LookupResult | OSError, *, fallback: bool
    ) -> bool:
        """Respond with the result of a disk lookup. Return False to use the upstream."""
        match result:
            case CachedFile():
                self._send_file(exchange, result, monotonic(), fresh=True)
            case NeedsTrailingSlash() if not fallback:
                self._send_reply(
                    exchange, Reply(301, "ok", "", (("Location", add_trailing_slash(target)),), "")
                )
            case PermissionError():
                self._send_reply(
                    exchange,
                    Reply(403, "denied", "the user that runs Accord has no permission to read the file"),
                )
            case FileNotFoundError() if exchange.has_upstream:
                return False  # Use the upstream while a deployment recreates the directory.
            case OSError():
                self._send_reply(exchange, Reply(503, "our_error", "cannot read the directory or its disk"))
            case _ if fallback:
                self._send_reply(exchange, _NOT_FOUND)
            case _:
                return self._handle_missing(exchange)
        return True

    def _handle_missing(self, exchange: FilterExchange) -> bool:
        """Respond for a missing file. Return False if the request should go to the upstream."""
        if exchange.has_upstream:
            return False
        accept = header_values(exchange.head.fields.block, b"accept") if self._fallback else []
        if not (accepts_html(accept) and self._serve_file(exchange, b"", self._fallback, fallback=True)):
            self._send_reply(exchange, _NOT_FOUND)
        return True

    def _send_file(
        self, exchange: FilterExchange, entry: CachedFile, now: float, *, fresh: bool = False
    ) -> bool:
        """
        Send the best variant for Accept-Encoding. Return False if the cache entry is stale.

        `fresh` skips that check, for an entry that has just been read from disk.
        """
        fields = exchange.head.fields
        variant = entry.original
        if len(entry.variants) > 1:
            for coding in accepted_encodings(header_values(fields.block, b"accept-encoding")):
                if coding in entry.variants:
                    variant = entry.variants[coding]
                    break
        guards = self._guards
        if (
            guards is not None
            and variant is not entry.original
            and not self._is_allowed(guards, exchange, variant)
        ):
            variant = entry.original
        if not (fresh or self._cache.is_current(entry, variant, now)):
            return False
        if guards is not None and not self._is_allowed(guards, exchange, entry.original):
            self._send_reply(exchange, _NOT_FOUND)
            return True
        conditions = request_conditions(fields)
        selection = variant.full_selection
        if conditions is not UNCONDITIONAL and variant.status == OK:  # RFC 9110 13.2.1
            selection = evaluate_conditions(
                exchange.method,
                conditions,
                etag=variant.etag,
                modified=variant.modified,
                size=variant.size,
                deployed_at=variant.deployed_at,
            )
        self._cache.responses[selection.status // 100] += 1
        self._send_selection(exchange, variant, selection, now)
        return True

    def _is_allowed(self, guards: FileGuards, exchange: FilterExchange, variant: Representation) -> bool:
        """Whether this request may access the file, which another route may protect."""
        head = exchange.head
        path, host = head.target.partition(b"?")[0], head.fields.host
        key = (path, host, head.method, variant.path, variant.real_path)
        allowed = self._allowed.get(key)
        if allowed is not None:
            return allowed
        headers = RequestValues(head.fields.block, head.target)
        guard = guards.find_guard(
            FileRequest(normalise_host(host), path.decode("ascii"), head.method.decode(), headers.get),
            variant.path[len(os.path.join(self._cache.settings.folder, "")) :],
            variant.real_path,
            variant.suffix,
        )
        if not headers.used and len(path) + len(host or b"") <= TARGET_CACHED_MAX:
            if len(self._allowed) >= ENTRIES_MAX:
                self._allowed.clear()
            self._allowed[key] = guard is None
        return guard is None

    def _send_selection(
        self, exchange: FilterExchange, variant: Representation, selection: Selection, now: float
    ) -> None:
        """Send the response selected by the request's preconditions and Range header."""
        status, head, body = selection.status, variant.head, variant.body
        if status == NOT_MODIFIED:
            head = variant.head_304
        elif status == PARTIAL_CONTENT:
            head, body = (derive_response_head(head, selection), body[selection.start : selection.end])
        elif status != variant.status:
            content_range = selection.content_range.decode()
            exchange.respond(
                Reply(status, "ok", "", (("Content-Range", content_range),) if content_range else ())
            )
            return
        if status == NOT_MODIFIED or exchange.method == b"HEAD":
            exchange.on_response_head(head, None, b"", now)
        elif variant.file is None:
            exchange.on_response_head(head, _COMPLETE_BODY, body, now)
        else:
            exchange.serve_locally(
                FileOrigin(variant.file, self._cache.disk, head, selection.start, selection.end)
            )
            return
        exchange.on_response_end(now, reusable=False)
