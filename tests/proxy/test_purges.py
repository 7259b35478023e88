"""Which cached responses a purge invalidates in a worker."""

from __future__ import annotations

import pytest

from lb.model import PURGES_MAX
from lb.proxy.cache.purges import Purges, Scope

ANSWER = (("product-17", "shelf"), "shop.example", "/catalogue/17", "shop")


def row(revision: int, tag: str = "", path: str = "", at: float = 1.0) -> list[object]:
    """Return a purge as it appears in a worker config snapshot."""
    return [revision, at, tag, "", path, ""]


@pytest.mark.parametrize(
    ("scope", "is_void"),
    [
        (Scope(tag="product-17"), True),
        (Scope(tag="product-1"), False),
        (Scope(tag="Product-17"), False),
        (Scope(route="shop"), True),
        (Scope(route="sho"), False),
        (Scope(host="shop.example"), True),
        (Scope(host="*.example"), True),
        (Scope(host="example"), False),
        (Scope(path="/"), True),
        (Scope(path="/catalogue"), True),
        (Scope(path="/catalogue/17"), True),
        (Scope(path="/catalogue/1"), False),
        (Scope(path="/cat"), False),
        (Scope(path="=/catalogue"), False),
        (Scope(path="=/catalogue/17"), True),
        (Scope(tag="shelf", path="/catalogue", route="shop", host="shop.example"), True),
        (Scope(tag="shelf", path="/basket"), False),
    ],
)
def test_purge_invalidates_responses_in_its_scope(scope: Scope, is_void: bool) -> None:
    purges = Purges()
    before = purges.number
    purges.add([scope])

    assert purges.void(before, *ANSWER) is is_void
    assert not purges.void(purges.number, *ANSWER), "the request began after the purge"


@pytest.mark.parametrize("path", ["/catalogue%2F17", "/catalogue\\17", "/catalogue;v=1/17"])
def test_purge_matches_equivalent_path_spellings(path: str) -> None:
    purges = Purges()
    purges.add([Scope(path="/catalogue/17")])

    assert purges.void(0, (), "shop.example", path, "shop")


def test_only_new_purges_in_a_snapshot_apply() -> None:
    purges = Purges()
    purges.adopt([row(7, "a")])
    began = purges.number
    purges.adopt([row(7, "a"), row(9, "b")])

    assert purges.void(began, ["b"], "", "/", "")
    assert not purges.void(began, ["a"], "", "/", "")
    number = purges.number
    purges.adopt([row(7, "a"), row(9, "b")])
    assert purges.number == number, "no entry is checked again"


def test_purges_from_another_cluster_may_have_lower_revisions() -> None:
    purges = Purges()
    purges.adopt([row(7_000, "a")])
    began = purges.number

    purges.adopt([row(3, "b", at=2.0)])

    assert purges.void(began, ["b"], "", "/", "")


def test_response_older_than_the_purge_history_is_invalid() -> None:
    purges = Purges()
    began = purges.number
    for revision in range(PURGES_MAX):
        purges.adopt([row(each, str(each)) for each in range(revision + 1)])
    assert not purges.void(began, ["x"], "", "/", "")
    later = purges.number

    purges.adopt([row(each, str(each)) for each in range(1, PURGES_MAX + 1)])

    assert purges.void(began, ["x"], "", "/", "")
    assert not purges.void(later, ["x"], "", "/", "")


def test_gap_in_the_purge_history_invalidates_older_responses() -> None:
    purges = Purges()
    purges.adopt([row(1, "a")])
    began = purges.number

    purges.adopt([row(5_000 + each, str(each)) for each in range(PURGES_MAX)])

    assert purges.void(began, ["x"], "", "/", "")
    assert not purges.void(purges.number, ["x"], "", "/", "")
