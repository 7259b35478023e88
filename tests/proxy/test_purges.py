"""Which cached responses a purge invalidates in a worker."""

from __future__ import annotations

import pytest

from lb.model import PURGES_MAX
from lb.proxy.cache.purges import PurgeLog, PurgeScope

ANSWER = (("product-17", "shelf"), "shop.example", "/catalogue/17", "shop")


def row(revision: int, tag: str = "", path: str = "", at: float = 1.0) -> list[object]:
    """Return a purge as it appears in a worker config snapshot."""
    return [revision, at, tag, "", path, ""]


@pytest.mark.parametrize(
    ("scope", "is_void"),
    [
        (PurgeScope(tag="product-17"), True),
        (PurgeScope(tag="product-1"), False),
        (PurgeScope(tag="Product-17"), False),
        (PurgeScope(route="shop"), True),
        (PurgeScope(route="sho"), False),
        (PurgeScope(host="shop.example"), True),
        (PurgeScope(host="*.example"), True),
        (PurgeScope(host="example"), False),
        (PurgeScope(path="/"), True),
        (PurgeScope(path="/catalogue"), True),
        (PurgeScope(path="/catalogue/17"), True),
        (PurgeScope(path="/catalogue/1"), False),
        (PurgeScope(path="/cat"), False),
        (PurgeScope(path="=/catalogue"), False),
        (PurgeScope(path="=/catalogue/17"), True),
        (PurgeScope(tag="shelf", path="/catalogue", route="shop", host="shop.example"), True),
        (PurgeScope(tag="shelf", path="/basket"), False),
    ],
)
def test_purge_invalidates_responses_in_its_scope(scope: PurgeScope, is_void: bool) -> None:
    purges = PurgeLog()
    before = purges.sequence
    purges.add([scope])

    assert purges.is_purged(before, *ANSWER) is is_void
    assert not purges.is_purged(purges.sequence, *ANSWER), "the request began after the purge"


@pytest.mark.parametrize("path", ["/catalogue%2F17", "/catalogue\\17", "/catalogue;v=1/17"])
def test_purge_matches_equivalent_path_spellings(path: str) -> None:
    purges = PurgeLog()
    purges.add([PurgeScope(path="/catalogue/17")])

    assert purges.is_purged(0, (), "shop.example", path, "shop")


def test_only_new_purges_in_a_snapshot_apply() -> None:
    purges = PurgeLog()
    purges.apply_new_purges([row(7, "a")])
    began = purges.sequence
    purges.apply_new_purges([row(7, "a"), row(9, "b")])

    assert purges.is_purged(began, ["b"], "", "/", "")
    assert not purges.is_purged(began, ["a"], "", "/", "")
    number = purges.sequence
    purges.apply_new_purges([row(7, "a"), row(9, "b")])
    assert purges.sequence == number, "no entry is checked again"


def test_purges_from_another_cluster_may_have_lower_revisions() -> None:
    purges = PurgeLog()
    purges.apply_new_purges([row(7_000, "a")])
    began = purges.sequence

    purges.apply_new_purges([row(3, "b", at=2.0)])

    assert purges.is_purged(began, ["b"], "", "/", "")


def test_response_older_than_the_purge_history_is_invalid() -> None:
    purges = PurgeLog()
    began = purges.sequence
    for revision in range(PURGES_MAX):
        purges.apply_new_purges([row(each, str(each)) for each in range(revision + 1)])
    assert not purges.is_purged(began, ["x"], "", "/", "")
    later = purges.sequence

    purges.apply_new_purges([row(each, str(each)) for each in range(1, PURGES_MAX + 1)])

    assert purges.is_purged(began, ["x"], "", "/", "")
    assert not purges.is_purged(later, ["x"], "", "/", "")


def test_gap_in_the_purge_history_invalidates_older_responses() -> None:
    purges = PurgeLog()
    purges.apply_new_purges([row(1, "a")])
    began = purges.sequence

    purges.apply_new_purges([row(5_000 + each, str(each)) for each in range(PURGES_MAX)])

    assert purges.is_purged(began, ["x"], "", "/", "")
    assert not purges.is_purged(purges.sequence, ["x"], "", "/", "")
