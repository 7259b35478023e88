"""Config value types for a route's static file keys."""

from lb.config.values.value_errors import quote_value, suggestion_hint, value_error
from lb.config.values.value_types import PublicText, Text, ValueType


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
