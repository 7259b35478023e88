"""Checks that each thing has one name, and that the documentation has one spelling. `make lint` runs this."""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PAGE_DIRECTORIES = ("docs", "bench", "plugins", "changelog.d", "examples", "packaging")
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
# In a docstring, the formatter indents these, and then no other tool reports them.
CONFLICT_MARKERS = {r"(?m)^ *(?:<{7}|>{7}) ": "the merged text"}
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


def read_files(pattern: str, *directories: str) -> dict[Path, str]:
    """Return the text of each matching file, except in the virtual environments that examples create."""
    paths = (path for name in directories for path in sorted((ROOT / name).rglob(pattern)))
    return {path: path.read_text() for path in paths if ".venv" not in path.relative_to(ROOT).parts}


def find_all() -> list[str]:
    """Return all advice. The generated pages extend the spelling rules to help texts and key descriptions."""
    pages = {path: path.read_text() for path in ROOT.glob("*.md")} | read_files("*.md", *PAGE_DIRECTORIES)
    sources = read_files("*.py", "lb", "plugins")
    return [
        *find(OTHER_NAMES, pages | sources),
        *find(OTHER_SPELLINGS, {path: NOT_PROSE.sub("", text) for path, text in pages.items()}),
        *find(CONFLICT_MARKERS, pages | sources | read_files("*.py", "tests")),
    ]


if __name__ == "__main__":
    sys.exit("\n".join(find_all()) or 0)
