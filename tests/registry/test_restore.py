"""Restoring backups, feature levels, and responses stored under idempotency keys."""

import gc
from collections.abc import Iterable
from dataclasses import fields, replace
from typing import Any

import pytest

from harness.next_version import NEXT, next_version
from harness.registries import new_registry
from lb.model import State
from lb.registry import restore as restore_module
from lb.registry.client_blocks import BlockClient
from lb.registry.commands import (
    ApplyFile,
    BackendChange,
    BackendFields,
    Command,
    EndOverrides,
    Outcome,
    PutBackend,
    RaiseFeatureLevel,
    RefusalCode,
    RemoveUpstream,
    Restore,
    SetElection,
    SyncFile,
)
from lb.registry.deploys import AbortDeploy, DeploySettings, StartDeploy
from lb.registry.host_commands import PutHosts
from lb.registry.idempotency import RESULTS_MAX, UNUSED_MAX, IdempotencyCache, RecordedResult
from lb.registry.locks import AcquireLock
from lb.registry.maintenance import SetMaintenance
from lb.registry.members import apply_member_change, encode_member_context
from lb.registry.migration import MigrateRegistry
from lb.registry.places import SetPlace
from lb.registry.primaries import SetPrimary
from lb.registry.purges import PurgeCache
from lb.registry.restore import (
    STORABLE_REVISION_MAX,
    check_restored_revision,
    is_own_backup,
    parse_new_backup,
    restorable_parts,
)
from lb.registry.revision_bump import REVISION_BUMP, REVISIONS_PER_S, BumpRevision
from lb.registry.serialize import to_dict
from lb.registry.splits import SetSplits
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import FEATURE_LEVEL, ChangeStamp, Rollout, RolloutState, Vote, VoteMove
from registry.harness import (
    BASE,
    BY,
    A,
    B,
    C,
    app,
    apply_accepted,
    first_file,
    intents_due,
    json_round_trip,
    patch,
    put,
    refusal_code,
    remove,
    run,
    with_backends,
)


def backup(registry: Registry) -> dict[str, Any]:
    plain: dict[str, Any] = json_round_trip(to_dict(registry))
    return plain


def restore(content: Any, **more: Any) -> Restore:
    return Restore(**{"content": content, "by": BY, "at": 3_000.0} | more)


def contents(registry: Registry) -> Any:
    """Return the data that a restore covers, without change metadata."""
    plain = backup(registry)["upstreams"]
    for upstream in plain.values():
        for each in (*upstream["backends"], upstream["last_applied"], upstream):
            for name in ("changed", "origin", "revision", "lease"):
                each.pop(name, None)
        upstream["backends"].sort(key=lambda backend: backend["address"])
        upstream["withdrawn"] = sorted(upstream.get("withdrawn", ()))
    return plain


def test_restore_makes_contents_equal_to_the_file_in_one_new_revision() -> None:
    saved = apply_accepted(
        with_backends(A, B),
        put(C, BackendFields(ttl=15.0, weight=3)),
        patch(B, BackendFields(state=State.DRAINING, labels={"zone": "x"})),
        first_file(A, upstream="web"),
    )
    later = apply_accepted(
        saved,
        remove(B),
        patch(A, BackendFields(weight=7)),
        put("10.0.0.9:80"),
        SyncFile(declared=(), force=True, **BASE),
        RemoveUpstream(upstream="web", by=BY, at=1.0),
        first_file(A, upstream="new"),
    )

    restored, reply = run(later, restore(backup(saved)))

    assert contents(restored) == contents(saved)
    assert reply.outcome is Outcome.CHANGED
    assert restored.revision > later.revision + REVISION_BUMP
    assert BackendChange("10.0.0.9:80", "removed", upstream="app") in reply.changes
    assert BackendChange(A, "removed", upstream="new") in reply.changes


def test_restore_is_possible_into_an_empty_registry_of_another_group() -> None:
    saved = apply_accepted(with_backends(A, B), put(C), remove(A), put(A))

    restored = apply_accepted(new_registry("f" * 32), restore(backup(saved)))

    assert contents(restored) == contents(saved)
    assert restored.id == "f" * 32
    assert {entry.revision for entry in app(restored).backends.values()} == {restored.revision}


def test_restore_keeps_id_members_level_and_answers() -> None:
    saved = with_backends(A)
    member = encode_member_context("a", "10.0.0.1:9901", BY, 1.0)
    later = apply_member_change(apply_accepted(saved, put(B, idempotency_key="k")), "add", 7, member)

    restored = apply_accepted(later, restore(backup(saved) | {"id": "f" * 32}))

    assert (restored.id, restored.members, restored.feature_level) == (later.id, later.members, FEATURE_LEVEL)
    assert run(restored, put(B, idempotency_key="k"))[1].repeated


def test_backend_that_matches_the_backup_keeps_its_revision() -> None:
    saved = with_backends(A, B)
    later = apply_accepted(saved, patch(B, BackendFields(weight=7)))

    restored = apply_accepted(later, restore(backup(saved)))

    revisions = {key: entry.revision for key, entry in app(restored).backends.items()}
    assert revisions == {A: 1, B: restored.revision}
    assert app(restored).backends[B].lease == 0
    assert app(restored).last_applied == app(saved).last_applied
    assert run(restored, restore(backup(saved)))[1].outcome is Outcome.UNCHANGED


def test_restored_lease_restarts_and_is_not_suspect() -> None:
    saved = apply_accepted(with_backends(A), put(B, BackendFields(ttl=15.0)))
    plain = backup(saved)
    plain["upstreams"]["app"]["backends"][1]["suspect"] = True

    restored = apply_accepted(saved, remove(B), restore(plain))

    assert app(restored).backends[B].suspect is False
    assert app(restored).backends[B].lease > app(saved).backends[B].lease


def test_lease_that_was_suspect_only_in_the_backup_continues() -> None:
    current = apply_accepted(with_backends(A), put(B, BackendFields(ttl=15.0)))
    plain = backup(current)
    plain["upstreams"]["app"]["backends"][1]["suspect"] = True

    assert apply_accepted(current, restore(plain)) is current


@pytest.mark.parametrize("change", [put(B), first_file(A, upstream="new")])
def test_restore_bumps_the_revision_if_one_upstream_differs(change: Command) -> None:
    saved = apply_accepted(with_backends(A), first_file(A, upstream="web"))

    assert apply_accepted(saved, change, restore(backup(saved))).revision > REVISION_BUMP


@pytest.mark.parametrize(
    ("cluster", "revision", "is_own"), [("a", 4, True), ("a", 5, True), ("a", 6, False), ("b", 4, False)]
)
def test_backup_is_own_only_if_it_is_from_the_history_of_this_cluster(
    cluster: str, revision: int, is_own: bool
) -> None:
    assert is_own_backup(new_registry("a", 5), new_registry(cluster, revision)) is is_own


def test_restore_replaces_the_last_applied_config() -> None:
    unlisted = apply_accepted(new_registry(), ApplyFile(declared=None, **BASE), put(A))
    listed = apply_accepted(unlisted, first_file(A))

    forgotten = apply_accepted(listed, restore(backup(unlisted)))
    view = app(apply_accepted(forgotten, restore(backup(listed)))).last_applied

    assert app(forgotten).last_applied is None
    assert view is not None
    assert (list(view.declared), view.changed.at) == ([A], 3_000.0)


def test_finished_votes_are_restored_only_into_a_registry_without_rollouts() -> None:
    active = Rollout(2, ChangeStamp(BY, 2, 2_000.0), RolloutState.ACTIVE, "new", "config", {"a": Vote()})
    voting, current = replace(active, id=3, state=RolloutState.VOTING), replace(active, id=4)
    command = restore(backup(new_registry(rollouts=(active, voting))))

    assert apply_accepted(new_registry(), command).rollouts == (active,)
    assert apply_accepted(new_registry(rollouts=(current,)), command).rollouts == (current,)


def test_restore_with_an_idempotency_key_is_done_once() -> None:
    saved = with_backends(A)
    command = restore(backup(saved), idempotency_key="k")

    registry, reply = run(apply_accepted(saved, put(B)), command, put(C), command)

    assert reply.repeated
    assert C in app(registry).backends


def test_restore_must_not_empty_an_upstream_without_force() -> None:
    saved = apply_accepted(with_backends(A), patch(A, BackendFields(state=State.DISABLED), force=True))
    later = apply_accepted(saved, patch(A, BackendFields(state=State.ACTIVE)))

    assert refusal_code(later, restore(backup(saved))) is RefusalCode.WOULD_EMPTY
    assert not app(apply_accepted(later, restore(backup(saved), force=True))).backends[A].is_active


STAY = {  # Fields that a restore leaves unchanged, with reasons.
    "id": "it is another group's, or this one's already",
    "primaries": "the saved primary may have been demoted since",
    "members": "they are who is there now",
    "vote_move": "it concerns the current members",
    "removed_members": "ids of members belong to their group",
    "feature_level": "members agree on it, by what they know",
    "election": "members agree on it, by their files",
    "migrated_to": "a backup is put back where the registry is now",
    "idempotency_results": "they are to writes of this group",
    "purges": "they are about answers that instances hold now",
    "locks": "holders learn that their locks are lost and must acquire them again",
}


def full() -> Registry:
    """Return a registry with data of every kind. Extend it when a kind is added."""
    rolled_out = Rollout(2, ChangeStamp(BY, 2, 2_000.0), RolloutState.ACTIVE, "new", "config", {"a": Vote()})
    member = encode_member_context("a", "10.0.0.1:9901", BY, 1.0)
    before = replace(with_backends(A), rollouts=(rolled_out,), removed_members=(9,), vote_move=VoteMove(3))
    return apply_accepted(
        replace(apply_member_change(before, "add", 7, member), migrated_to="", election="paxos"),
        put(B, BackendFields(ttl=15.0), idempotency_key="k"),
        SetSplits(splits=(("r", (("app", 1.0),)),), by=BY, at=2_000.0),
        BlockClient(client="203.0.113.7", duration_s=7_200.0, by=BY, at=2_000.0),
        SetMaintenance(site="shop", enabled=True, allow=("10.0.0.0/8",), by=BY, at=2_000.0),
        SetPlace(key="zone a", is_out=True, networks=("192.0.2.0/24",), by=BY, at=2_000.0),
        SetPrimary(upstream="app", endpoint=A, by=BY, at=2_000.0),
        PurgeCache(tags=("a",), by=BY, at=2_000.0),
        PutHosts(site="s", names=("shop.example.org",), by=BY, at=2_000.0),
        put("10.0.9.9:80", BackendFields(labels={"host": "blog.example.org"}), site="s"),
        StartDeploy(settings=DeploySettings(1, ("10.0.0.9:80",)), upstream="app", by=BY, at=2_000.0),
        AbortDeploy(reason="no", upstream="app", by=BY, at=2_000.0),
        AcquireLock(lock="x", owner="o", ttl=30.0, by=BY, at=2_000.0, idempotency_key="l"),
        MigrateRegistry(to="etcd://there", by=BY, at=2_000.0),
    )


def test_a_restore_never_ends_maintenance_mode() -> None:
    def enable(site: str, *allow: str) -> SetMaintenance:
        return SetMaintenance(site=site, enabled=True, allow=allow, by=BY, at=2_000.0)

    saved = apply_accepted(with_backends(A), enable("blog"), enable("shop", "10.0.0.0/8"))
    later = apply_accepted(replace(saved, maintenance={}), enable("shop"), enable("wiki"))

    restored = apply_accepted(later, restore(backup(saved)))

    assert {site: row.allow for site, row in restored.maintenance.items()} == dict.fromkeys(
        ("blog", "shop", "wiki"), ()
    )


def test_a_restore_brings_back_every_kind_of_data_that_a_backup_has() -> None:
    with next_version():
        saved, empty = replace(full(), feature_level=NEXT), Registry("f" * 32, feature_level=NEXT)
        restored = apply_accepted(empty, restore(backup(saved)))

    def plain(registry: Registry, kind: str) -> Any:
        return backup(registry).get(kind)

    for kind in (each.name for each in fields(Registry)):
        assert getattr(saved, kind) != getattr(new_registry(""), kind), f"`full` has no {kind}"
        if kind in STAY:
            assert plain(restored, kind) == plain(empty, kind), kind
        elif kind == "lease_generation":
            assert restored.lease_generation > saved.lease_generation  # Leases restart.
        elif kind == "revision":
            assert restored.revision > saved.revision + REVISION_BUMP
        elif kind == "upstreams":
            assert contents(restored) == contents(saved)
        else:
            assert without_stamps(plain(restored, kind)) == without_stamps(plain(saved, kind)), kind


def without_stamps(plain: Any) -> Any:
    if isinstance(plain, dict):
        return {name: without_stamps(each) for name, each in plain.items() if name != "changed"}
    return plain


def test_restore_applies_if_only_a_split_or_the_revision_differs() -> None:
    saved = apply_accepted(with_backends(A), SetSplits(splits=(("r", (("app", 1.0),)),), by=BY, at=2_000.0))
    fresh = replace(with_backends(A), id="f" * 32)

    split, reply = run(replace(saved, splits={}), restore(backup(saved)))
    assert (reply.outcome, split.splits["r"].shares) == (Outcome.CHANGED, (("app", 1.0),))
    assert split.splits["r"].changed.revision == split.revision

    same, reply = run(fresh, restore(backup(replace(saved, splits={}))))
    assert reply.outcome is Outcome.CHANGED
    assert contents(same) == contents(fresh)
    assert (
        refusal_code(same, patch(A, BackendFields(weight=2), if_match=(1,)))
        is RefusalCode.PRECONDITION_FAILED
    )
    assert same.revision > saved.revision + REVISION_BUMP


def test_client_blocked_after_the_backup_stays_blocked() -> None:
    def block(client: str, at: float) -> BlockClient:
        return BlockClient(client=client, duration_s=600.0, by=BY, at=at)

    saved = apply_accepted(with_backends(A), block("10.1.1.1", 2_000.0))
    later = apply_accepted(replace(saved, blocks={}), block("10.1.1.2", 2_500.0))

    assert set(apply_accepted(later, restore(backup(saved), at=2_550.0)).blocks) == {"10.1.1.1", "10.1.1.2"}
    assert set(apply_accepted(later, restore(backup(saved), at=2_700.0)).blocks) == {"10.1.1.2"}


def test_two_restores_of_one_backup_never_give_the_same_revision() -> None:
    saved = with_backends(A)
    first = apply_accepted(new_registry("1" * 32), restore(backup(saved), at=5_000.0))
    for weight in range(2, 100):
        first = apply_accepted(first, put(A, BackendFields(weight=weight)))

    second = apply_accepted(new_registry("2" * 32), restore(backup(saved), at=5_001.0))

    assert second.revision > first.revision


def test_renumbering_invalidates_all_earlier_revisions() -> None:
    before = apply_accepted(
        with_backends(A, B), SetSplits(splits=(("r", (("app", 1.0),)),), by=BY, at=2_000.0)
    )
    after = apply_accepted(before, BumpRevision(highest_known=70, by=BY, at=2_000.0))

    assert after.revision >= 70 + REVISION_BUMP
    assert contents(after) == contents(before)
    assert (
        refusal_code(after, patch(A, BackendFields(weight=2), if_match=(1,)))
        is RefusalCode.PRECONDITION_FAILED
    )
    known: list[Any] = [*app(after).backends.values(), after.splits["r"].changed, app(after)]
    assert {each.revision for each in known} == {after.revision}


@pytest.mark.parametrize(
    "latest", [put(B, at=2_000.0), ApplyFile(declared=(), upstream="web", by=BY, at=2_000.0)]
)
@pytest.mark.parametrize(("at", "seconds"), [(2_003.0, 3), (1_500.0, 0)])
def test_bump_grows_with_the_time_since_the_latest_change(latest: Command, at: float, seconds: int) -> None:
    before = apply_accepted(with_backends(A), latest)

    after = apply_accepted(before, BumpRevision(by=BY, at=at))

    assert after.revision == before.revision + REVISION_BUMP + seconds * REVISIONS_PER_S


def test_election_algorithm_is_stored_in_the_registry() -> None:
    registry = apply_accepted(with_backends(A), SetElection(algorithm="paxos", by=BY, at=1.0))
    assert registry.election == "paxos"
    assert run(registry, SetElection(algorithm="paxos", by=BY, at=1.0))[1].outcome is Outcome.UNCHANGED


CHANGED = to_dict(ChangeStamp(BY, 1, 1.0))


def spoilt(path: str, value: Any) -> Any:
    """Return a backup with the value at `path` replaced."""
    plain: Any = backup(apply_accepted(with_backends(A), put(B, BackendFields(ttl=15.0, labels={"x": "y"}))))
    inner = plain
    *way, last = path.replace("backend", "upstreams/app/backends/1").split("/")
    for step in way:
        inner = inner[int(step) if step.isdigit() else step]
    inner[last] = value
    return plain


@pytest.mark.parametrize(
    "content",
    [
        None,
        [],
        {},
        {"upstreams": []},
        {"upstreams": {"app": None}},
        spoilt("feature_level", NEXT),
        spoilt("feature_level", "new"),
        spoilt("upstreams/a b", {"revision": 1, "backends": [], "last_applied": None}),
        spoilt("backend/address", "nowhere"),
        spoilt("backend/address", ["10.0.0.1:80"]),
        spoilt("backend/name", "a b"),
        spoilt("backend/name", 7),
        spoilt("backend/weight", -1),
        spoilt("backend/weight", "3"),
        spoilt("backend/state", "resting"),
        spoilt("backend/source", "heaven"),
        spoilt("backend/backup", "yes"),
        spoilt("backend/labels", {"x": None}),
        spoilt("backend/labels", {"x": 5}),
        spoilt("backend/ttl", 0),
        spoilt("backend/ttl", 1),
        spoilt("backend/ttl", "15s"),
        spoilt("backend/until", "soon"),
        spoilt("backend/revert_to", {"heaven": 1}),
        spoilt("backend/revert_to", {"state": "active"}),
        spoilt("upstreams/app/last_applied/declared", [{"address": "nowhere"}]),
        spoilt("upstreams/app/last_applied/declared", [{"address": B}, {"address": A, "backup": "yes"}]),
        spoilt("upstreams/app/last_applied/serial", "2"),
        spoilt("splits", {"r": {"shares": [["app", 0.5]], "changed": CHANGED}}),
        spoilt("maintenance", {"shop": {"allow": ["all"], "changed": CHANGED}}),
        spoilt("blocks", {"all": {"until": 9.0, "changed": CHANGED}}),
    ],
)
def test_invalid_backup_is_refused(content: Any) -> None:
    assert refusal_code(with_backends(A), restore(content)) is RefusalCode.INVALID


@pytest.mark.parametrize("limit", ["UPSTREAMS_MAX", "HOSTS_MAX"])
def test_backup_must_be_within_the_limits(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    monkeypatch.setattr(restore_module, limit, 1)
    one = apply_accepted(with_backends(A), PutHosts(site="s", names=("a.example",), by=BY, at=1.0))
    more = first_file(A, upstream="web"), PutHosts(site="s", names=("b.example",), by=BY, at=1.0)

    assert refusal_code(one, restore(backup(apply_accepted(one, *more)))) is RefusalCode.TOO_MANY
    apply_accepted(new_registry(), restore(backup(one)))


def test_backup_from_a_higher_level_than_the_cluster_has_is_refused() -> None:
    with next_version():
        assert refusal_code(with_backends(A), restore(spoilt("feature_level", NEXT))) is RefusalCode.INVALID


@pytest.mark.parametrize("revision", [STORABLE_REVISION_MAX, 1.5])
def test_revision_after_a_restore_must_fit_in_a_snapshot(revision: Any) -> None:
    check_restored_revision(new_registry(revision=STORABLE_REVISION_MAX - 1))

    with pytest.raises(ValueError, match="64 bits"):
        check_restored_revision(new_registry(revision=revision))


@pytest.mark.parametrize(
    ("path", "value", "problem"),
    [
        ("revision", "1", "revision"),
        ("hosts", {shard: {"a.example": "s\t\t1"} for shard in ("00", "01")}, "listed twice"),
    ],
)
def test_malformed_backup_is_noticed_before_it_is_proposed(path: str, value: Any, problem: str) -> None:
    assert parse_new_backup(backup(with_backends(A))) == with_backends(A)

    with pytest.raises(ValueError, match=problem):
        parse_new_backup(spoilt(path, value))


def test_what_is_never_restored_is_left_out_of_the_command() -> None:
    saved = backup(full())

    left_out = saved.keys() - restorable_parts(saved).keys()

    assert left_out == {"idempotency_results", "locks", "purges", "removed_members"}


def test_temporary_override_is_restored_and_expires() -> None:
    saved = apply_accepted(
        with_backends(A, B), patch(A, BackendFields(state=State.DRAINING), duration_s=60.0)
    )

    registry = apply_accepted(with_backends(A, B), restore(backup(saved)))

    due = intents_due(registry, 9_000.0)
    ended = apply_accepted(registry, EndOverrides(by=BY, at=9_000.0, due=due))
    assert app(ended).backends[A].state is State.ACTIVE


# --- Levels -----------------------------------------------------------------------------------


def test_raising_the_level_to_its_current_value_changes_nothing() -> None:
    registry = with_backends(A)

    registry, reply = run(registry, RaiseFeatureLevel(level=1, by=BY, at=1.0))

    assert (registry.feature_level, reply.outcome) == (FEATURE_LEVEL, Outcome.UNCHANGED)


def test_a_raised_level_takes_no_revision() -> None:
    before = with_backends(A)

    with next_version():
        after, reply = apply(before, RaiseFeatureLevel(level=NEXT, by=BY, at=1.0))

    assert (after.feature_level, after.revision, reply.outcome) == (NEXT, before.revision, Outcome.CHANGED)
    assert apply(after, RaiseFeatureLevel(level=1, by=BY, at=1.0))[0] is after


@pytest.mark.parametrize("kind", [RaiseFeatureLevel, Restore])
def test_registry_wide_command_must_not_name_an_upstream(kind: Any) -> None:
    more: dict[str, Any] = {"level": 1} if kind is RaiseFeatureLevel else {"content": {}}

    assert refusal_code(with_backends(A), kind(upstream="app", by=BY, at=1.0, **more)) is RefusalCode.INVALID


# --- Stored responses -------------------------------------------------------------------------


def answer(number: int) -> RecordedResult:
    return RecordedResult(f"digest {number}", "changed", number)


def answered(numbers: Iterable[int], results: IdempotencyCache | None = None) -> IdempotencyCache:
    results = results or IdempotencyCache()
    for number in numbers:
        results = results.with_result(f"k{number}", answer(number))
    return results


def test_stored_responses_are_ordered_and_the_oldest_are_evicted() -> None:
    gone = UNUSED_MAX + 3  # By then every retained entry has been copied once.
    results = answered(range(RESULTS_MAX + gone))

    assert len(results) == RESULTS_MAX
    assert list(results) == [f"k{number}" for number in range(gone, gone + RESULTS_MAX)]
    assert results[f"k{gone}"] == answer(gone)
    assert f"k{gone - 1}" not in results


def test_storing_a_response_does_not_change_earlier_registries() -> None:
    before = answered(range(RESULTS_MAX))
    after = before.with_result("new", answer(-1)).with_result("k0", answer(-2))
    other = before.with_result("new", answer(-3))

    assert "new" not in before
    assert before["k0"] == answer(0)
    assert (after["new"], after["k0"], other["new"]) == (answer(-1), answer(-2), answer(-3))
    assert "k0" not in other
    assert len(before) == len(after) == len(other) == RESULTS_MAX
    assert list(before) == [f"k{number}" for number in range(RESULTS_MAX)]


def test_stored_responses_behave_the_same_after_serialization() -> None:
    """Evicted entries are not serialized and must not affect behavior."""
    one = answered(range(RESULTS_MAX + 77))
    other = IdempotencyCache.from_dict(json_round_trip(one.to_dict()))

    for number in range(RESULTS_MAX + 77, RESULTS_MAX + 500):
        one = one.with_result(f"k{number}", answer(number))
        other = other.with_result(f"k{number}", answer(number))
        assert len(one) == len(other)

    assert list(one.items()) == list(other.items())


def test_responses_can_be_serialized_while_others_are_added() -> None:
    """A thread switch can occur at any garbage collection."""
    results = IdempotencyCache()
    for number in range(2 * UNUSED_MAX):
        results = results.with_result(str(number), RecordedResult("", "", number))
    branch = results.with_result("a", RecordedResult("", "", 0))
    pieces, usual = results.json_chunks(), gc.get_threshold()
    for _ in range(10):
        next(pieces)

    def resume(phase: str, _: dict[str, int]) -> None:
        if phase == "start":
            next(pieces, None)

    gc.callbacks.append(resume)
    gc.set_threshold(50)
    try:
        other = results.with_result(
            "b", RecordedResult("", "", 0)
        )  # A second sequence derived from that one.
    finally:
        gc.set_threshold(*usual)
        gc.callbacks.remove(resume)
    assert [*branch][:-1] == [*other][:-1]


def test_each_idempotency_key_is_stored() -> None:
    registry = with_backends(A)
    for number in range(3):
        command: PutBackend = put(B, BackendFields(weight=number), idempotency_key=f"k{number}")
        registry = apply_accepted(registry, command)

    assert list(registry.idempotency_results) == ["ops/k0", "ops/k1", "ops/k2"]


@pytest.mark.parametrize("labels", [{}, {"long": "x" * 250}])
def test_repeated_write_returns_its_original_response(labels: dict[str, str | None]) -> None:
    """With a later write's ETag, the next If-Match would silently overwrite that write."""
    first_put = put(B, BackendFields(weight=2, labels=labels), idempotency_key="first")
    registry, first = run(with_backends(A), first_put)
    for later in (patch(B, BackendFields(weight=7)), remove(B)):
        registry = apply_accepted(registry, later)

        again = run(registry, first_put)[1]

        assert replace(again, repeated=False, changes=first.changes) == first
    assert first.etag == first.backend.revision == 2 if first.backend else False


def test_stored_response_for_a_large_backend_keeps_its_etag() -> None:
    labels: dict[str, str | None] = {f"{number}": "x" * 250 for number in range(20)}
    first_put = put(B, BackendFields(labels=labels), idempotency_key="first")
    registry, first = run(with_backends(A), first_put)

    again = run(apply_accepted(registry, patch(B, BackendFields(weight=7))), first_put)[1]

    assert (again.etag, again.revision) == (first.etag, first.revision)


@pytest.mark.parametrize("cluster", ["0" * 32, "f" * 32])
def test_restore_neither_releases_nor_revives_a_lock(cluster: str) -> None:
    def acquire(lock: str) -> AcquireLock:
        return AcquireLock(lock=lock, owner="o", ttl=30.0, by=BY, at=2_000.0, idempotency_key=lock)

    saved = apply_accepted(new_registry(cluster), acquire("then"))
    current = apply_accepted(new_registry(), acquire("now"))

    restored = apply_accepted(current, restore(backup(saved)))

    assert restored.locks == current.locks


def test_restoring_an_equal_list_restores_its_serial_and_keeps_its_version() -> None:
    saved = apply_accepted(new_registry(), first_file(A, serial=1))
    later = apply_accepted(saved, first_file(A, serial=2), put(B))

    assert app(later).last_applied != app(saved).last_applied
    assert app(apply_accepted(later, restore(backup(saved)))).last_applied == app(saved).last_applied


def test_a_restore_that_changes_only_the_list_raises_the_revision_like_any_other() -> None:
    saved = apply_accepted(with_backends(A, B), remove(B))
    later = apply_accepted(saved, first_file(A, serial=1))

    after = apply_accepted(later, restore(backup(saved)))

    assert app(after).backends == app(later).backends
    assert after.revision >= saved.revision + REVISION_BUMP
