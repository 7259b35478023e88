"""What an operator does and sees in an incident, with one browser and one real cluster for all tests."""

import re
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Locator, Route, expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, view_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import Backend, free_ports
from harness.daemons.programs import lb
from harness.waiting import until

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.heavy, pytest.mark.timeout(400)]

HEALTH = 'health = { path = "/healthz", interval = "1s", timeout = "10s" }\n'
PATIENCE_S = WAIT_TIMEOUT_MS / 1000
# A test that changes an upstream has one of its own, with the backends x, y and z.
UPSTREAMS = (
    *("conflict", "undo", "twice", "timed", "shares", "replaced", "bad", "recovery"),
    *("last", "added", "place", "removed", "weighted", "lasting", "main", "canary"),
)


@dataclass
class Stage:
    """The cluster. The browser shows `here`, and another operator uses `there`."""

    here: Instance
    there: Instance
    cluster: Cluster
    backends: dict[str, Backend]

    def backend(self, upstream: str, key: str = "x") -> dict[str, Any]:
        return self.here.backends(upstream, "?consistent=true")[key]

    def change(self, upstream: str, query: str = "", key: str = "x", **fields: Any) -> None:
        path = f"/v1/upstreams/{upstream}/backends/{key}?wait=all&{query}"
        assert self.there.admin(path, "PATCH", body=fields).status == 200

    def visit(self, site: str, times: int = 1, client: str = "", path: str = "/", **fields: str) -> int:
        fields |= {"Host": f"{site}.test"} | ({"X-Forwarded-For": client} if client else {})
        return [self.here.ask(path, fields=fields).status for _ in range(times)][-1]


def config_of(backends: dict[str, Backend]) -> str:
    listed = ", ".join(f'{{ name = "{key}", address = "{backends[key].address}" }}' for key in "xyz")
    config = '[listener.web]\naddress = "127.0.0.1:${PORT}"\ntrusted_proxies = "127.0.0.1"\n'
    config += '[listener.secure]\naddress = "127.0.0.1:${SECURE}"\ntls.self_signed = ["a.test"]\n'
    for name in UPSTREAMS:
        config += f'[upstream.{name}]\nbackends = [{listed}]\nbalance = "least_requests"\n'
        config += "outlier.errors = 0\n" if name == "recovery" else ""
        config += HEALTH if name in ("replaced", "bad") else ""
        config += f'[site.{name}]\nhost = "{name}.test"\ntls = false\nupstream = "{name}"\n'
    login = 'plugins = { use = "login_limit", burst = 2, rate = "1/h" }'
    return config + f'[site.login]\nhost = "login.test"\ntls = false\nupstream = "main"\n{login}\n'


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    with ExitStack() as stack:
        backends = {
            key: stack.enter_context(closing(Backend(key))) for key in ("x", "y", "z", "new", "broken")
        }
        backends["broken"].status = "500 Internal Server Error"
        cluster = Cluster(tmp_path_factory.mktemp("cluster"), config_of(backends), names="ab")
        for instance, port in zip(cluster, free_ports(2), strict=True):
            instance.environ = {"PORT": str(instance.port), "SECURE": str(port)}
        stack.enter_context(running(cluster))
        yield Stage(cluster["a"], cluster["b"], cluster, backends)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as launched:
        yield launched


@pytest.fixture
def view(browser: Browser, stage: Stage) -> Iterator[View]:
    with view_of(browser, f"http://127.0.0.1:{stage.here.admin_port}/") as opened:
        yield opened
        assert [each for each in opened.errors if "Failed to load resource" not in each] == []


def row(view: View, key: str = "x") -> Locator:
    return view.tab.locator(f"tbody tr:visible:has(td.name strong:text-is('{key}'))")


def field(view: View, name: str) -> Locator:
    return view.tab.get_by_role("dialog").get_by_label(name).first


def undo(view: View) -> None:
    view.click("Undo", view.tab.locator("#notes"))
    view.expect_text("#notes", "Undone")


def refresh(view: View, path: str = "/v1/overview?") -> None:
    """Wait until the page has drawn a response that it asked for after this call."""
    for _ in range(2):
        view.tab.wait_for_event("request", lambda each: path in each.url, timeout=WAIT_TIMEOUT_MS)


# --- An action changes only what the operator chose ---


def test_edit_after_a_conflict_changes_only_the_weight(view: View, stage: Stage, tmp_path: Path) -> None:
    view.open("upstreams/conflict")
    view.click("Edit x")
    field(view, "Weight").fill("7")
    stage.change("conflict", "for=10m", state="draining")

    view.click("Save")

    view.expect_text("dialog .trouble", "Another change was made first")
    expect(field(view, "State")).to_have_value("draining")
    expect(field(view, "Weight")).to_have_value("7")
    view.tab.screenshot(path=tmp_path / "conflict.png")
    view.click("Save")
    view.expect_text("#notes", "x: weight 7")
    now = stage.backend("conflict")
    assert (now["weight"], now["state"], bool(now["until"])) == (7, "draining", True)


def test_undo_restores_only_its_own_field_unless_that_has_changed_again(view: View, stage: Stage) -> None:
    def save_weight() -> None:
        view.click("Edit x")
        field(view, "Weight").fill("7")
        view.click("Save")
        view.expect_text("#notes", re.compile("weight 7.*Undo"))

    view.open("upstreams/undo")
    save_weight()
    stage.change("undo", state="draining")
    undo(view)
    assert [stage.backend("undo")[each] for each in ("weight", "state")] == [1, "draining"]

    refresh(view)
    save_weight()
    stage.change("undo", weight=3)
    view.click("Undo")
    view.expect_text("#notes", "Nothing was undone")
    assert stage.backend("undo")["weight"] == 3


def test_double_click_drains(view: View, stage: Stage) -> None:
    view.open("upstreams/twice")
    toggle = row(view).locator("button").first
    expect(toggle).to_have_text("Drain", timeout=WAIT_TIMEOUT_MS)
    # The second click comes at the worst moment, which is just after the button has changed.
    toggle.evaluate(
        "it => new MutationObserver((_, m) => { m.disconnect(); it.click(); }).observe(it, {childList: true})"
    )

    toggle.dblclick()

    view.expect_text(toggle, "Enable")
    expect(toggle).to_be_enabled(timeout=WAIT_TIMEOUT_MS)
    assert stage.backend("twice")["state"] == "draining"


def test_timed_drain_returns_after_undo_and_can_be_extended(view: View, stage: Stage) -> None:
    stage.change("timed", "for=10m", state="draining")
    end = stage.backend("timed")["until"]
    view.open("upstreams/timed")

    view.click("Enable x")
    undo(view)
    assert stage.backend("timed")["state"] == "draining"
    assert stage.backend("timed")["until"] == pytest.approx(end, abs=30)

    view.expect_text(row(view), "until ")
    view.click("Edit x")
    field(view, "Duration").select_option("2h")
    view.click("Save")
    view.expect_text("#notes", "x: weight 1, draining")
    assert stage.backend("timed")["until"] == pytest.approx(time.time() + 7200, abs=120)
    view.expect_text("#notes", "The change of its state ends at")
    assert "x now keeps its temporary change until" in lb(stage.here, "events").out


def test_end_of_a_temporary_weight_is_not_shown_as_the_end_of_a_drain(view: View, stage: Stage) -> None:
    stage.change("weighted", "for=10m", weight=4)
    view.open("upstreams/weighted")

    view.click("Drain x")

    view.expect_text(row(view), re.compile(r"drain(ed|ing)\s*weight 4 until"))
    listed = lb(stage.here, "backend", "list", "weighted").err
    assert re.search(r"x: weight 4 until [^;]*; drain", listed)
    assert listed.count("until") == 1


@pytest.mark.parametrize("duration", ["until changed", "for 1 day"])
def test_a_new_weight_leaves_the_end_and_the_note_of_a_drain(view: View, stage: Stage, duration: str) -> None:
    stage.change("lasting", "for=10m&note=disk", state="draining")
    end = stage.backend("lasting")["until"]
    view.open("upstreams/lasting")
    view.click("Edit x")
    field(view, "Weight").fill("7")
    field(view, "Duration").select_option(label=duration)
    field(view, "Note").fill("more load")

    view.click("Save")

    view.expect_text("#notes", "x: weight 7")
    view.expect_text(row(view), re.compile(r"drain(ed|ing): disk\s*7"))
    ends = stage.backend("lasting")["ends"]
    assert (ends["state"], "weight" in ends) == (end, duration == "for 1 day")
    undo(view)
    now = stage.backend("lasting")
    assert (now["weight"], now["state"], now["ends"]) == (1, "draining", {"state": end})


@pytest.mark.parametrize(
    ("typed", "network"), [("2001:DB8::5", "2001:db8::/64"), ("::ffff:203.0.113.0/120", "203.0.113.0/24")]
)
def test_widened_block_is_named_and_can_be_undone(view: View, stage: Stage, typed: str, network: str) -> None:
    view.open("clients")
    refresh(view)
    view.click("Block an address")
    field(view, "Address or network").fill(typed)

    view.click("Block", view.tab.get_by_role("dialog"))

    view.expect_text("#notes", f"{network} is blocked until")
    undo(view)
    assert network not in lb(stage.here, "client", "list").out
    assert f"{network} is blocked until" in lb(stage.here, "client", "block", typed, "--for", "5s").err


def test_removed_backend_is_restored_with_its_labels(view: View, stage: Stage) -> None:
    stage.change("removed", labels={"rack": "4"})
    view.open("upstreams/removed")
    view.click("Edit x")
    view.click("Remove this backend")
    field(view, "Type x to confirm").fill("x")
    view.click("Remove")

    undo(view)

    assert stage.backend("removed")["labels"] == {"rack": "4"}


def test_rows_of_similar_clients_stay_in_place(view: View, stage: Stage) -> None:
    clients = [f"192.0.2.{each}" for each in range(1, 7)]
    names = view.tab.locator("#clients td.name", has_text="192.0.2.")

    def visit_until_listed() -> bool:
        for client in clients:
            stage.visit("main", 1, client)
        return names.count() == len(clients)

    view.open("clients")
    until(visit_until_listed, "all clients", PATIENCE_S)
    target = view.tab.get_by_role("button", name="Block 192.0.2.3")
    target.focus()
    order = names.all_inner_texts()

    for client in (order[-1], order[-2]):
        stage.visit("main", 60, client)
        refresh(view, "/v1/clients")
        assert names.all_inner_texts() == order
        expect(target).to_be_focused()


def test_last_backend_is_drained_after_a_confirmation(view: View, stage: Stage) -> None:
    for key in "yz":
        stage.change("last", key=key, state="draining")
    view.open("upstreams/last")

    view.click("Drain x")

    view.expect_text("dialog", "would be left without an active backend")
    assert "force" not in view.tab.inner_text("dialog")
    assert stage.backend("last")["state"] == "active"
    view.click("Apply anyway")
    view.expect_text(row(view), "Enable")
    undo(view)
    assert stage.backend("last")["state"] == "active"


@pytest.mark.parametrize(("width", "key"), [(1280, "x"), (390, "y")])
def test_drain_leaves_its_button_in_place(view: View, width: int, key: str, tmp_path: Path) -> None:
    def place() -> list[float]:
        inner, outer = toggle.bounding_box(), row(view, key).bounding_box()
        assert inner
        assert outer
        return [inner["x"], inner["y"] - outer["y"], inner["width"]]

    view.tab.set_viewport_size({"width": width, "height": 900})
    view.open("upstreams/place")
    toggle = row(view, key).locator("button").first
    view.expect_text(toggle, "Drain")
    before = place()

    toggle.click()

    view.expect_text(toggle, "Enable")
    assert place() == before
    view.tab.screenshot(path=tmp_path / f"drained-{width}.png")


def test_bad_address_of_a_new_backend_is_explained(view: View, stage: Stage) -> None:
    view.open("upstreams/added")
    view.click("Add backend")
    for address, name, message in (
        ("   ", "", "Enter the backend's address"),
        (stage.backends["new"].address, "x", "already has the backend x"),
        (stage.backends["y"].address, "", "The backend y already has this address"),
    ):
        field(view, "Address").fill(address)
        view.tab.get_by_label("Name", exact=True).fill(name)
        view.click("Add")
        view.expect_text("dialog .trouble", message)
    assert len(stage.here.backends("added")) == 3

    view.click("Apply anyway")

    view.expect_text("#notes", "was added")


def test_split_is_made_by_keyboard_and_reaches_every_member(view: View, stage: Stage, tmp_path: Path) -> None:
    def shares() -> list[dict[str, str]]:
        return [each["shares"] for each in stage.there.admin("/v1/splits").json()["splits"]]

    view.open("traffic")
    view.click("Split main")
    expect(field(view, "main")).to_have_value("100", timeout=WAIT_TIMEOUT_MS)
    field(view, "Add upstream").focus()
    for key in [*["ArrowDown"] * len(UPSTREAMS), "Tab", "Enter"]:
        view.tab.keyboard.press(key)
    expect(view.tab.locator(".shares label")).to_have_text(["main", "canary"])
    view.tab.screenshot(path=tmp_path / "split.png")
    other = {"shares": {"main": "50%", "canary": "50%"}}
    assert stage.there.admin("/v1/splits/main?wait=all", "PUT", body=other).status == 200

    view.click("Apply split")

    view.expect_text("dialog .trouble", "Another change was made first")
    expect(field(view, "main")).to_have_value("50")
    field(view, "main").fill("90")
    field(view, "canary").fill("10")
    view.click("Apply split")
    until(lambda: shares() == [{"main": "90%", "canary": "10%"}])
    undo(view)
    until(lambda: shares() == [other["shares"]])


# --- The page says only what is true ---


def test_drain_of_one_backend_puts_no_warning_on_the_others(view: View, stage: Stage) -> None:
    stage.visit("shares", 240)
    view.open("upstreams/shares")

    view.click("Drain z")

    view.expect_text(row(view).locator("[data-title=Share]"), re.compile(r"\d %of 50 %"))
    for key in "xy":
        expect(row(view, key).locator("[data-title=Health] small")).to_have_text("")
        expect(row(view, key).locator("[data-title=Share] .warn")).to_have_count(0)


def test_backend_that_an_operator_drains_after_a_deploy_is_not_replaced(view: View, stage: Stage) -> None:
    body = {"addresses": [stage.backends["new"].address], "steps": []}
    assert stage.here.admin("/v1/deploys/replaced?allow_shared=true", "POST", body=body).status < 300
    until(lambda: stage.here.admin("/v1/deploys/replaced").json()["stage"] == "succeeded", "it", PATIENCE_S)
    view.open("upstreams/replaced")
    view.expect_text(row(view), "replaced by a deploy")
    view.click("Enable x")
    view.expect_text(".badge:not(.alarm):visible", "2 of 2 usable")

    stage.change("replaced", "note=new+disk", state="draining")

    view.expect_text(row(view), "new disk")
    view.expect_text(".badge:not(.alarm):visible", "1 of 2 usable")
    assert "replaced" not in row(view).inner_text()
    view.expect_text(row(view, "y"), "replaced by a deploy")
    assert "new disk" in lb(stage.here, "backend", "list", "replaced").out


def test_failures_of_a_deploy_have_one_count(view: View, stage: Stage, tmp_path: Path) -> None:
    broken = stage.backends["broken"]
    body = {"addresses": [broken.address], "steps": [50], "step_time": "20s", "by": "request"}
    assert stage.here.admin("/v1/deploys/bad?allow_shared=true", "POST", body=body).status < 300

    def is_rolled_back() -> bool:
        stage.visit("bad", 10)
        return bool(stage.here.admin("/v1/deploys/bad").json()["stage"] == "rolled-back")

    until(is_rolled_back, "the rollback", PATIENCE_S)
    # Sites with a drained backend are listed first, and the other tests leave enough to fill the table.
    assert stage.here.admin("/v1/upstreams/bad/backends/z", "PATCH", body={"state": "draining"}).status < 300
    view.open()

    view.expect_text("#alarms", re.compile(rf"{broken.address} \((\d+) of its \1\b"))
    view.expect_text("#deploys", re.compile(r"(\d+) of \1 failed"))
    errors = view.tab.locator("#site-summary tr", has_text="bad.test").locator('[data-title="5xx/s"]')
    view.expect_text(errors, re.compile("[1-9]"))
    view.expect_text("#site-summary-more-text", f"Showing 10 of {len(UPSTREAMS) + 1} sites")
    view.tab.screenshot(path=tmp_path / "overview.png", full_page=True)


def test_problem_of_a_recovered_backend_is_past(view: View, stage: Stage) -> None:
    def visit_until(text: str) -> None:
        def is_shown() -> bool:
            stage.visit("recovery", 9)
            return text in row(view, "z").inner_text()

        until(is_shown, text, PATIENCE_S)

    view.open("upstreams/recovery")
    stage.backends["z"].status = "500 Internal Server Error"
    try:
        visit_until("it returns 5xx")
    finally:
        stage.backends["z"].status = "200 OK"

    visit_until("it has recovered; before that, ")

    assert "returns 5xx" not in row(view, "z").inner_text()


def test_warning_has_the_same_colour_on_every_member(view: View, stage: Stage) -> None:
    try:
        for instance in stage.cluster:
            instance.write(instance.config + "\nnonsense")
            instance.admin("/v1/config/reload", "POST")
        view.open()

        lines = view.tab.locator("#alarms a", has_text="reload")
        expect(lines).to_have_class(["warn", "warn"], timeout=WAIT_TIMEOUT_MS)
    finally:
        for instance in stage.cluster:
            instance.write(instance.config.removesuffix("\nnonsense"))
            instance.admin("/v1/config/reload", "POST")


def test_unknown_names_get_an_answer(view: View) -> None:
    view.open("upstreams/100%")
    view.expect_text("#upstreams-missing:visible", "No such upstream: 100%")
    view.expect_text("#state", "ready")

    view.open("upstreams")
    view.tab.get_by_label("Find a backend").fill("nothing-like-it")

    view.expect_text("#upstreams-missing:visible", "No match")


def test_request_without_a_scheme_is_explained(view: View) -> None:
    view.open("requests")
    view.tab.get_by_label("Explain a request").fill("GET main.test/admin/")
    view.click("Explain")
    view.expect_text("dialog", re.compile("route.*main"))
    view.click("Close")

    view.tab.get_by_label("Explain a request").fill("GET main.test:1/")
    view.click("Explain")
    view.expect_text("#asked-trouble", "Choose one in the list")
    view.tab.get_by_label("Listener", exact=True).select_option("web")
    view.click("Explain")
    view.expect_text("dialog", re.compile("route.*main"))


# --- Clients ---


def test_network_is_typed_in_blocked_and_offered_for_its_client(
    view: View, stage: Stage, tmp_path: Path
) -> None:
    reason = "https://tickets.example/" + "a" * 156
    view.open("clients")
    view.click("Block an address")
    field(view, "Address or network").fill("nonsense")
    view.click("Block")
    view.expect_text("dialog .trouble", re.compile("nonsense", re.IGNORECASE))
    field(view, "Address or network").fill(" 198.51.100.0/24 ")
    field(view, "Note").fill(reason)
    view.click("Block")
    view.expect_text("#notes", "198.51.100.0/24 is blocked")

    member = view.row("198.51.100.7")
    until(lambda: stage.visit("main", 1, "198.51.100.7") == 403 and member.count(), "its row", PATIENCE_S)
    member.locator("button").focus()
    expect(member.locator("[data-title=Blocked] div")).to_have_text(
        ["as part of 198.51.100.0/24", re.compile("^until .* UTC$"), re.compile("^by "), f"reason: {reason}"]
    )
    view.tab.screenshot(path=tmp_path / "clients.png")
    no_scrolling = "all => all.every(each => each.scrollWidth <= each.clientWidth)"
    assert view.tab.locator(".table:visible").evaluate_all(no_scrolling)
    assert "unblock 198.51.100.0/24" in lb(stage.here, "client", "unblock", "198.51.100.7").err
    view.click("Unblock 198.51.100.7")
    view.click("Unblock the network")
    until(lambda: stage.visit("main", 1, "198.51.100.7") == 200)

    view.open("changes")
    view.expect_text("#history", reason)
    assert view.tab.locator(".table:visible").evaluate_all(no_scrolling)


def test_client_without_an_address_has_no_button(view: View, stage: Stage) -> None:
    def rename(route: Route) -> None:
        """A real one must disconnect in the microseconds after its connection is accepted."""
        route.fulfill(json=route.fetch().json() | {"clients": [{"client": "unknown", "connections": 1}]})

    view.tab.route("**/v1/clients", rename)
    view.open("clients")

    view.expect_text("#clients", "unknown")
    expect(view.row("unknown").locator("button")).to_be_hidden()
    view.tab.unroute_all(behavior="ignoreErrors")


def test_lockout_and_its_release_are_in_the_log_and_the_events(view: View, stage: Stage) -> None:
    client = "203.0.113.9"
    passwords = (f"Basic {each:04}" for each in range(100))
    until(lambda: stage.visit("login", 1, client, "/401", Authorization=next(passwords)) == 429)
    started, ended = f"client {client} is locked out by ", f"client {client} is no longer locked out"
    until(lambda: started in stage.here.log())
    view.open("clients")

    view.click(f"Unblock {client}")

    view.open("changes")
    view.expect_text("#history", re.compile(f"{ended}.*{started}"))
    assert ended in stage.here.log()
    assert re.search(f"{started}.*{ended}", lb(stage.here, "events").out, re.DOTALL)


# --- The cluster ---


def test_frozen_leader_is_dated_and_its_chart_has_a_gap(
    browser: Browser, stage: Stage, tmp_path: Path
) -> None:
    leader = stage.cluster.leader()
    with view_of(browser, f"http://127.0.0.1:{leader.admin_port}/", 390) as view:
        view.open("cluster")
        claim = view.tab.locator("#facts [data-name=cluster]:visible")
        view.expect_text(claim, "leader")
        until(lambda: len(leader.admin("/v1/traffic").json()["points"]) > 2, "a history", PATIENCE_S)
        assert view.fits_the_screen()

        with ExitStack() as frozen:
            leader.send_all(signal.SIGSTOP)
            frozen.callback(leader.send_all, signal.SIGCONT)
            view.expect_text("#trouble", re.compile(r"is not responding. The data below is from .* UTC"))
            view.expect_text(claim, "unknown")
            assert "leader" not in view.tab.inner_text("#view-cluster")
            expect(view.tab.locator("#panels")).to_have_css("opacity", "0.55")
            view.tab.screenshot(path=tmp_path / "frozen.png")
            for _ in range(2):  # Each takes ten seconds, so the instance skips a sample.
                view.tab.wait_for_event(
                    "requestfailed", lambda each: "view=" in each.url, timeout=WAIT_TIMEOUT_MS
                )
            view.expect_text("#trouble", "is not responding")

        expect(view.tab.locator("#panels")).to_have_css("opacity", "1", timeout=WAIT_TIMEOUT_MS)
        view.open()
        view.tab.select_option("#instance", leader.name)
        runs = view.tab.locator("#by-class polygon.of-2xx")
        expect(runs.nth(1)).to_be_attached(timeout=WAIT_TIMEOUT_MS)
        view.tab.locator("#by-class").screenshot(path=tmp_path / "gap.png")
        *_, earlier, later = runs.evaluate_all("all => all.map(each => [...each.points].map(it => it.x))")
        assert min(later) - max(earlier) > 5, "a skipped sample takes up its time"


def test_killed_instance_is_dated_and_its_buttons_say_so(view: View, stage: Stage) -> None:
    view.open("traffic")
    view.expect_text("#routes", "main")
    try:
        stage.here.send_all(signal.SIGKILL)
        stage.here.wait()

        view.expect_text("#trouble", "is not responding. The data below is from")
        view.expect_text("#facts", "unknown")
        view.click("Split main")
        view.expect_text("#notes", "Cannot read the split of main")
    finally:
        stage.cluster.restore_all()
