"""The screen and key bindings of `lb top`, and one full run in a terminal."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from admin import dashboard_fixture
from harness.daemons.daemon import until
from harness.fake_admin import FakeAdmin, fake_admin
from lb.admin import api_types as api
from lb.cli.observe.top_view import CLIENT_KEY_HELP, KEY_HELP, TopViewState

SHOP_1 = "/v1/upstreams/shop/backends/shop-1"
SHOP_2 = "/v1/upstreams/shop/backends/shop-2"


@pytest.fixture
def screen() -> TopViewState:
    return TopViewState(overview=cast("api.Overview", dashboard_fixture.overview()))


def test_screen_lists_all_backends_and_why_one_is_unavailable(screen: TopViewState) -> None:
    head = " ".join(line.text for line in screen.header_lines(200))
    lines = {line.row: line for line in screen.body_lines(120) if line.row}

    assert "lb-1  ready  leader lb-2" in head
    assert "1062.9 requests/s (870.2 over HTTP/2, 106.3 over HTTP/3), 20% from the cache" in head
    assert "193.8 requests/s over HTTP/2" in " ".join(line.text for line in screen.body_lines(120))
    assert len(lines) == 9
    assert lines["api", "10.0.1.22:9000"].text.endswith("connection refused")
    assert lines["api", "10.0.1.22:9000"].style == "bad"
    assert lines["shop", "shop-4"].style == "warn"


def test_screen_flags_a_failing_backend_that_is_still_in_use(screen: TopViewState) -> None:
    assert screen.overview
    screen.overview["upstreams"][0]["backends"][0]["reason"] = "7 of its last 9 requests failed"

    [line] = [each for each in screen.body_lines(120) if each.row == ("shop", "shop-1")]

    assert line.text.endswith("7 of its last 9 requests failed")
    assert line.style == "warn"


def test_screen_names_the_standby_that_serves(screen: TopViewState) -> None:
    assert screen.overview
    standby: api.Standby = {"upstream": "spare", "backups": False, "pool": "upstream spare", "reason": ""}
    screen.overview["upstreams"][0]["served_by"] = standby

    [line] = [each.text for each in screen.body_lines(120) if "served by" in each.text]

    assert line.startswith("shop  ")
    assert line.endswith(", served by upstream spare")


def test_i_selects_each_instance_in_turn(screen: TopViewState) -> None:
    selected = []
    for _ in range(4):
        screen.handle_key("i")
        selected.append(screen.member)

    assert selected == ["lb-1", "lb-2", "lb-3", "*"]


def test_header_reports_a_lost_quorum_once(screen: TopViewState) -> None:
    assert screen.overview
    screen.overview["cluster"]["quorum"] = False
    screen.overview["problems"] = dashboard_fixture.problems(("no-quorum", "lb-1", "not part of a quorum"))

    assert sum("quorum" in line.text for line in screen.header_lines(200)) == 1


def test_header_names_a_missing_member_and_a_slowdown(screen: TopViewState) -> None:
    assert screen.overview
    screen.overview["coverage"] |= {"instances": ["lb-1", "lb-2"], "unresponsive": {"lb-3": "not responding"}}
    slow = "instance-slow", "cluster", "instance lb-2 is slow"
    screen.overview["problems"] = dashboard_fixture.problems(traffic=[slow])

    assert [line.text for line in screen.header_lines(200)][2:5] == [
        "traffic of the last 34 s on 2 of 3 instances (i: next instance)",
        "the traffic of lb-3 is not included: not responding",
        "instance lb-2 is slow",
    ]


def test_instance_that_does_not_respond_has_no_figures(screen: TopViewState) -> None:
    assert screen.overview
    screen.overview["coverage"] |= {"instances": [], "unresponsive": {"lb-3": "not responding"}}

    [row] = [each.text for each in screen.body_lines(120) if each.row == ("shop", "shop-1")]

    assert list(screen.header_lines(200))[1].text == "no traffic figures"
    assert row.split()[4:7] == ["-", "-", "-"]


def test_a_long_name_is_read_whole_where_it_fits(screen: TopViewState) -> None:
    """Other columns shrink first. If that is not enough, both ends of the name are kept."""
    key = "ip-10-77-0-1.eu-central-1.compute.internal:8080"
    assert screen.overview
    screen.overview["upstreams"][0]["backends"][0]["key"] = key

    def shown(width: int) -> tuple[str, str]:
        titles, *_ = lines = list(screen.body_lines(width))
        [line] = [each for each in lines if each.row == ("shop", key)]
        return titles.text, line.text

    assert "WEIGHT" in shown(200)[0]
    assert "WEIGHT" not in shown(115)[0]
    assert shown(80)[0].split()[-2:] == ["P50", "P99"], "latency stays on a standard terminal"
    for width in (115, 200):
        assert shown(width)[1].startswith(f"  {key} ")
    titles, line = shown(92)
    assert "REQ/S" in titles
    assert line.startswith("  ip-10-77-0-1.~")
    assert "ernal:8080 " in line


def test_enter_opens_a_row(screen: TopViewState) -> None:
    assert screen.handle_key("enter") is None
    assert "select a row" in screen.footer_line().text
    for key in ("down", "down", "down", "down", "enter"):
        screen.handle_key(key)
    assert screen.pending_details_api_path() == "/v1/upstreams/shop/backends/shop-4"
    screen.details = cast("api.Backend", dashboard_fixture.DETAILS | {"state": "draining"})

    lines = {line.text[:14].strip(): line.text[14:].strip() for line in screen.body_lines(300)}

    assert lines["backend"] == "shop-4"
    assert "twice the cores" in lines["state"]
    assert lines["last check"].endswith(" UTC")
    assert lines["seen by lb-2"] == "healthy, 4 in flight"
    assert screen.pending_details_api_path() == "", "it is known"
    assert screen.handle_key("e") == (
        "PATCH",
        "/v1/upstreams/shop/backends/shop-4",
        {"state": "active"},
        "shop-4 is active",
    )
    screen.handle_key("up")
    assert any("shop-3" in line.text for line in screen.body_lines(300)), "the next one is open"
    screen.handle_key("enter")
    assert len([line for line in screen.body_lines(120) if line.row]) == 9


def test_keys_select_rows_and_trigger_actions(screen: TopViewState) -> None:
    assert screen.handle_key("d") is None
    assert "select a backend" in screen.footer_line().text
    for key in ("down", "down", "down", "up"):
        assert screen.handle_key(key) is None
    assert screen.selected == ("shop", "shop-2")
    assert screen.handle_key("+") == ("PATCH", SHOP_2, {"weight": 2}, "shop-2 has weight 2")
    assert screen.handle_key("d") == ("PATCH", SHOP_2, {"state": "draining"}, "shop-2 is draining")
    assert screen.handle_key("?") is None
    for key in "/api":
        assert screen.handle_key(key) is None
    assert (screen.search, screen.footer_line().text) == ("api", "find: api_")
    screen.handle_key("enter")
    screen.handle_key("q")
    assert screen.done


def test_flooding_client_is_found_and_blocked(screen: TopViewState) -> None:
    assert screen.overview
    screen.overview["problems"] = dashboard_fixture.problems(("accept-paused", "lb-1", "NEW CLIENTS WAIT"))
    assert "NEW CLIENTS WAIT" in [line.text for line in screen.header_lines(200)]
    screen.handle_key("c")
    screen.clients = dashboard_fixture.ANSWERS["/v1/clients"]["clients"]
    assert any("9800" in line.text for line in screen.body_lines(120))
    assert screen.handle_key("b") is None, "no row is selected yet"

    screen.handle_key("down")

    block = "/v1/clients/203.0.113.7/block"
    assert (screen.handle_key("b") or ())[:3] == ("PUT", block, None)
    assert (screen.handle_key("u") or ())[:3] == ("DELETE", block, None)
    screen.handle_key("enter")
    assert [line.text for line in screen.body_lines(80)][-1].split() == ["blocked", "no"]
    screen.handle_key("c")
    assert screen.clients is None


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[list[str]]:
    words = ["tmux", "-f", os.devnull, "-S", str(tmp_path / "tmux")]
    yield words
    subprocess.run([*words, "kill-server"], check=False, capture_output=True)


@pytest.mark.needs("tmux")
def test_it_works_in_a_terminal(terminal: list[str]) -> None:
    with fake_admin() as fake:
        fake.respond("GET /v1/overview", dashboard_fixture.overview())
        fake.refuses("PATCH /v1/upstreams/shop/backends/shop-1", 409, "would-empty", "it is the last")
        command = [sys.executable, "-m", "lb.cli", "top", "--admin", fake.address]
        subprocess.run([*terminal, "new-session", "-d", "-x", "120", "-y", "30", *command], check=True)

        shows(terminal, "connection refused")
        type_in(terminal, "Down", "d")
        shows(terminal, "refused: it is the last")
        fake.respond(f"PATCH {SHOP_1}", {"revision": 32, "routed": True})
        type_in(terminal, "d")
        shows(terminal, "shop-1 is draining")
        assert fake.last("PATCH").plain == {"state": "draining"}
        type_in(terminal, "q")
        ends(terminal)


def type_in(terminal: list[str], *keys: str) -> None:
    subprocess.run([*terminal, "send-keys", *keys], check=True)


def shows(terminal: list[str], text: str) -> None:
    """Wait until the screen shows the text."""

    def screen() -> str:
        capture = [*terminal, "capture-pane", "-p"]
        return subprocess.run(capture, capture_output=True, text=True, check=False).stdout

    until(lambda: text in screen(), lambda: f"{text} on the screen:\n{screen()}")


def ends(terminal: list[str]) -> None:
    """Wait until the command and its session have exited."""
    has = [*terminal, "has-session"]
    until(lambda: subprocess.run(has, check=False, capture_output=True).returncode, "its end")


def test_it_needs_a_terminal(fake: FakeAdmin) -> None:
    command = [sys.executable, "-m", "lb.cli", "top", "--admin", fake.address]
    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert "`lb top` requires a terminal" in done.stderr


@pytest.fixture
def fake() -> Iterator[FakeAdmin]:
    with fake_admin() as made:
        yield made


def test_key_help_fits_80_columns() -> None:
    # The last column of the screen is not drawn.
    assert len(KEY_HELP) < 80
    assert len(CLIENT_KEY_HELP) < 80
