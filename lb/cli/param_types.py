"""click parameter types for durations, headers and labels. They avoid pydantic's import time."""

from __future__ import annotations

import re

import click

_DURATION_PART = re.compile(r"(?<!\d)(\d++(?:\.\d++)?)(ms|s|m|h|d)")
_UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}


def to_api_duration(seconds: float) -> str:
    """Format a duration for the admin API, in whole milliseconds."""
    return f"{seconds * 1000:.0f}ms"


class Duration(click.ParamType[float]):
    """A duration with a unit, as in the config file, converted to seconds."""

    name = "duration"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse a duration such as `250ms`, `20s` or `1m30s`."""
        if isinstance(value, float):
            return value
        text = str(value)
        parts = _DURATION_PART.findall(text)
        if text == "0":
            return 0.0
        if not text or "".join(number + unit for number, unit in parts) != text:
            self.fail(
                f'"{text}" is not a duration; use a number with a unit, such as 20s or 1m30s', param, ctx
            )
        return sum(float(number) * _UNIT_SECONDS[unit] for number, unit in parts)


class DurationOrAll(click.ParamType[float | str]):
    """A duration in seconds, or the word `all`."""

    name = "duration or all"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float | str:
        """Parse `all` or a duration."""
        return "all" if value == "all" else DURATION.convert(value, param, ctx)


class Header(click.ParamType[tuple[str, str]]):
    """A request header, written `Name: value`."""

    name = "header"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str]:
        """Parse `Name: value`."""
        if isinstance(value, tuple):
            return value
        name, colon, rest = str(value).partition(":")
        if not colon or not name.strip():
            self.fail(f'"{value}" is not a header; use the form "Name: value"', param, ctx)
        return name.strip(), rest.strip()


class Label(click.ParamType[tuple[str, str | None]]):
    """A label, written `key=value`. `key=` gives None, which removes the label."""

    name = "label"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, str | None]:
        """Parse `key=value`."""
        if isinstance(value, tuple):
            return value
        name, equals, rest = str(value).partition("=")
        if not equals or not name:
            self.fail(f'"{value}" is not a label; use the form key=value', param, ctx)
        return name, rest or None


DURATION = Duration()
DURATION_OR_ALL = DurationOrAll()
HEADER = Header()
LABEL = Label()
