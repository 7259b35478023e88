"""
Adds CORS headers and responds to preflight requests (Fetch standard, CORS protocol).

Preflight requests never reach the backend. Every response that depends on the Origin lists it in
Vary, including rejections.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final
from urllib.parse import urlsplit

from lb.http.header_lists import split_list_header
from lb.plugin import Duration, HeaderChanges, HeaderName, Plugin, Reply, Request, Response, option, reply
from lb.traits import PluginTraits

ORIGIN_CACHE_SIZE: Final = 1024  # Memoised origin checks.
ORIGIN_LENGTH_MAX: Final = 512
_METHOD: Final = re.compile(r"[A-Za-z][A-Za-z_-]*")
SIMPLE_METHODS: Final = ["GET", "HEAD", "POST"]
_STANDARD_METHODS: Final = (*SIMPLE_METHODS, "PUT", "PATCH", "DELETE", "OPTIONS")
_DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
_AUTHORITY: Final = re.compile(r"(?:[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\])(?::[1-9][0-9]{0,4})?")


class Cors(Plugin["Cors.Config"]):
    """Responds to preflight requests, and adds CORS headers to other responses."""

    name = "cors"
    traits = PluginTraits(
        access="none",
        grants_by_path=False,
        answers_requests=True,
        runs_in_maintenance=True,
        sees_limit_replies=True,
    )

    @dataclass
    class Config:
        """The settings of this plugin."""

        origins: list[str] = option(
            'Allowed origins, such as "https://a.example", "https://*.a.example" or "*".'
        )
        methods: list[str] = option(
            "Methods that cross-origin requests may use.", [*SIMPLE_METHODS, "PUT", "PATCH", "DELETE"]
        )
        headers: list[HeaderName] = option(
            "Allowed request headers. If the list is empty, all requested headers are allowed.", []
        )
        expose: list[HeaderName] = option("Response headers that scripts may read.", [])
        credentials: bool = option("Allow cross-origin requests with cookies or other credentials.", False)
        max_age: Duration = option("How long a browser may cache a preflight response.", 600.0)

        def __post_init__(self) -> None:
            if not self.origins:
                raise ValueError("origins must not be empty, or every cross-origin request would be rejected")
            if "*" in self.origins and len(self.origins) > 1:
                raise ValueError('"*" already allows every origin; remove the other entries')
            if "*" in self.origins and self.credentials:
                raise ValueError(
                    'credentials cannot be allowed for every origin; list the origins instead of "*"'
                )
            if "null" in self.origins and self.credentials:
                raise ValueError(
                    'the origin "null" cannot be allowed with credentials, because any page can use it'
                )
            for method in self.methods:
                _validate_method(method)
            if "*" in self.expose and self.credentials:
                raise ValueError(
                    'the setting "expose" must not contain "*" if credentials are allowed, '
                    "because browsers then ignore it; list the headers instead"
                )
            for origin in self.origins:
                if origin not in ("*", "null"):
                    _validate_origin(origin)

    def start(self) -> None:
        """Precompute the origin matchers and header values."""
        config = self.config
        self._all = config.origins == ["*"]
        self._exact = {each.lower() for each in config.origins if "*" not in each}
        self._wildcards = [each.lower().split("*", 1) for each in config.origins if "://*." in each]
        self._methods = ", ".join(config.methods)
        # With credentials, browsers take "*" for a header name, so the requested names are echoed.
        echoes = config.credentials and "*" in config.headers
        self._headers = "" if echoes else ", ".join(config.headers)
        self._expose = ", ".join(config.expose)
        self._max_age = str(int(config.max_age))
        self._credentials = config.credentials
        self._matches_cached = lru_cache(maxsize=ORIGIN_CACHE_SIZE)(self._matches_origin)

    def on_request(self, req: Request) -> Reply | None:
        """Respond to a preflight request, and forward all others."""
        if req.method != "OPTIONS":
            return None
        method_header = req.headers.get("access-control-request-method")
        origin = req.headers.get("origin")
        if method_header is None or origin is None:
            return None  # An ordinary OPTIONS request, for the application.
        fields = [("Vary", "Origin, Access-Control-Request-Method, Access-Control-Request-Headers")]
        if not self._is_allowed(origin):
            return reply(403, fields, body="403 Forbidden: this origin is not allowed\n")
        requested = req.headers.get("access-control-request-headers", "")
        fields += [("Access-Control-Allow-Methods", self._methods)]
        if allowed := self._headers or requested:
            fields += [("Access-Control-Allow-Headers", allowed)]
        fields += [("Access-Control-Max-Age", self._max_age)]
        return reply(204, fields)

    def on_response(self, req: Request, res: Response) -> None:
        """Replace the backend's CORS headers with the configured ones."""
        headers = res.headers
        # Skip only the plugin's own preflight responses. Cached responses also have no backend.
        if res.backend or req.method != "OPTIONS":
            headers.apply(_WITHOUT_CORS_HEADERS)
        # A cache may reuse a response to a request without Origin, so "*" is sent with every response
        # (Fetch standard, "CORS protocol and HTTP caches").
        origin = "*" if self._all else req.headers.get("origin")
        if not self._all:
            varies = headers.all("vary")
            # The Vary of a 304 replaces the one that a cache has stored, which may name more (RFC 9111 3.2).
            if (varies or res.status != 304) and not _varies_on_origin(varies):
                headers.append("Vary", "Origin")
        if origin is None or not self._is_allowed(origin):
            return
        headers.set("Access-Control-Allow-Origin", origin)
        if self._credentials:
            headers.set("Access-Control-Allow-Credentials", "true")
        if self._expose and req.method != "OPTIONS":
            headers.set("Access-Control-Expose-Headers", self._expose)

    def _is_allowed(self, origin: str) -> bool:
        return self._all or (len(origin) <= ORIGIN_LENGTH_MAX and self._matches_cached(origin.lower()))

    def _matches_origin(self, origin: str) -> bool:
        if origin in self._exact:
            return True
        for before, after in self._wildcards:
            label = origin[len(before) : len(origin) - len(after)]
            fits = origin.startswith(before) and origin.endswith(after) and label
            if fits and not set(label) & set("/@:?#"):
                return True
        return False


_WITHOUT_CORS_HEADERS: Final = HeaderChanges(
    remove=[
        "access-control-allow-origin",
        "access-control-allow-credentials",
        "access-control-allow-methods",
        "access-control-allow-headers",
        "access-control-expose-headers",
        "access-control-max-age",
    ]
)


def _varies_on_origin(values: list[str]) -> bool:
    """Whether the Vary values already cover Origin."""
    names = split_list_header([value.encode("latin-1") for value in values])
    return b"origin" in names or b"*" in names


def _validate_method(method: str) -> None:
    if not _METHOD.fullmatch(method):
        raise ValueError(f"{method!r} is not a valid HTTP method")
    if method != method.upper() and method.upper() in _STANDARD_METHODS:
        raise ValueError(f'methods are case-sensitive in browsers; write "{method.upper()}"')


def _validate_origin(origin: str) -> None:
    """Raise ValueError if a configured origin is not in the form that browsers send."""
    parts = urlsplit(origin.replace("*.", "", 1))
    if not parts.scheme or not parts.netloc or parts.path or parts.query or parts.fragment:
        raise ValueError(
            f'{origin!r} is not a valid origin; write it without a path, like "https://a.example"'
        )
    if "*" in origin and (origin.count("*") > 1 or "://*." not in origin):
        raise ValueError(f'{origin!r}: a wildcard must be the whole first label, like "https://*.a.example"')
    if not _AUTHORITY.fullmatch(parts.netloc) or not origin.endswith(parts.netloc) or origin[0].isspace():
        raise ValueError(
            f"{origin!r} is not an origin that a browser can send; write only the scheme, an ASCII host"
            " and an optional port"
        )
    if (port := _DEFAULT_PORTS.get(parts.scheme)) and origin.endswith(port):
        raise ValueError(
            f'browsers omit the default port from an origin; write "{origin.removesuffix(port)}"'
        )
