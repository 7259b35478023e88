"""Generate docs/decisions/README.md, the index of the decision records."""

from __future__ import annotations

from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/decisions/README.md"
# The records that explain the architecture, in reading order.
ARCHITECTURE = (5, 2, 27, 6, 1, 29, 3, 4, 19, 15, 103)
TEMPLATE = """\
# Design decisions

Each record describes one design choice, the alternatives and the consequences.
`make docs` generates this index.

## Start here

These records explain the [architecture](../architecture.md), and are best read in this order.

{architecture}
## All decisions

The records that explain the architecture are in bold.

{everything}"""


def page() -> str:
    """Return the page as Markdown."""
    entries = {}
    for record in sorted(PAGE.parent.glob("[0-9]*.md")):
        number, _, title = record.read_text().partition("\n")[0].removeprefix("# ").partition(". ")
        entries[int(number)] = f"{number}: [{title}]({record.name})"
    return TEMPLATE.format(
        architecture="".join(f"- {entries[number]}\n" for number in ARCHITECTURE),
        everything="".join(
            f"- **{entry}**\n" if number in ARCHITECTURE else f"- {entry}\n"
            for number, entry in entries.items()
        ),
    )


if __name__ == "__main__":
    PAGE.write_text(page())
