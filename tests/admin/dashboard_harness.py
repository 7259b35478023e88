"""Drives the dashboard in a real browser, against a real or scripted admin API."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any

from playwright.sync_api import Browser, ConsoleMessage, Locator, Request, expect, sync_playwright
from playwright.sync_api import Page as Tab

from admin import dashboard_fixture
from harness.fake_admin import FakeAdmin, Page, ReceivedRequest, fake_admin
from harness.needs import program
from lb.admin.endpoints.dashboard import load_assets
from lb.admin.framework.middleware import SECURITY_HEADERS

WAIT_TIMEOUT_MS = 60_000.0  # Generous, because the machine may be busy.
ALONE = (  # Disable the browser's background traffic: there may be no internet access.
    *("--no-sandbox", "--disable-gpu", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
)


class View:
    """A browser page and the errors recorded on it."""

    def __init__(self, tab: Tab, home: str) -> None:
        self.tab = tab
        self.home = home
        self.errors: list[str] = []
        self.abroad: list[str] = []
        tab.on("console", self._on_console)
        tab.on("pageerror", lambda error: self.errors.append(str(error)))
        tab.on("request", self._asked)

    def _on_console(self, message: ConsoleMessage) -> None:
        if message.type in ("error", "warning"):
            self.errors.append(message.text)

    def _asked(self, request: Request) -> None:
        if not request.url.startswith(self.home):
            self.abroad.append(request.url)

    def open(self, view: str = "overview") -> None:
        """Navigate to a view."""
        self.tab.goto(f"{self.home}#{view}")

    def row(self, text: str) -> Locator:
        """Return the table row that contains a text. The overview's list of sites repeats other rows."""
        return self.tab.locator("tbody tr:visible:not(#site-summary *)", has_text=text)

    def click(self, name: str, within: Locator | None = None) -> None:
        """Click a button."""
        (within or self.tab).get_by_role("button", name=name, exact=True).click(timeout=WAIT_TIMEOUT_MS)

    def expect_text(self, where: str | Locator, text: str | re.Pattern[str]) -> None:
        """Wait until the element shows the text."""
        place = self.tab.locator(where) if isinstance(where, str) else where
        expect(place).to_contain_text(text, timeout=WAIT_TIMEOUT_MS)

    def fits_the_screen(self) -> bool:
        """Whether the page needs no horizontal scrolling, and cuts off no column's heading."""
        all_fit = "all => all.every(each => each.scrollWidth <= each.clientWidth)"
        return bool(self.tab.locator("html, th").evaluate_all(all_fit))


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    """Run one browser."""
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=program("chromium"), args=list(ALONE))
        yield launched
        launched.close()


@contextlib.contextmanager
def view_of(
    browser: Browser, home: str, width: int = 1280, scheme: str = "light", zone: str = "UTC"
) -> Iterator[View]:
    """Open a new tab."""
    assert scheme in ("light", "dark")
    context = browser.new_context(
        viewport={"width": width, "height": 900},
        timezone_id=zone,
        ignore_https_errors=home.startswith("https:"),
        color_scheme="dark" if scheme == "dark" else "light",
    )
    try:
        yield View(context.new_page(), home)
    finally:
        context.close()


class SampleAdmin(FakeAdmin):
    """A fake admin API that serves the sample data unless a test overrides it."""

    def answer(self, asked: ReceivedRequest) -> tuple[int, Any]:
        """Respond to a request. The per-instance view has a separate path in tests only."""
        if asked.query.get("view") == "cluster" and asked.path == "/v1/overview":
            return super().answer(ReceivedRequest(asked.method, "/members", {}, asked.headers, None))
        if asked.method == "GET" and "/backends/" in asked.path:
            self.asked.append(asked)
            return 200, dashboard_fixture.DETAILS
        return super().answer(asked)


@contextlib.contextmanager
def stage() -> Iterator[SampleAdmin]:
    """Serve the dashboard with a scripted admin API."""
    with fake_admin(kind=SampleAdmin) as fake:
        assert isinstance(fake, SampleAdmin)
        fake.headers = {"Content-Security-Policy": SECURITY_HEADERS["Content-Security-Policy"]}
        for name, page in load_assets().items():
            path = "/" if name == "index.html" else f"/{name}"
            fake.respond(f"GET {path}", Page(page.content_type, page.body))
        for path, plain in dashboard_fixture.ANSWERS.items():
            fake.respond(f"GET {path}", plain)
        fake.respond("GET /members", dashboard_fixture.instances())
        fake.respond("GET /v1/events", first_event_frame(32))
        yield fake


def first_event_frame(first: int) -> str:
    """Return the first frame of an event stream."""
    return f'retry: 100\nevent: created\ndata: {{"revision": 31, "from": {first}}}\n\n'
