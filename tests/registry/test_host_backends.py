"""Backends that claim a host name with their label `host`."""

from dataclasses import replace
from typing import Any

import pytest

from harness.registries import new_registry
from lb.model import State
from lb.registry import host_backends
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RemoveBackend,
    RemoveUpstream,
    Restore,
)
from lb.registry.host_backends import VACANT_S, ExpireHosts, expired_hosts
from lb.registry.host_commands import PutHosts, RemoveHosts, RetryHosts, host_batches
from lb.registry.hosts import Host
from lb.registry.restore import split_restore
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import Actor

BLOG, SHOP = "blog.example.org", "shop.example.org"
ONE: dict[str, Any] = {"by": Actor(token="one"), "at": 100.0, "own_only": True, "site": "apps"}
TWO: dict[str, Any] = ONE | {"by": Actor(token="two")}
OPS: dict[str, Any] = ONE | {"by": Actor(token="ops"), "own_only": False}


def put(key: str, host: str, caller: dict[str, Any]) -> PutBackend:
    fields = BackendFields(address="10.0.0.1:80", ttl=15.0, labels={"host": host} if host else None)
    return PutBackend(upstream="apps", key=key, fields=fields, **caller)


def remove(key: str, caller: dict[str, Any]) -> RemoveBackend:
    return RemoveBackend(upstream="apps", key=key, force=True, **caller)


def accepted(registry: Registry, *commands: Command) -> Registry:
    for command in commands:
        registry, reply = apply(registry, command)
        assert reply.refusal is None
    return registry


@pytest.fixture
def registry() -> Registry:
    create = ApplyFile(upstream="apps", by=Actor(), at=1.0, declared=None)
    return accepted(new_registry("id"), create, put("blog", "BLOG.example.org.", ONE), put("shop", SHOP, TWO))


def test_backend_adds_its_name_in_the_same_revision(registry: Registry) -> None:
    assert registry.revision == 3
    assert (registry.hosts[BLOG].site, registry.hosts[BLOG].owner) == ("apps", "one")
    assert registry.upstreams["apps"].backends["blog"].host == BLOG


RELABEL = BackendFields(labels={"host": BLOG})


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (put("new", BLOG, TWO), "host-taken"),
        (put("new", BLOG, OPS), "host-taken"),
        (put("new", BLOG, TWO | {"force": True}), "host-taken"),
        (put("new", BLOG, ONE | {"site": "other"}), "host-taken"),
        (put("blog", SHOP, TWO), "host-taken"),
        (put("blog", "", TWO | {"site": ""}), "host-taken"),
        (remove("blog", TWO), "host-taken"),
        (PatchBackend(upstream="apps", key="blog", fields=BackendFields(ttl=5), **TWO), "host-taken"),
        (PatchUpstream(upstream="apps", edits=(("shop", RELABEL),), **OPS), "host-taken"),
        (RemoveHosts(names=(BLOG,), **OPS), "host-taken"),
        (PutHosts(site="other", names=(BLOG,), force=True, by=OPS["by"], at=100.0), "host-taken"),
        (put("new", "", ONE), "invalid"),
        (put("new", "*.example.org", ONE), "invalid"),
        (
            PatchBackend(upstream="apps", key="blog", fields=BackendFields(state=State.DRAINING), **OPS),
            "would-empty",
        ),
    ],
)
def test_refusal_changes_nothing(registry: Registry, command: Command, code: str) -> None:
    after, reply = apply(registry, command)

    assert reply.refusal is not None
    assert reply.refusal.code == code
    assert after is registry


def test_operator_can_force_a_backend_into_a_name(registry: Registry) -> None:
    after = accepted(registry, put("new", BLOG, OPS | {"force": True}))

    assert (after.upstreams["apps"].backends["new"].host, after.hosts[BLOG].owner) == (BLOG, "one")


def test_label_without_own_backends_claims_nothing(registry: Registry) -> None:
    unchecked = put("new", BLOG, TWO | {"site": ""})
    reweigh = PatchBackend(upstream="apps", key="new", fields=BackendFields(weight=2), **OPS)

    assert accepted(registry, unchecked, reweigh).upstreams["apps"].backends["new"].host == ""


def test_name_expires_seven_days_after_its_last_backend(registry: Registry) -> None:
    due = 100 + VACANT_S
    expire = ExpireHosts(names=(BLOG, SHOP), by=Actor(), at=due)
    vacant = accepted(registry, remove("blog", ONE))

    assert (expired_hosts(vacant, due - 1), expired_hosts(vacant, due)) == ((), (BLOG,))
    assert set(accepted(vacant, expire).hosts) == {SHOP}
    for rescue in (put("new", BLOG, ONE), PutHosts(names=(BLOG,), **ONE)):
        assert BLOG in accepted(vacant, rescue, expire).hosts
    assert not accepted(registry, RemoveUpstream(upstream="apps", by=Actor(), at=100.0), expire).hosts


def test_limit_counts_vacant_names_until_they_are_removed(
    registry: Registry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_backends, "NAMES_WITH_BACKENDS_MAX", 2)
    vacant, third = accepted(registry, remove("blog", ONE)), put("new", "new.example.org", ONE)

    refusal = apply(vacant, third)[1].refusal
    assert refusal is not None
    assert "limit of 2 host names" in refusal.detail
    accepted(vacant, put("replica", SHOP, TWO), RemoveHosts(names=(BLOG,), **ONE), third)


def test_restore_keeps_names_and_backends_together(registry: Registry) -> None:
    backup = to_dict(accepted(registry, remove("blog", ONE)))
    restored = accepted(new_registry("other"), Restore(content=backup, by=Actor(), at=200.0))

    assert restored.temporary_hosts == {BLOG: 100 + VACANT_S, SHOP: 0}
    assert restored.upstreams["apps"].backends["shop"].host == SHOP
    assert apply(registry, Restore(content=backup | {"hosts": {}}, by=Actor(), at=200.0))[1].refusal


@pytest.mark.parametrize("expiry", ["soon", 1.5, None])
def test_backup_with_an_invalid_expiry_time_is_refused(registry: Registry, expiry: object) -> None:
    backup = to_dict(registry) | {"temporary_hosts": {BLOG: expiry}}

    refusal = apply(registry, Restore(content=backup, by=Actor(), at=200.0))[1].refusal

    assert refusal is not None
    assert "invalid expiry time" in refusal.detail


@pytest.mark.parametrize(("limit", "outcome"), [(2, Outcome.CHANGED), (1, Outcome.REFUSED)])
def test_backup_must_keep_to_the_limit_of_names_with_backends(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, limit: int, outcome: Outcome
) -> None:
    monkeypatch.setattr(host_backends, "NAMES_WITH_BACKENDS_MAX", limit)
    restore = Restore(content=to_dict(registry), by=Actor(), at=200.0)

    assert apply(new_registry("other"), restore)[1].outcome is outcome


def test_restore_in_batches_never_leaves_a_backend_without_its_name(registry: Registry) -> None:
    hosts = registry.hosts.with_edits({f"n{each}.example": Host("s", "", 1) for each in range(1_500)})
    whole = Restore(content=to_dict(replace(registry, hosts=hosts)), by=Actor(), at=200.0)
    first, batches = split_restore(whole, hosts)

    restored = accepted(new_registry("other"), first)
    assert set(restored.hosts) == {BLOG, SHOP}

    restored = accepted(restored, put("late", "late.example.org", ONE), *batches)
    assert set(restored.hosts) == {*hosts, "late.example.org"}


@pytest.mark.parametrize(
    ("limit", "hosts_max", "host", "problem"),
    [
        (None, 1, "new.example.org", "at most 1 host names"),
        ("NAMES_WITH_BACKENDS_MAX", 9, "new.example.org", "at most 1 host names with their own backends"),
        ("BACKENDS_MAX", 9, BLOG, "at most 1 backends"),
    ],
)
def test_a_limited_token_leaves_room_for_the_others(
    registry: Registry,
    monkeypatch: pytest.MonkeyPatch,
    limit: str | None,
    hosts_max: int,
    host: str,
    problem: str,
) -> None:
    if limit:
        monkeypatch.setattr(host_backends, limit, 3)
    one = ONE | {"hosts_max": hosts_max}

    refusal = apply(registry, put("new", host, one))[1].refusal

    assert refusal is not None
    assert problem in refusal.detail
    accepted(registry, put("blog", BLOG, one), put("new", "new.example.org", one | {"by": Actor("three")}))


@pytest.mark.parametrize("limit", ["NAMES_WITH_BACKENDS_MAX", "BACKENDS_MAX"])
def test_only_a_limited_token_is_held_to_its_share_and_only_when_it_grows(
    registry: Registry, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(host_backends, limit, 3)
    above = accepted(registry, put("new", "new.example.org", ONE))

    accepted(above, put("new", BLOG, ONE | {"hosts_max": 9}))


def test_operator_can_register_a_backend_again_under_its_name(registry: Registry) -> None:
    assert accepted(registry, put("blog", BLOG, OPS)).hosts[BLOG].owner == "one"


@pytest.mark.parametrize(
    ("command", "suggests_force"),
    [
        (put("new", BLOG, OPS), True),
        (put("new", BLOG, TWO), False),
        (put("new", BLOG, OPS | {"force": True, "site": "other"}), False),
        (put("new", "*.example.org", OPS), False),
    ],
)
def test_force_is_suggested_only_where_it_would_help(
    registry: Registry, command: Command, suggests_force: bool
) -> None:
    refusal = apply(registry, command)[1].refusal

    assert refusal is not None
    assert ("--force" in refusal.hint) is suggests_force


def test_label_does_not_make_an_existing_name_temporary(registry: Registry) -> None:
    name = "new.example.org"

    assert (
        name not in accepted(registry, PutHosts(names=(name,), **ONE), put("new", name, ONE)).temporary_hosts
    )


def test_adding_a_temporary_name_explicitly_is_one_change(registry: Registry) -> None:
    after, reply = apply(registry, PutHosts(names=(BLOG,), **ONE))

    assert (reply.outcome, reply.revision) == (Outcome.CHANGED, registry.revision + 1)
    assert (after.revision, list(after.temporary_hosts)) == (reply.revision, [SHOP])
    assert apply(after, PutHosts(names=(BLOG,), **ONE))[0] is after
    assert apply(registry, PutHosts(names=(BLOG, "new.example.org"), **ONE))[1].outcome is Outcome.CREATED


def test_retry_leaves_a_name_temporary(registry: Registry) -> None:
    assert BLOG in accepted(registry, RetryHosts(names=(BLOG,), **ONE)).temporary_hosts


def test_expiry_is_a_change_only_if_a_name_is_due(registry: Registry) -> None:
    vacant = accepted(registry, remove("blog", ONE))
    early, due = (ExpireHosts(names=(BLOG,), by=Actor(), at=at + VACANT_S) for at in (99, 100))

    assert apply(vacant, early)[0] is vacant
    assert accepted(vacant, due).revision == vacant.revision + 1


def test_batch_that_changes_nothing_returns_the_same_registry(registry: Registry) -> None:
    [batch] = host_batches(registry.hosts, Restore(content={}, by=Actor(), at=200.0))

    assert apply(registry, batch)[0] is registry
