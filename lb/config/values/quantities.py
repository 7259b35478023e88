"""The value types that have a unit: durations, sizes, data rates and percentages."""

import re
from decimal import Decimal
from typing import Any

from lb.config.values.value_errors import quote_value, suggestion_hint, value_error
from lb.config.values.value_types import ValueType, is_number
from lb.support.duration import format_exact_duration, parse_duration

POSITIVE_DURATION_MIN = 0.001  # The resolution of the event loop's timers, in seconds.
DURATION_MAX = 366 * 24 * 3600.0
SIZE_MAX = 1 << 50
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
_PERCENT = re.compile(r"(\d{1,3}(?:\.\d{1,9})?)%")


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
        return format_exact_duration(value)

    def schema(self) -> dict[str, Any]:
        return {"type": "string", "pattern": r"^(0|(\d+(\.\d+)?(ms|s|m|h|d))+)$"}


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


class BodyLimit(Size):
    """The maximum size of a request body."""

    def parse(self, value: object) -> int:
        """Parse a size other than 0, which could mean either no limit or no body."""
        size = 0 if is_number(value) and not value else Size.parse(self, value)
        if not size:
            raise value_error(
                "a limit of 0 would refuse every form and upload, although it means no limit in nginx",
                'for no limit, remove body_max, or write "1TiB" to lift the site\'s limit on a route;'
                ' to refuse bodies, write "1B"',
            )
        return size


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
