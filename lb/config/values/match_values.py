"""Config value types for a route's `header`, `cookie` and `query` conditions."""

import re
from collections.abc import Mapping

from pydantic import SerializationInfo

from lb.config.values.http_types import TOKEN, HeaderName
from lb.config.values.redaction import REDACTED
from lb.config.values.secrets import Secret, dump_secret, reveal
from lb.config.values.value_errors import quote_value, value_error
from lb.config.values.value_types import Text, ValueType
from lb.http.headers import CLIENT_CERT_HEADERS
from lb.http.routes.value_patterns import PatternKind, ValuePattern, redact_pattern_if_secret
from lb.support.regex_typos import reject_regex_typos
from lb.telemetry.query_mask import PARAMETER_PREFIX

_LITERAL_HINT = 'to match the value exactly as it is written, put "=" in front of it'
_IDENTIFIER = re.compile(r"\|(?=[A-Za-z]*+[0-9])[A-Za-z0-9]{16}")  # As in Auth0's users, or Sanctum's tokens.


class CookieName(ValueType):
    """A cookie name, which is case-sensitive."""

    description = "cookie name"

    def parse(self, value: object) -> str:
        """Accept an HTTP token (RFC 6265 4.1.1)."""
        text = self.require_str(value)
        if not TOKEN.fullmatch(text):
            raise value_error(f"{quote_value(text)} is not a valid cookie name")
        return _reject_name_pattern(text)


class ParameterName(ValueType):
    """The name of a query parameter, without percent-encoding."""

    description = "query parameter name"

    def parse(self, value: object) -> str:
        """Accept any name that does not contain a delimiter of the query."""
        text = Text().parse(value)
        if not set(text).isdisjoint("?&=#%"):
            raise value_error(
                f"{quote_value(text)} is not a valid query parameter name",
                'write only the name, without percent-encoding, as in query = { page = "1" }',
            )
        return _reject_name_pattern(text)


class RedactedName(ValueType):
    """An entry of `access_log.redact`."""

    description = 'header name, "query" or "query:NAME"'

    def parse(self, value: object) -> str:
        """Accept a header name, which is lowercased, or a parameter name after `query:`."""
        text = self.require_str(value)
        if not text.lower().startswith(PARAMETER_PREFIX):
            return HeaderName().parse(text)
        name = text[len(PARAMETER_PREFIX) :]
        if not name or name != name.strip() or not set(name).isdisjoint("?&=#%*,"):
            raise value_error(
                f"{quote_value(text)} does not name one query parameter",
                'write each full name without percent-encoding, as in ["query:api_key", "query:token"]',
            )
        return PARAMETER_PREFIX + name


class MatchedHeaderName(ValueType):
    """The name of a header that a route matches, in lower case."""

    description = "header name"

    def parse(self, value: object) -> str:
        """Accept an HTTP token that does not look like a pattern."""
        text = self.require_str(value)
        if not TOKEN.fullmatch(text):
            raise value_error(f"{quote_value(text)} is not a valid header name")
        if text.lower() in CLIENT_CERT_HEADERS:
            raise value_error(
                f"a route cannot match {quote_value(text)}, because any client could send this header",
                "check the verified certificate in a plugin, with forward_auth, or in the backend",
            )
        return _reject_name_pattern(text).lower()


def _reject_name_pattern(name: str) -> str:
    if "*" in name or name[0] in "~^!":
        raise value_error(
            f"{quote_value(name)} would never match, because a name cannot be a pattern",
            "write the full name; only its value can be a pattern",
        )
    return name


class ValueMatchPattern(Secret):
    """
    A pattern for the value of a header, cookie or query parameter (see `ValuePattern`).

    The pattern may contain a credential, so errors do not quote it. `source` is the config key.
    """

    source: str = "header"
    description = "string"

    def parse(self, value: object) -> str:
        """Accept a pattern, unless it is invalid or in the syntax of another proxy."""
        if isinstance(value, list):
            raise value_error("this value must not be a list", 'to match several values, use "~^(a|b)$"')
        if isinstance(value, bool | dict):
            raise value_error(
                "this value must be a string",
                'use "value", "prefix*", "*suffix", "*substring*", "~regex", or "*" for any value',
            )
        text = Text(allow_empty=True).parse(value)
        if text == REDACTED:
            raise value_error(
                f"{REDACTED} is the placeholder for a redacted value", "replace it with the real value"
            )
        pattern = ValuePattern(text)
        if pattern.kind is PatternKind.REGEX:
            _check_regex(pattern)
            return text
        if text[:1] != "=":
            _check_wildcards(text, pattern)
        if self.source != "query":
            self._reject_unmatchable(pattern)
        return text

    def _reject_unmatchable(self, pattern: ValuePattern) -> None:
        """Reject text that is removed from a header or cookie value before it is matched."""
        kind, text = pattern.kind, pattern.text
        edges = text[:1] if kind in (PatternKind.EXACT, PatternKind.PREFIX) else ""
        edges += text[-1:] if kind in (PatternKind.EXACT, PatternKind.SUFFIX) else ""
        if " " in edges:
            raise value_error(f"a {self.source} value never starts or ends with a space", "remove the space")
        if self.source == "cookie" and ('"' in edges or ";" in text):
            raise value_error(
                "a cookie value is matched without its enclosing quotes, and never contains a semicolon",
                "write only the value of one cookie",
            )


def dump_patterns(patterns: Mapping[str, str], info: SerializationInfo) -> dict[str, str]:
    """Serialise a table of `ValueMatchPattern`, in which the names help to tell which values are secrets."""
    return {
        name: dump_secret(reveal(pattern), redact_pattern_if_secret(name, pattern), info)
        for name, pattern in patterns.items()
    }


def _check_regex(pattern: ValuePattern) -> None:
    if pattern.text[:1] == "*":
        raise value_error('"~*" is not supported for case-insensitive matching', 'use "~(?i)" instead')
    if pattern.text[:1] in ("", " "):
        raise value_error(
            '"~" must be followed directly by a regular expression', 'to match a space, use "[ ]"'
        )
    try:
        pattern.compile()
        reject_regex_typos(pattern.text)
    except ValueError as error:
        raise value_error(f"invalid regular expression: {error}") from None


def _check_wildcards(text: str, pattern: ValuePattern) -> None:
    if text[:1] == "!":
        raise value_error(
            'a condition cannot be negated with "!"',
            f"add a route for the requests to exclude; {_LITERAL_HINT}",
        )
    if text.startswith(("^", "(?i)", ".*")) or text.endswith(".*"):
        raise value_error(
            "this value looks like a regular expression, but would not be matched as one",
            f'start a regular expression with "~"; {_LITERAL_HINT}',
        )
    if "|" in text.strip("|") and not _IDENTIFIER.search(text):
        raise value_error(
            '"|" separates alternatives only in a regular expression, so this value would match none of them',
            f'write "~^(a|b)$", or "~a|b" to match a part of the value; {_LITERAL_HINT}',
        )
    if "*" in pattern.text or text == "**" or text.endswith("*/*"):
        raise value_error(
            '"*" is a wildcard only before or after the text to match',
            f'use a regular expression such as "~^a.*b$"; {_LITERAL_HINT}',
        )
