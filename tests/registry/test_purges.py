"""Cache purges in the registry: validation, deduplication by scope and history limits."""

from typing import Any

import pytest

from harness.registries import new_registry
from lb.model import PURGES_MAX
from lb.registry.commands import RefusalCode, Restore
from lb.registry.purges import TAG_LENGTH_MAX, TAGS_MAX, PurgeCache
from lb.registry.restore import restorable_parts
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.values import Actor
from registry.harness import apply_accepted, refusal_code

BY = Actor(token="deploy", member="a")


def purge(*tags: str, **more: Any) -> PurgeCache:
    return PurgeCache(tags=tags, **{"by": BY, "at": 1000.0, **more})


def remembered(registry: Registry) -> list[tuple[int, str]]:
    return [(each.changed.revision, each.tag or each.path or each.route) for each in registry.purges.values()]


def test_latest_purge_of_each_scope_is_retained() -> None:
    registry = apply_accepted(new_registry("g"), purge("a", "b", "a"), purge(path="/x"), purge("b"))

    assert remembered(registry) == [(1, "a"), (2, "/x"), (3, "b")]
    assert remembered(apply_accepted(registry, purge("a", path="/x"))) == [*remembered(registry), (4, "a")], (
        "less than all of a is no reason to forget all of a"
    )


def test_oldest_purges_are_evicted() -> None:
    registry = new_registry("g")
    for start in range(0, PURGES_MAX + TAGS_MAX, TAGS_MAX):
        registry = apply_accepted(registry, purge(*map(str, range(start, start + TAGS_MAX))))

    assert len(registry.purges) == PURGES_MAX
    assert next(iter(registry.purges.values())).tag == str(TAGS_MAX)


@pytest.mark.parametrize(
    "command",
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
def test_invalid_purge_is_refused(command: PurgeCache) -> None:
    assert refusal_code(new_registry("g"), command) is RefusalCode.INVALID


def test_tags_per_purge_are_limited() -> None:
    assert refusal_code(new_registry("g"), purge(*map(str, range(TAGS_MAX + 1)))) is RefusalCode.TOO_MANY


def test_restore_neither_adds_nor_removes_purges() -> None:
    """Purges concern the responses that instances currently cache."""
    then = apply_accepted(new_registry("g"), purge("a"))
    now = apply_accepted(then, purge("b"))
    content = restorable_parts(to_dict(then))

    after = apply_accepted(now, Restore(content=content, by=BY, at=2000.0))

    assert after.purges == now.purges
