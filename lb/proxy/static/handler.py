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
    PART,
    UNCONDITIONAL,
    WHOLE,
    Selection,
    conditions_of,
    head_of_part,
    select,
)
from lb.http.file_guards import FileGuards, FileRequest
from lb.http.local_reply import Reply
from lb.http.message import field_values
from lb.http.routing import host_in
from lb.http.static_paths import codings_taken, name_below, prefix_of, takes_pages, with_slash
from lb.http1.framing import LengthBody
from lb.proxy.static.file_cache import KNOWN_MAX, Folder, Form, Found, Known, Missing, Unslashed
from lb.proxy.static.file_origin import FileOrigin

if TYPE_CHECKING:
    from lb.model import Route
    from lb.proxy.exchange_interface import RunningExchange

_ALLOW: Final = (("Allow", "GET, HEAD"),)
_NOT_THERE: Final = Reply(404, "ok", headers=(("Cache-Control", "no-store"),))
_BUSY: Final = Reply(
    503, "resource_limited", "too many requests are waiting for disk I/O in this directory"
)
TARGET_KEPT_MAX: Final = 256  # longest request target that is cached, in bytes
_GIVEN: Final = LengthBody(0)  # used when the whole body is passed with the headers


class _ReadHeaders:
    """A request's headers. A decision that has read them cannot be reused for other requests."""

    __slots__ = ("_block", "used")

    def __init__(self, block: bytes) -> None:
        self._block = block
        self.used = False

    def values(self, name: str) -> list[str]:
        """Return the values of all headers with this lower-case name."""
        self.used = True
        return [value.decode("latin-1") for value in field_values(self._block, name.encode())]


class ServedFiles:
    """Serves the files of one route."""

    __slots__ = ("_allowed", "_folder", "_guards", "_missing", "_names", "_prefix")

    def __init__(self, folder: Folder, route: Route, guards: FileGuards | None) -> None:
        self._guards = guards
        self._allowed: dict[tuple[bytes, bytes | None, bytes, str, str], bool] = {}
        self._folder = folder
        self._prefix = prefix_of(route.path)
        self._missing = folder.plan.missing
        self._names: dict[bytes, str] = {}  # file names cached by request target

    def answer(self, exchange: RunningExchange, target: bytes) -> bool:
        """Respond now or later. Return False if the request should go to the upstream."""
        if exchange.method not in (b"GET", b"HEAD"):
            if exchange.goes_out:
                return False
            self._answer(
                exchange, Reply(405, "no_route", "static files support only GET and HEAD", _ALLOW)
            )
            return True
        exchange.backend_key = self._folder.plan.folder
        name = self._names.get(target)
        if name is None:
            name = name_below(target, self._prefix)
            if name is not None and len(target) <= TARGET_KEPT_MAX:
                if len(self._names) >= KNOWN_MAX:
                    self._names.clear()
                self._names[target] = name
        if name is None:
            return self._lacks(exchange)
        return self._find(exchange, target, name, page=False)

    def _answer(self, exchange: RunningExchange, reply: Reply) -> None:
        """Send a response that has no file."""
        self._folder.answers[reply.status // 100] += 1
        exchange.answer(reply)

    def _find(self, exchange: RunningExchange, target: bytes, name: str, *, page: bool) -> bool:
        now = monotonic()
        found = self._folder.known(name, now)
        if isinstance(found, Known) and self._send(exchange, found, now):
            return True
        if isinstance(found, Missing):
            return not page and self._lacks(exchange)
        self._look(exchange, target, name, page=page)
        return True

    def _look(self, exchange: RunningExchange, target: bytes, name: str, *, page: bool) -> None:
        """Look up the file in a disk thread, then respond."""

        def then(what: Found | OSError) -> None:
            if exchange.unanswered and not self._go_on(exchange, target, what, page=page):
                exchange.look_again(monotonic())

        if not self._folder.look(name, then):
            self._answer(exchange, _BUSY)

    def _go_on(
        self, exchange: RunningExchange, target: bytes, what: Found | OSError, *, page: bool
    ) -> bool:
        """Respond with the result of a disk lookup. Return False to use the upstream."""
        match what:
            case Known():
                self._send(exchange, what, monotonic(), sure=True)
            case Unslashed() if not page:
                self._answer(
                    exchange, Reply(301, "ok", "", (("Location", with_slash(target)),), "")
                )
            case PermissionError():
                self._answer(
                    exchange,
                    Reply(
                        403,
                        "denied",
                        "the user that runs Accord has no permission to read the file",
                    ),
                )
            case FileNotFoundError() if exchange.goes_out:
                return False  # Use the upstream while a deployment recreates the directory.
            case OSError():
                self._answer(
                    exchange, Reply(503, "our_error", "cannot read the directory or its disk")
                )
            case _ if page:
                self._answer(exchange, _NOT_THERE)
            case _:
                return self._lacks(exchange)
        return True

    def _lacks(self, exchange: RunningExchange) -> bool:
        """Respond for a missing file. Return False if the request should go to the upstream."""
        if exchange.goes_out:
            return False
        accept = field_values(exchange.head.fields.block, b"accept") if self._missing else []
        if not (takes_pages(accept) and self._find(exchange, b"", self._missing, page=True)):
            self._answer(exchange, _NOT_THERE)
        return True

    def _send(
        self, exchange: RunningExchange, known: Known, now: float, *, sure: bool = False
    ) -> bool:
        """
        Send the best variant for Accept-Encoding. Return False if the cache entry is stale.

        `sure` skips that check, for an entry that has just been read from disk.
        """
        fields = exchange.head.fields
        form = known.plain
        if len(known.forms) > 1:
            for coding in codings_taken(field_values(fields.block, b"accept-encoding")):
                if coding in known.forms:
                    form = known.forms[coding]
                    break
        guards = self._guards
        if guards is not None and form is not known.plain and not self._may(guards, exchange, form):
            form = known.plain
        if not (sure or self._folder.is_current(known, form, now)):
            return False
        if guards is not None and not self._may(guards, exchange, known.plain):
            self._answer(exchange, _NOT_THERE)
            return True
        asked = conditions_of(fields)
        chosen = form.whole
        if asked is not UNCONDITIONAL and form.status == WHOLE:  # RFC 9110 13.2.1
            chosen = select(
                exchange.method,
                asked,
                etag=form.etag,
                modified=form.modified,
                size=form.size,
                placed=form.placed,
            )
        self._folder.answers[chosen.status // 100] += 1
        self._send_chosen(exchange, form, chosen, now)
        return True

    def _may(self, guards: FileGuards, exchange: RunningExchange, form: Form) -> bool:
        """Whether this request may access the file, which another route may protect."""
        head = exchange.head
        path, host = head.target.partition(b"?")[0], head.fields.host
        key = (path, host, head.method, form.path, form.real)
        allowed = self._allowed.get(key)
        if allowed is not None:
            return allowed
        headers = _ReadHeaders(head.fields.block)
        guard = guards.guard_of(
            FileRequest(host_in(host), path.decode("ascii"), head.method.decode(), headers.values),
            form.path[len(os.path.join(self._folder.plan.folder, "")) :],
            form.real,
            form.suffix,
        )
        if not headers.used and len(path) + len(host or b"") <= TARGET_KEPT_MAX:
            if len(self._allowed) >= KNOWN_MAX:
                self._allowed.clear()
            self._allowed[key] = guard is None
        return guard is None

    def _send_chosen(
        self, exchange: RunningExchange, form: Form, chosen: Selection, now: float
    ) -> None:
        """Send the response selected by the request's preconditions and Range header."""
        status, head, body = chosen.status, form.head, form.body
        if status == NOT_MODIFIED:
            head = form.head_unchanged
        elif status == PART:
            head, body = head_of_part(head, chosen), body[chosen.start : chosen.end]
        elif status != form.status:
            said = chosen.content_range.decode()
            exchange.answer(Reply(status, "ok", "", (("Content-Range", said),) if said else ()))
            return
        if status == NOT_MODIFIED or exchange.method == b"HEAD":
            exchange.response_started(head, None, b"", now)
        elif form.file is None:
            exchange.response_started(head, _GIVEN, body, now)
        else:
            exchange.serve(FileOrigin(form.file, self._folder.disk, head, chosen.start, chosen.end))
            return
        exchange.response_ended(now, reusable=False)
