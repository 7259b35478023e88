"""click parameter types for durations, headers and labels. They avoid pydantic's import time."""

from __future__ import annotations

import click

from lb.support.duration import parse_duration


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
        seconds = parse_duration(str(value))
        if seconds is None:
            self.fail(
                f'"{value}" is not a duration; use a number with a unit, such as 20s or 1m30s', param, ctx
            )
        return seconds


class Wait(Duration):
    """The duration of `--wait`, which took keywords in earlier versions."""

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Parse a duration, and give the new spelling of a keyword."""
        if value in ("all", "ready"):
            self.fail(
                f"`--wait {value}` does not exist in this version; give only a duration, as in `--wait 60s`",
                param,
                ctx,
            )
        return super().convert(value, param, ctx)


class HeaderParamType(click.ParamType[tuple[str, str]]):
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


class LabelParamType(click.ParamType[tuple[str, str | None]]):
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
WAIT = Wait()
HEADER = HeaderParamType()
LABEL = LabelParamType()
