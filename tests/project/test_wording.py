"""Each thing has one name, and the documentation has one spelling."""

import re
from pathlib import Path

import pytest

from project.test_docs import PAGES, ROOT

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

# The patterns match across the line breaks of comments and docstrings.
OTHER_NAMES = {
    r"cluster\s+state\b": "registry",
    r"bundled\s+plugin": "built-in plugin",
    r"replicated\s+record": "registry, with a link to docs/start/concepts.md",
    r"management\s+process": "controller",
    r"configuration\s+file": "config file",
    r"\bplug-in": "plugin",
}
# The documentation uses British spelling. "Authorization" and "linearizable" are terms of the field.
OTHER_SPELLINGS = {
    r"\b(?!\w*size|\w*sizing|(?:un)?authoriz|webaliz)"
    r"[a-z]{2,}[iy]z(?:e[drs]?|ing|ations?)\b": "-ise",
    r"\bauthorisation": "authorization",
    r"\b(?:behavi|col|fav|hon|neighb)or(?:s|ed|ing)?\b": "-our",
    r"\b(?:cancel|dial|label|model|signal|tunnel)(?:ed|ing)\b": "-ll-",
    r"\b(?:catalogs?|centers?|defenses?)\b": "catalogue, centre, defence",
}
# Code blocks, inline code and link targets quote other software.
NOT_PROSE = re.compile(r"```.*?```|`[^`\n]*`|\]\([^)]*\)|<[^>\n]*>", re.DOTALL)


def find(rules: dict[str, str], texts: dict[Path, str]) -> list[str]:
    """Return a line of advice for each place where one of `texts` matches a rule."""
    return [
        f'{path.relative_to(ROOT)}: replace "{found}" with {advice}'
        for path, text in texts.items()
        for lowered in [text.lower()]
        for pattern, advice in rules.items()
        for found in re.findall(pattern, lowered)
    ]


def test_each_thing_has_one_name() -> None:
    sources = [path for name in ("lb", "plugins") for path in (ROOT / name).rglob("*.py")]
    texts = {path: path.read_text() for path in [*PAGES, *sources]}

    assert not find(OTHER_NAMES, texts)


def test_the_documentation_has_one_spelling() -> None:
    """The generated reference pages extend this check to the help texts and key descriptions."""
    assert not find(OTHER_SPELLINGS, {page: NOT_PROSE.sub("", page.read_text()) for page in PAGES})


@pytest.mark.parametrize(
    ("text", "count"),
    [("Normalized behavior", 2), ("analyze", 1), ("resized, authorized, linearizable and colour", 0)],
)
def test_spelling_rules(text: str, count: int) -> None:
    assert len(find(OTHER_SPELLINGS, {ROOT / "README.md": text})) == count


def test_no_text_has_a_merge_conflict_marker() -> None:
    """In a docstring, the formatter indents the markers, and then no other tool reports them."""
    sources = [path for name in ("lb", "plugins", "tests") for path in (ROOT / name).rglob("*.py")]
    marker = re.compile(r"^ *(?:<{7}|>{7}) ", re.MULTILINE)

    assert [path for path in [*PAGES, *sources] if marker.search(path.read_text())] == []
