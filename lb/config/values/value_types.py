"""
The value types of the config file: durations, sizes, percentages, names, addresses.

Each `ValueType` parses a TOML value, reports readable errors, serialises to JSON so that a `Config`
can be passed to another process, and provides its JSON Schema. A string that contains an integer is
accepted as an integer, because `weight = "${WEIGHT}"` can only produce a string.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date, time
from decimal import Decimal
from functools import lru_cache
from typing import Any, ClassVar, Final, dataclass_transform

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from lb.config.values.addresses import BadAddressError, parse_backend_address, parse_ip, parse_listen_address
from lb.errors import OperatorError
from lb.support.duration import UNIT_SECONDS, parse_duration
from lb.support.error_text import did_you_mean
from lb.support.fast_dataclass import dataclass
from lb.telemetry.access_log_format import check_format, parse_field
from lb.telemetry.log_receiver import parse_receiver

REDACTED: Final = "***"
CORRECTIONS_MAX = 4  # successive corrections that `ValueType._correct_or_drop_hint` tries
QUOTED_CHARS_MAX = 60  # characters of an invalid value that an error quotes
NAME_MAX = 63
POSITIVE_DURATION_MIN = 0.001  # The resolution of the event loop's timers, in seconds.
DURATION_MAX = 366 * 24 * 3600.0
SIZE_MAX = 1 << 50

NAME = re.compile(r"[A-Za-z0-9_.-]{1,63}")
VARIABLE_SCHEMA = {"type": "string", "pattern": r"\$\{"}  # `${VAR}` is allowed in place of any value.
_UNIT_ALIASES = {
    word: unit
    for unit, words in {
        "ms": "ms msec msecs millis millisecond milliseconds",
        "s": " s sec secs second seconds",  # The leading space also matches a missing unit.
        "m": "m min mins minute minutes",
        "h": "h hr hrs hour hours",
        "d": "d day days",
    }.items()
    for word in words.split(" ")
}
_SIZE = re.compile(r"(\d+(?:\.\d+)?)([A-Za-z]+)")
_UNIT_BYTES = {
    "TiB": 1 << 40,
    "GiB": 1 << 30,
    "MiB": 1 << 20,
    "KiB": 1 << 10,
    "TB": 10**12,
    "GB": 10**9,
    "MB": 10**6,
    "KB": 10**3,
    "B": 1,
}
# A URL without a password is consumed too, so that it is not scanned again from a later `://`.
_URL_PASSWORD = re.compile(r"""(://[^\s"'/:@]*:)(?:([^\s"']+)(?=@)|[^\s"']*)""")
_PASSWORD = re.compile(
    r"""(?P<query>[?&;][\w.-]{0,40}(?:key(?!word)|token|secret|passw|pwd|signature|auth(?!or))"""
    r"""[\w.-]{0,40}=)[^\s"'&#]+"""
    r"""|(?P<pem>-----BEGIN )[^"']+""",  # a private key pasted in place of its file name
    re.IGNORECASE,
)
_QUOTED = r'"(?:[^"\\]|\\.)*"'
_SUGGESTION = re.compile(rf"write ({_QUOTED}|\[{_QUOTED}(?:, {_QUOTED})*\])")
_OUTPUT_KEYWORDS = {"stdout", "stderr", "off", "none", "-"}
_PERCENT = re.compile(r"(\d{1,3}(?:\.\d{1,9})?)%")


def value_error(message: str, hint: str = "", at: tuple[str, ...] = ()) -> PydanticCustomError:
    """Create a validation error for a value, or its subkey `at`. The loader adds the position."""
    return PydanticCustomError("accord", "{message}", {"message": message, "hint": hint, "at": at})


def redact_password(text: str, mask: Callable[[str], str] | None = None) -> str:
    """Replace URL passwords, secret query values and PEM blocks with `***` or `mask(secret)`."""

    def redact(found: re.Match[str]) -> str:
        before = found[found.lastgroup or 0]
        return before + (mask(found[0][len(before) :]) if mask else REDACTED)

    def redact_url(found: re.Match[str]) -> str:
        return found[1] + (mask(found[2]) if mask else REDACTED) if found[2] else found[0]

    return _PASSWORD.sub(redact, _URL_PASSWORD.sub(redact_url, text))


def suggestion_hint(text: str) -> str:
    """Return a hint that suggests `text` as a TOML string."""
    return f"write {json.dumps(text, ensure_ascii=False)}"


def quote_value(value: object) -> str:
    """Format a value for an error message, truncated and without passwords."""
    match value:
        case bool():
            return "true" if value else "false"
        case str():
            value = redact_password(value)
            text = value if len(value) <= QUOTED_CHARS_MAX else value[:QUOTED_CHARS_MAX] + "..."
            return f'"{text}"'
        case Mapping():
            return "a table"
        case list() | tuple():
            return "a list"
        case date() | time():
            return "a date or time"
        case _:
            return str(value)[:QUOTED_CHARS_MAX]


def enum_or_other_schema(keywords: Iterable[str], other: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON Schema of a value that is a keyword, which editors offer, or matches `other`."""
    return {"anyOf": [{"enum": list(keywords)}, other]}


def schema_allowing_env_variable(schema: dict[str, Any]) -> dict[str, Any]:
    """Return a JSON Schema that accepts what `schema` does, and any string with a `${VAR}`."""
    return {"anyOf": [*(schema["anyOf"] if schema.keys() == {"anyOf"} else [schema]), VARIABLE_SCHEMA]}


def is_number(value: object) -> bool:
    """Whether a value is a TOML number. Excludes bool, which is a subclass of int."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def whole_float_to_int(value: object) -> object:
    """Convert a float such as `3.0` to int, because Helm's `toToml` writes integers that way."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


@dataclass_transform(frozen_default=True)
class _DataclassMeta(type):
    """Makes each of its classes a frozen dataclass with slots."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> type:
        made: type = super().__new__(cls, name, bases, namespace)
        # To add the slots, `dataclass` creates the class a second time.
        return made if "__slots__" in namespace else dataclass(frozen=True, slots=True)(made)


class ValueType(metaclass=_DataclassMeta):
    """
    Base class of value types. In an `Annotated` type it replaces pydantic's validation.

    Each subclass is a frozen dataclass, whose fields are the parameters of the type.
    """

    description: ClassVar[str] = "string"
    sent_to_clients: ClassVar[bool] = False  # whether the value is sent to clients

    def describe(self) -> str:
        """Describe the accepted values, for `lb config doc`."""
        return self.description

    def parse(self, value: object) -> Any:
        """Parse a TOML value, or raise the error that `value_error` creates."""
        return self.require_str(value)

    def serialize(self, value: Any) -> Any:
        """Serialise a value to the form that `parse` accepts."""
        return value

    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of this type."""
        return {"type": "string"}

    def require_str(self, value: object) -> str:
        if not isinstance(value, str):
            hint = f'write "{quote_value(value)}"' if is_number(value) else ""
            raise value_error(f"{quote_value(value)} is not a string", hint)
        return value

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_plain_validator_function(
            self.validate,
            serialization=core_schema.plain_serializer_function_ser_schema(
                self.serialize_optional, when_used="json"
            ),
        )

    def __get_pydantic_json_schema__(
        self, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        base = self.schema()
        return base if base == ValueType.schema(self) else schema_allowing_env_variable(base)

    def validate(self, value: object) -> Any:
        """Call `parse`, and ensure that any correction its error suggests is itself valid."""
        try:
            return self.parse(value)
        except PydanticCustomError as error:
            context = error.context or {}
            hint = self._correct_or_drop_hint(context.get("hint", ""))
            raise value_error(context["message"], hint, context.get("at", ())) from None

    def _correct_or_drop_hint(self, hint: str) -> str:
        """Return `hint` if its suggestion parses, or else follow the hint of that failure."""
        for _ in range(CORRECTIONS_MAX):
            suggestion = _SUGGESTION.match(hint)
            if suggestion is None:
                return hint
            try:
                suggested = json.loads(suggestion[1], strict=False)
                for each in suggested if isinstance(suggested, list) else [suggested]:
                    self.parse(each)
            except PydanticCustomError as error:
                if suggestion[1].startswith("["):
                    return ""
                hint = (error.context or {}).get("hint", "")
            except ValueError:
                return ""
            else:
                return hint
        return ""

    def serialize_optional(self, value: Any) -> Any:
        """Like `serialize`, but pass None through for optional fields."""
        return None if value is None else self.serialize(value)


class Text(ValueType):
    """
    A string. It must be printable unless `multiline` is set, and non-empty unless `allow_empty` is.
    """

    multiline: bool = False
    allow_empty: bool = False
    bytes_max: int = 0  # 0 means no limit.

    def parse(self, value: object) -> str:
        text = self.require_str(value)
        if not text and not self.allow_empty:
            raise value_error("this value must not be empty", "remove the key, or give it a value")
        if not self.multiline and not text.isprintable():
            raise value_error("this value must not contain control characters")
        if 0 < self.bytes_max < len(text.encode()):
            raise value_error("this value is too long", f"the maximum is {self.bytes_max} bytes")
        return text


class PublicText(Text):
    """A string that is sent to clients."""

    sent_to_clients = True


class FileName(Text):
    """A path, resolved against the config file's directory, or one of the keywords `options`."""

    options: tuple[str, ...] = ()

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        schema = ValueType.__get_pydantic_core_schema__(self, source, handler)
        return core_schema.with_info_after_validator_function(self._resolve_path, schema)

    def _resolve_path(self, name: str, info: core_schema.ValidationInfo) -> str:
        if not name or name in self.options:
            return name
        return os.path.join((info.context or {}).get("folder", ""), name)


class LogOutput(FileName):
    """A log destination: a keyword, a syslog server, journald or a path."""

    def describe(self) -> str:
        """List the keywords."""
        keywords = ", ".join(f'"{option}"' for option in self.options)
        return f'{keywords}, "syslog", "journald", a syslog URL or a path'

    def _resolve_path(self, name: str, info: core_schema.ValidationInfo) -> str:
        return name if parse_receiver(name) else FileName._resolve_path(self, name, info)

    def parse(self, value: object) -> str:
        """Parse a keyword or path. Another setting's keyword is not accepted as a path."""
        text = Text().parse(value)
        if text in _OUTPUT_KEYWORDS and text not in self.options:
            raise value_error(
                f"{quote_value(text)} is not one of {', '.join(self.options)}",
                f'write "./{text}" to use a file with that name',
            )
        try:
            parse_receiver(text)
        except OperatorError as error:
            raise value_error(error.message, error.hint) from None
        return text

    def schema(self) -> dict[str, Any]:
        others = sorted(_OUTPUT_KEYWORDS.difference(self.options))
        return enum_or_other_schema(self.options, {"type": "string", "minLength": 1, "not": {"enum": others}})


class LogFormat(ValueType):
    """The format of an access log line."""

    description = '"json", "combined" or a template such as "{client} {method} {path} {status}"'

    def parse(self, value: object) -> str:
        """Validate a format name or template."""
        text = self.require_str(value)
        try:
            check_format(text)
        except OperatorError as error:
            raise value_error(error.message, error.hint) from None
        return text

    def schema(self) -> dict[str, Any]:
        return enum_or_other_schema(("json", "combined"), {"type": "string", "pattern": r"\{"})


class LogField(ValueType):
    """A field of the JSON access log."""

    description = "access log field"

    def parse(self, value: object) -> str:
        """Validate a field's name."""
        try:
            return parse_field(self.require_str(value))
        except OperatorError as error:
            raise value_error(error.message, error.hint) from None


class Flag(ValueType):
    """True or false."""

    description = "true or false"

    def parse(self, value: object) -> bool:
        """Parse a boolean, or the string "true" or "false" that `${VAR}` produces."""
        if isinstance(value, bool):
            return value
        if value in ("true", "false"):  # Not a set: the value may be a list or a table.
            return value == "true"
        raise value_error(f"{quote_value(value)} is not true or false")

    def schema(self) -> dict[str, Any]:
        return {"type": "boolean"}


class Integer(ValueType):
    """An integer within an inclusive range."""

    minimum: int
    maximum: int

    def describe(self) -> str:
        return f"integer, {self.minimum} to {self.maximum}"

    def parse(self, value: object) -> int:
        """Parse an integer or a string of digits, and check the range."""
        if isinstance(value, str) and value.isascii() and value.isdigit():
            value = int(value[:20])
        value = whole_float_to_int(value)
        if not isinstance(value, int) or isinstance(value, bool):
            raise value_error(f"{quote_value(value)} is not an integer")
        if not self.minimum <= value <= self.maximum:
            raise value_error(
                f"{value} is out of range", f"it must be between {self.minimum} and {self.maximum}"
            )
        return value

    def schema(self) -> dict[str, Any]:
        return {"type": "integer", "minimum": self.minimum, "maximum": self.maximum}


class WorkerCount(ValueType):
    """The number of worker processes, or `auto` for one per core."""

    maximum: int
    description = 'integer or "auto"'

    def parse(self, value: object) -> int | str:
        """Parse `auto` or a positive integer."""
        if value == "auto":
            return "auto"
        if isinstance(value, str) and not value.isdigit():
            raise value_error(f'{quote_value(value)} is neither "auto" nor a number')
        return Integer(1, self.maximum).parse(value)

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [{"const": "auto"}, Integer(1, self.maximum).schema()]}


class Choice(ValueType):
    """One of the keywords `options`. `aliases` holds (alias, keyword) pairs."""

    options: tuple[str, ...]
    aliases: tuple[tuple[str, str], ...] = ()

    def describe(self) -> str:
        return "one of " + ", ".join(f'"{option}"' for option in self.options)

    def parse(self, value: object) -> str:
        text = dict(self.aliases).get(self.require_str(value), self.require_str(value))
        if text not in self.options:
            hint = did_you_mean(text, [*self.options, *dict(self.aliases)])
            raise value_error(
                f"{quote_value(text)} is not one of {', '.join(self.options)}",
                hint or "use one of these values",
            )
        return text

    def schema(self) -> dict[str, Any]:
        return {"enum": [*self.options, *dict(self.aliases)]}


class Duration(ValueType):
    """Seconds, written with a unit: `250ms`, `2s`, `1m30s`, `1h`."""

    allow_zero: bool = True
    description = 'duration, such as "250ms", "2s", "5m" or "1h"'

    def parse(self, value: object) -> float:
        """Parse a duration and return it in seconds."""
        if is_number(value):
            raise value_error(f"{quote_value(value)} has no unit", f'write "{quote_value(value)}s"')
        text = self.require_str(value)
        seconds = parse_duration(text)
        if seconds is None:
            raise value_error(f"{quote_value(text)} is not a duration", _suggest_duration(text))
        if seconds > DURATION_MAX:
            raise value_error(f"{quote_value(text)} is too long", "the maximum is 366d")
        if seconds == 0 and not self.allow_zero:
            raise value_error("this duration must be greater than zero", 'for example "2s"')
        if seconds < POSITIVE_DURATION_MIN and not self.allow_zero:
            raise value_error(f"{quote_value(text)} is too short", "the minimum is 1ms")
        return seconds

    def serialize(self, value: float) -> str:
        """Format seconds in the largest unit that leaves no fraction."""
        return _format_duration(value)

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|(\d+(\.\d+)?(ms|s|m|h|d))+)$"}


@lru_cache(maxsize=256)  # Thousands of upstreams share a few durations.
def _format_duration(seconds: float) -> str:
    exact = Decimal(repr(seconds))
    for unit, least in (("d", 2), ("h", 1), ("m", 2), ("s", 1), ("ms", 1)):
        count = exact / UNIT_SECONDS[unit]
        if count >= least and count == count.to_integral_value():
            return f"{int(count)}{unit}"
    return f"{exact:f}s" if seconds else "0s"


def _suggest_duration(text: str) -> str:
    """Suggest a valid duration for input such as `5 min`, `10S`, `2 hours` or `30`."""
    parts = re.findall(r"([\d.]+)\s*([a-z]*)", text.lower())
    units = [_UNIT_ALIASES.get(unit, "") for _, unit in parts]
    if not parts or not all(units) or re.sub(r"[\d.\sa-z]", "", text.lower()):
        return 'for example "2s"'
    if len(parts) > 1 and not all(unit for _, unit in parts):  # The 30 in "1h30" is not seconds.
        return 'for example "1h30m"'
    return suggestion_hint("".join(number + unit for (number, _), unit in zip(parts, units, strict=True)))


class Size(ValueType):
    """Bytes, written with a unit: `64KiB`, `10MiB`."""

    minimum: int = 0
    maximum: int = SIZE_MAX
    description = 'size, such as "512B", "64KiB" or "10MiB"'

    def parse(self, value: object) -> int:
        if is_number(value):
            hint = self.serialize(value) if isinstance(value, int) and value > 0 else f"{value}B"
            raise value_error(f"{quote_value(value)} has no unit", f'write "{hint}"')
        text = self.require_str(value)
        found = _SIZE.fullmatch(text)
        if text != "0" and (found is None or found[2] not in _UNIT_BYTES):
            raise value_error(f"{quote_value(text)} is not a size", self._suggest_size(text))
        exact = Decimal(found[1][:40]) * _UNIT_BYTES[found[2]] if found else Decimal(0)
        if exact != exact.to_integral_value():
            raise value_error(f"{quote_value(text)} is not a whole number of bytes")
        if not self.minimum <= exact <= self.maximum:
            raise value_error(
                f"{quote_value(text)} is out of range",
                f"it must be between {self.serialize(self.minimum)} and {self.serialize(self.maximum)}",
            )
        return int(exact)

    def serialize(self, value: int) -> str:
        """Format bytes in the largest binary unit that leaves no fraction."""
        for unit in ("TiB", "GiB", "MiB", "KiB"):
            if value and value % _UNIT_BYTES[unit] == 0:
                return f"{value // _UNIT_BYTES[unit]}{unit}"
        return f"{value}B"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|\d+(\.\d+)?([KMGT]i?)?B)$"}

    def _suggest_size(self, text: str) -> str:
        found = re.fullmatch(r"(\d+(?:\.\d+)?) ?([kmgt]?)i?b?", text, re.IGNORECASE)
        if found is None:
            return 'for example "64KiB"'
        return f'write "{found[1]}{found[2].upper()}{"iB" if found[2] else "B"}"'


class ByteRate(ValueType):
    """Bytes per second, written as `10KiB/s`. `0` means no limit."""

    description = 'data rate, such as "1KiB/s"'

    def parse(self, value: object) -> int:
        """Parse a size followed by `/s`."""
        if is_number(value):
            hint = 'write "0"' if value == 0 else f'write "{value}B/s"'
            raise value_error(f"{quote_value(value)} has no unit", hint)
        text = self.require_str(value)
        size, slash, unit = text.partition("/")
        if text != "0" and (not slash or unit != "s"):
            raise value_error(f"{quote_value(text)} is not a data rate", 'for example "1KiB/s"')
        return Size().parse(size)

    def serialize(self, value: int) -> str:
        """Format the rate as a size per second."""
        return f"{Size().serialize(value)}/s" if value else "0"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|\d+(\.\d+)?([KMGT]i?)?B/s)$"}


class Percentage(ValueType):
    """A fraction from 0 to 1, written as a percentage: `20%`."""

    description = 'percentage, such as "20%"'

    def parse(self, value: object) -> float:
        """Parse a percentage and return it as a fraction."""
        if is_number(value):
            percent = value * 100 if isinstance(value, float) and 0 < value <= 1 else value
            raise value_error(f"{quote_value(value)} has no unit", f'write "{percent:g}%"')
        text = self.require_str(value)
        found = _PERCENT.fullmatch(text)
        if found is None:
            raise value_error(f"{quote_value(text)} is not a percentage", 'for example "20%"')
        fraction = Decimal(found[1]) / 100
        if fraction > 1:
            raise value_error(f"{quote_value(text)} is out of range", 'it must be between "0%" and "100%"')
        return float(fraction)

    def serialize(self, value: float) -> str:
        """Format a fraction as a percentage without trailing zeros."""
        return f"{(Decimal(repr(value)) * 100).normalize():f}%"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^0*(100(\.0+)?|\d{1,2}(\.\d+)?)%$"}


class Name(ValueType):
    """The name of an instance, listener, route, upstream or backend."""

    description = "name"

    def parse(self, value: object) -> str:
        """Accept letters, digits, `_`, `-` and `.`, but not the path segments `.` and `..`."""
        text = self.require_str(value)
        if not NAME.fullmatch(text) or text in {".", ".."}:
            hint = f'a name must have 1 to {NAME_MAX} letters, digits, "_", "-" or "."'
            if ":" in text:
                address = text.removeprefix("http://")
                hint = f'addresses belong in [upstream.NAME]: backends = ["{address}"]'
            raise value_error(f"{quote_value(text)} is not a valid name", hint)
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": f"^{NAME.pattern}$"}


class ListenAddress(ValueType):
    """An address to listen on."""

    description = 'address, such as "0.0.0.0:8080", ":8080", "[::1]:80" or "unix:/run/app.sock"'

    def parse(self, value: object) -> str:
        """Parse an address and return its canonical form."""
        try:
            return str(parse_listen_address(self._text_or_port(value)))
        except BadAddressError as error:
            raise value_error(str(error), error.hint) from None

    def _text_or_port(self, value: object) -> str:
        # A bare port is a common mistake, for which the address parser has a better hint.
        return str(value) if is_number(value) else self.require_str(value)


class BackendAddress(ValueType):
    """The address of a backend."""

    description = 'address, such as "10.0.0.4:80", "app.example:80" or "unix:/run/app.sock"'

    def parse(self, value: object) -> str:
        """Parse an address and return its canonical form."""
        try:
            return str(parse_backend_address(self.require_str(value)))
        except BadAddressError as error:
            raise value_error(str(error), error.hint) from None


class DnsServer(ValueType):
    """A DNS server's address. It cannot be a host name, which would itself need resolving."""

    description = 'address, such as "10.0.0.2" or "127.0.0.1:5353"'

    def parse(self, value: object) -> str:
        """Parse an IP address with an optional port."""
        text = self.require_str(value)
        try:
            return parse_ip(text.strip("[]"))
        except ValueError:
            pass  # Try it as an address with a port.
        try:
            address = parse_listen_address(text)
        except BadAddressError as error:
            raise value_error(str(error), error.hint) from None
        if not address.host:
            raise value_error(f"{quote_value(text)} has no IP address", 'write "127.0.0.1:53"')
        return str(address)


class AcceptScalarAsList:
    """An annotation for list types that accepts a single value as a list of one."""

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_before_validator_function(as_list, handler(source))

    def __get_pydantic_json_schema__(
        self, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        list_schema = handler(core)
        return {"anyOf": [list_schema["items"], list_schema]}


def as_list(value: object) -> object:
    """Wrap a value in a list, unless it is a list, a tuple or None."""
    return value if value is None or isinstance(value, list | tuple) else [value]
