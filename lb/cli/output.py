"""How `lb` prints: data on stdout, everything else on stderr, colour only where it is welcome."""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

import click

from lb.cli.options import said
from lb.errors import AccordError, OperatorError, UsageError, told
from lb.printable import as_json, printable

RICH_COLUMN_EXTRA = 3  # What rich's box adds to each column.

_MARK = os.urandom(8).hex()  # What no other text has: around a colour's name and what has it.
_PAINTED = re.compile(f"{_MARK}([a-z]+):(.*?){_MARK}")

COLOURS = {
    "healthy": "green",
    "active": "green",
    "up": "green",
    "ready": "green",
    "unhealthy": "red",
    "down": "red",
    "disabled": "red",
    "draining": "yellow",
    "checking": "yellow",
    "ok": "green",
    "forming": "yellow",
    "no-quorum": "red",
    "removed": "red",
    "damaged": "red",
    "halted": "red",
}


def answer(plain: Any, *told: str | Callable[[], None], status: int = 0) -> None:
    """
    Print what a command has found or done: all of it with `-o json`, else in words.

    Those are lines for the person, or whatever prints more; `status` ends the command.
    """
    if wants_json():
        print_json(plain)
    for each in () if wants_json() else told:
        if isinstance(each, str):
            say(each)
        else:
            each()
    if status:
        click.get_current_context().exit(status)


def wants_json() -> bool:
    """Whether `-o json` was said."""
    return bool(said("output") == "json")


def confirm(what: str, yes: bool) -> None:
    """Say what will be done, and go on only if the person says so."""
    if yes:
        return
    say(what)
    if not sys.stdin.isatty():
        raise UsageError(
            "cannot ask for confirmation: standard input is not a terminal", "add --yes to confirm"
        )
    if not click.confirm("Continue?", err=True):
        raise OperatorError("cancelled; nothing was changed")


def utc_time(at: float) -> str:
    """Return a moment as all of Accord's logs and pages have it, and name its zone."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def put(line: str, *, err: bool = False) -> None:
    """Print one line. Whatever others wrote in it stays text; only `colour` has a colour."""
    _echo(printable(line), err)


def put_text(text: str, *, err: bool = False) -> None:
    """Print lines that are ours, and may have tabs, each as `put` does."""
    for line in text.removesuffix("\n").split("\n"):
        _echo("\t".join(map(printable, line.split("\t"))), err)


def _echo(line: str, err: bool) -> None:
    painted = _PAINTED.sub(lambda found: click.style(found[2], fg=found[1]), line)
    click.echo(painted, err=err)


def print_json(plain: Any) -> None:
    """Print one JSON value."""
    click.echo(as_json(plain, indent=2))


def say(line: str) -> None:
    """Tell the person something that is no data."""
    put(line, err=True)


def say_error(error: AccordError) -> None:
    """Tell what went wrong, and the cure if there is one."""
    put_text(told(error), err=True)


def colour(word: str, text: str | None = None) -> str:
    """Colour a state's word on a terminal, unless NO_COLOR says otherwise."""
    shown = word if text is None else text
    if word not in COLOURS or not may_colour():
        return shown
    return f"{_MARK}{COLOURS[word]}:{shown}{_MARK}"


def may_colour() -> bool:
    """Whether stdout is a terminal whose owner did not decline colour."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR")


def print_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print rows aligned; on a terminal drawn by rich, where that is installed."""
    rows = [[printable(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(headers, *rows, strict=True)]
    drawn = sum(widths) + RICH_COLUMN_EXTRA * len(widths)
    # Where there is no room rich would cut addresses; a wrapped line still holds them whole.
    fits = drawn <= shutil.get_terminal_size().columns
    if sys.stdout.isatty() and fits and _draw_with_rich(headers, rows):
        return
    for row in (headers, *rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        cells = [colour(cell.strip(), cell) for cell in cells]
        put("  ".join(cells).rstrip())


def _draw_with_rich(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    try:
        from rich import box  # noqa: PLC0415 - optional, and 67 ms
        from rich.console import Console  # noqa: PLC0415
        from rich.table import Table  # noqa: PLC0415
        from rich.text import Text  # noqa: PLC0415
    except ImportError:
        return False
    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, header_style="bold")
    for header in headers:
        table.add_column(header)
    for row in rows:
        table.add_row(*(Text(cell, style=COLOURS.get(cell, "")) for cell in row))
    Console().print(table)
    return True


def span(seconds: float) -> str:
    """Write a time span for a person: `4d 3h`, `12m 5s`, `8s`; none where clocks differ."""
    rest = max(0, int(seconds))
    parts: list[str] = []
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, rest = divmod(rest, size)
        if count or (unit == "s" and not parts):
            parts.append(f"{count}{unit}")
    return " ".join(parts[:2])


def milliseconds(value: float | None) -> str:
    """Write a latency; a dash where nothing was measured."""
    if value is None:
        return "-"
    return f"{value:.0f} ms" if value >= 10 else f"{value:.1f} ms"
