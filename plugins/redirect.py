"""Redirects requests to another URL or to HTTPS."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from lb.http.regex import Regex, compile_regex
from lb.http.routes.pattern_prefixes import common_start
from lb.plugin import Plugin, PublicText, Reply, Request, option, reply
from lb.plugin.message_state import search_path
from lb.plugin.setting_checks import reject_dollar_variables
from lb.support.regex_typos import reject_regex_typos
from lb.traits import PluginTraits

STATUSES: Final = (301, 302, 303, 307, 308)
HTTPS_PORT: Final = 443
_PLACEHOLDER: Final = re.compile(r"\{([A-Za-z_.]*)\}")
_VARIABLES: Final = ("scheme", "host", "port", "path", "query")
_SUBSTITUTION: Final = re.compile(r"\{(scheme|host|port|path|query)\}|\\([0-9])")
_ABSOLUTE: Final = re.compile(
    r"(?:https?|\{scheme\})://"
    r"(?=[A-Za-z0-9\[{])(?:[A-Za-z0-9_.:\[\]-]|\{host\})+(?::\{port\})?"
    r"(?=[/?#]|\{path\}|\Z)"
)
"""Matches a URL whose host is a literal or `{host}`, so no other request data can change it."""
_RELATIVE: Final = re.compile(r"/(?!/|\\(?![0-9]))")
_UNSAFE_CHAR: Final = re.compile(r"[^!-~]")  # Characters that must be percent-encoded in Location.


class Redirect(Plugin["Redirect.Config"]):
    """Redirects all requests, or only those whose path matches."""

    name = "redirect"
    traits = PluginTraits(access="none", grants_by_path=False, redirects=True, answers_requests=True)

    @dataclass
    class Config:
        """The settings of this plugin."""

        to: PublicText | None = option(
            "Target path or URL. It can use {scheme}, {host}, {port}, {path}, {query} and groups such as"
            " \\1.",
            None,
        )
        status: int = option(
            "Redirect status code: 301, 302, 303, 307 or 308.", 308, schema={"enum": list(STATUSES)}
        )
        https: bool = option("Redirect HTTP requests to the same URL with HTTPS.", False)
        https_port: int = option(
            "With https, the target port for requests whose host has a port. Others go to port 443.",
            HTTPS_PORT,
        )
        match: str | None = option("Redirect only paths that match this RE2 regular expression.", None)

        def __post_init__(self) -> None:
            if self.status not in STATUSES:
                raise ValueError(f"status must be one of {', '.join(map(str, STATUSES))}")
            if self.https == (self.to is not None):
                raise ValueError("exactly one of `https = true` and `to` must be set")
            if not 0 < self.https_port < 65_536:
                raise ValueError("https_port must be between 1 and 65535")
            if self.https_port != HTTPS_PORT and not self.https:
                raise ValueError("https_port has no effect without `https = true`; write the port in `to`")
            try:
                groups = -1 if self.match is None else compile_regex(self.match).groups
                reject_regex_typos(self.match or "")
            except ValueError as error:
                raise ValueError(f"`match` is not a valid regular expression: {error}") from None
            if self.to is not None:
                _check_target(self.to, groups)

    def start(self) -> None:
        """Compile the pattern and prepare the target template."""
        config = self.config
        self._pattern = compile_regex(config.match) if config.match else None
        self._start = common_start(f"~{config.match}") if config.match else ""
        to = "https://{host}:{port}{path}?{query}" if config.to is None else config.to
        self._to = to.encode().decode("latin-1")  # One character per byte, like the request's values.
        self._uses_host = "{host}" in self._to
        self._is_path = self._to.startswith("/")

    def on_request(self, req: Request) -> Reply | None:
        """Return a redirect if the request matches."""
        if self.config.https and req.scheme == "https":
            return None
        found = [""] if self._pattern is None else self._search(req, self._pattern)
        if found is None or not req.target.startswith("/"):
            return None  # `OPTIONS *` has no URL to redirect.
        host, port = _split_port(req.public_host)
        if self.config.https and port:
            port = "" if self.config.https_port == HTTPS_PORT else str(self.config.https_port)
        if self._uses_host and not host:
            return reply(400, body="400 Bad Request: the Host header is missing\n")
        location = self._expand_target(req, host, port, found)
        return reply(self.config.status, {"Location": _UNSAFE_CHAR.sub(_percent_encode, location)})

    def _search(self, req: Request, pattern: Regex) -> list[str] | None:
        """Return the match and its groups in the path with its parameters, or else in the plain path."""
        full = req.path_with_params
        plain = req.path
        if not (full.startswith(self._start) or plain.startswith(self._start)):
            return None
        return search_path(
            req, lambda path: pattern.search(path) or (None if plain == path else pattern.search(plain))
        )

    def _expand_target(self, req: Request, host: str, port: str, found: list[str]) -> str:
        path, _, query = req.target.partition("?")
        path = _collapse_leading_slashes(path)
        values = {"scheme": req.scheme, "host": host, "port": port, "path": path, "query": query}
        template = self._to if port else self._to.replace(":{port}", "")

        def fill(placeholder: re.Match[str]) -> str:
            return values[placeholder[1]] if placeholder[1] else found[int(placeholder[2])]

        text = _SUBSTITUTION.sub(fill, template).removesuffix("?")
        return _collapse_leading_slashes(text) if self._is_path else text


def _check_target(to: str, groups: int) -> None:
    """Raise ValueError if `to` is invalid or an open redirect. `groups` is -1 without `match`."""
    reject_dollar_variables("to", to, "use {scheme}, {host}, {path}, {query} or a group such as \\1")
    for name in _PLACEHOLDER.findall(to):
        if name not in _VARIABLES:
            known = ", ".join(f"{{{each}}}" for each in _VARIABLES)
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


def _collapse_leading_slashes(path: str) -> str:
    r"""
    Collapse leading slashes and backslashes into one slash, to prevent an open redirect.

    Browsers read both //evil.example and /\evil.example as URLs on another host.
    """
    return re.sub(r"^[/\\]+", "/", path)


def _split_port(host: str) -> tuple[str, str]:
    """Return the name and the port of a host. The port is "" unless it is a number."""
    name, _, port = host.rpartition(":")
    if not name or host.endswith("]"):
        return host, ""
    return name, port if port.isdecimal() else ""


def _percent_encode(char: re.Match[str]) -> str:
    return "".join(f"%{byte:02X}" for byte in char[0].encode("latin-1", "replace"))
