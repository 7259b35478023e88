"""The request hook of the `mirror` plugin: it chooses the requests to mirror, and copies their headers."""

from typing import Any
from urllib.parse import urlsplit

from lb.builtin.mirror.copies import Copy, CopySender
from lb.http.header_lists import remove_cookies
from lb.http.headers import Headers, header_pairs
from lb.plugin.api import Context, Request
from lb.plugin.message_state import RequestState, headers_of_request, host_of, public_host_of, request_id_of


class RequestCopier:
    """Gives `sender` a copy of each request that `config` selects. `url_host` is the Host for its `url`."""

    def __init__(self, sender: CopySender, config: Any, ctx: Context, url_host: str) -> None:
        self._sender = sender
        self._ctx = ctx
        self._url_host = url_host
        self._prefix: bytes = urlsplit(config.url).path.rstrip("/").encode()
        self._sample: float = float(config.sample)
        self._keeps_host: bool = config.host == "keep"
        self._marker: str = config.marker_header
        self._stripped: set[str] = set(config.strip_headers)

    def on_request(self, req: Request) -> None:
        """Copy the request headers, and hold the copy until all plugins have admitted the request."""
        if self._sample < 1.0 and self._ctx.rng.random() >= self._sample:
            return
        state: RequestState = req  # The same object, typed for faster attribute access.
        fields, target = state._head.fields, state.new_target or state._head.target
        if fields.upgrade or self._marker in headers_of_request(state) or not target.startswith(b"/"):
            return
        if fields.length > self._sender.body_max:
            count = self._sender.count_too_large
            count()
            return
        method, has_body = state._head.method.upper(), fields.chunked or fields.length > 0
        head = b"%b %b%b HTTP/1.1%b" % (method, self._prefix, target, self._header_lines(state))
        copy = Copy(self._sender, state._origin.client_info.address, method, head, has_body=has_body)
        if has_body:
            req.watch_body(copy)
            req.call_at_end(copy.on_request_end)
        state.admission_hooks += (copy.on_admitted,)
        state.touched = True

    def _header_lines(self, req: RequestState) -> bytes:
        """Return the copy's headers in UTF-8, each preceded by CRLF."""
        host = (host_of(req) if self._keeps_host else "") or self._url_host
        copied = self._copied_lines(headers_of_request(req)).decode("utf-8", "replace")
        client = req._origin.client_info
        return (
            f"\r\nHost: {host}{copied}"
            f"\r\nX-Forwarded-For: {client.forwarded_address}"
            f"\r\nX-Forwarded-Host: {public_host_of(req)}"
            f"\r\nX-Forwarded-Proto: {client.proto.decode()}"
            f"\r\nX-Request-ID: {request_id_of(req)}"
            f"\r\n{self._marker}: 1"
        ).encode()

    def _copied_lines(self, headers: Headers) -> bytes:
        # A login plugin that runs after this one has not removed its cookies yet.
        private = self._ctx.private_cookies
        filters_cookies = bool(private) and "cookie" not in self._stripped and "cookie" in headers
        if not (self._stripped or filters_cookies):
            return headers.forwarded
        omitted = self._stripped | {"cookie"} if filters_cookies else self._stripped
        pairs = [
            (name, value) for name, value in header_pairs(headers.forwarded) if name.lower() not in omitted
        ]
        if filters_cookies and (cookies := remove_cookies(headers.all("cookie"), private)):
            pairs.append(("Cookie", cookies))
        return "".join([f"\r\n{name}: {value}" for name, value in pairs]).encode("latin-1")
