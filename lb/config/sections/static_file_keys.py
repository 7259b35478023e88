"""The static file keys of a route."""

from __future__ import annotations

from typing import Final

from lb.config.values.section import setting
from lb.config.values.value_types import (
    PublicText,
    Text,
    ValueType,
    quote_value,
    suggestion_hint,
    value_error,
)

FILES: Final = setting(
    None,
    "Directory to serve static files from. Accord removes the route's `path` from the start of the request"
    " path, and looks up the remainder in this directory. If the file does not exist and the route has an"
    " `upstream`, the request is forwarded there.",
    "/srv/shop/static",
)
FALLBACK: Final = setting(
    None,
    "Page in `files` to serve when the requested page does not exist, typically a single-page application's"
    " index. It is sent with Cache-Control: no-cache. A page named `404.html` is sent with status 404.",
    "/index.html",
)
CACHE_CONTROL: Final = setting(
    None, "Cache-Control header to send with static files.", "public, max-age=31536000, immutable"
)
TYPES: Final = setting(
    dict, "Additional MIME types for static files, by file extension.", {"usdz": "model/vnd.usdz+zip"}
)
EXTERNAL_SYMLINKS: Final = setting(False, "Follow symlinks that point outside the `files` directory.", True)
ALLOW_DOTFILES: Final = setting(
    list,
    "Glob patterns for the dotfiles and dot directories to serve. A pattern with a slash is relative to"
    " `files`. Other patterns match at any depth. Wildcards never match sensitive names such as `.env` and"
    " `.git`.",
    [".pnpm-*", "/.vite/manifest.json"],
)
INTERNAL: Final = setting(
    False,
    "Serve a file from this route's `files` directory only when a backend asks for it with an"
    " X-Accel-Redirect header. Clients that request this route's path get a 404 response.",
    True,
)
X_ACCEL_REDIRECT: Final = setting(
    list,
    "Names of routes with `internal = true`. A backend can return an X-Accel-Redirect header to make Accord"
    " send a file from one of them. Without this key, Accord forwards the header to a trusted proxy, and"
    " returns 502 to any other client.",
    ["downloads"],
)


class DotfilePattern(Text):
    """A glob pattern for names that start with a dot."""

    description = 'glob pattern, such as ".pnpm-*"'

    def parse(self, value: object) -> str:
        """Accept a pattern that can match a hidden name, and remove any trailing slash."""
        text = Text.parse(self, value).rstrip("/")
        parts = text.removeprefix("/").split("/")
        if "**" in text:
            hint = 'a pattern without a slash, such as ".pnpm-*", matches at any depth'
            raise value_error(f"{quote_value(value)} contains **, which is not supported", hint)
        if any(part in ("", ".", "..") for part in parts):
            hint = 'write a name such as ".pnpm-*", or a path such as "/assets/.pnpm-*"'
            raise value_error(f"{quote_value(value)} has an empty, . or .. segment", hint)
        if not any(part[0] == "." for part in parts):
            hint = 'write the leading dot, as in ".pnpm-*"'
            raise value_error(f"{quote_value(value)} has no name that starts with a dot", hint)
        return text


class HeaderValue(PublicText):
    """An HTTP header value."""

    def parse(self, value: object) -> str:
        """Accept only printable ASCII."""
        text = PublicText().parse(value)
        if not text.isascii():
            raise value_error(f"{quote_value(text)} is not ASCII, which header values must be")
        return text


class FileExtension(ValueType):
    """A file extension."""

    description = 'file extension, such as "pdf"'

    def parse(self, value: object) -> str:
        """Accept an extension with or without its leading dot, and lowercase it."""
        text = self.require_str(value).removeprefix(".").lower()
        if not text or "." in text or "/" in text:
            raise value_error(f"{quote_value(value)} is not a valid file extension")
        return text


class ContentType(HeaderValue):
    """A MIME type."""

    description = 'MIME type, such as "application/pdf"'

    def parse(self, value: object) -> str:
        """Accept `type/subtype` with optional parameters."""
        text = HeaderValue.parse(self, value)
        kind, slash, rest = text.partition("/")
        if not slash or not kind or not rest or " " in text.partition(";")[0].strip():
            raise value_error(
                f"{quote_value(text)} is not a MIME type", suggestion_hint("application/octet-stream")
            )
        return text
