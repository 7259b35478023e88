"""Cache purges in the registry: validation, deduplication by scope and history limits."""

from __future__ import annotations

from typing import Any

import pytest

from lb.model import PURGES_MAX
from lb.registry import By, PurgeCache, Registry, Restore, level_of, to_plain
from lb.registry.commands import Code
from lb.registry.purges import TAG_LENGTH_MAX, TAGS_MAX
from lb.registry.restore import needed_of
from registry.harness import done, refused

BY = By(token="deploy", member="a")


def purge(*tags: str, **more: Any) -> PurgeCache:
    return PurgeCache(tags=tags, **{"by": BY, "at": 1000.0, **more})


def remembered(registry: Registry) -> list[tuple[int, str]]:
    return [(each.revision, each.tag or each.path or each.route) for each in registry.purges]


def test_latest_purge_of_each_scope_is_retained() -> None:
    registry = done(Registry("g"), purge("a", "b", "a"), purge(path="/x"), purge("b"))

    assert remembered(registry) == [(1, "a"), (2, "/x"), (3, "b")]
    assert remembered(done(registry, purge("a", path="/x"))) == [
        *remembered(registry),
        (4, "a"),
    ], "less than all of a is no reason to forget all of a"


def test_oldest_purges_are_evicted() -> None:
    registry = Registry("g")
    for start in range(0, PURGES_MAX + TAGS_MAX, TAGS_MAX):
        registry = done(registry, purge(*map(str, range(start, start + TAGS_MAX))))

    assert len(registry.purges) == PURGES_MAX
    assert registry.purges[0].tag == str(TAGS_MAX)


@pytest.mark.parametrize(
    "said",
    [
        purge(),
        purge(""),
        purge("é"),
        purge("a\nb"),
        purge("x" * (TAG_LENGTH_MAX + 1)),
        purge(path="x"),
        purge(path="~^/x"),
        purge(path="/" * 2_000),
        purge(host="A"),
        purge(route="."),
    ],
    ids=repr,
)
def test_invalid_purge_is_refused(said: PurgeCache) -> None:
    assert refused(Registry("g"), said) is Code.INVALID


def test_tags_per_purge_are_limited() -> None:
    assert refused(Registry("g"), purge(*map(str, range(TAGS_MAX + 1)))) is Code.TOO_MANY


def test_restore_neither_adds_nor_removes_purges() -> None:
    """Purges concern the responses that instances currently cache."""
    then = done(Registry("g", level=2), purge("a"))
    now = done(then, purge("b"))
    content = needed_of(to_plain(then))

    after = done(now, Restore(content=content, by=BY, at=2000.0))

    assert after.purges == now.purges


def test_purges_require_feature_level_2() -> None:
    assert level_of(purge("a")) == 2
