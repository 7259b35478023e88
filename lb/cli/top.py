"""
`lb top`: a terminal version of the dashboard, with keys to manage backends and clients.

`Screen` handles the layout and the keys without any I/O. This module fetches the data and draws it
with curses.
"""

from __future__ import annotations

import curses
import os
from contextlib import suppress
from time import monotonic
from typing import Final

import click

from lb.cli.admin_client import Admin, find_admin
from lb.cli.options import admin_options
from lb.cli.top_view import Act, Line, Screen
from lb.errors import AccordError, UsageError
from lb.support.sanitize import printable

EVERY_SECONDS: Final = 1.0
TICK_MS: Final = 100
ROWS_MAX: Final = 2_000


@click.command()
@admin_options
def top() -> None:
    """Monitor traffic and manage backends in an interactive terminal view.

    \b
    Keys:
      up, down  select a row            d    drain the backend
      enter     show or hide details    e    enable the backend
      /         find a backend          x    disable the backend
      c         switch between clients  + -  raise or lower the weight
                and backends            b    block the client for an hour
      q         quit                    u    unblock the client

    \b
    Examples:
      lb top
      lb top --admin 10.0.0.2:9900
    """
    instance = find_admin()
    if not os.isatty(0) or not os.isatty(1):
        raise UsageError("`lb top` requires a terminal", "in scripts, use `lb status -o json`")
    instance.ask("GET", "/v1/overview", query={"limit": "0"})  # Report errors before curses starts.
    os.environ.setdefault("ESCDELAY", "25")
    for name in ("COLUMNS", "LINES"):  # These would override the real size, even after a resize.
        os.environ.pop(name, None)
    try:
        curses.wrapper(_show, instance, Screen())
    except curses.error as error:
        raise UsageError(f"cannot draw on this terminal: {error}", "check $TERM") from None


def _show(window: curses.window, instance: Admin, screen: Screen) -> None:
    tones = _tones()
    window.timeout(TICK_MS)
    with suppress(curses.error):  # Some terminals cannot hide the cursor.
        curses.curs_set(0)
    next_look = 0.0
    while not screen.done:
        if monotonic() >= next_look:
            _look(instance, screen)
            next_look = monotonic() + EVERY_SECONDS
        _draw(window, screen, tones)
        try:
            key = window.get_wch()
        except curses.error:
            continue  # No key was pressed.
        except KeyboardInterrupt:
            return
        if act := screen.press(_named(key)):
            _do(instance, screen, act)
        next_look = 0.0


def _look(instance: Admin, screen: Screen) -> None:
    query = {"limit": str(ROWS_MAX), "find": screen.find}
    try:
        screen.overview = instance.ask("GET", "/v1/overview", query=query).plain
        if screen.clients is not None:
            screen.clients = instance.get("/v1/clients").plain["clients"]
        if path := screen.asks_for():
            screen.details = instance.get(path, view="cluster").plain
    except AccordError as error:
        screen.note = f"{error.message}; the data shown is out of date"


def _do(instance: Admin, screen: Screen, act: Act) -> None:
    method, path, body, done = act
    try:
        instance.ask(method, path, body)
        screen.note = done
    except AccordError as error:
        screen.note = f"refused: {error.message}"


def _named(key: int | str) -> str:
    names: dict[int | str, str] = {
        curses.KEY_UP: "up",
        curses.KEY_DOWN: "down",
        curses.KEY_BACKSPACE: "back",
        "\x7f": "back",
        "\b": "back",
        "\n": "enter",
        "\r": "enter",
    }
    return names.get(key, key if isinstance(key, str) else "")


def _tones() -> dict[str, int]:
    tones = {"faint": curses.A_DIM, "head": curses.A_BOLD, "odd": curses.A_BOLD}
    if not curses.has_colors() or os.environ.get("NO_COLOR"):
        return tones
    curses.use_default_colors()
    colours = {"good": curses.COLOR_GREEN, "warn": curses.COLOR_YELLOW, "bad": curses.COLOR_RED}
    for number, (tone, colour) in enumerate(colours.items(), start=1):
        curses.init_pair(number, colour, -1)
        tones[tone] = curses.color_pair(number)
    return tones


def _draw(window: curses.window, screen: Screen, tones: dict[str, int]) -> None:
    height, width = window.getmaxyx()
    head, body = list(screen.head(width)), list(screen.lines(width))
    room = max(0, height - len(head) - 2)
    at = next((i for i, line in enumerate(body) if line.row == screen.chosen), 0)
    first = max(0, min(at - room // 2, len(body) - room)) if screen.chosen else 0
    window.erase()
    shown = [*head, Line(""), *body[first : first + room]]
    for row, line in enumerate([*shown[: height - 1], screen.foot()]):
        style = tones.get(line.tone, 0)
        if line.row is not None and line.row == screen.chosen:
            style |= curses.A_REVERSE
        place = height - 1 if row == min(len(shown), height - 1) else row
        # The last cell of the last line cannot be written without scrolling.
        window.addnstr(place, 0, printable(line.text), width - 1, style)
    window.refresh()
