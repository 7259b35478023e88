"""Config value types that describe requests: hosts, paths, methods, headers, statuses."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from difflib import get_close_matches
from ipaddress import IPv6Address, ip_network
from typing import Any
from urllib.parse import quote

from lb.config.addresses import is_host_name
from lb.config.value_types import (
    NAME,
    Choice,
    Kind,
    as_whole,
    is_number,
    nearest,
    shown,
    write,
    wrong,
)
from lb.errors import ClientError
from lb.http.routing import normal_pattern
from lb.net.ip import unmapped_network
from lb.renames import HOST_HEADER_VALUES, renamed

# Keyed by sorted letters, so that PSOT is recognised as a misspelt POST but REPORT is not.
METHODS = {
    "".join(sorted(name)): name
    for name in ("GET", "HEAD", "POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE")
}
NO_METHODS = ("CONNECT", "PRI")  # never forwarded
TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_PATH = re.compile(r"/[!-~]*")
_IN_PATHS = "%/:@!$&'()*+,;=~?"
# Text that may precede a pasted path: `GET `, `https://a.example`, `./`.
_BEFORE_PATH = re.compile(r"\A(?:[A-Z]+ +(?=/|[a-z]+:))?(?:[A-Za-z]+://[^/]*)?(?:\.{0,2}/)*")
_PATH_RULE = re.compile(r"(Path|PathPrefix|PathRegexp)\(`([^`]+)`\)")  # Traefik's rule syntax
_RULE_MARKS = {"Path": "=", "PathPrefix": "", "PathRegexp": "~"}
_NGINX_PATH = re.compile(r"(\^~ *+|[~=] ++)(.*)")  # nginx's location modifiers
_FILLED = re.compile(
    r"\{[a-z_.]*\}|\$(?:host|http_host|scheme|server_name|request_uri|uri|[1-9])\b"
)
_RATE = re.compile(r"(\d+(?:\.\d+)?)/(s|m|h|d)")
_RATE_MEANT = re.compile(r"(\d+(?:\.\d+)?)\s*+(?:r|req|requests)?\s*+(?:/|per)\s*([smhd])[a-z]*")
_RATE_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
NUMBER_MAX = 1e15
MISSPELT = 0.75  # Names this similar to a built-in option are typos, not plugins.
_STATUSES = re.compile(r"(\d{3})(?:-(\d{3}))?")


@dataclass(frozen=True, slots=True)
class OrPlugin(Kind):
    """A built-in keyword, or a name that a plugin defines."""

    options: tuple[str, ...]
    also: tuple[tuple[str, str], ...] = ()

    def describe(self) -> str:
        return f"{Choice(self.options, self.also).describe()}, or a name defined by a plugin"

    def read(self, value: object) -> str:
        """Parse a keyword or name. Whether a plugin defines the name is checked later."""
        text = dict(self.also).get(self.text(value), self.text(value))
        if text in self.options:
            return text
        misspelt = get_close_matches(text, self.options, n=1, cutoff=MISSPELT)
        if misspelt or NAME.fullmatch(text) is None:
            return str(Choice(self.options, self.also).read(value))
        return text


@dataclass(frozen=True, slots=True)
class UrlPath(Kind):
    """A URL path, which may have a query string if `query` is set."""

    query: bool = False
    words = 'URL path, such as "/healthz"'

    def read(self, value: object) -> str:
        """Accept a path as it would appear in a request line."""
        text = self.text(value)
        if not _PATH.fullmatch(text) or "#" in text:
            path = _BEFORE_PATH.sub("", text.strip(), 1).partition("#")[0]
            path = quote("/" + path, safe=_IN_PATHS)
            raise wrong(f"{shown(text)} is not a path", write(path) if text else 'for example "/x"')
        path, mark, _ = text.partition("?")
        if mark and not self.query:
            raise wrong("this path must not have a query string", write(path))
        return text


@dataclass(frozen=True, slots=True)
class PathPattern(Kind):
    """A route's path pattern: a prefix, `=` and an exact path, or `~` and a regex."""

    words = 'path pattern, such as "/v1/", "=/x" or "~^/x$"'

    def read(self, value: object) -> str:
        """Parse a pattern, rejecting other proxies' syntax and paths that can never match."""
        text = self.text(value)
        if text.startswith("~*"):
            pattern = text.removeprefix("~*").strip()
            raise wrong(
                '"~*" is not supported for case-insensitive matching', write(f"~(?i){pattern}")
            )
        marked = _NGINX_PATH.fullmatch(text)
        if marked is not None:
            mark = "" if "^" in marked[1] else marked[1][0]
            raise wrong(f"{shown(text)} is not a path", write(mark + marked[2]))
        if text.startswith(("^", "!")):
            hint = write(f"~{text}") if text[0] == "^" else ""
            raise wrong(f"{shown(text)} is not a path", hint)
        several = [_RULE_MARKS[rule] + path for rule, path in _PATH_RULE.findall(text)]
        several = several or re.split(r"(?<![\s,]),*+\s[\s,]*+(?=/)", text.strip())
        if not text.startswith("~") and several != [text] and several[0][:1] in {"/", "=", "~"}:
            hint = write(several[0]) if len(several) == 1 else _as_list(several)
            raise wrong(f"{shown(text)} is not a path", hint)
        if not text.startswith("~"):
            if "*" in text and not text.startswith("="):
                raise wrong(f'"*" is not a wildcard in {shown(text)}', _pattern_meant(text))
            UrlPath().read(text.removeprefix("="))
            try:
                normal_pattern(text)
            except ClientError as error:
                raise wrong(f"no request can match this path: {error.message}") from None
            return text
        try:
            re.compile(text[1:])
        except (re.error, RecursionError, OverflowError) as error:
            raise wrong(f"invalid regular expression: {error}") from None
        return text


def _pattern_meant(text: str) -> str:
    """Suggest a prefix or a regular expression in place of a path with `*` wildcards."""
    prefix = "/" + text.rstrip("*").removeprefix("/")
    if "*" not in prefix:
        return f'{write(prefix)}: a path matches as a prefix without "*"'
    start = "^" if text.startswith("/") else ""
    pattern = re.sub(r"(?:\\\*){2,}", ".*", re.escape(text.lstrip("*")))
    pattern = re.sub(r"\\\*", "[^/]*", pattern)
    pattern = re.sub(  # `{jpg,png}`
        r"\\\{([^{},]*,[^{}]*)\\\}", lambda one: f"({one[1].replace(',', '|')})", pattern
    )
    return f"{write(f'~{start}{pattern}$')}, which is a regular expression"


@dataclass(frozen=True, slots=True)
class Location(Kind):
    """The fixed redirect target of a `respond` route."""

    served = True

    def read(self, value: object) -> str:
        """Accept a literal URL or path, rejecting placeholders such as `{host}` and `$uri`."""
        text = self.text(value)
        if not text or not text.isascii() or not text.isprintable():
            raise wrong(f"{shown(text)} is not a valid redirect location")
        filled = _FILLED.search(text)
        if filled is not None:
            raise wrong(
                f"placeholders such as {filled[0]} are not supported in location",
                'use the redirect plugin: { use = "redirect", to = "https://{host}{path}?{query}"'
                " }",
            )
        return text


@dataclass(frozen=True, slots=True)
class Method(Kind):
    """An HTTP method that the proxy forwards. Methods are case-sensitive."""

    words = 'HTTP method, such as "GET"'

    def read(self, value: object) -> str:
        """Accept any token except obvious typos, because methods are extensible."""
        text = self.text(value)
        letters = "".join(sorted(text.upper()))
        meant = [METHODS[near] for near in get_close_matches(letters, METHODS, 1, cutoff=0.85)]
        if text in meant:
            return text
        if meant or text in NO_METHODS or TOKEN.fullmatch(text) is None:
            hint = write(meant[0]) if meant and not text.startswith("!") else ""
            if len(several := re.findall(r"[A-Z]+", text.upper())) > 1 and "-" not in text:
                hint = _as_list(several)
            raise wrong(f"{shown(text)} is not a supported HTTP method", hint)
        return text


@dataclass(frozen=True, slots=True)
class Network(Kind):
    """A set of client addresses: a CIDR network, an IP address, or "unix"."""

    words = 'network, such as "10.0.0.0/8"'

    def read(self, value: object) -> str:
        """Return a network in canonical form, or "unix"."""
        text = self.text(value)
        if text == "unix":
            return text
        try:
            return str(unmapped_network(ip_network(text)))
        except ValueError as error:
            hint = ""
            if "host bits" in str(error):
                meant = unmapped_network(ip_network(text, strict=False))
                hint = f"{write(str(meant))}, or a single address without a prefix length"
            raise wrong(f"{shown(text)} is not a network", hint) from None


@dataclass(frozen=True, slots=True)
class UpgradeToken(Kind):
    """A protocol name for the Upgrade header, in lower case."""

    words = 'protocol, such as "websocket"'

    def read(self, value: object) -> str:
        """Accept a token other than h2c, which would bypass routing, limits and logging."""
        text = self.text(value).lower()
        if text == "h2c":
            raise wrong(
                'upgrades to "h2c" are not supported',
                "requests on the upgraded connection would bypass routing",
            )
        if TOKEN.fullmatch(text.partition("/")[0]) is None:
            raise wrong(f"{shown(text)} is not a valid protocol name")
        return text


@dataclass(frozen=True, slots=True)
class HeaderName(Kind):
    """A header name, lowercased for comparison."""

    words = "header name"

    def read(self, value: object) -> str:
        """Accept an HTTP token and lowercase it."""
        text = self.text(value)
        if not TOKEN.fullmatch(text):
            raise wrong(f"{shown(text)} is not a valid header name")
        return text.lower()


@dataclass(frozen=True, slots=True)
class Rate(Kind):
    """A rate of events, such as `100/s`."""

    words = 'rate, such as "100/s" or "30/m"'

    def read(self, value: object) -> float:
        """Parse a rate and return it in events per second."""
        if is_number(value):
            raise wrong(f"{shown(value)} has no unit", f'write "{value}/s"')
        text = self.text(value)
        found = _RATE.fullmatch(text.replace(" ", ""))
        if found is None or not float(found[1]):
            hint = 'for example "100/s", "30/m" or "5000/h"'
            if meant := _RATE_MEANT.fullmatch(text.lower()):
                hint = write(f"{meant[1]}/{meant[2]}")
            raise wrong(f"{shown(text)} is not a rate", hint)
        return float(found[1]) / _RATE_SECONDS[found[2]]

    def write(self, value: float) -> str:
        """Format the rate in the unit that gives the shortest text."""
        exact = [f"{value * seconds:.12g}/{unit}" for unit, seconds in _RATE_SECONDS.items()]
        return min(exact, key=len)

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^\d+(\.\d+)?/[smhd]$"}


@dataclass(frozen=True, slots=True)
class Number(Kind):
    """Any number."""

    words = "number"

    def read(self, value: object) -> float:
        """Accept a number within ±NUMBER_MAX, which excludes NaN and infinity."""
        if not is_number(value) or not -NUMBER_MAX <= value <= NUMBER_MAX:  # type: ignore[operator]
            raise wrong(f"{shown(value)} is not a number")
        return float(value)  # type: ignore[arg-type]

    def schema(self) -> dict[str, Any]:
        return {"type": "number"}


@dataclass(frozen=True, slots=True)
class Statuses(Kind):
    """A comma-separated list of status codes and ranges."""

    words = 'status codes, such as "200-399" or "200,204"'

    def read(self, value: object) -> str:
        """Parse the list. A single status may be an integer."""
        value = as_whole(value)
        text = str(value) if isinstance(value, int) else self.text(value)
        for part in text.split(","):
            found = _STATUSES.fullmatch(part.strip())
            if found is None or not 100 <= int(found[1]) <= int(found[2] or found[1]) <= 599:
                meant = re.sub(r"\b([1-5])xx\b", r"\g<1>00-\g<1>99", text.lower())
                hint = write(meant) if meant != text else 'for example "200-399"'
                raise wrong(f"{shown(part.strip())} is not a status code or range", hint)
        return text.replace(" ", "")


@dataclass(frozen=True, slots=True)
class ErrorStatus(Kind):
    """An error status code, used as a table key."""

    words = 'status code, such as "502"'

    def read(self, value: object) -> str:
        """Accept 400 to 599."""
        text = self.text(value)
        if re.fullmatch(r"[45]\d\d", text) is None:
            raise wrong(
                f"{shown(text)} is not an error status code", "it must be between 400 and 599"
            )
        return text


@dataclass(frozen=True, slots=True)
class BackendHost(Kind):
    """The Host header for backends: `preserve`, `backend`, or a name with an optional port."""

    words = '"preserve", "backend" or a host name'

    def read(self, value: object) -> str:
        """Accept a keyword or a valid Host value."""
        text = self.text(value)
        if new := HOST_HEADER_VALUES.get(text):  # Otherwise it would be sent as a host name.
            raise wrong(renamed(text, new), f'write "{new}"')
        if not re.fullmatch(r"[A-Za-z0-9_.:\[\]-]+", text):
            raise wrong(f"{shown(text)} is not a host")
        return text


@dataclass(frozen=True, slots=True)
class HostPattern(Kind):
    """A route's host: a name, an IP address, or a wildcard such as `*.example.com`."""

    words = 'host, such as "api.example.com" or "*.example.com"'

    def read(self, value: object) -> str:
        """Parse a host without a port, and lowercase it."""
        text = self.text(value).lower()
        if text in {"*", "_", ""}:
            raise wrong(f"{shown(text)} is not a host", "omit host to match all hosts")
        if not text.isascii():
            raise wrong(f"{shown(text)} is not ASCII", "use its Punycode (xn--) form")
        if text.startswith("[") and text.endswith("]"):
            with suppress(ValueError):  # `checks` warns about an invalid address.
                return f"[{IPv6Address(text[1:-1])}]"
            return text
        if not is_host_name(text.removeprefix("*.")) and not re.fullmatch(r"[0-9.]+", text):
            hint = _hosts_meant(text)
            if text.endswith(".*") or text.startswith("~"):
                hint = (
                    'a wildcard is allowed only at the start, as in "*.example.com"; you can also'
                    " list several hosts"
                )
            raise wrong(f"{shown(text)} is not a host", hint)
        return text.removesuffix(".")


def _hosts_meant(text: str) -> str:
    """Suggest the hosts contained in a URL, a delimited string or a Traefik rule."""
    hosts = []
    for word in re.findall(r"`([^`]+)`", text) or re.findall(r"[^\s,|]+", text):
        site = re.sub(r"^(?:[a-z]*:)?//", "", word)
        host, port = re.fullmatch(r"([^/?#]*?)(:\d*)?(?:[/?#].*)?", site).groups()  # type: ignore[union-attr]
        if ":" in host and not host.startswith("["):
            if re.search(r"[^0-9a-f:.]", host):
                return ""
            host, port = f"[{host}{port or ''}]", ""
        hosts += [host[1:], f"*{host}"] if host.startswith(".") else [host]
    if len(hosts) != 1:
        return _as_list(hosts) if hosts else ""
    rest = text.partition("://")[2] or text
    return write(hosts[0]) + (
        "; put the rest of the URL in path"
        if "/" in rest.rstrip("/")
        else "; the port is ignored when matching hosts"
        if ":" in rest and not hosts[0].startswith("[")
        else ""
    )


def _as_list(words: list[str]) -> str:
    return f"write [{', '.join(json.dumps(each) for each in words)}]"


@dataclass(frozen=True, slots=True)
class RequestKey(Kind):
    """A request attribute for hashing or splitting: client IP, header, cookie or path."""

    plain: tuple[str, ...]
    words = 'request attribute, such as "client_ip", "header:NAME" or "cookie:NAME"'

    def read(self, value: object) -> str:
        """Accept a keyword from `plain`, `header:NAME` or `cookie:NAME`."""
        text = self.text(value)
        if text in self.plain:
            return text
        source, _, name = text.partition(":")
        if source not in {"header", "cookie"}:
            known = ", ".join((*self.plain, "header:NAME", "cookie:NAME"))
            raise wrong(
                f"{shown(text)} is not one of {known}",
                nearest(text, [*self.plain, "header:NAME", "cookie:NAME"]),
            )
        if not TOKEN.fullmatch(name):
            raise wrong(
                f"{shown(name)} is not a valid {source} name", f'for example "{source}:session"'
            )
        return f"header:{name.lower()}" if source == "header" else text
