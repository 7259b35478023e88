"""Which backends belong to the config file, and which to a running deploy."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from harness.registries import new_registry
from lb.model import State
from lb.registry.commands import ApplyFile, BackendCommand, BackendFields, Command, RefusalCode, SyncFile
from lb.registry.deploy_changes import is_foreign, is_replaced
from lb.registry.deploys import DeployStage, PromoteDeploy
from lb.registry.ownership import force_if_deregistration
from lb.registry.rollouts import EndRollout, ProposeRollout, VoteOnRollout
from lb.registry.state import Registry
from lb.registry.values import Actor, BackendEntry, ChangeStamp, DeclaredBackends, FileBackend, Source
from registry.harness import BASE, BY, A, B, C, app, apply_accepted, edit, patch, put, refusal_code, remove
from registry.test_deploys import DRAINED, TO_SUCCESS, advance, deploy_with, start

OLD, NEW, LAST = map(FileBackend, (A, B, C))
LEASE = BackendFields(ttl=15.0)
AGENT: dict[str, Any] = {"by": Actor(token="agent"), "networks": ("10.0.0.0/8",)}


def reload(registry: Registry, *backends: FileBackend) -> Registry:
    applied = registry.applied_list("app")
    return apply_accepted(
        registry, ApplyFile(base=applied.version if applied else None, declared=backends, **BASE)
    )


def sync(registry: Registry, *backends: FileBackend) -> Registry:
    return apply_accepted(registry, SyncFile(declared=backends, **BASE))


def roll_out(registry: Registry, *backends: FileBackend) -> Registry:
    registry = apply_accepted(registry, ProposeRollout(name="f", config="#", voters=("a",), by=BY, at=1.0))
    declared = DeclaredBackends({"app": backends})
    vote = VoteOnRollout(
        rollout=registry.revision, digest=declared.digest(), declared=declared, by=BY, at=1.0
    )
    registry = apply_accepted(registry, vote)
    assert registry.active_rollout is not None
    return registry


def revert(registry: Registry) -> Registry:
    assert registry.active_rollout is not None
    return apply_accepted(
        registry, EndRollout(rollout=registry.active_rollout.id, action="rollback", by=BY, at=1.0)
    )


def listing(*backends: FileBackend) -> Registry:
    return reload(new_registry(), *backends)


def serving(registry: Registry) -> list[str]:
    return sorted(
        each.address for each in app(registry).backends.values() if each.is_active and not each.backup
    )


def named(backend: FileBackend) -> FileBackend:
    return replace(backend, name="web")


@pytest.mark.parametrize("way", ["reload", "sync", "rollout"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (OLD, [NEW]),
        (OLD, []),
        (OLD, [named(NEW)]),
        (named(OLD), [named(NEW)]),
        (OLD, [named(OLD)]),
        (OLD, [replace(OLD, weight=0), NEW]),
        (OLD, [replace(OLD, backup=True), NEW]),
    ],
)
def test_a_config_cannot_decide_a_deploy(way: str, before: FileBackend, after: list[FileBackend]) -> None:
    change = {"reload": reload, "sync": sync, "rollout": roll_out}[way]
    edited = change(apply_accepted(listing(before), start(B)), *after)

    assert serving(advance(edited, *TO_SUCCESS)) == [B]
    rolled_back = advance(edited, DeployStage.SHIFTING, DeployStage.ROLLED_BACK)
    assert serving(rolled_back) == [A]
    assert serving(change(rolled_back, before)) == [A]


def test_the_next_edit_after_a_rollback_removes_the_version_that_was_kept() -> None:
    restored = advance(reload(apply_accepted(listing(OLD), start(B)), NEW), DeployStage.ROLLED_BACK)

    assert serving(reload(restored, NEW)) == [A]
    assert serving(reload(restored, LAST)) == [C]


@pytest.mark.parametrize("change", [reload, sync, roll_out])
def test_a_list_with_the_rolled_back_version_does_not_remove_the_version_that_was_kept(
    change: Callable[..., Registry],
) -> None:
    restored = advance(reload(apply_accepted(listing(OLD), start(B)), NEW), DeployStage.ROLLED_BACK)

    edited = change(restored, NEW, LAST)

    assert serving(edited) == [A, C]
    assert serving(change(edited, LAST)) == [C]


def test_a_config_can_neither_drop_the_new_version_nor_revive_the_draining_one() -> None:
    draining = advance(apply_accepted(listing(OLD), start(B)), DeployStage.DRAINING)

    assert serving(reload(reload(draining, NEW), OLD)) == [B]


def test_the_rollback_of_a_rollout_keeps_the_version_to_return_to() -> None:
    reverted = revert(apply_accepted(roll_out(listing(LAST), OLD), start(B)))

    assert A in serving(advance(reverted, DeployStage.ROLLED_BACK))


@pytest.mark.parametrize("spell", [replace, named])
def test_the_file_owns_a_deployed_address_once_it_lists_it(
    spell: Callable[[FileBackend], FileBackend],
) -> None:
    released = advance(apply_accepted(listing(spell(OLD)), start(B)), *TO_SUCCESS)

    listed = reload(released, spell(NEW))
    assert [each.address for each in app(listed).backends.values()] == serving(listed) == [B]
    assert serving(reload(listed, spell(LAST))) == [C]
    assert serving(revert(roll_out(released, spell(NEW)))) == [B]


def test_the_file_does_not_remove_a_backend_with_a_lease() -> None:
    leased = apply_accepted(listing(OLD, NEW), put(B, BackendFields(ttl=15.0)))

    assert serving(reload(leased, OLD)) == [A, B]


@pytest.mark.parametrize("change", [reload, sync, roll_out])
def test_a_lease_keeps_its_name_and_can_still_expire_if_the_file_reuses_the_name(
    change: Callable[..., Registry],
) -> None:
    running = apply_accepted(listing(LAST), put("web", BackendFields(address=A, ttl=15.0), **AGENT), start(B))

    after = advance(change(running, LAST, named(NEW)), DeployStage.ROLLED_BACK)

    assert serving(after) == [A, C]
    assert [each for each in app(after).backends.values() if each.address == A] == [
        app(running).backends["web"]
    ]


@pytest.mark.parametrize("key", [B, "web"])
@pytest.mark.parametrize("fields", [{}, {"backup": True}, {"weight": 0}, {"state": State.DRAINING}])
def test_a_deploy_owns_a_new_address_that_another_token_has_registered(
    key: str, fields: dict[str, Any]
) -> None:
    lease = put(key, BackendFields(address=B, ttl=15.0, **fields), **AGENT)

    running = apply_accepted(listing(OLD), lease, start(B))

    own = app(running).backends[B]
    assert (own.is_active, own.backup, own.ttl, own.networks) == (True, False, None, None)
    assert set(serving(advance(running, *TO_SUCCESS))) == {B}
    assert serving(advance(running, DeployStage.ROLLED_BACK)) == [A]


def test_when_a_deploy_leaves_another_tokens_lease_alone() -> None:
    lease = put(B, BackendFields(ttl=15.0), **AGENT)
    only_version = apply_accepted(listing(), lease)
    replaced = advance(apply_accepted(only_version, start(C)), *TO_SUCCESS)

    assert refusal_code(only_version, start(B)) is RefusalCode.CONFLICT
    assert app(apply_accepted(replaced, start(B))).backends[B].ttl


@pytest.mark.parametrize("command", [remove(A), patch(A, DRAINED), patch(A, BackendFields(weight=0))])
def test_only_force_takes_away_the_last_old_backend(command: Command) -> None:
    running = apply_accepted(listing(OLD), start(B))

    assert refusal_code(running, command) is RefusalCode.WOULD_EMPTY
    assert serving(apply_accepted(running, replace(command, force=True))) == [B]
    assert serving(apply_accepted(running, put(C), command)) == [B, C]


def test_the_version_changes_only_when_a_deploy_takes_over() -> None:
    first = advance(apply_accepted(listing(OLD), start(B)), *TO_SUCCESS)
    assert apply_accepted(listing(OLD), start(B)).deploys["app"].version == 0
    running = apply_accepted(first, start(C))
    ends = (first, running, advance(running, DeployStage.ROLLED_BACK), advance(running, *TO_SUCCESS))

    ids = [first.deploys["app"].id] * 3 + [running.deploys["app"].id]
    assert [each.deploys["app"].version for each in ends] == ids


def test_replaced_backends_are_told_from_those_that_an_operator_drained() -> None:
    shifting = advance(apply_accepted(listing(OLD), start(B)), DeployStage.SHIFTING)
    first = advance(apply_accepted(shifting, PromoteDeploy(**BASE)), DeployStage.SUCCEEDED)
    second = advance(apply_accepted(first, start(C)), *TO_SUCCESS)
    registry = apply_accepted(second, put("10.0.0.4:80", BackendFields(state=State.DRAINING)))

    backends = app(registry).backends.items()
    assert [key for key, each in backends if is_replaced(registry.deploys["app"], each)] == [A]


@pytest.mark.parametrize(
    "command",
    [remove(A), put(A, BackendFields(ttl=15), **AGENT), patch(A, BackendFields(ttl=15))],
    ids=["remove", "replace", "renew"],
)
def test_a_register_token_cannot_change_a_backend_that_was_added_just_before(command: BackendCommand) -> None:
    command = replace(command, own_only=True)

    assert refusal_code(listing(OLD, NEW), command) is RefusalCode.CONFLICT
    apply_accepted(apply_accepted(listing(NEW), put(A, BackendFields(ttl=15))), command)


@pytest.mark.parametrize(
    ("key", "address", "is_limited"),
    [("web", None, True), ("web", B, False), (B, None, False)],
)
def test_only_a_write_that_names_an_address_lifts_its_networks(
    key: str, address: str | None, is_limited: bool
) -> None:
    registry = apply_accepted(listing(OLD), put(key, BackendFields(address=B, ttl=15), **AGENT))

    registry = apply_accepted(registry, put(key, BackendFields(address=address, weight=2)))

    assert app(registry).backends[key].networks == (AGENT["networks"] if is_limited else None)


def written_by(by: Actor, revision: int = 9, **fields: Any) -> BackendEntry:
    return BackendEntry(A, ChangeStamp(by, revision, 0.0), **fields)


@pytest.mark.parametrize(
    ("token", "fields", "foreign"),
    [
        ("agent", {"ttl": 15.0}, True),
        ("agent", {"networks": ()}, True),
        ("agent", {}, False),
        ("ops", {"ttl": 15.0}, False),
        ("ops (CN=a)", {"networks": ()}, False),
        ("", {"ttl": 15.0}, False),
        ("", {"networks": ()}, True),
    ],
)
def test_a_foreign_backend_has_a_lease_or_the_networks_of_another_token(
    token: str, fields: dict[str, Any], foreign: bool
) -> None:
    assert is_foreign(written_by(Actor(token), **fields), {"ops"}) is foreign
    assert is_foreign(written_by(Actor(token), **fields), {"ops", ""}) is foreign


@pytest.mark.parametrize(
    ("earlier", "command"),
    [
        (put(B, BackendFields(ttl=15.0)), start(B)),
        (put(B, **AGENT), start(B)),
        (put(B, BackendFields(ttl=15.0, labels={"release": "2"}), **AGENT), start(label=("release", "2"))),
    ],
    ids=["its own lease", "no lease", "by label"],
)
def test_a_deploy_takes_over_no_other_active_backend(earlier: Command, command: Command) -> None:
    assert refusal_code(apply_accepted(listing(OLD), earlier), command) is RefusalCode.CONFLICT


def test_a_lease_that_the_leader_has_drained_survives_the_next_deploy_of_its_address() -> None:
    running = apply_accepted(listing(), put(B, BackendFields(ttl=15.0), **AGENT), start(C))
    promote = replace(PromoteDeploy(**BASE), by=Actor(source="deploy"))
    draining = apply_accepted(advance(running, DeployStage.SHIFTING), promote)

    again = app(apply_accepted(advance(draining, DeployStage.SUCCEEDED), start(B))).backends[B]

    assert (again.is_active, again.ttl) == (True, 15.0)


@pytest.mark.parametrize(
    ("stage", "keys", "backend", "replaced"),
    [
        ("succeeded", (A,), {}, True),
        ("succeeded", (A,), {"state": State.DISABLED}, False),
        ("succeeded", (A,), {"revert_to": {"state": State.ACTIVE}}, False),
        ("succeeded", (), {}, False),
        ("succeeded", (), {"revision": 0}, True),
        ("succeeded", (), {"revision": 0, "backup": True}, False),
        ("waiting", (), {"revision": 0}, False),
        ("waiting", (), {"by": Actor(source="deploy")}, True),
        ("rolled-back", (), {"labels": {"release": "2"}}, True),
    ],
)
def test_which_drained_backends_count_as_replaced(
    stage: str, keys: tuple[str, ...], backend: dict[str, Any], replaced: bool
) -> None:
    deploy = replace(deploy_with(stage=DeployStage(stage)), replaced=keys)
    drained: dict[str, Any] = {"by": BY, "state": State.DRAINING}

    assert is_replaced(deploy, written_by(**drained | backend)) is replaced


def addresses(registry: Registry) -> dict[str, str]:
    return {key: each.address for key, each in app(registry).backends.items()}


def test_the_file_removes_a_listed_backend_that_was_replaced_through_the_api() -> None:
    assert addresses(reload(apply_accepted(listing(OLD, NEW), put(B)), OLD)) == {A: A}


@pytest.mark.parametrize(
    ("before", "fields", "after"),
    [
        ([], LEASE, [named(OLD)]),
        ([], BackendFields(), [named(OLD), OLD]),
        ([named(OLD)], BackendFields(), [replace(named(OLD), weight=2)]),
    ],
    ids=["it has a lease", "it is listed too", "the name had the address before"],
)
def test_when_a_listed_name_leaves_the_unnamed_backend_of_its_address(
    before: list[FileBackend], fields: BackendFields, after: list[FileBackend]
) -> None:
    registry = reload(apply_accepted(listing(*before), put(A, fields)), *after)

    assert addresses(registry) == {"web": A, A: A}


@pytest.mark.parametrize(("key", "listed"), [(B, NEW), (B, named(NEW)), ("web", named(LAST))])
def test_the_rollback_of_a_rollout_returns_a_backend_to_the_api_in_its_current_state(
    key: str, listed: FileBackend
) -> None:
    rolled_out = roll_out(apply_accepted(listing(OLD), put(key, BackendFields(address=B))), OLD, listed)

    reverted = revert(apply_accepted(rolled_out, patch(listed.key, DRAINED)))

    assert addresses(reverted) == {A: A, key: B}
    assert (app(reverted).backends[key].source, serving(reverted)) == (Source.API, [A])


@pytest.mark.parametrize(
    ("before", "since"), [(put(B), remove(B)), (put(B), put(B, LEASE)), (put(B, LEASE), put(B))]
)
def test_the_rollback_of_a_rollout_undoes_no_removal_and_no_change_of_a_lease(
    before: Command, since: Command
) -> None:
    rolled_out = roll_out(apply_accepted(listing(OLD), before), OLD, replace(NEW, weight=2))
    changed = apply_accepted(rolled_out, since)

    assert app(revert(changed)).backends == app(changed).backends


@pytest.mark.parametrize(
    ("listed", "expected"),
    [(named(LAST), {"web": C, A: A, B: B}), (replace(named(OLD), weight=0), {"web": A, B: B})],
)
def test_an_old_backend_gives_up_its_name_only_to_another_address(
    listed: FileBackend, expected: dict[str, str]
) -> None:
    assert addresses(reload(apply_accepted(listing(named(OLD)), start(B)), listed)) == expected


def test_the_file_can_change_the_weight_of_a_lease_during_a_deploy() -> None:
    running = apply_accepted(listing(OLD), put(A, LEASE), start(B))

    assert app(reload(running, replace(OLD, weight=5))).backends[A].weight == 5


@pytest.mark.parametrize("fields", [DRAINED, BackendFields(weight=0), BackendFields(backup=True)])
def test_the_file_can_drop_a_backend_of_a_deploy_if_it_does_not_serve(fields: BackendFields) -> None:
    listed = reload(apply_accepted(listing(OLD), start(B, C)), OLD, NEW)

    assert addresses(reload(apply_accepted(listed, patch(B, fields)), OLD)) == {A: A, C: C}


def test_the_file_can_add_and_drop_other_backends_during_the_drain() -> None:
    draining = advance(apply_accepted(listing(OLD), start(B)), DeployStage.DRAINING)

    added = reload(apply_accepted(draining, patch(A, BackendFields(state=State.ACTIVE))), OLD, LAST)

    assert serving(added) == [A, B, C]
    assert serving(reload(added, OLD)) == [A, B]


def test_the_last_old_backend_is_guarded_only_while_undecided_and_if_it_has_no_lease() -> None:
    mixed = apply_accepted(listing(OLD), put(C, LEASE), start(B))

    assert refusal_code(mixed, edit({A: None, C: None})) is RefusalCode.WOULD_EMPTY
    apply_accepted(mixed, patch(A, BackendFields(weight=0)), remove(C))
    apply_accepted(advance(mixed, DeployStage.DRAINING), put("10.0.0.4:80"), remove("10.0.0.4:80"))


def test_a_token_that_inherits_an_unrestricted_address_brings_its_own_networks() -> None:
    registry = apply_accepted(listing(named(OLD)), put("web", LEASE, **AGENT))

    assert app(registry).backends["web"].networks == AGENT["networks"]


@pytest.mark.parametrize(
    ("command", "is_forced"),
    [
        (remove(B), True),
        (edit({B: None, C: None}), True),
        (remove(A), False),
        (remove("unknown"), False),
        (remove(B, upstream="unknown"), False),
        (edit({A: None, B: None}), False),
        (edit({B: None, C: DRAINED}), False),
        (patch(B, DRAINED), False),
    ],
)
def test_only_the_removal_of_leases_is_forced(command: Command, is_forced: bool) -> None:
    registry = apply_accepted(listing(OLD), put(B, LEASE), put(C, LEASE))

    assert force_if_deregistration(registry, command) == replace(command, force=is_forced)


@pytest.mark.parametrize("key", [A, B])
def test_the_retry_of_a_removal_equals_its_first_attempt(key: str) -> None:
    registry, command = apply_accepted(listing(OLD), put(B, LEASE)), remove(key, idempotency_key="k")
    first = force_if_deregistration(registry, command)

    assert force_if_deregistration(apply_accepted(registry, first), command) == first


@pytest.mark.parametrize("way", [reload, sync, roll_out])
@pytest.mark.parametrize(("before", "after"), [(None, "web"), ("web", None), ("web", "www")])
def test_renaming_a_backend_undoes_neither_a_drain_nor_a_deploy(
    way: Callable[..., Registry], before: str | None, after: str | None
) -> None:
    old = replace(OLD, name=before)
    by_operator = apply_accepted(listing(old, NEW), patch(old.key, DRAINED))
    by_deploy = advance(apply_accepted(listing(old), start(B)), *TO_SUCCESS)

    for registry in (by_operator, by_deploy):
        assert serving(way(registry, replace(OLD, name=after), NEW)) == [B]


def test_a_drain_survives_the_rollback_of_a_rollout_that_renamed_the_backend() -> None:
    renamed = roll_out(listing(OLD, NEW), named(OLD), NEW)

    assert serving(revert(apply_accepted(renamed, patch("web", DRAINED)))) == [B]


@pytest.mark.parametrize(
    ("writes", "names", "expected"),
    [
        ([], ["new"], {"new": "draining"}),
        ([], ["off", "new"], {"off": "draining", "new": "active"}),
        ([], ["on"], {"on": "active"}),
        ([remove("on")], ["on"], {}),
    ],
)
def test_a_drain_passes_only_from_a_removed_name_to_a_new_one(
    writes: list[Command], names: list[str], expected: dict[str, str]
) -> None:
    registry = listing(LAST, FileBackend(A, "off"), FileBackend(A, "on"))
    registry = apply_accepted(registry, patch("off", DRAINED), *writes)

    after = reload(registry, LAST, *(FileBackend(A, name) for name in names))

    assert {key: each.state for key, each in app(after).backends.items() if key != C} == expected


@pytest.mark.parametrize("way", [reload, sync, roll_out])
@pytest.mark.parametrize("is_drained_by_operator", [False, True])
def test_a_new_address_for_a_named_backend_ends_only_the_drain_of_a_deploy(
    way: Callable[..., Registry], is_drained_by_operator: bool
) -> None:
    registry = advance(apply_accepted(listing(FileBackend(A, "web")), start(B)), *TO_SUCCESS)
    if is_drained_by_operator:
        registry = apply_accepted(registry, patch("web", DRAINED))

    after = way(registry, FileBackend(C, "web"))

    assert serving(after) == ([B] if is_drained_by_operator else [B, C])
