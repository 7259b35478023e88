"""Reads one section of a guide, so that a test depends only on the examples that it runs."""

import re

from harness.daemons.daemon import ROOT


def guide_section(guide: str, heading: str) -> str:
    """Return the text below a heading of `docs/guides/GUIDE.md`, with its subsections."""
    return page_section(f"docs/guides/{guide}.md", heading)


def page_section(page: str, heading: str) -> str:
    """Return the text below a heading of any page, whose path is relative to the checkout."""
    text = (ROOT / page).read_text()
    _, marks, rest = re.split(rf"^(##+) {re.escape(heading)}\n", text, flags=re.MULTILINE)
    # A line with a single number sign is a comment in an example.
    return re.split(rf"^#{{2,{len(marks)}}} ", rest, flags=re.MULTILINE)[0]
