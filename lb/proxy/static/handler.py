"""
The request handler for a route's static files. Cached files are served without waiting.

Responses pass through the same filters as a backend's. If a file does not exist, the request goes to
the route's upstream, or gets the fallback page, or gets a 404.
"""

from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.errors import ClientError
from lb.http.access.file_guards import FileAccessChecker, RoutingInputs
from lb.http.conditional import UNCONDITIONAL, StatusAndRange, request_conditions
from lb.http.files.static_mounts import Mount
from lb.http.files.static_paths import (
    NOT_FOUND_PAGE,
    add_trailing_slash,
    wants_fallback_page,
    well_known_type,
)
from lb.http.message import header_values, memoise_by_name
from lb.http.reply import Reply
from lb.http.routes.routing import normalise_host
from lb.proxy.interfaces.filters import FilterExchange
from lb.proxy.interfaces.routing_values import values_of
from lb.proxy.plugins.target_check import log_refusal
from lb.proxy.static.entries import (
    CachedFile,
    Content,
    LookupResult,
    MissingFile,
    NeedsTrailingSlash,
    Representation,
)
from lb.proxy.static.file_cache import FileCache
from lb.proxy.static.responses import (
    BUSY,
    NOT_FOUND,
    choose_variant,
    error_reply,
    send_file_response,
    sends_content,
)
from lb.support.memo import memoise

_ALLOW: Final = (("Allow", "GET, HEAD"),)
TARGET_CACHED_MAX: Final = 256  # longest request target that is cached, in bytes

# Takes a request and its target. Returns True if it has taken over the request, and False to proxy it.
StaticHook = Callable[[FilterExchange, bytes], bool]


class StaticHandler:
    """Serves the files of one route. With `needs_script`, its upstream takes only requests with a script."""

    __slots__ = (
        "_allowed",
        "_cache",
        "_fallback",
        "_guards",
        "_mount",
        "_names",
        "_needs_script",
        "_unguarded_hosts",
    )

    def __init__(
        self, cache: FileCache, mount: Mount, guards: FileAccessChecker | None, *, needs_script: bool = False
    ) -> None:
        self._needs_script = needs_script
        self._guards = guards
        self._allowed: dict[tuple[bytes, bytes | None, bytes, str, str], bool] = {}
        self._unguarded_hosts: dict[bytes, bool] = {}
        self._cache = cache
        self._mount = mount
        self._fallback = cache.settings.fallback
        self._names: dict[bytes, str] = {}  # file names by request target, before and after rewrites

    def try_serve(self, exchange: FilterExchange, target: bytes) -> bool:
        """Respond now or later. Return False if the request should go to the upstream."""
        if exchange.method not in (b"GET", b"HEAD"):
            if self._can_proxy(exchange):
                return False
            self._send_reply(
                exchange, Reply(405, "no_route", "static files support only GET and HEAD", _ALLOW)
            )
            return True
        exchange.backend_key = self._cache.settings.directory
        received = exchange.head.target
        key = target if target == received else received + b" " + target
        name = self._names.get(key)
        if name is None:
            name = self._mount.file_name(received, target)
            if name is None:
                return self._handle_missing(exchange, target.partition(b"?")[0].decode("latin-1"))
            if self._mount.is_hidden_file(name):
                self._cache.log_dotfile_hint(name)
                return self._handle_missing(exchange, name)
            if len(key) <= TARGET_CACHED_MAX:
                memoise(self._names, key, name, self._cache.memo_limit)
        return self._serve_file(exchange, target, name, fallback=False)

    def _can_proxy(self, exchange: FilterExchange) -> bool:
        return exchange.script is not None if self._needs_script else exchange.has_upstream

    def _send_reply(self, exchange: FilterExchange, reply: Reply) -> None:
        """Send a response that has no file."""
        self._cache.responses[reply.status // 100] += 1
        exchange.respond(reply)

    def _serve_file(self, exchange: FilterExchange, target: bytes, name: str, *, fallback: bool) -> bool:
        now = monotonic()
        found = self._cache.get_cached(name, now)
        if isinstance(found, CachedFile) and self.send_file(exchange, found, now, fallback=fallback):
            return True
        if isinstance(found, MissingFile):
            return not fallback and self._handle_missing(exchange, name)
        self._look_up_on_disk(exchange, target, name, fallback=fallback)
        return True

    def _look_up_on_disk(self, exchange: FilterExchange, target: bytes, name: str, *, fallback: bool) -> None:
        """Look up the file in a disk thread, then respond."""

        def on_done(result: LookupResult | OSError) -> None:
            if exchange.awaiting_response and not self._on_lookup_done(
                exchange, target, name, result, fallback=fallback
            ):
                exchange.try_cache_or_proxy(monotonic())

        if not self._cache.look_up(name, exchange.client_info.address, on_done, read=needs_body(exchange)):
            self._send_reply(exchange, BUSY)

    def _on_lookup_done(
        self,
        exchange: FilterExchange,
        target: bytes,
        name: str,
        result: LookupResult | OSError,
        *,
        fallback: bool,
    ) -> bool:
        """Respond with the result of a disk lookup. Return False to use the upstream."""
        match result:
            case CachedFile():
                self.send_file(exchange, result, monotonic(), fallback=fallback, fresh=True)
            case NeedsTrailingSlash() if not fallback:
                received = exchange.head.target
                if not self._mount.redirects_to_slash(received, target):
                    return self._serve_file(
                        exchange, target, "" if name == "." else name + "/", fallback=False
                    )
                location = add_trailing_slash(received)
                self._send_reply(exchange, Reply(301, "ok", "", (("Location", location),), ""))
            case FileNotFoundError() if self._can_proxy(exchange):
                return False  # Use the upstream while a deployment recreates the directory.
            case OSError():
                self._send_reply(exchange, error_reply(result))
            case _ if fallback:
                self._send_reply(exchange, NOT_FOUND)
            case _:
                return self._handle_missing(exchange, name)
        return True

    def _handle_missing(self, exchange: FilterExchange, name: str) -> bool:
        """Respond for a missing file. Return False if the request should go to the upstream."""
        if self._can_proxy(exchange):
            return False
        if self._fallback:
            block = exchange.head.fields.block
            accept, destination = header_values(block, b"accept"), header_values(block, b"sec-fetch-dest")
            is_page = wants_fallback_page("" if name == "." else name, accept, destination, self._cache.types)
            if is_page and self._serve_file(exchange, b"", self._fallback, fallback=True):
                return True
        self._send_reply(exchange, NOT_FOUND)
        return True

    def send_file(
        self, exchange: FilterExchange, entry: CachedFile, now: float, *, fallback: bool, fresh: bool = False
    ) -> bool:
        """
        Send the best variant for Accept-Encoding. Return False if the entry is stale or lacks the content.

        `fallback` says that the file replaces a missing one.
        `fresh` skips those checks, for an entry that has just been read from disk.
        """
        fields = exchange.head.fields
        variant = choose_variant(entry, fields.block)
        guards = self._guards_for(fields.host or b"")
        if (
            guards is not None
            and variant is not entry.original
            and self._refusal_of(guards, exchange, variant) is not None
        ):
            variant = entry.original
        if variant.is_unread and not fresh and needs_body(exchange):
            return False
        conditions = request_conditions(fields)
        head, selection = variant.head, variant.full_selection
        if fallback and self._fallback.endswith(NOT_FOUND_PAGE):  # It ignores conditions (RFC 9110 13.2.1).
            head, selection = variant.head_404, StatusAndRange(404, 0, variant.size)
        elif conditions is not UNCONDITIONAL:
            selection = variant.select(exchange.method, conditions)
        content: Content | None = variant.content
        if not fresh:
            content = self._cache.get_content(
                entry, variant, now, is_needed=sends_content(exchange, selection)
            )
        if content is None:
            return False
        exchange.backend_key = self._cache.settings.directory
        refusal = None if guards is None else self._refusal_of(guards, exchange, entry.original)
        if refusal is not None:
            self._send_reply(exchange, refusal)
            return True
        if not variant.has_type and (kind := well_known_type(exchange.head.target)):
            head = variant.head_with_type(kind)
        send_file_response(exchange, self._cache, variant, content, head, selection, now)
        return True

    def _guards_for(self, host: bytes) -> FileAccessChecker | None:
        """Return the guards, or None if no other route has the host, as on a purely static site."""
        guards = self._guards
        if guards is None:
            return None
        is_unguarded = self._unguarded_hosts.get(host)
        if is_unguarded is None:
            is_unguarded = guards.is_only_route(normalise_host(host))
            memoise_by_name(self._unguarded_hosts, host, is_unguarded)
        return None if is_unguarded else guards

    def _refusal_of(
        self, guards: FileAccessChecker, exchange: FilterExchange, variant: Representation
    ) -> Reply | None:
        """Return the response for a request that may not have a file, which another route may protect."""
        head = exchange.head
        path, host = head.target.partition(b"?")[0], head.fields.host
        key = (path, host, head.method, variant.path, variant.real_path)
        allowed = self._allowed.get(key)
        if allowed is not None:
            return None if allowed else NOT_FOUND
        headers = values_of(exchange, head.target)
        try:
            with head.work_budget():
                request = RoutingInputs(
                    normalise_host(host), path.decode("ascii"), head.method.decode(), headers.get
                )
                refusal = guards.check_file(request, variant.name, variant.real_path, variant.suffix)
        except ClientError as error:
            return Reply(error.status, "client_error", error.message)
        if not headers.was_queried and len(path) + len(host or b"") <= TARGET_CACHED_MAX:
            memoise(self._allowed, key, refusal is None, self._cache.memo_limit)
        if refusal is None:
            return None
        log_refusal(refusal)
        return NOT_FOUND


def needs_body(exchange: FilterExchange) -> bool:
    """Whether a request needs the whole content of a file, whatever its validators are."""
    return exchange.method == b"GET" and request_conditions(exchange.head.fields) is UNCONDITIONAL
