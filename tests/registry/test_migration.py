"""A migrated registry refuses writes and does not record their idempotency keys."""

from harness.registries import new_registry
from lb.registry.commands import ApplyFile, Outcome
from lb.registry.migration import MigrateRegistry
from lb.registry.serialize import to_dict
from lb.registry.state import registry_from_dict
from lb.registry.state_machine import apply
from lb.registry.values import Actor

BY = Actor(member="a", source="api")
PLACE = "etcd://10.0.0.9"


def upstream(name: str) -> ApplyFile:
    return ApplyFile(upstream=name, by=BY, at=1.0, declared=(), idempotency_key=f"key-{name}")


def test_migrated_registry_refuses_writes_until_moved_back() -> None:
    registry, _ = apply(new_registry("g"), upstream("one"))
    moved, reply = apply(registry, MigrateRegistry(by=BY, at=1.0, to=PLACE))
    assert (reply.outcome, moved.revision) == (Outcome.CHANGED, registry.revision + 1)
    assert registry_from_dict(to_dict(moved)) == moved

    same, reply = apply(moved, upstream("two"))
    assert same is moved
    assert reply.refusal is not None
    assert reply.refusal.code == "store-migrated"
    assert PLACE in reply.refusal.detail

    back, _ = apply(moved, MigrateRegistry(by=BY, at=1.0))
    # The key can be reused because its refusal was not recorded.
    after, reply = apply(back, upstream("two"))
    assert reply.refusal is None
    assert set(after.upstreams) == {"one", "two"}


def test_invalid_migration_target_is_refused() -> None:
    registry = new_registry("g")
    for place in ("x" * 1_001, "\ud800"):
        same, reply = apply(registry, MigrateRegistry(by=BY, at=1.0, to=place))
        assert same is registry
        assert reply.refusal is not None
