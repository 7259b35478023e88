"""
Adds CORS headers and responds to preflight requests (Fetch standard, CORS protocol).

Preflight requests never reach the backend. Every response that depends on the Origin lists it in
Vary, including rejections.
"""

import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from lb.builtin.cors.hooks import CorsHooks, Origins
from lb.plugin import Duration, HeaderName, Plugin, SettingError, option
from lb.traits import PluginTraits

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
                raise SettingError(
                    "origins", "origins must not be empty, or every cross-origin request would be rejected"
                )
            if "*" in self.origins and len(self.origins) > 1:
                raise SettingError(
                    "origins", 'origins: "*" already allows every origin; remove the other entries'
                )
            if "*" in self.origins and self.credentials:
                raise SettingError(
                    ("credentials", "origins"),
                    'credentials cannot be allowed for every origin; list the origins instead of "*"',
                )
            if "null" in self.origins and self.credentials:
                raise SettingError(
                    ("origins", "credentials"),
                    'origins: the origin "null" cannot be allowed with credentials, because any page can'
                    " use it",
                )
            for method in self.methods:
                _validate_method(method)
            if "*" in self.expose and self.credentials:
                raise SettingError(
                    ("expose", "credentials"),
                    'expose: the setting "expose" must not contain "*" if credentials are allowed, '
                    "because browsers then ignore it; list the headers instead",
                )
            for origin in self.origins:
                if origin not in ("*", "null"):
                    _validate_origin(origin)

    def start(self) -> None:
        """Prepare the header values, and install the hooks."""
        config = self.config
        # With credentials, browsers take "*" for a header name, so the requested names are echoed.
        echoes = config.credentials and "*" in config.headers
        hooks = CorsHooks(
            Origins(config.origins),
            methods=", ".join(config.methods),
            headers="" if echoes else ", ".join(config.headers),
            expose=", ".join(config.expose),
            max_age=str(int(config.max_age)),
            credentials=config.credentials,
        )
        self.on_request = hooks.on_request
        self.on_response = hooks.on_response


def _validate_method(method: str) -> None:
    if not _METHOD.fullmatch(method):
        raise SettingError("methods", f"methods: {method!r} is not a valid HTTP method")
    if method != method.upper() and method.upper() in _STANDARD_METHODS:
        raise SettingError("methods", f'methods are case-sensitive in browsers; write "{method.upper()}"')


def _validate_origin(origin: str) -> None:
    """Raise ValueError if a configured origin is not in the form that browsers send."""
    parts = urlsplit(origin.replace("*.", "", 1))
    if not parts.scheme or not parts.netloc or parts.path or parts.query or parts.fragment:
        raise SettingError(
            "origins",
            f'origins: {origin!r} is not a valid origin; write it without a path, like "https://a.example"',
        )
    if "*" in origin and (origin.count("*") > 1 or "://*." not in origin):
        raise SettingError(
            "origins",
            f'origins: {origin!r}: a wildcard must be the whole first label, like "https://*.a.example"',
        )
    if not _AUTHORITY.fullmatch(parts.netloc) or not origin.endswith(parts.netloc) or origin[0].isspace():
        raise SettingError(
            "origins",
            f"origins: {origin!r} is not an origin that a browser can send; write only the scheme, an"
            " ASCII host and an optional port",
        )
    if (port := _DEFAULT_PORTS.get(parts.scheme)) and origin.endswith(port):
        raise SettingError(
            "origins", f'browsers omit the default port from an origin; write "{origin.removesuffix(port)}"'
        )
