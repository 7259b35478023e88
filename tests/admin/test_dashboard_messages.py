"""The dashboard says only what is true about blocks, deploys, sessions and figures, on a real cluster."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Locator, expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, view_of
from harness.daemons.cluster import Cluster, running
from harness.daemons.daemon import Backend, Daemon, under_load
from harness.daemons.programs import lb
from harness.waiting import until

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.heavy, pytest.mark.timeout(400)]

PATIENCE_S = WAIT_TIMEOUT_MS / 1000
TOKEN = "a-token-of-the-tests-0123456789"
CONFIG = """
[listener.web]
address = ["127.0.0.1:{port}", "[::1]:{port}"]
trusted_proxies = "127.0.0.1"

[site.app]
host = "*"
tls = false
backends = "BACKEND"
health = { path = "/healthz", interval = "500ms", timeout = "10s" }
"""


@pytest.fixture(scope="module")
def backend() -> Iterator[Backend]:
    with closing(Backend("old")) as made:
        yield made


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, backend: Backend) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("cluster"), CONFIG.replace("BACKEND", backend.address), "ab")
    with running(made):
        yield made


@pytest.fixture
def here(cluster: Cluster) -> Daemon:
    return cluster["a"]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture
def view(browser: Browser, here: Daemon) -> Iterator[View]:
    with view_of(browser, f"http://127.0.0.1:{here.admin_port}/") as opened:
        yield opened
        assert [each for each in opened.errors if "Failed to load resource" not in each] == []


def type_block(view: View, typed: str) -> None:
    view.click("Block an address")
    view.tab.get_by_role("textbox", name="Address or network").fill(typed)
    view.click("Block", view.tab.get_by_role("dialog"))


def client_row(view: View, client: str) -> Locator:
    return view.tab.locator(f"#clients tr:has(td.name:text-is('{client}'))")


def test_unblocked_address_is_still_blocked_as_part_of_its_network(view: View) -> None:
    view.open("clients")
    for typed in ("198.51.100.7", "198.51.100.0/24"):
        type_block(view, typed)
        view.expect_text("#notes", f"{typed} is blocked")

    view.click("Unblock 198.51.100.7")

    view.expect_text("#notes", "still blocked as part of 198.51.100.0/24")
    expect(view.tab.locator("#notes")).not_to_contain_text("is unblocked")


def test_network_with_host_bits_is_refused(view: View, here: Daemon) -> None:
    view.open("clients")

    type_block(view, "127.0.0.7/3")

    view.expect_text("dialog .trouble", re.compile(r"127\.0\.0\.7/32 .* or 96\.0\.0\.0/3 "))
    assert here.ask().status == 200


@pytest.mark.parametrize(
    ("peer", "forwarded", "client"),
    [
        ("::1", "192.0.2.1", "::/64"),  # This peer is no trusted proxy.
        ("127.0.0.1", "203.0.113.9", "203.0.113.9"),
        ("127.0.0.1", "2001:db8:7::5", "2001:db8:7::/64"),
    ],
)
def test_client_is_listed_blocked_and_unblocked(
    view: View, here: Daemon, peer: str, forwarded: str, client: str
) -> None:
    def visit() -> int:
        return here.ask(host=peer, fields={"X-Forwarded-For": forwarded}).status

    view.open("clients")
    until(lambda: visit() == 200 and client_row(view, client).count(), "its row", PATIENCE_S)

    view.click(f"Block {client}")
    view.click("Block", view.tab.get_by_role("dialog"))

    view.expect_text(client_row(view, client).locator("[data-title=Blocked]"), re.compile("^until "))
    assert visit() == 403
    assert here.ask().status == here.ask(fields={"X-Forwarded-For": "2001:db8:8::5"}).status == 200
    view.click(f"Unblock {client}")
    view.expect_text("#notes", f"{client} is unblocked")
    assert visit() == 200


def test_error_for_an_invalid_backend_name_is_about_the_name(view: View, here: Daemon) -> None:
    view.open("upstreams/app")
    view.click("Add backend")
    view.tab.get_by_role("textbox", name="Address").fill("127.0.0.1:1")
    for name in ("my new box", "web:80", "a/b", "b\u00fcro", "x" * 64, "..", "{box}"):
        view.tab.get_by_label("Name", exact=True).fill(name)
        view.click("Add")
        view.expect_text("dialog .trouble", re.compile(f'"{re.escape(name[:9])}.*" is not a valid name'))
    assert "not a valid name" in lb(here, "backend", "add", "app", "127.0.0.1:1", "--name", "my new box").err


def test_frozen_instance_has_no_figures(view: View, cluster: Cluster) -> None:
    tiles = view.tab.locator("#tiles li:not(:last-child) .value")
    view.open()
    view.tab.select_option("#instance", "b", timeout=WAIT_TIMEOUT_MS)
    view.expect_text("#coverage", "Traffic is from b")
    cluster["b"].send_all(signal.SIGSTOP)
    try:
        view.expect_text("#coverage", "there was no response: b")
        expect(tiles).to_have_text([re.compile(r"^\D+$")] * 5)
        for name in ("overview", "sites", "traffic", "upstreams"):
            view.open(name)
            cells = view.tab.locator(f'#view-{name} td:is([data-title$="/s"], [data-title=Errors])')
            expect(cells.first).to_be_visible(timeout=WAIT_TIMEOUT_MS)
            expect(cells.filter(has_text=re.compile(r"\d"))).to_have_count(0, timeout=WAIT_TIMEOUT_MS)
        assert re.search(r"healthy +- +- +- ", lb(cluster["a"], "backend", "list", "--instance", "b").out)
    finally:
        cluster["b"].send_all(signal.SIGCONT)
    view.open()
    view.expect_text(tiles.nth(1), "%")
    until(lambda: cluster["a"].status()["quorum"])


def test_deploy_marks_its_backends_and_keeps_the_figures_of_both_versions(
    browser: Browser, backend: Backend, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        new = stack.enter_context(closing(Backend("new")))
        daemon = Daemon(tmp_path, CONFIG.replace("BACKEND", backend.address), workers=1)
        stack.callback(daemon.end)
        daemon.start()
        view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))
        stack.enter_context(under_load(daemon.port, clients=1, pause_s=0.02))
        view.open("upstreams/app")
        view.expect_text("#upstream-panels", backend.address)
        body = {"addresses": [new.address], "steps": [50], "step_time": "4s", "by": "request"}

        assert daemon.admin("/v1/deploys/app", "POST", body=body).status < 300

        assert re.search("old version.*new version", lb(daemon, "backend", "list").out, re.DOTALL)
        view.expect_text(view.row(backend.address), "old version")
        view.expect_text(view.row(new.address), "new version")
        until(lambda: daemon.admin("/v1/deploys/app").json()["stage"] == "succeeded", "its end", PATIENCE_S)
        expect(view.row(new.address)).not_to_contain_text("version", timeout=WAIT_TIMEOUT_MS)
        view.open()
        view.expect_text('#deploys [data-title="Old version"]', re.compile("0 of .* in the 50 % step"))
        view.expect_text('#deploys [data-title="New version"]', re.compile("0 of .* in the 100 % step"))


def test_page_says_why_it_is_read_only_and_why_it_is_signed_out(browser: Browser, tmp_path: Path) -> None:
    tokens = f'tokens = [{{ name = "eyes", token = "{TOKEN}", role = "read" }}]\n'
    daemon = Daemon(tmp_path, tokens + '[listener.web]\naddress = "127.0.0.1:{port}"\n', workers=1)
    daemon.token = TOKEN
    with ExitStack() as stack:
        stack.callback(daemon.end)
        daemon.start()
        view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))
        view.open()
        view.tab.get_by_label("Token", exact=True).fill(TOKEN, timeout=WAIT_TIMEOUT_MS)
        expect(view.tab.locator("#session-trouble")).to_be_empty()
        view.click("Sign in")
        view.expect_text("#read-only:visible", "cannot change anything here, because your token has the role")

        os.kill(daemon.controller(), signal.SIGKILL)

        view.expect_text("#session-trouble", "You are signed out: the instance has restarted")
        view.tab.reload()
        view.expect_text("#session-trouble", "You are signed out: the instance has restarted")
