"""
`lb top`: a terminal version of the dashboard, with keys to manage backends and clients.

`TopViewState` handles the layout and the keys without any I/O. This module fetches the data and draws it
with curses.
"""

import curses
import os
from contextlib import suppress
from time import monotonic
from typing import Final

import click

from lb.admin import api_types as api
from lb.cli.observe.top_view import ApiAction, Line, TopViewState
from lb.cli.toolkit.admin_client import AdminClient, UnknownOutcomeError, resolve_admin_client
from lb.cli.toolkit.options import ALL_INSTANCES, admin_options, instance_option
from lb.errors import AccordError, UsageError
from lb.support.sanitize import sanitize

REFRESH_INTERVAL_S: Final = 1.0
TICK_MS: Final = 100
ROWS_MAX: Final = 2_000


@click.command()
@admin_options
@instance_option
def top(member: str | None) -> None:
    """Monitor traffic and manage backends in an interactive terminal view.

    Traffic is summed over all cluster members, unless you select a member with --instance or the i key.

    \b
    Keys:
      up, down  select a row            d    drain the backend
      enter     show or hide details    e    enable the backend
      /         find a backend          + -  raise or lower the weight
      c         switch between clients  b    block the client for an hour
                and backends            u    unblock the client
      i         show the next instance
      q         quit

    \b
    Examples:
      lb top
      lb top --instance lb-2
      lb top --admin 10.0.0.2:9900
    """
    instance = resolve_admin_client()
    if not os.isatty(0) or not os.isatty(1):
        raise UsageError("`lb top` requires a terminal", "in scripts, use `lb status -o json`")
    # Report errors before curses starts.
    instance.get(api.Overview, "/v1/overview", limit="0", instance=member)
    os.environ.setdefault("ESCDELAY", "25")
    for name in ("COLUMNS", "LINES"):  # These would override the real size, even after a resize.
        os.environ.pop(name, None)
    try:
        curses.wrapper(_main_loop, instance, TopViewState(member=member or ALL_INSTANCES))
    except curses.error as error:
        raise UsageError(f"cannot draw on this terminal: {error}", "check $TERM") from None


def _main_loop(window: curses.window, instance: AdminClient, screen: TopViewState) -> None:
    styles = _init_styles()
    window.timeout(TICK_MS)
    with suppress(curses.error):  # Some terminals cannot hide the cursor.
        curses.curs_set(0)
    next_refresh = 0.0
    while not screen.done:
        if monotonic() >= next_refresh:
            _refresh_data(instance, screen)
            next_refresh = monotonic() + REFRESH_INTERVAL_S
        _draw(window, screen, styles)
        try:
            key = window.get_wch()
        except curses.error:
            continue  # No key was pressed.
        except KeyboardInterrupt:
            return
        if action := screen.handle_key(_key_name(key)):
            _send_admin_action(instance, screen, action)
        next_refresh = 0.0


def _refresh_data(instance: AdminClient, screen: TopViewState) -> None:
    try:
        screen.overview = instance.get(
            api.Overview, "/v1/overview", limit=ROWS_MAX, find=screen.search, instance=screen.member
        )
        if screen.clients is not None:
            screen.clients = instance.get(api.Clients, "/v1/clients")["clients"]
        if path := screen.pending_details_api_path():
            screen.details = instance.get(api.Backend, path, view="cluster")
    except AccordError as error:
        screen.message = f"{error.message}; the data shown is out of date"


def _send_admin_action(instance: AdminClient, screen: TopViewState, action: ApiAction) -> None:
    method, path, body, message = action
    try:
        response = instance.write(api.WriteResult, method, path, body, notify=lambda _: None)
        screen.message = "; ".join(response.data.get("warnings", ())) or message
    except UnknownOutcomeError as error:
        screen.message = error.message
    except AccordError as error:
        screen.message = f"refused: {error.message}"


def _key_name(key: int | str) -> str:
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


def _init_styles() -> dict[str, int]:
    styles = {"faint": curses.A_DIM, "head": curses.A_BOLD, "odd": curses.A_BOLD}
    if not curses.has_colors() or os.environ.get("NO_COLOR"):
        return styles
    curses.use_default_colors()
    colours = {"good": curses.COLOR_GREEN, "warn": curses.COLOR_YELLOW, "bad": curses.COLOR_RED}
    for pair, (name, colour) in enumerate(colours.items(), start=1):
        curses.init_pair(pair, colour, -1)
        styles[name] = curses.color_pair(pair)
    return styles


def _draw(window: curses.window, screen: TopViewState, styles: dict[str, int]) -> None:
    height, width = window.getmaxyx()
    head, body = list(screen.header_lines(width)), list(screen.body_lines(width))
    body_height = max(0, height - len(head) - 2)
    selected = next((i for i, line in enumerate(body) if line.row == screen.selected), 0)
    first = max(0, min(selected - body_height // 2, len(body) - body_height)) if screen.selected else 0
    window.erase()
    shown = [*head, Line(""), *body[first : first + body_height]]
    for row, line in enumerate([*shown[: height - 1], screen.footer_line()]):
        style = styles.get(line.style, 0)
        if line.row is not None and line.row == screen.selected:
            style |= curses.A_REVERSE
        y = height - 1 if row == min(len(shown), height - 1) else row
        # The last cell of the last line cannot be written without scrolling.
        window.addnstr(y, 0, sanitize(line.text), width - 1, style)
    window.refresh()
