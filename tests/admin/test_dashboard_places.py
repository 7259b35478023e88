"""Taking a machine out of service and returning it, in a real browser."""

import re

import pytest
from playwright.sync_api import expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, View, chromium, view_of
from harness.daemons.cluster import Cluster, running

pytestmark = [pytest.mark.needs("chromium"), pytest.mark.heavy, pytest.mark.timeout(400)]

CONFIG = """
[listener.web]
address = "127.0.0.1:${PORT}"
[upstream.app]
backends = ["127.0.0.11:1", "127.0.0.12:1"]
[zones]
far = "127.0.0.12/32"
"""


def take_out(view: View, kind: str, name: str, note: str = "") -> None:
    view.click("Take out of service")
    dialog = view.tab.get_by_role("dialog")
    dialog.get_by_label("Kind").select_option(kind)
    dialog.get_by_label("Address or name").fill(name)
    dialog.get_by_label("Duration").select_option("2h")
    dialog.get_by_label("Note").fill(note)
    view.click("Take out")


def test_a_machine_is_taken_out_and_returned(tmp_path) -> None:
    cluster = Cluster(tmp_path, CONFIG, names="a")
    one = cluster["a"]
    one.environ = {"PORT": str(one.port)}

    def out_of_service() -> list[tuple[str, str, bool]]:
        places = one.admin("/v1/status").json()["out_of_service"]
        return [(each["name"], each["changed"]["by"]["note"], bool(each["until"])) for each in places]

    with (
        running(cluster),
        chromium() as browser,
        view_of(browser, f"http://127.0.0.1:{one.admin_port}/") as view,
    ):
        view.open("upstreams")
        view.expect_text("#upstream-panels", "2 of 2 usable")
        take_out(view, "machine", "127.0.0.11", "<b>kernel</b>")

        view.expect_text("#notes", "The machine 127.0.0.11 is out of service, with 1 backend.")
        view.expect_text("#places", re.compile("machine 127.0.0.11.*<b>kernel</b>"))
        view.expect_text(view.row("127.0.0.11:1"), "machine 127.0.0.11 is out of service")
        view.tab.screenshot(path=tmp_path / "out.png")

        take_out(view, "zone", "far")
        view.expect_text("dialog .trouble", "app would be left without an active backend")
        view.click("Cancel")
        view.click("Enable 127.0.0.11:1")
        view.expect_text("#notes", "gets no requests until")

        view.click("Return machine 127.0.0.11")
        expect(view.tab.locator("#places")).to_be_hidden(timeout=WAIT_TIMEOUT_MS)
        assert out_of_service() == []

        view.click("Undo", view.tab.locator("#notes"))
        view.expect_text("#notes", "Undone")
        assert out_of_service() == [("127.0.0.11", "<b>kernel</b>", True)]
        assert [each for each in view.errors if "Failed to load resource" not in each] == []
