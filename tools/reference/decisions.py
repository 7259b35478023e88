"""Generate docs/design/decisions/README.md, the index of the decision records."""

from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/design/decisions/README.md"
INTRODUCTION = """\
# Design decisions

Each record explains one choice in the [architecture](../../architecture.md), and its alternatives.
The numbers have gaps, because they are never reused.
`make docs` generates this index.

"""


def page() -> str:
    """Return the page as Markdown."""
    entries = []
    for record in sorted(PAGE.parent.glob("[0-9]*.md")):
        number, _, title = record.read_text().partition("\n")[0].removeprefix("# ").partition(". ")
        entries.append(f"- {number}: [{title}]({record.name})\n")
    return INTRODUCTION + "".join(entries)


if __name__ == "__main__":
    PAGE.write_text(page())
