"""Redirects requests to another URL or to HTTPS."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from lb.plugin import Plugin, PublicText, Reply, Request, option, reply

STATUSES: Final = (301, 302, 303, 307, 308)
_NAMED: Final = re.compile(r"\{([A-Za-z_]*)\}")
_KNOWN: Final = ("scheme", "host", "path", "query")
_FILLED: Final = re.compile(r"\{(scheme|host|path|query)\}|\\([0-9])")
_ABSOLUTE: Final = re.compile(
    r"(?:https?|\{scheme\})://"
    r"(?=[A-Za-z0-9\[{])(?:[A-Za-z0-9_.:\[\]-]|\{host\})+"
    r"(?=[/?#]|\{path\}|\Z)"
)
"""Matches a URL whose host is a literal or `{host}`, so no other request data can change it."""
_RELATIVE: Final = re.compile(r"/(?!/|\\(?![0-9]))")
_OUTSIDE: Final = re.compile(r"[^!-~]")  # Characters that must be percent-encoded in Location.


class Redirect(Plugin["Redirect.Config"]):
    """Redirects all requests, or only those whose path matches."""

    name = "redirect"

    @dataclass
    class Config:
        """The settings of this plugin."""

        to: PublicText | None = option(
            "Target path or URL. It can use {scheme}, {host}, {path}, {query} and"
            " groups such as \\1.",
            None,
        )
        status: int = option("Redirect status code: 301, 302, 303, 307 or 308.", 308)
        https: bool = option("Redirect HTTP requests to the same URL with HTTPS.", False)
        match: str | None = option("Redirect only paths that match this regular expression.", None)

        def __post_init__(self) -> None:
            if self.status not in STATUSES:
                raise ValueError(f"status must be one of {', '.join(map(str, STATUSES))}")
            if self.https == (self.to is not None):
                raise ValueError("exactly one of `https = true` and `to` must be set")
            try:
                groups = re.compile(self.match or "").groups
            except re.error as error:
                raise ValueError(f"`match` is not a regular expression: {error}") from None
            if self.to is not None:
                _check_target(self.to, -1 if self.match is None else groups)

    def start(self) -> None:
        """Compile the pattern and prepare the target template."""
        config = self.config
        self._pattern = re.compile(config.match or "")
        self._to = "https://{host}{path}?{query}" if config.to is None else config.to
        self._names_host = "{host}" in self._to
        self._is_path = self._to.startswith("/")

    def on_request(self, req: Request) -> Reply | None:
        """Return a redirect if the request matches."""
        if self.config.https and req.scheme == "https":
            return None
        found = self._pattern.search(req.path_with_params) or self._pattern.search(req.path)
        if found is None or not req.target.startswith("/"):
            return None  # `OPTIONS *` has no URL to redirect.
        host = _name(req.host)
        if self._names_host and not host:
            return reply(400, body="400 Bad Request: the Host header is missing\n")
        where = self._filled(req, host, found)
        return reply(self.config.status, {"Location": _OUTSIDE.sub(_quoted, where)})

    def _filled(self, req: Request, host: str, found: re.Match[str]) -> str:
        path, _, query = req.target.partition("?")
        values = {"scheme": req.scheme, "host": host, "path": _local(path), "query": query}

        def fill(place: re.Match[str]) -> str:
            return values[place[1]] if place[1] else found[int(place[2])] or ""

        text = _FILLED.sub(fill, self._to).removesuffix("?")
        return _local(text) if self._is_path else text


def _check_target(to: str, groups: int) -> None:
    """Raise ValueError if `to` is invalid or an open redirect. `groups` is -1 without `match`."""
    for name in _NAMED.findall(to):
        if name not in _KNOWN:
            known = ", ".join(f"{{{each}}}" for each in _KNOWN)
            raise ValueError(f"{{{name}}} is not a valid placeholder; use one of {known}")
    if not _RELATIVE.match(to) and not _ABSOLUTE.match(to):
        raise ValueError(
            "the redirect target `to` must start with a single / (a path) or with http:// or "
            "https:// and a host (a URL); in a URL, put placeholders such as {path} after the "
            "host, so that clients cannot choose the host"
        )
    if re.search(r"\\(?![0-9])", to) or ("\\" in to and groups < 0):
        raise ValueError("a backslash in `to` must refer to a group of `match`, such as \\1")
    for number in re.findall(r"\\([0-9])", to):
        if int(number) > groups:
            raise ValueError(f"\\{number} does not exist, because `match` has {groups} groups")


def _local(path: str) -> str:
    r"""
    Collapse leading slashes and backslashes into one slash, to prevent an open redirect.

    Browsers read both //evil.example and /\evil.example as URLs on another host.
    """
    return re.sub(r"^[/\\]+", "/", path)


def _name(host: str) -> str:
    """Remove the port from a host, because it applies only to the original listener."""
    return host if host.endswith("]") else host.rpartition(":")[0] or host


def _quoted(char: re.Match[str]) -> str:
    return "".join(f"%{octet:02X}" for octet in char[0].encode("latin-1", "replace"))
