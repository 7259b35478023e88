"""The dashboard in a real browser against a real instance."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, view_of
from e2e.conftest import config_of
from harness.daemons.daemon import Backend, Daemon, under_load, until
from harness.daemons.programs import lb

HEALTH = 'health = { path = "/healthz", interval = "100ms", timeout = "1s", rise = 1, fall = 1 }'

pytestmark = pytest.mark.needs("chromium")


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture(scope="module")
def backends() -> Iterator[list[Backend]]:
    with contextlib.ExitStack() as stack:
        made = [Backend(name) for name in "abc"]
        for each in made:
            stack.callback(each.close)
        yield made


@pytest.fixture(scope="module")
def daemon(tmp_path_factory: pytest.TempPathFactory, backends: list[Backend]) -> Iterator[Daemon]:
    made = Daemon(tmp_path_factory.mktemp("one"), config_of(backends[:2], HEALTH))
    try:
        yield made.start()
    finally:
        made.end()


@pytest.fixture
def view(browser: Browser, daemon: Daemon) -> Iterator[View]:
    with view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/") as opened:
        yield opened
        assert opened.errors == []
        assert opened.abroad == []


@pytest.mark.heavy
def test_dashboard_shows_live_changes(view: View, daemon: Daemon, backends: list[Backend]) -> None:
    second = backends[1]
    view.open()
    view.expect_text("#tiles", "2 of 2")
    view.expect_text("#state", "ready")

    second.healthy = False
    view.expect_text("#tiles", "1 of 2")
    view.tab.get_by_role("link", name="Upstreams").click()
    view.expect_text(view.row(second.address), "unhealthy")
    view.expect_text(view.row(second.address), "status 503")
    second.healthy = True
    view.expect_text(".badge:not(.alarm)", "2 of 2 usable")
    for _ in range(8):
        assert daemon.ask().status == 200
    for backend in backends[:2]:
        requests = view.row(backend.address).locator("[data-title=Requests]")
        expect(requests).not_to_have_text("0", timeout=WAIT_TIMEOUT_MS)
    good = daemon.config
    daemon.write("nonsense")
    daemon.admin("/v1/config/reload", "POST")
    daemon.write(good)
    view.tab.get_by_role("link", name="Instance").click()
    view.expect_text("#config-error", "lb.toml:")
    daemon.admin("/v1/config/reload", "POST")
    expect(view.tab.locator("#config-error")).to_be_hidden(timeout=WAIT_TIMEOUT_MS)


def test_dashboard_shows_a_backend_list_that_is_not_applied(
    view: View, daemon: Daemon, backends: list[Backend]
) -> None:
    good = daemon.config
    daemon.write(config_of([], HEALTH))
    daemon.admin("/v1/config/reload", "POST")
    daemon.write(good)
    view.open()

    view.expect_text("#alarms", "is not applied")
    view.tab.get_by_role("link", name="Instance", exact=True).click()
    view.expect_text("#config-error", f"only in the cluster's list: {backends[0].address}")
    daemon.admin("/v1/config/reload", "POST")
    expect(view.tab.locator("#config-error")).to_be_hidden(timeout=WAIT_TIMEOUT_MS)


def test_backends_can_be_changed_from_their_rows(view: View, backends: list[Backend]) -> None:
    first, second, third = (backend.address for backend in backends)
    view.open("upstreams/app")

    view.click(f"Drain {second}")
    view.expect_text(view.row(second), "drained")
    view.expect_text("#notes", f"{second} is draining")
    view.click("Undo")
    view.expect_text(view.row(second), "active")

    view.click(f"Edit {first}")
    view.tab.get_by_label("Weight").fill("7")
    view.tab.get_by_role("dialog").get_by_label("Duration").select_option("30m")
    view.tab.get_by_label("Note").fill("it is new")
    view.click("Save")
    expect(view.row(first).locator("[data-title=Weight]")).to_have_text("7", timeout=WAIT_TIMEOUT_MS)
    view.expect_text(view.row(first), "until ")
    view.click(f"Edit {first}")
    view.expect_text("dialog", "it is new")
    view.click("Cancel")

    view.click("Add backend")
    view.tab.get_by_role("textbox", name="Address").fill(third)
    view.click("Add")
    view.expect_text(view.row(third), "active")
    view.click(f"Edit {third}")
    view.click("Remove this backend")
    remove = view.tab.get_by_role("button", name="Remove", exact=True)
    expect(remove).to_be_disabled()
    view.tab.get_by_label(f"Type {third} to confirm").fill(third)
    remove.click()
    expect(view.row(third)).to_have_count(0, timeout=WAIT_TIMEOUT_MS)


def test_rejected_action_is_shown_and_can_be_forced(
    browser: Browser, daemon: Daemon, backends: list[Backend]
) -> None:
    first, second = (backend.address for backend in backends[:2])
    with view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/", 390, "dark") as view:
        view.open("upstreams")
        view.click(f"Drain {second}")
        view.expect_text(view.row(second), "drained")
        view.click(f"Drain {first}")
        view.expect_text("dialog", "App would be left without an active backend")
        view.click("Cancel")
        view.expect_text(view.row(first), "active")
        assert view.fits_the_screen()

        view.click(f"Edit {first}")
        view.tab.get_by_role("dialog").get_by_label("State").select_option("draining")
        view.click("Save")
        view.expect_text("dialog .trouble", "would be left without an active backend")
        view.click("Apply anyway")
        view.expect_text(view.row(first), "drained")
        for address in (first, second):
            view.click(f"Enable {address}")
            view.expect_text(view.row(address), "active")

        assert all("409" in error for error in view.errors)


def test_host_names_are_searched_and_added(browser: Browser, tmp_path: Path) -> None:
    site = '[site.shop]\nruntime_hosts.allow = "*.example.org"\ntls = false\nrespond.status = 204\n'
    config = '[listener.web]\naddress = "127.0.0.1:{port}"\n' + site
    daemon = Daemon(tmp_path, config, workers=1)
    with contextlib.ExitStack() as stack:
        stack.callback(daemon.end)
        daemon.start()
        names = [f"n{number:03}.example.org" for number in range(150)]
        daemon.admin("/v1/sites/shop/hosts", "PATCH", body={"add": names})
        daemon.write(config + '[route.own]\nhost = "n002.example.org"\nrespond.status = 200\n')
        daemon.admin("/v1/config/reload", "POST")
        view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))
        view.open("sites")

        view.expect_text("#hosts-sum", "Showing 100 of 150 names")
        view.expect_text(view.row("n002.example.org"), "the config file routes n002.example.org")
        view.tab.screenshot(path=tmp_path / "hosts.png")
        view.tab.get_by_label("Find a host name").fill("N149")
        view.expect_text(view.row("n149.example.org"), "ready")
        view.tab.get_by_label("State", exact=True).select_option("inactive")
        view.expect_text("#hosts-sum", "No name matches")
        assert view.errors == []

        view.click("Add a host name")
        view.tab.get_by_label("Name", exact=True).fill("shop.example.net")
        view.click("Add")
        view.expect_text("dialog .trouble", "matches only *.example.org")
        view.tab.get_by_label("Name", exact=True).fill("Shop.example.org")
        view.click("Add")
        view.expect_text(view.row("shop.example.org"), "ready")
        assert daemon.ask(fields={"Host": "shop.example.org"}).status == 204
        view.tab.set_viewport_size({"width": 390, "height": 900})
        assert view.fits_the_screen()


def test_a_deploy_shows_both_versions_and_can_be_aborted_or_promoted(
    browser: Browser, tmp_path: Path
) -> None:
    with contextlib.ExitStack() as stack:
        old, new = (stack.enter_context(contextlib.closing(Backend(name))) for name in "ab")
        daemon = Daemon(
            tmp_path, config_of([old], 'health = { path = "/healthz", interval = "200ms" }'), workers=1
        )
        stack.callback(daemon.end)
        daemon.start()
        view = stack.enter_context(view_of(browser, f"http://127.0.0.1:{daemon.admin_port}/"))
        view.open("overview")
        stack.enter_context(under_load(daemon.port, clients=1))
        body = {"addresses": [new.address], "steps": list(range(50, 59)), "step_time": "8s", "by": "request"}
        daemon.admin("/v1/deploys/app", "POST", body=body)

        view.expect_text('#deploys [data-title="Old version"]', "failed, p90")
        view.expect_text('#deploys [data-title="New version"]', "failed, p90")
        view.tab.screenshot(path=tmp_path / "deploy.png")
        view.click("Abort")
        with view.tab.expect_request("**/abort") as sent:
            view.click("Abort now")

        assert sent.value.post_data_json == {"id": daemon.admin("/v1/deploys/app").json()["id"]}
        view.expect_text("#deploys", "was aborted: an operator requested it")
        assert {daemon.ask().text for _ in range(20)} == {"a"}
        for _ in range(3):  # The page has drawn the final state, in which the step has no result.
            view.tab.wait_for_event("request", lambda each: "/v1/overview?" in each.url)
        view.expect_text('#deploys [data-title="New version"]', "failed, p90")

        daemon.admin("/v1/deploys/app", "POST", body=body | {"step_time": "4s"})
        view.click("Promote")
        view.click("Promote now")

        view.expect_text("#deploys", "succeeded")
        assert len(daemon.admin("/v1/deploys/app").json()["results"]) < len(range(50, 59))
        assert {daemon.ask().text for _ in range(20)} == {"b"}
        expect(view.tab.locator("#deploys").get_by_role("button")).to_have_count(0)
        assert view.errors == []


def test_login_link_signs_in_once(browser: Browser, backends: list[Backend], tmp_path: Path) -> None:
    one = Daemon(tmp_path, config_of(backends[:2]), workers=1, trust_local_users=False)
    home = f"http://localhost:{one.admin_port}/"
    try:
        one.start()
        first, second = (lb(one, "dashboard", "--url", home, local=True).out.strip() for _ in range(2))
        with view_of(browser, home) as view:
            view.tab.goto(first)
            view.expect_text("#state", "ready")
            assert view.tab.url == home
            view.open("upstreams/app")
            view.click(f"Drain {backends[1].address}")
            until(lambda: "by local user " in one.log(), one.log)
            assert view.errors == []
        with view_of(browser, home) as view:
            view.tab.goto(first)
            view.expect_text("#state", "signed out")
            view.expect_text("#session-trouble", "has already been used")
            view.tab.goto(second)  # Only the fragment changes, so the page is not loaded again.
            view.expect_text("#state", "ready")
        assert first.partition("=")[2] not in one.log()
    finally:
        one.end()
