"""The request hook of the `redirect` plugin."""

import re
from typing import Final

from lb.http.paths import collapse_leading_slashes
from lb.http.regex import Regex, compile_regex
from lb.http.reply import Reply, make_reply
from lb.http.routes.pattern_prefixes import common_start
from lb.plugin.message_state import RequestState, path_with_params_of, public_host_of, query_of, search_path
from lb.plugin.replies import checked_reply

HTTPS_PORT: Final = 443
_SAME_URL_WITH_HTTPS: Final = "https://{host}:{port}{path}?{query}"
_PLACEHOLDER: Final = re.compile(r"(\{(?:scheme|host|port|path|query)\}|\\[0-9])")
_UNSAFE_CHAR: Final = re.compile(r"[^!-~]")  # Characters that must be percent-encoded in Location.
_NO_HOST: Final = checked_reply(400, (), "400 Bad Request: the Host header is missing\n", "")


class _Template:
    """A redirect target, in which text alternates with placeholders and references to groups."""

    def __init__(self, written: str) -> None:
        pieces: list[str] = _PLACEHOLDER.split(written)
        self._texts = pieces[::2]
        self._names = pieces[1::2]
        self._groups = [int(each[1]) if each.startswith("\\") else -1 for each in self._names]

    def expand(self, req: RequestState, host: str, port: str, found: list[str]) -> str:
        """Return the target for a request. `found` has the match and its groups."""
        text = self._texts[0]
        for at, group in enumerate(self._groups):
            value = found[group] if group >= 0 else _value_of(self._names[at], req, host, port)
            text = text + value + self._texts[at + 1]
        return text.removesuffix("?")


class Redirector:
    """Redirects to `to`, or to HTTPS if that is None. The arguments are the plugin's settings."""

    def __init__(self, to: str | None, status: int, https_port: int, match: str | None) -> None:
        self._status = status
        self._is_to_https = to is None
        self._https_port = "" if https_port == HTTPS_PORT else str(https_port)
        self._pattern = compile_regex(match) if match else None
        self._start = common_start(f"~{match}") if match else ""
        # One character per byte, like the request's values.
        target = _SAME_URL_WITH_HTTPS if to is None else to.encode().decode("latin-1")
        self._with_port = _Template(target)
        self._without_port = _Template(target.replace(":{port}", ""))
        self._uses_host = "{host}" in target
        self._uses_port = "{port}" in target
        self._is_path = target.startswith("/")

    def on_request(self, req: RequestState) -> Reply | None:
        """Return a redirect if the request matches."""
        if self._is_to_https and req._origin.client_info.proto == b"https":
            return None
        found = [""] if self._pattern is None else self._search(req, self._pattern)
        if found is None or not (req.new_target or req._head.target).startswith(b"/"):
            return None  # `OPTIONS *` has no URL to redirect.
        host, port = _split_port(public_host_of(req)) if self._uses_host or self._uses_port else ("", "")
        if self._is_to_https and port:
            port = self._https_port
        if self._uses_host and not host:
            return _NO_HOST
        location = (self._with_port if port else self._without_port).expand(req, host, port, found)
        if self._is_path:
            location = collapse_leading_slashes(location)  # This prevents an open redirect.
        if _UNSAFE_CHAR.search(location) is not None:
            location = _UNSAFE_CHAR.sub(_percent_encode, location)
        return make_reply(self._status, "ok", "", (("Location", location),), "")

    def _search(self, req: RequestState, pattern: Regex) -> list[str] | None:
        """Return the match and its groups in the path with its parameters, or else in the plain path."""
        full, plain = path_with_params_of(req), req.path
        if not (full.startswith(self._start) or plain.startswith(self._start)):
            return None
        return _search_both(req, pattern, plain)


def _search_both(req: RequestState, pattern: Regex, plain: str) -> list[str] | None:
    return search_path(
        req, lambda path: pattern.search(path) or (None if plain == path else pattern.search(plain))
    )


def _value_of(placeholder: str, req: RequestState, host: str, port: str) -> str:
    if placeholder == "{path}":
        target = (req.new_target or req._head.target).decode("latin-1")
        return collapse_leading_slashes(target.partition("?")[0])
    if placeholder == "{query}":
        return query_of(req)
    if placeholder == "{scheme}":
        return req.scheme
    return host if placeholder == "{host}" else port


def _split_port(host: str) -> tuple[str, str]:
    """Return the name and the port of a host. The port is "" unless it is a number."""
    name, _, port = host.rpartition(":")
    if not name or host.endswith("]"):
        return host, ""
    return name, port if port.isdecimal() else ""


def _percent_encode(char: re.Match[str]) -> str:
    return "%" + char[0].encode("latin-1", "replace").hex().upper()
