"""The plugin API reference matches the code."""

import pytest

import lb.plugin
from reference.plugin_api import PAGE, page

pytestmark = pytest.mark.pure_only("compiled classes have no docstrings")


def test_the_committed_page_is_current() -> None:
    assert PAGE.read_text() == page(), "run `make docs`"


def test_every_export_is_documented() -> None:
    text = page()
    names = set(lb.plugin.__all__) - {"API"}

    assert [name for name in names if f"`{name}`" not in text and f"`{name}()`" not in text] == []
