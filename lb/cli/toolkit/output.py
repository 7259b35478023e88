"""CLI output: data goes to stdout and messages to stderr, with colour only on a terminal."""

import os
import re
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any

import click

from lb.cli.toolkit.options import get_option
from lb.errors import AccordError, OperatorError, UsageError, format_cli_error
from lb.support.sanitize import sanitize, to_safe_json

# Delimits coloured spans. It is random, so that other text cannot forge it.
_COLOUR_MARKER = os.urandom(8).hex()
_COLOURED_SPAN = re.compile(f"{_COLOUR_MARKER}([a-z]+):(.*?){_COLOUR_MARKER}")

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
    "valid": "green",
    "expiring": "yellow",
    "expired": "red",
    "ok": "green",
    "forming": "yellow",
    "no-quorum": "red",
    "removed": "red",
    "damaged": "red",
    "halted": "red",
}


def print_result(data: Any, *messages: str | Callable[[], None], status: int = 0) -> None:
    """
    Print a command's result, as JSON with `-o json` and otherwise as text.

    Args:
        data: The data for JSON output.
        messages: The text output: messages for stderr, or functions that print.
        status: If nonzero, exit with this status afterwards.
    """
    if wants_json():
        print_json(data)
    for message in () if wants_json() else messages:
        if isinstance(message, str):
            echo_err(message)
        else:
            message()
    if status:
        click.get_current_context().exit(status)


def wants_json() -> bool:
    """Return whether `-o json` was given."""
    return bool(get_option("output") == "json")


def confirm(prompt: str, yes: bool) -> None:
    """Print `prompt` and ask for confirmation, unless `yes` is set. Raise if it is not given."""
    if yes:
        return
    echo_err(prompt)
    if not sys.stdin.isatty():
        raise UsageError(
            "cannot ask for confirmation: standard input is not a terminal", "add --yes to confirm"
        )
    if not click.confirm("Continue?", err=True):
        raise OperatorError("cancelled; nothing was changed")


def format_utc(at: float) -> str:
    """Format a Unix time in UTC, as in the logs and the dashboard."""
    return datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def echo(line: str, *, err: bool = False) -> None:
    """Print one line with control characters escaped. Only `colourize_state` spans are coloured."""
    _echo_styled(sanitize(line), err)


def echo_text(text: str, *, err: bool = False) -> None:
    """Print multi-line text like `echo`, but preserve newlines and tabs."""
    for line in text.removesuffix("\n").split("\n"):
        _echo_styled("\t".join(map(sanitize, line.split("\t"))), err)


def _echo_styled(line: str, err: bool) -> None:
    styled = _COLOURED_SPAN.sub(lambda found: click.style(found[2], fg=found[1]), line)
    click.echo(styled, err=err)


def print_json(data: Any) -> None:
    """Print one JSON value."""
    click.echo(to_safe_json(data, indent=2))


def echo_err(line: str) -> None:
    """Print a message for the user to stderr."""
    echo(line, err=True)


def show_progress(line: str) -> None:
    """Replace the terminal's current line on stderr, without ending it."""
    click.echo(f"\r\x1b[K{sanitize(line)}", err=True, nl=False)


def print_error(error: AccordError) -> None:
    """Print an error and its hint to stderr."""
    echo_text(format_cli_error(error), err=True)


def colourize_state(word: str, text: str | None = None) -> str:
    """
    Mark `text` (by default, `word`) with the colour of the state `word`, for `echo` to render.
    """
    shown = word if text is None else text
    if word not in COLOURS or not can_use_colour():
        return shown
    return f"{_COLOUR_MARKER}{COLOURS[word]}:{shown}{_COLOUR_MARKER}"


def can_use_colour() -> bool:
    """Return whether stdout is a terminal and NO_COLOR is not set."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR")


def print_table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print an aligned table."""
    rows = [[sanitize(cell) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(headers, *rows, strict=True)]
    for row in (headers, *rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        cells = [colourize_state(cell.strip(), cell) for cell in cells]
        echo("  ".join(cells).rstrip())


def format_count(number: int, noun: str) -> str:
    """Return text such as "1 route" or "2 routes". The noun's plural must be regular."""
    return f"{number} {noun}{'s' * (number != 1)}"
