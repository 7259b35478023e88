"""The documentation stays short, its anchors exist, and its examples use sites."""

import functools
import re
import tomllib
from collections import Counter
from pathlib import Path
from typing import Any

import build_site
import pytest

from harness.for_each import for_each
from project.test_docs import PAGES, ROOT, named

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

DOCS = ROOT / "docs"
CODE_DIRECTORIES = ("lb", "plugins", "conf", "examples", "packaging", "bench", "tools", "tests")
CODE_SUFFIXES = {".py", ".toml", ".js", ".html", ".json", ".sh", ".yml", ".yaml", ".service", ".conf"}
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
ANCHOR_LINK = re.compile(r"\]\(([^)#\s:]*)#([^)\s]+)\)")
MENTION = re.compile(r"\b(docs/[a-z0-9/-]+\.md)(?:#([\w-]+))?")
HEADING_OR_EXAMPLE = re.compile(r"^(#+) ([^\n]+)|^ *```(\w*)[^\n]*\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


def anchors_in(text: str) -> set[str]:
    """Return the explicit anchors of a Markdown text, and those that GitHub gives to its headings."""
    seen: Counter[str] = Counter()
    found = set(re.findall(r'<a id="([^"]+)">', text))
    for heading in re.findall(r"^#+ (.+)", CODE_BLOCK.sub("", text), re.MULTILINE):
        anchor = re.sub(r"\]\([^)]*\)|[^\w -]", "", heading.lower()).replace(" ", "-")
        found.add(f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor)
        seen[anchor] += 1
    return found


@functools.cache
def anchors_of(page: Path) -> set[str]:
    return anchors_in(page.read_text()) if page.is_file() else set()


def uses_flat_routes(config: dict[str, Any]) -> bool:
    """Whether a config routes HTTP requests outside a site. Sites cannot relay TCP or TLS."""
    routes, listeners = config.get("route", {}).values(), config.get("listener", {}).values()
    return any(not route.get("passthrough") for route in routes) or any(
        "upstream" in listener and listener.get("protocol") != "tcp" for listener in listeners
    )


def sections_with_flat_routes(text: str) -> list[str]:
    """Return the heading of each example with flat routes, unless a heading above it announces them."""
    headings: list[str] = []
    found = []
    for level, heading, language, example in HEADING_OR_EXAMPLE.findall(text):
        if level:
            headings[len(level) - 1 :] = [heading]
        elif language == "toml" and "flat route" not in " ".join(headings).lower():
            found += headings[-1:] if uses_flat_routes(tomllib.loads(example)) else []
    return found


def test_anchors_follow_the_headings() -> None:
    text = "# `lb.plugin` and [HTTP/2](a.md)\n```sh\n# a comment\n```\n## on_error\n## on_error\n"

    assert anchors_in(text) == {"lbplugin-and-http2", "on_error", "on_error-1"}


@for_each("page", PAGES)
def test_linked_anchors_exist(page: Path) -> None:
    links = ANCHOR_LINK.findall(CODE_BLOCK.sub("", page.read_text()))

    lost = [
        f"{path}#{anchor}"
        for path, anchor in links
        if anchor not in anchors_of((page.parent / (path or page.name)).resolve())
    ]

    assert not lost, lost


def test_pages_and_anchors_that_the_code_mentions_exist() -> None:
    sources = [path for name in CODE_DIRECTORIES for path in (ROOT / name).rglob("*")]

    lost = [
        f"{named(source)}: {page} {anchor}"
        for source in sources
        if source.suffix in CODE_SUFFIXES and ".venv" not in source.relative_to(ROOT).parts
        for page, anchor in MENTION.findall(source.read_text(errors="replace"))
        if not (ROOT / page).exists() or (anchor and anchor not in anchors_of(ROOT / page))
    ]

    assert not lost, "\n".join(lost)


@for_each("page", sorted([*DOCS.glob("start/*.md"), *DOCS.glob("guides/*.md")]))
def test_http_examples_use_sites(page: Path) -> None:
    sections = sections_with_flat_routes(page.read_text())

    assert not sections, f'use [site] in {sections}, or put "flat routes" in the heading'


def test_flat_routes_are_allowed_only_under_their_own_heading() -> None:
    example = '```toml\n[route.a]\nupstream = "a"\n```\n'

    assert sections_with_flat_routes(f"# A\n## Flat routes\n### B\n{example}## C\n{example}") == ["C"]


def test_the_navigation_leaves_out_contributors_pages() -> None:
    index = "## Guides\n- [A](guides/a.md)\n- [B](architecture.md)\n## Internals\n- [C](design/c.md)\n"

    assert build_site.navigation(index) == ['{ "Guides" = [{ "A" = "guides/a.md" }] }']
