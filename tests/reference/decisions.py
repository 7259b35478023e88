"""Generate docs/decisions/README.md, the index of the decision records."""

from __future__ import annotations

from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/decisions/README.md"
INTRODUCTION = """\
# Design decisions

Each record describes one design choice, the alternatives and the consequences.
`make docs` generates this index.

"""


def page() -> str:
    """Return the page as Markdown."""
    lines = []
    for record in sorted(PAGE.parent.glob("[0-9]*.md")):
        number, _, title = record.read_text().partition("\n")[0].removeprefix("# ").partition(". ")
        lines.append(f"- {number}: [{title}]({record.name})\n")
    return INTRODUCTION + "".join(lines)


if __name__ == "__main__":
    PAGE.write_text(page())
