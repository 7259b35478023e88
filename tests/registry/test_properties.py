"""Property tests over arbitrary sequences of registry commands."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.registries import new_registry
from lb.model import State
from lb.registry.client_blocks import BlockClient
from lb.registry.codec import decode_command, encode_command
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    EndOverrides,
    ExpireLeases,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RaiseFeatureLevel,
    RemoveBackend,
    RemoveUpstream,
    RenewLease,
    ResetUpstream,
    Restore,
    SyncFile,
)
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.host_commands import PutHosts, RemoveHosts, RetryHosts
from lb.registry.locks import AcquireLock, EndLocks, ReleaseLock
from lb.registry.maintenance import SetMaintenance
from lb.registry.members import apply_member_change, encode_member_context
from lb.registry.places import ExpirePlace, SetPlace
from lb.registry.primaries import ForgetPrimary, OpenPrimary, SetPrimary
from lb.registry.purges import PurgeCache
from lb.registry.rollouts import EndRollout, ExpireRollout, ProposeRollout, VoteOnRollout
from lb.registry.serialize import to_dict
from lb.registry.splits import SetSplits
from lb.registry.state import Registry, registry_from_dict, state_hash
from lb.registry.state_machine import apply
from lb.registry.values import (
    FEATURE_LEVEL,
    Actor,
    DeclaredBackends,
    FileBackend,
    RolloutState,
    UpstreamEntry,
)
from registry.harness import BASE, A, B, C, check, json_round_trip, put, with_backends

KEYS = st.sampled_from([A, B, C, "blue", "green", "nowhere", ""])
STATES = st.none() | st.sampled_from(State)
FIELDS = st.builds(
    BackendFields,
    address=st.none() | st.sampled_from([A, B, C, "junk", "\ud800:80"]),
    weight=st.none() | st.integers(0, 3),
    state=STATES,
    backup=st.none() | st.booleans(),
    labels=st.none() | st.dictionaries(st.sampled_from("ab"), st.none() | st.just("x"), max_size=2),
    ttl=st.none() | st.sampled_from([0, 5, 15.0, 1]),
)
FILE_BACKENDS = st.lists(
    st.builds(
        FileBackend,
        address=st.sampled_from([A, B, C]),
        name=st.none() | st.sampled_from(["blue", "green"]),
        weight=st.integers(0, 2),
    ),
    max_size=3,
    unique_by=lambda backend: backend.key,
).map(tuple)
COMMON: dict[str, Any] = {
    "upstream": st.sampled_from(["app", "web"]),
    "by": st.builds(Actor, token=st.sampled_from(["", "ops"]), member=st.sampled_from("abc")),
    "at": st.floats(0, 2e9),
    "force": st.booleans(),
    "active_min": st.sampled_from([0.0, 0.5]),
    "if_match": st.none() | st.just("*") | st.tuples(st.integers(0, 9)),
    "idempotency_key": st.none() | st.sampled_from(["k1", "k2"]),
}
ABOUT_NONE: dict[str, Any] = COMMON | {"upstream": st.just("")}
ROLLOUTS = st.integers(0, 9)
DECLARED = DeclaredBackends({"app": (FileBackend(B),), "web": None})
DUE = st.tuples(st.sampled_from(["app", "web"]), KEYS, st.integers(0, 5))
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(PutBackend, key=KEYS, fields=FIELDS, if_none_match=st.booleans(), **COMMON),
    st.builds(PatchBackend, key=KEYS, fields=FIELDS, duration_s=st.none() | st.just(5.0), **COMMON),
    st.builds(
        EndOverrides,
        due=st.lists(st.tuples(st.just("app"), KEYS, st.just(5.0))).map(tuple),
        **(ABOUT_NONE | {"at": st.just(1e9)}),
    ),
    st.builds(RemoveBackend, key=KEYS, **COMMON),
    st.builds(
        PatchUpstream, edits=st.lists(st.tuples(KEYS, st.none() | FIELDS), max_size=3).map(tuple), **COMMON
    ),
    st.builds(
        ApplyFile,
        is_standalone=st.booleans(),
        declared=st.none() | FILE_BACKENDS,
        serial=st.integers(0, 2),
        **COMMON,
    ),
    st.builds(SyncFile, declared=FILE_BACKENDS, serial=st.integers(0, 2), **COMMON),
    st.builds(RemoveUpstream, used_by=st.just(()) | st.just(("a",)), **COMMON),
    st.builds(ResetUpstream, declared=FILE_BACKENDS, **COMMON),
    st.builds(RenewLease, key=KEYS, **COMMON),
    st.builds(ExpireLeases, term=st.integers(1, 2), due=st.lists(DUE, max_size=4).map(tuple), **ABOUT_NONE),
    st.builds(RaiseFeatureLevel, level=st.integers(0, FEATURE_LEVEL), **ABOUT_NONE),
    st.builds(Restore, content=st.just({}), **ABOUT_NONE),
    st.builds(
        ProposeRollout,
        name=st.just("lb.toml"),
        config=st.sampled_from(["", "x = 1"]),
        voters=st.just(tuple("abc")),
        confirm_within=st.sampled_from([0.0, 5.0]),
        **ABOUT_NONE,
    ),
    st.builds(
        VoteOnRollout,
        rollout=ROLLOUTS,
        rejection=st.sampled_from(["", "", "", "no"]),
        digest=st.just(DECLARED.digest()),
        declared=st.just(DECLARED),
        **ABOUT_NONE,
    ),
    st.builds(
        EndRollout,
        rollout=ROLLOUTS,
        action=st.sampled_from(["confirm", "rollback", "detach", "x"]),
        **ABOUT_NONE,
    ),
    st.builds(
        ExpireRollout,
        rollout=ROLLOUTS,
        term=st.integers(1, 2),
        state=st.sampled_from(RolloutState),
        **ABOUT_NONE,
    ),
    st.builds(
        AcquireLock,
        lock=st.sampled_from(["x", "y"]),
        owner=st.sampled_from(["", "o"]),
        ttl=st.just(5),
        wait=st.sampled_from([0, 5.0]),
        **ABOUT_NONE,
    ),
    st.builds(
        SetPlace,
        key=st.sampled_from(["machine a", "zone z", "junk"]),
        is_out=st.booleans(),
        networks=st.sampled_from([(), ("10.0.0.0/8",), ("junk",)]),
        names=st.lists(KEYS, max_size=2).map(tuple),
        duration_s=st.none() | st.just(5.0),
        checked_at=st.none() | st.integers(0, 9),
        checked=st.just({"app": 1}),
        **ABOUT_NONE,
    ),
    st.builds(ExpirePlace, key=st.just("zone z"), until=st.just(5.0), **ABOUT_NONE),
    st.builds(
        SetSplits,
        splits=st.lists(
            st.tuples(st.sampled_from("rst"), st.sampled_from([(), (("a", 1.0),), (("a", 0.5),)])), max_size=3
        ).map(tuple),
        **ABOUT_NONE,
    ),
    *(
        st.builds(kind, epoch=st.integers(0, 4), **{**ABOUT_NONE, "upstream": st.just("app")})
        for kind in (OpenPrimary, ForgetPrimary)
    ),
    st.builds(
        SetPrimary,
        endpoint=st.sampled_from(["", "10.0.0.1:5432", "10.0.0.2:5432", "x"]),
        epoch=st.sampled_from([None, 0, 1]),
        **{**ABOUT_NONE, "upstream": st.just("app")},
    ),
    st.builds(
        SetMaintenance,
        site=st.sampled_from(["shop", "blog", ".."]),
        enabled=st.booleans(),
        allow=st.sampled_from([(), ("10.0.0.0/8", "unix"), ("x",)]),
        **ABOUT_NONE,
    ),
    st.builds(
        BlockClient,
        client=st.sampled_from(["192.0.2.1", "2001:db8::/64", "x"]),
        duration_s=st.sampled_from([0, 1.5, 1e9]),
        **ABOUT_NONE,
    ),
    st.builds(
        PurgeCache,
        tags=st.sampled_from([(), ("a",), ("a", "b", "a"), ("",), ("\n",)]),
        path=st.sampled_from(["", "/", "=/x", "x"]),
        route=st.sampled_from(["", "r", "."]),
        **ABOUT_NONE,
    ),
    *(
        st.builds(
            kind,
            site=st.sampled_from(["s", "t", ""]),
            names=st.lists(st.sampled_from(["a.example", "b.example", "\ud800.x"]), max_size=2).map(tuple),
            own_only=st.booleans(),
            **ABOUT_NONE,
        )
        for kind in (PutHosts, RemoveHosts, RetryHosts)
    ),
    st.builds(ReleaseLock, lock=st.just("x"), token=st.integers(0, 9), **ABOUT_NONE),
    st.builds(
        EndLocks,
        requests=st.lists(st.sampled_from([("x", "/k1"), ("y", "ops/k2")])).map(tuple),
        term=st.integers(0, 2),
        **ABOUT_NONE,
    ),
)
BY_REVISION = (VoteOnRollout, EndRollout, ExpireRollout)
CHANGES_OF_MEMBERS = st.tuples(
    st.sampled_from(["add", "promote", "remove"]),
    st.integers(1, 3),
    st.builds(encode_member_context, st.sampled_from(["a", "b"]), st.just(A), st.just(Actor()), st.just(1.0)),
)


@pytest.mark.slow
@given(st.lists(st.tuples(COMMANDS, st.integers(1, 2)), max_size=14), st.integers(0, 13))
def test_commands_give_the_same_result_on_every_member(
    commands: list[tuple[Command, int]], saved_at: int
) -> None:
    """Compare direct application with log replay on a member restored from a snapshot."""
    here = there = new_registry()
    saved: dict[str, Any] = {}
    for number, (drawn, term) in enumerate(commands):
        if number == saved_at:
            saved = json_round_trip(to_dict(here))
        command = replace(drawn, content=saved) if isinstance(drawn, Restore) else drawn
        travelled = decode_command(encode_command(command))
        assert travelled == command

        before, (here, reply) = here, apply(here, command, term)
        check(before, here, reply)
        if here.revision != before.revision:
            assert command.describe(reply, here).isprintable()
        restored = registry_from_dict(json_round_trip(to_dict(there)))
        there, echo = apply(restored, travelled, term)

        assert (there, echo) == (here, reply)
        assert state_hash(there) == state_hash(here)
        assert list(there.upstreams) == list(here.upstreams)
        if not command.force and not reply.repeated:
            check_no_upstream_emptied(before, here)


def check_no_upstream_emptied(before: Registry, after: Registry) -> None:
    """Assert that, without force, a surviving upstream keeps an active backend if it had one."""
    for name, entry in before.upstreams.items():
        if actives(entry) and name in after.upstreams:
            assert actives(after.upstreams[name])


def actives(entry: UpstreamEntry) -> int:
    return sum(each.is_active for each in entry.backends.values())


@pytest.mark.slow
@given(st.lists(st.one_of(COMMANDS, CHANGES_OF_MEMBERS), max_size=14))
def test_membership_and_contents_are_independent(steps: list[Any]) -> None:
    both = contents = members = new_registry()
    for step in steps:
        if isinstance(step, tuple):
            both, members = apply_member_change(both, *step), apply_member_change(members, *step)
        elif not isinstance(step.if_match, tuple) and not isinstance(step, BY_REVISION):
            # Only the revisions differ.
            both, _ = apply(both, step, 1)
            contents, _ = apply(contents, step, 1)

    assert both.revision == contents.revision + members.revision
    assert both.members.keys() == members.members.keys()
    assert both.removed_members == members.removed_members
    assert both.upstreams.keys() == contents.upstreams.keys()
    assert registry_from_dict(json_round_trip(to_dict(both))) == both


@given(st.lists(st.tuples(st.sampled_from("rxpu"), st.integers(0, 5), st.integers(0, 40))))
def test_lease_lasts_its_ttl_after_the_last_acknowledgement(steps: list[tuple[str, int, int]]) -> None:
    """Registrations, renewals, expiries and leader changes occur in any order and at any pace."""
    registry = with_backends(A)
    clocks, now, promised = LeaderTimers(), 0.0, dict[str, float]()
    clocks.update_term(1, registry, now, 2.0)
    for what, number, tenths in steps:
        now += tenths / 10
        key = f"10.1.0.{number}:80"
        if what == "p":
            clocks = LeaderTimers()
            clocks.update_term(1, registry, now, 2.0)
        elif what == "u" or (what == "r" and not clocks.renew_lease(registry, "app", key, now)):
            command: Command = put(key, BackendFields(ttl=5))
            if what == "r":
                command = RenewLease(key=key, **BASE)
            registry, reply = apply(registry, command, 1)
            if reply.outcome is not Outcome.REFUSED:
                promised[key] = now + 5
        elif what == "r":
            promised[key] = now + 5
        else:
            for end in clocks.expiry_commands(registry, now, "a", now):
                registry, reply = apply(registry, end, 1)
                for change in reply.changes:
                    assert promised[change.key] <= now, (change, now)
        clocks.sync_timers(registry, now)
