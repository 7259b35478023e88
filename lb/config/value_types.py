"""
The value types of the config file: durations, sizes, percentages, names, addresses.

Each `Kind` parses a TOML value, reports readable errors, serialises to JSON so that a `Config` can
be passed to another process, and provides its JSON Schema. A string that contains an integer is
accepted as an integer, because `weight = "${WEIGHT}"` can only produce a string.
"""

from __future__ import annotations

import ipaddress
import json
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import date, time
from decimal import Decimal
from difflib import get_close_matches
from typing import Any, ClassVar, Final

from pydantic import GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from lb.config.addresses import BadAddressError, backend_address, listen_address
from lb.errors import OperatorError
from lb.net.ip import unmapped
from lb.telemetry.access_log_format import check_format

HIDDEN: Final = "***"
CURES_MAX = 4  # successive corrections that `Kind._cure` tries
SHOWN_MAX = 60  # characters of an invalid value that an error quotes
NAME_MAX = 63
DURATION_MAX = 366 * 24 * 3600.0
SIZE_MAX = 1 << 50

NAME = re.compile(r"[A-Za-z0-9_.-]{1,63}")
VARIABLE = {"type": "string", "pattern": r"\$\{"}  # `${VAR}` is allowed in place of any value.
_DURATION_PART = re.compile(r"(?<!\d)(\d++(?:\.\d++)?)(ms|s|m|h|d)")
_SECONDS = {
    "d": Decimal(86400),
    "h": Decimal(3600),
    "m": Decimal(60),
    "s": Decimal(1),
    "ms": Decimal("0.001"),
}
_UNITS_MEANT = {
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
_BYTES = {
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
_TEXT = r'"(?:[^"\\]|\\.)*"'
_CURE = re.compile(rf"write ({_TEXT}|\[{_TEXT}(?:, {_TEXT})*\])")
_OUTPUT_WORDS = {"stdout", "stderr", "off", "none", "syslog", "-"}
_PERCENT = re.compile(r"(\d{1,3}(?:\.\d{1,9})?)%")


def wrong(message: str, hint: str = "", at: tuple[str, ...] = ()) -> PydanticCustomError:
    """Create a validation error for a value, or its subkey `at`. The loader adds the position."""
    return PydanticCustomError("accord", "{message}", {"message": message, "hint": hint, "at": at})


def without_password(text: str, mark: Callable[[str], str] | None = None) -> str:
    """Replace URL passwords, secret query values and PEM blocks with `***` or `mark(secret)`."""

    def hidden(found: re.Match[str]) -> str:
        before = found[found.lastgroup or 0]
        return before + (mark(found[0][len(before) :]) if mark else HIDDEN)

    def hidden_in_url(found: re.Match[str]) -> str:
        return found[1] + (mark(found[2]) if mark else HIDDEN) if found[2] else found[0]

    return _PASSWORD.sub(hidden, _URL_PASSWORD.sub(hidden_in_url, text))


def write(text: str) -> str:
    """Return a hint that suggests `text` as a TOML string."""
    return f"write {json.dumps(text, ensure_ascii=False)}"


def shown(value: object) -> str:
    """Format a value for an error message, truncated and without passwords."""
    match value:
        case bool():
            return "true" if value else "false"
        case str():
            value = without_password(value)
            text = value if len(value) <= SHOWN_MAX else value[:SHOWN_MAX] + "..."
            return f'"{text}"'
        case Mapping():
            return "a table"
        case list() | tuple():
            return "a list"
        case date() | time():
            return "a date or time"
        case _:
            return str(value)[:SHOWN_MAX]


def nearest(word: str, known: list[str]) -> str:
    """Return a "did you mean" hint, or an empty string if no known name is close."""
    close = get_close_matches(word, known, n=1, cutoff=0.6)
    return f'did you mean "{close[0]}"?' if close else ""


def is_number(value: object) -> bool:
    """Whether a value is a TOML number. Excludes bool, which is a subclass of int."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def as_whole(value: object) -> object:
    """Convert a float such as `3.0` to int, because Helm's `toToml` writes integers that way."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


@dataclass(frozen=True, slots=True)
class Kind:
    """Base class of value types. In an `Annotated` type it replaces pydantic's validation."""

    words: ClassVar[str] = "string"
    served: ClassVar[bool] = False  # whether the value is sent to clients

    def describe(self) -> str:
        """Describe the accepted values, for `lb config doc`."""
        return self.words

    def read(self, value: object) -> Any:
        """Parse a TOML value, or raise the error that `wrong` creates."""
        return self.text(value)

    def write(self, value: Any) -> Any:
        """Serialise a value to the form that `read` accepts."""
        return value

    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of this type."""
        return {"type": "string"}

    def text(self, value: object) -> str:
        if not isinstance(value, str):
            hint = f'write "{shown(value)}"' if is_number(value) else ""
            raise wrong(f"{shown(value)} is not a string", hint)
        return value

    def __get_pydantic_core_schema__(
        self, source: Any, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        return core_schema.no_info_plain_validator_function(
            self.judged,
            serialization=core_schema.plain_serializer_function_ser_schema(
                self.written, when_used="json"
            ),
        )

    def __get_pydantic_json_schema__(
        self, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        plain = self.schema()
        return plain if plain == Kind.schema(self) else {"anyOf": [plain, VARIABLE]}

    def judged(self, value: object) -> Any:
        """Call `read`, and ensure that any correction its error suggests is itself valid."""
        try:
            return self.read(value)
        except PydanticCustomError as error:
            said = error.context or {}
            hint = self._cure(said.get("hint", ""))
            raise wrong(said["message"], hint, said.get("at", ())) from None

    def _cure(self, hint: str) -> str:
        """Return `hint` if its suggestion parses, or else follow the hint of that failure."""
        for _ in range(CURES_MAX):
            cure = _CURE.match(hint)
            if cure is None:
                return hint
            try:
                meant = json.loads(cure[1], strict=False)
                for each in meant if isinstance(meant, list) else [meant]:
                    self.read(each)
            except PydanticCustomError as error:
                if cure[1].startswith("["):
                    return ""
                hint = (error.context or {}).get("hint", "")
            except ValueError:
                return ""
            else:
                return hint
        return ""

    def written(self, value: Any) -> Any:
        """Like `write`, but pass None through for optional fields."""
        return None if value is None else self.write(value)


@dataclass(frozen=True, slots=True)
class Text(Kind):
    """A string. It must be printable unless `lines` is set, and non-empty unless `empty` is."""

    lines: bool = False
    empty: bool = False

    def read(self, value: object) -> str:
        text = self.text(value)
        if not text and not self.empty:
            raise wrong("this value must not be empty", "remove the key, or give it a value")
        if not self.lines and not text.isprintable():
            raise wrong("this value must not contain control characters")
        return text


@dataclass(frozen=True, slots=True)
class Served(Text):
    """A string that is sent to clients."""

    served = True


@dataclass(frozen=True, slots=True)
class FileName(Text):
    """A path, resolved against the config file's directory, or one of the keywords `options`."""

    options: tuple[str, ...] = ()

    def __get_pydantic_core_schema__(
        self, source: Any, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        schema = Kind.__get_pydantic_core_schema__(self, source, handler)
        return core_schema.with_info_after_validator_function(self._placed, schema)

    def _placed(self, name: str, info: core_schema.ValidationInfo) -> str:
        if not name or name in self.options:
            return name
        return os.path.join((info.context or {}).get("folder", ""), name)


@dataclass(frozen=True, slots=True)
class Output(FileName):
    """A log destination: a keyword or a path."""

    def describe(self) -> str:
        """List the keywords."""
        return ", ".join(f'"{option}"' for option in self.options) + " or a path"

    def read(self, value: object) -> str:
        """Parse a keyword or path. Another setting's keyword is not accepted as a path."""
        text = Text().read(value)
        if text in _OUTPUT_WORDS and text not in self.options:
            raise wrong(
                f"{shown(text)} is not one of {', '.join(self.options)}",
                f'write "./{text}" to use a file with that name',
            )
        return text


@dataclass(frozen=True, slots=True)
class LogFormat(Kind):
    """The format of an access log line."""

    words = '"json", "combined" or a template such as "{client} {method} {path} {status}"'

    def read(self, value: object) -> str:
        """Validate a format name or template."""
        text = self.text(value)
        try:
            check_format(text)
        except OperatorError as error:
            raise wrong(error.message, error.hint) from None
        return text


@dataclass(frozen=True, slots=True)
class Flag(Kind):
    """True or false."""

    words = "true or false"

    def read(self, value: object) -> bool:
        """Parse a boolean, or the string "true" or "false" that `${VAR}` produces."""
        if isinstance(value, bool):
            return value
        if value in {"true", "false"}:
            return value == "true"
        raise wrong(f"{shown(value)} is not true or false")

    def schema(self) -> dict[str, Any]:
        return {"type": "boolean"}


@dataclass(frozen=True, slots=True)
class Whole(Kind):
    """An integer within an inclusive range."""

    minimum: int
    maximum: int

    def describe(self) -> str:
        return f"integer, {self.minimum} to {self.maximum}"

    def read(self, value: object) -> int:
        """Parse an integer or a string of digits, and check the range."""
        if isinstance(value, str) and value.isascii() and value.isdigit():
            value = int(value[:20])
        value = as_whole(value)
        if not isinstance(value, int) or isinstance(value, bool):
            raise wrong(f"{shown(value)} is not an integer")
        if not self.minimum <= value <= self.maximum:
            raise wrong(
                f"{value} is out of range", f"it must be between {self.minimum} and {self.maximum}"
            )
        return value

    def schema(self) -> dict[str, Any]:
        return {"type": "integer", "minimum": self.minimum, "maximum": self.maximum}


@dataclass(frozen=True, slots=True)
class Workers(Kind):
    """The number of worker processes, or `auto` for one per core."""

    maximum: int
    words = 'integer or "auto"'

    def read(self, value: object) -> int | str:
        """Parse `auto` or a positive integer."""
        if value == "auto":
            return "auto"
        if isinstance(value, str) and not value.isdigit():
            raise wrong(f'{shown(value)} is neither "auto" nor a number')
        return Whole(1, self.maximum).read(value)

    def schema(self) -> dict[str, Any]:
        return {"anyOf": [{"const": "auto"}, Whole(1, self.maximum).schema()]}


@dataclass(frozen=True, slots=True)
class Choice(Kind):
    """One of the keywords `options`. `also` holds (alias, keyword) pairs."""

    options: tuple[str, ...]
    also: tuple[tuple[str, str], ...] = ()

    def describe(self) -> str:
        return "one of " + ", ".join(f'"{option}"' for option in self.options)

    def read(self, value: object) -> str:
        text = dict(self.also).get(self.text(value), self.text(value))
        if text not in self.options:
            hint = nearest(text, [*self.options, *dict(self.also)])
            raise wrong(
                f"{shown(text)} is not one of {', '.join(self.options)}",
                hint or "use one of these values",
            )
        return text

    def schema(self) -> dict[str, Any]:
        return {"enum": [*self.options, *dict(self.also)]}


@dataclass(frozen=True, slots=True)
class Duration(Kind):
    """Seconds, written with a unit: `250ms`, `2s`, `1m30s`, `1h`."""

    zero: bool = True
    words = 'duration, such as "250ms", "2s", "5m" or "1h"'

    def read(self, value: object) -> float:
        """Parse a duration and return it in seconds."""
        if is_number(value):
            raise wrong(f"{shown(value)} has no unit", f'write "{shown(value)}s"')
        text = self.text(value)
        parts = _DURATION_PART.findall(text)
        if text != "0" and (not text or "".join(map("".join, parts)) != text):
            raise wrong(f"{shown(text)} is not a duration", _duration_meant(text))
        seconds = float(sum(Decimal(number[:40]) * _SECONDS[unit] for number, unit in parts))
        if seconds > DURATION_MAX:
            raise wrong(f"{shown(text)} is too long", "the maximum is 366d")
        if seconds == 0 and not self.zero:
            raise wrong("this duration must be greater than zero", 'for example "2s"')
        return seconds

    def write(self, value: float) -> str:
        """Format seconds in the largest unit that leaves no fraction."""
        exact = Decimal(repr(value))
        for unit, least in (("d", 2), ("h", 1), ("m", 2), ("s", 1), ("ms", 1)):
            count = exact / _SECONDS[unit]
            if count >= least and count == count.to_integral_value():
                return f"{int(count)}{unit}"
        return f"{exact:f}s" if value else "0s"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|(\d+(\.\d+)?(ms|s|m|h|d))+)$"}


def _duration_meant(text: str) -> str:
    """Suggest a valid duration for input such as `5 min`, `10S`, `2 hours` or `30`."""
    parts = re.findall(r"([\d.]+)\s*([a-z]*)", text.lower())
    units = [_UNITS_MEANT.get(unit, "") for _, unit in parts]
    if not parts or not all(units) or re.sub(r"[\d.\sa-z]", "", text.lower()):
        return 'for example "2s"'
    if len(parts) > 1 and not all(unit for _, unit in parts):  # The 30 in "1h30" is not seconds.
        return 'for example "1h30m"'
    return write("".join(number + unit for (number, _), unit in zip(parts, units, strict=True)))


@dataclass(frozen=True, slots=True)
class Size(Kind):
    """Bytes, written with a unit: `64KiB`, `10MiB`."""

    minimum: int = 0
    maximum: int = SIZE_MAX
    words = 'size, such as "512B", "64KiB" or "10MiB"'

    def read(self, value: object) -> int:
        if is_number(value):
            hint = self.write(value) if isinstance(value, int) and value > 0 else f"{value}B"
            raise wrong(f"{shown(value)} has no unit", f'write "{hint}"')
        text = self.text(value)
        found = _SIZE.fullmatch(text)
        if text != "0" and (found is None or found[2] not in _BYTES):
            raise wrong(f"{shown(text)} is not a size", self._guess(text))
        exact = Decimal(found[1][:40]) * _BYTES[found[2]] if found else Decimal(0)
        if exact != exact.to_integral_value():
            raise wrong(f"{shown(text)} is not a whole number of bytes")
        if not self.minimum <= exact <= self.maximum:
            raise wrong(
                f"{shown(text)} is out of range",
                f"it must be between {self.write(self.minimum)} and {self.write(self.maximum)}",
            )
        return int(exact)

    def write(self, value: int) -> str:
        """Format bytes in the largest binary unit that leaves no fraction."""
        for unit in ("TiB", "GiB", "MiB", "KiB"):
            if value and value % _BYTES[unit] == 0:
                return f"{value // _BYTES[unit]}{unit}"
        return f"{value}B"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|\d+(\.\d+)?([KMGT]i?)?B)$"}

    def _guess(self, text: str) -> str:
        found = re.fullmatch(r"(\d+(?:\.\d+)?) ?([kmgt]?)i?b?", text, re.IGNORECASE)
        if found is None:
            return 'for example "64KiB"'
        return f'write "{found[1]}{found[2].upper()}{"iB" if found[2] else "B"}"'


@dataclass(frozen=True, slots=True)
class ByteRate(Kind):
    """Bytes per second, written as `10KiB/s`. `0` means no limit."""

    words = 'data rate, such as "1KiB/s"'

    def read(self, value: object) -> int:
        """Parse a size followed by `/s`."""
        if is_number(value):
            hint = 'write "0"' if value == 0 else f'write "{value}B/s"'
            raise wrong(f"{shown(value)} has no unit", hint)
        text = self.text(value)
        size, slash, unit = text.partition("/")
        if text != "0" and (not slash or unit != "s"):
            raise wrong(f"{shown(text)} is not a data rate", 'for example "1KiB/s"')
        return Size().read(size)

    def write(self, value: int) -> str:
        """Format the rate as a size per second."""
        return f"{Size().write(value)}/s" if value else "0"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|\d+(\.\d+)?([KMGT]i?)?B/s)$"}


@dataclass(frozen=True, slots=True)
class Share(Kind):
    """A fraction from 0 to 1, written as a percentage: `20%`."""

    words = 'percentage, such as "20%"'

    def read(self, value: object) -> float:
        """Parse a percentage and return it as a fraction."""
        if is_number(value):
            percent = value * 100 if isinstance(value, float) and 0 < value <= 1 else value
            raise wrong(f"{shown(value)} has no unit", f'write "{percent:g}%"')
        text = self.text(value)
        found = _PERCENT.fullmatch(text)
        if found is None:
            raise wrong(f"{shown(text)} is not a percentage", 'for example "20%"')
        share = Decimal(found[1]) / 100
        if share > 1:
            raise wrong(f"{shown(text)} is out of range", 'it must be between "0%" and "100%"')
        return float(share)

    def write(self, value: float) -> str:
        """Format a fraction as a percentage without trailing zeros."""
        return f"{(Decimal(repr(value)) * 100).normalize():f}%"

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^\d{1,3}(\.\d+)?%$"}


@dataclass(frozen=True, slots=True)
class Name(Kind):
    """The name of a node, listener, route, upstream or backend."""

    words = "name"

    def read(self, value: object) -> str:
        """Accept letters, digits, `_`, `-` and `.`, but not the path segments `.` and `..`."""
        text = self.text(value)
        if not NAME.fullmatch(text) or text in {".", ".."}:
            hint = f'a name must have 1 to {NAME_MAX} letters, digits, "_", "-" or "."'
            if ":" in text:
                address = text.removeprefix("http://")
                hint = f'addresses belong in [upstream.NAME]: backends = ["{address}"]'
            raise wrong(f"{shown(text)} is not a valid name", hint)
        return text

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": f"^{NAME.pattern}$"}


@dataclass(frozen=True, slots=True)
class ListenAddress(Kind):
    """An address to listen on."""

    words = 'address, such as "0.0.0.0:8080", ":8080", "[::1]:80" or "unix:/run/app.sock"'

    def read(self, value: object) -> str:
        """Parse an address and return its canonical form."""
        try:
            return str(listen_address(self._text_or_port(value)))
        except BadAddressError as error:
            raise wrong(str(error), error.hint) from None

    def _text_or_port(self, value: object) -> str:
        # A bare port is a common mistake, for which the address parser has a better hint.
        return str(value) if is_number(value) else self.text(value)


@dataclass(frozen=True, slots=True)
class BackendAddress(Kind):
    """The address of a backend."""

    words = 'address, such as "10.0.0.4:80", "app.example:80" or "unix:/run/app.sock"'

    def read(self, value: object) -> str:
        """Parse an address and return its canonical form."""
        try:
            return str(backend_address(self.text(value)))
        except BadAddressError as error:
            raise wrong(str(error), error.hint) from None


@dataclass(frozen=True, slots=True)
class DnsServer(Kind):
    """A DNS server's address. It cannot be a host name, which would itself need resolving."""

    words = 'address, such as "10.0.0.2" or "127.0.0.1:5353"'

    def read(self, value: object) -> str:
        """Parse an IP address with an optional port."""
        text = self.text(value)
        try:
            return str(unmapped(ipaddress.ip_address(text.strip("[]"))))
        except ValueError:
            pass  # Try it as an address with a port.
        try:
            address = listen_address(text)
        except BadAddressError as error:
            raise wrong(str(error), error.hint) from None
        if not address.host:
            raise wrong(f"{shown(text)} has no IP address", 'write "127.0.0.1:53"')
        return str(address)


class OrOne:
    """An annotation for list types that accepts a single value as a list of one."""

    def __get_pydantic_core_schema__(
        self, source: Any, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        return core_schema.no_info_before_validator_function(as_list, handler(source))

    def __get_pydantic_json_schema__(
        self, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        several = handler(core)
        return {"anyOf": [several["items"], several]}


def as_list(value: object) -> object:
    """Wrap a value in a list, unless it is a list, a tuple or None."""
    return value if value is None or isinstance(value, list | tuple) else [value]
