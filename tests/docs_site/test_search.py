"""The documentation site's search, in a real browser, finds the right page first."""

import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Page as Tab
from playwright.sync_api import expect

from admin.dashboard_harness import WAIT_TIMEOUT_MS, chromium, view_of
from harness.daemons.daemon import ROOT
from harness.daemons.programs import file_server, serving

pytestmark = pytest.mark.long("tests the documentation site in a browser")

TERMS = tomllib.loads(Path(__file__).with_name("search_terms.toml").read_text())
# The dialog shows "No results" while a search is running, so this script records the number of
# hits that the search worker returns for each query. Message type 2 is a query, and 3 its result.
COUNT_HITS = """
window.hits = new Map();
window.queries = [];
const post = Worker.prototype.postMessage;
const record = ({ data }) => data.type === 3 && hits.set(queries.shift(), data.data.items.length);
Worker.prototype.postMessage = function (message) {
  this.addEventListener("message", record);
  if (message.type === 2) queries.push(message.data.input);
  post.call(this, message);
};
"""


@pytest.fixture(scope="module")
def tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tab]:
    """Build and serve the site, and return a tab in which its search dialog is open."""
    subprocess.run(["make", "site"], cwd=ROOT, check=True)
    server = file_server(tmp_path_factory.mktemp("site"))
    (server.directory / "accord").symlink_to(ROOT / "out/site")  # GitHub Pages also adds a path prefix.
    home = f"http://{server.address}/accord/"
    with serving(server), chromium() as browser, view_of(browser, home) as view:
        view.tab.add_init_script(COUNT_HITS)
        view.tab.goto(home)
        view.tab.locator(".md-search__button").click()
        yield view.tab


def search(tab: Tab, term: str) -> list[str]:
    """Return the pages of the first results, best first, such as "guides/tls"."""
    box, options = tab.get_by_role("combobox"), tab.get_by_role("option")
    tab.wait_for_function("queries.length === 0", timeout=WAIT_TIMEOUT_MS)
    box.fill("")
    expect(options).to_have_count(0, timeout=WAIT_TIMEOUT_MS)
    box.fill(term)
    tab.wait_for_function("term => hits.has(term)", arg=term, timeout=WAIT_TIMEOUT_MS)
    if tab.evaluate("term => hits.get(term)", term):
        expect(options.first).to_be_visible(timeout=WAIT_TIMEOUT_MS)
    links = options.evaluate_all("links => links.map(link => link.href)")
    return [urlsplit(link).path.removeprefix("/accord/").rstrip("/") for link in links]


@pytest.mark.parametrize(("group", "right_min"), [("tuned", 55), ("held_out", 16), ("unseen", 25)])
def test_first_hit_is_the_right_page(tab: Tab, group: str, right_min: int) -> None:
    first_hits = {term: next(iter(search(tab, term)), "no result") for term in TERMS[group]}

    wrong = {term: page for term, page in first_hits.items() if page not in TERMS[group][term]}

    print(f"{len(first_hits) - len(wrong)} of {len(first_hits)} are right. Wrong: {wrong}")
    assert len(first_hits) - len(wrong) >= right_min


@pytest.mark.parametrize("term", ["Paxos", "quorum", "health status"])
def test_contributors_pages_are_not_in_the_search(tab: Tab, term: str) -> None:
    pages = search(tab, term)

    assert pages
    assert [page for page in pages if page.startswith(("architecture", "design/"))] == []
