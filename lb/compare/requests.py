"""The requests of a comparison, which have no credentials."""

import re
from string import punctuation
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_plus

from lb.config.values.addresses import is_host_name_or_ip
from lb.support.host_port import join_host_port, split_host_port
from lb.support.secret_names import is_credential_parameter

SAFE_METHODS: Final = ("GET", "HEAD")
MASK: Final = "***"  # What Accord's log has instead of a hidden value.
_ABSOLUTE: Final = re.compile(r"https?://(?:[^/?#]*@)?([^/?#]+)(.*)", re.IGNORECASE)


class Request(NamedTuple):
    """A request for both proxies. `host` is "" until it is known, and `target` has the path and the query."""

    method: str
    host: str
    target: str
    headers: tuple[tuple[str, str], ...] = ()  # The names are in lower case.

    @property
    def path(self) -> str:
        """The target without its query."""
        return self.target.partition("?")[0]

    @property
    def area(self) -> str:
        """The host and the top directory, which approximate the route."""
        directory, slash, _ = self.path[1:].partition("/")
        return f"{self.host}/{directory}/" if slash else f"{self.host}/"


def parse_host(text: str) -> str:
    """Return the value of a Host header in its usual spelling. Raises ValueError."""
    host, port = split_host_port(text)
    host = host.lower() if host.isascii() else host.encode("idna").decode()
    if not is_host_name_or_ip(host) or (port and not (port.isascii() and port.isdigit())):
        raise ValueError(f'"{text}" is not a host name')
    return join_host_port(host, "" if port in ("80", "443") else port).removesuffix(":")


def make_request(method: str, url: str, host: str = "") -> Request:
    """Return the request for a path or an absolute URL, without its credentials. Raises ValueError."""
    if absolute := _ABSOLUTE.fullmatch(url):
        host, url = absolute[1], "/" + absolute[2].removeprefix("/")
    if not url.startswith("/"):
        raise ValueError("it starts with neither /, http:// nor https://")
    # Dots and escapes keep their spelling, because the proxies may disagree about exactly those.
    path, mark, query = quote(url.partition("#")[0], punctuation, errors="surrogateescape").partition("?")
    kept = [each for each in query.split("&") if not _is_credential(each)]
    return Request(method, host and parse_host(host), path + mark + "&".join(kept) if kept else path)


def _is_credential(parameter: str) -> bool:
    name, equals, value = parameter.partition("=")
    return MASK in (parameter, value) or (bool(equals) and is_credential_parameter(unquote_plus(name)))
