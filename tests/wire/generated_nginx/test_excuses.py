"""The comparison excuses only what the reference admits."""

from pathlib import Path

import pytest

from wire.generated_nginx.on_purpose import EXCUSES

REFERENCE = Path(__file__).parents[3] / "docs/reference/nginx-import.md"


@pytest.mark.pure_only("it reads a page of the checkout")
def test_the_reference_describes_each_excuse():
    section = REFERENCE.read_text().partition("## Differences on purpose")[2]
    assert [each.words for each in EXCUSES if each.words not in section] == []
