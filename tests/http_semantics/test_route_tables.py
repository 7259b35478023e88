"""What the route tables prepare in advance, so that most requests need fewer lookups."""

import pytest

from http_semantics.access.routes import HOST, WEB, deny, path_table
from lb.http.routes.routing import Router
from lb.model import Route


@pytest.mark.parametrize(
    ("pattern", "directories"),
    [
        ("=/a/index.html", ["/a"]),
        ("~^/a/index", ["/a", "/a/b"]),
        ("~index", ["/a", "/a/b", "/b"]),
        ("~^/a/other", []),
    ],
)
def test_the_directories_whose_index_file_may_be_protected(pattern: str, directories: list[str]) -> None:
    table = path_table(deny(pattern))

    assert [each for each in ("/a", "/a/b", "/b") if table.may_protect_index_of(each)] == directories
    assert table.names_index_file == bool(directories)


def test_each_script_with_a_protected_page_is_listed_once() -> None:
    table = path_table(deny("/index.php/a"), deny("/index.php/b"), deny("/c"))

    assert table.front_controllers == ["/index.php"]


def test_the_root_is_not_read_as_an_empty_path() -> None:
    assert not path_table(deny("~^[^/]*$")).loose_rules("/")


@pytest.mark.parametrize(
    ("route", "steps"),
    [
        (Route("prefix", path="/a"), 0),
        (Route("expression", path="~a", hosts=(HOST,)), 1),
        (deny("~a"), 2),  # It is also matched loosely.
    ],
)
def test_each_set_of_expressions_is_compiled_in_its_own_step(route: Route, steps: int) -> None:
    assert len(list(Router([route], [WEB], ()).index_patterns())) == steps
