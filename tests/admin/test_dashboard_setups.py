"""The dashboard in a real browser, against real instances with TLS, sessions, ACME and many backends."""

import os
import re
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trustme
from playwright.sync_api import Browser, expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, view_of
from e2e.conftest import config_of
from e2e.tls.test_acme import Web, ordered_before
from harness.daemons.daemon import Backend, Daemon
from harness.waiting import until

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.heavy, pytest.mark.timeout(400)]

TOKEN = "a-token-of-the-tests-0123456789"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def sign_in(view: View) -> None:
    view.tab.get_by_label("Token").fill(TOKEN, timeout=WAIT_TIMEOUT_MS)
    view.click("Sign in")
    view.expect_text("#who", "ops (admin)")


def test_session_over_tls_is_shared_by_tabs_and_expires(
    browser: Browser, stack: ExitStack, tmp_path: Path
) -> None:
    backends = [stack.enter_context(closing(Backend(name))) for name in "ab"]
    pem = tmp_path / "admin.pem"
    pem.touch(0o600)
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(pem)
    tls = f'tls = {{ cert = "{pem}", key = "{pem}" }}\n'
    daemon = Daemon(tmp_path, tls + config_of(backends), workers=1, token=TOKEN)
    stack.callback(daemon.end)
    daemon.launch()
    until(lambda: daemon.ask().status == 200 and is_listening(daemon.admin_port))
    view = stack.enter_context(view_of(browser, f"https://127.0.0.1:{daemon.admin_port}/"))
    view.open("upstreams")
    sign_in(view)
    view.click(f"Drain {backends[0].address}")
    view.expect_text("#events", "now has state draining")
    assert [each["secure"] for each in view.tab.context.cookies()] == [True]

    second = View(view.tab.context.new_page(), view.home)
    second.open()
    expect(second.tab.get_by_role("button", name="Sign out")).to_be_visible(timeout=WAIT_TIMEOUT_MS)
    second.tab.close()

    view.click(f"Edit {backends[1].address}")
    os.kill(daemon.controller(), signal.SIGKILL)  # The next controller knows no session.
    view.expect_text("#session-trouble", "the instance has restarted")
    expect(view.tab.locator("dialog")).to_have_count(0)
    expect(view.tab.locator("#panels")).to_be_hidden()
    sign_in(view)
    view.expect_text(view.row(backends[0].address), "drained")
    view.click("Sign out")
    view.expect_text("#state", "signed out")


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_rollout_is_refused_confirmed_and_rolled_back(
    browser: Browser, stack: ExitStack, tmp_path: Path
) -> None:
    def roll_out(line: str) -> None:
        view.click("Roll out a config")
        view.tab.get_by_role("textbox", name="Config").fill(config.format(port=daemon.port) + line)
        view.click("Roll out")

    config = '[listener.web]\naddress = "127.0.0.1:{port}"\n[site.shop]\nhost = "*"\ntls = false\n'
    daemon = Daemon(tmp_path, config + "respond.status = 200\n", workers=1)
    stack.callback(daemon.end)
    daemon.start()
    view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))
    view.open("changes")
    view.expect_text("#rollouts", "No rollouts")
    view.expect_text("#state", "ready")
    # As on a busy machine, no response arrives within the usual ten seconds.
    view.tab.evaluate(
        "{ const real = AbortSignal.timeout; AbortSignal.timeout = ms => real(ms > 1e4 ? ms : 0) }"
    )
    roll_out("respond.status = 204\nplugnis = []\n")
    view.expect_text("dialog .trouble", "plugnis")

    view.tab.reload()
    roll_out("respond.status = 204\n")
    view.expect_text("#rollouts", "unless confirmed")
    until(lambda: daemon.ask().status == 204)
    view.click("Confirm")
    view.click("Confirm rollout")
    expect(view.tab.locator("#rollouts")).not_to_contain_text("unless confirmed", timeout=WAIT_TIMEOUT_MS)
    view.click("Roll back")
    view.click("Roll back config")
    until(lambda: daemon.ask().status == 200)


@pytest.mark.needs("pebble")
def test_states_of_acme_certificates(browser: Browser, stack: ExitStack, tmp_path: Path) -> None:
    web = Web(tmp_path, customers_only=False)
    stack.enter_context(web.dns)
    stack.enter_context(web.authority.running())
    web.lead("good.example")
    names = ["good.example", "lost.example", "old.example"]
    config = web.config(names, stack.enter_context(closing(Backend("a")))).replace("HERE", "127.0.0.1")
    daemon = Daemon(tmp_path / "a", config, workers=1)
    stack.callback(daemon.end)
    ordered_before(web.authority, daemon, "old.example", left=3)
    daemon.start()
    view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))

    view.open("sites")

    good, lost, old = (view.tab.locator(f"#certificates tr:has(strong:text-is('{name}'))") for name in names)
    view.expect_text(good.locator(".word.good"), "expires in")
    view.expect_text(good, "ACME")
    for failing in (lost, old):
        view.expect_text(failing.locator('[data-title="Last error"]'), re.compile("resolve|DNS"))
    view.expect_text(old.locator(".word.warn"), "expires in 2 days")
    expect(lost.locator(".word")).not_to_contain_text("expires")
    view.tab.screenshot(path=tmp_path / "certificates.png")
    assert view.errors == []


def test_one_of_5000_backends_is_found_and_drained(
    browser: Browser, stack: ExitStack, tmp_path: Path
) -> None:
    backend = stack.enter_context(closing(Backend("a")))
    names = [f"b{each:04}" for each in range(5000)]
    listed = ", ".join(f'{{ name = "{each}", address = "{backend.address}" }}' for each in names)
    config = f'[listener.web]\naddress = "127.0.0.1:{{port}}"\n[upstream.app]\nbackends = [{listed}]\n'
    daemon = Daemon(tmp_path, config, workers=1)
    stack.callback(daemon.end)
    daemon.start()
    view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))
    view.open("upstreams")
    view.expect_text("#more-text", "Showing 400 of 5,000 backends")

    view.tab.get_by_label("Find a backend").fill(names[-1])
    view.click(f"Drain {names[-1]}")

    view.expect_text("#upstream-panels", "4999 of 5000 usable")
    view.tab.get_by_label("Find a backend").fill("")
    view.expect_text("#more-text", "Showing 400 of 5,000 backends")
    view.expect_text("#upstream-panels tbody tr >> nth=0", names[-1])
    assert view.errors == []
