"""Registry locks: a single holder, a FIFO queue and increasing fencing tokens."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.registries import new_registry
from lb.registry import locks as locks_module
from lb.registry.commands import Outcome, RefusalCode
from lb.registry.expiry_timers import FIRST_RENEWAL_S, SCAN_INTERVAL_S, WAIT_GRACE_S, LeaderTimers
from lb.registry.idempotency import IdempotencyCache
from lb.registry.locks import (
    LOCK_WAIT_MAX_S,
    AcquireLock,
    EndLocks,
    ReleaseLock,
    acme_lock_name,
    is_reserved_lock,
)
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.validate import TTL_MAX, TTL_MIN
from lb.registry.values import Actor
from registry.harness import apply_accepted, refusal_code, run

BASE: dict[str, Any] = {"by": Actor(token="ops", member="a"), "at": 1_000.5}
EMPTY = new_registry(revision=7)
TTL = 30.0
ELECTION = 2.0


def take(key: str, lock: str = "nightly", **more: Any) -> AcquireLock:
    fields = {"lock": lock, "owner": f"host-{key}", "ttl": TTL, "idempotency_key": key}
    return AcquireLock(**{**BASE, **fields, **more})


def release(token: int, lock: str = "nightly", **more: Any) -> ReleaseLock:
    return ReleaseLock(lock=lock, token=token, **(BASE | more))


def end(*keys: str, term: int = 0) -> EndLocks:
    return EndLocks(requests=tuple(("nightly", f"ops/{key}") for key in keys), at=5.0, term=term)


def owner(registry: Registry) -> str:
    lock = registry.locks.get("nightly")
    return lock.holder.owner if lock else ""


def test_second_request_is_refused_and_names_the_holder() -> None:
    registry, reply = run(EMPTY, take("a"))
    assert (reply.outcome, reply.revision) == (Outcome.CREATED, 8)
    assert registry.locks["nightly"].token == 8

    after, reply = run(registry, take("b"))

    assert reply.refusal is not None
    assert reply.refusal.code is RefusalCode.LOCK_HELD
    assert "held by host-a with fencing token 8" in reply.refusal.detail
    assert after.locks == registry.locks


def test_waiters_are_served_in_order_with_increasing_tokens() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0), take("c", wait=30.0))
    assert registry.revision == 8, "to wait takes no revision"

    for name in "abc":
        assert owner(registry) == f"host-{name}"
        token = registry.locks["nightly"].token
        registry = apply_accepted(registry, release(token))
        assert registry.revision == token + 1

    assert registry.locks == {}


def test_an_old_token_releases_nothing() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0), release(8))

    _, reply = run(registry, release(8))

    assert reply.refusal is not None
    assert reply.refusal.code is RefusalCode.LOCK_LOST
    assert "held by host-b with fencing token 9" in reply.refusal.detail
    assert refusal_code(apply_accepted(registry, release(9)), release(9)) is RefusalCode.LOCK_LOST


def test_operator_can_force_release_of_any_lock() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0), release(0, force=True))

    assert owner(registry) == "host-b"
    assert refusal_code(EMPTY, release(0, force=True)) is RefusalCode.NOT_FOUND


def test_expired_client_loses_its_lock_and_queue_position() -> None:
    registry = apply_accepted(EMPTY, take("a"), *(take(key, wait=30.0) for key in "bcd"))

    registry = apply_accepted(registry, end("c"))
    assert registry.revision == 8
    registry = apply_accepted(registry, end("a", "b"))

    assert owner(registry) == "host-d"
    assert registry.locks["nightly"].waiting == ()


def test_expiry_from_a_former_leader_is_ignored() -> None:
    registry = apply_accepted(EMPTY, take("a"))

    assert apply(registry, end("a", term=3), term=4)[0] is registry
    assert apply(registry, end("a", term=4), term=4)[0].locks == {}
    assert apply(registry, end("a"), term=4)[0].locks == {}, "no timer has triggered this one"


def test_ending_an_unknown_request_changes_nothing() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0))

    after, reply = run(registry, end("c"))

    assert reply.outcome is Outcome.UNCHANGED
    assert after is registry


def test_one_command_ends_the_requests_of_several_locks() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0), take("c", lock="other"))
    requests = ("free", "ops/a"), ("nightly", "ops/b"), ("other", "ops/c")

    after, reply = run(registry, EndLocks(requests=requests, at=5.0))

    assert (reply.outcome, reply.revision) == (Outcome.CHANGED, registry.revision + 1)
    assert {name: lock.waiting for name, lock in after.locks.items()} == {"nightly": ()}


def test_repeated_request_keeps_its_refusal() -> None:
    refused, first = run(EMPTY, take("a"), take("b"))

    _, again = run(refused, release(8), take("b"))

    assert (again.refusal, again.repeated) == (first.refusal, True)


def test_only_the_locks_of_certificate_orders_are_reserved() -> None:
    assert is_reserved_lock(acme_lock_name("example.org"))
    assert not is_reserved_lock("acme-nightly")


@pytest.mark.parametrize("more", [{"ttl": TTL_MIN}, {"ttl": TTL_MAX}, {"wait": LOCK_WAIT_MAX_S}])
def test_lock_request_at_a_limit_is_accepted(more: Mapping[str, Any]) -> None:
    assert owner(apply_accepted(EMPTY, take("a", **more))) == "host-a"


def test_repeated_request_returns_the_current_lock_status() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0))
    again = run(registry, take("a", at=2_000.0))[1]
    waits = run(registry, take("b", wait=30.0))[1]
    assert (again.outcome, waits.outcome) == (Outcome.CREATED, Outcome.QUEUED)
    assert again.repeated
    assert waits.repeated

    registry = apply_accepted(registry, release(8))

    assert run(registry, take("b", wait=30.0))[1].outcome is Outcome.CREATED
    late, reply = run(registry, take("a"))
    assert reply.refusal is not None
    assert reply.refusal.code is RefusalCode.LOCK_LOST
    assert late is registry, "a late copy takes nothing"


def test_repeated_request_returns_lock_status_after_key_eviction() -> None:
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=30.0))
    # Simulate eviction by ten thousand other writes.
    registry = replace(registry, idempotency_results=IdempotencyCache())

    after, holds = run(registry, take("a"))
    _, waits = run(registry, take("b", wait=30.0))

    assert (holds.outcome, waits.outcome) == (Outcome.CREATED, Outcome.QUEUED)
    assert holds.repeated
    assert after.locks == registry.locks


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"lock": "n" * 10_000}, "is not a valid lock name"),
        ({"lock": ""}, "is not a valid lock name"),
        ({"lock": "a/b"}, "is not a valid lock name"),
        ({"owner": ""}, "owner"),
        ({"owner": "o" * 256}, "owner"),
        ({"ttl": 0}, "ttl"),
        ({"ttl": 4.9}, "ttl"),
        ({"ttl": 365 * 86_400}, "ttl"),
        ({"ttl": float("nan")}, "ttl"),
        ({"ttl": True}, "ttl"),
        ({"ttl": "30"}, "ttl"),
        ({"wait": True}, "the wait for a lock"),
        ({"wait": -1}, "the wait for a lock"),
        ({"wait": 3_601}, "the wait for a lock"),
        ({"idempotency_key": None}, "idempotency key"),
    ],
)
def test_invalid_lock_request_is_refused(more: Mapping[str, Any], message: str) -> None:
    registry, reply = run(EMPTY, take("a", **more))

    assert reply.refusal is not None
    assert reply.refusal.code is RefusalCode.INVALID
    assert message in reply.refusal.detail
    assert len(reply.refusal.detail) < 200
    assert registry is EMPTY


def test_number_of_locks_and_waiters_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks_module, "LOCKS_MAX", 1)
    monkeypatch.setattr(locks_module, "WAITING_MAX", 1)
    registry = apply_accepted(EMPTY, take("a"), take("b", wait=1.0))

    assert refusal_code(registry, take("c", wait=1.0)) is RefusalCode.TOO_MANY
    assert refusal_code(registry, take("c", lock="other")) is RefusalCode.TOO_MANY


KEYS = st.sampled_from("abcd")
STEPS = st.one_of(
    st.builds(take, KEYS, st.sampled_from(["x", "y"]), wait=st.sampled_from([0.0, 9.0])),
    st.builds(release, st.integers(8, 20), st.sampled_from(["x", "y"]), force=st.booleans()),
    st.builds(
        EndLocks,
        requests=st.lists(st.tuples(st.sampled_from("xy"), KEYS.map("ops/{}".format))).map(tuple),
        at=st.just(1.0),
    ),
)


@given(st.lists(STEPS, max_size=30))
def test_tokens_increase_and_free_locks_have_no_waiters(steps: list[Any]) -> None:
    registry, newest = EMPTY, {"x": 0, "y": 0}
    for step in [take("a", "x"), take("b", "x", wait=9.0), take("c", "x", wait=9.0), *steps]:
        before = registry.locks
        registry, _ = run(registry, step)
        ended = step.requests if isinstance(step, EndLocks) else ()
        for name in "xy":
            old, new = before.get(name), registry.locks.get(name)
            queue = [
                each.request for each in (old.waiting if old else ()) if (name, each.request) not in ended
            ]
            if new is None:
                assert queue == []
                continue
            requests = [each.request for each in (new.holder, *new.waiting)]
            if old is not None and old.holder.request == new.holder.request:
                assert new.token == old.token
                queue.insert(0, old.holder.request)
            else:
                assert newest[name] < new.token == registry.revision
            assert requests[: len(queue)] == queue  # No waiter is lost or overtaken.
            newest[name] = new.token


# --- The leader's clock -----------------------------------------------------------------------


class Leader:
    """A registry of locks and the leader's timers."""

    def __init__(self, *commands: Any) -> None:
        self.registry = apply_accepted(EMPTY, *commands)
        self.clocks = LeaderTimers()
        self.clocks.update_term(1, self.registry, 0.0, ELECTION)

    def due(self, now: float) -> list[str]:
        ends = self.clocks.expiry_commands(self.registry, now, "a", now)
        return [request for each in ends if isinstance(each, EndLocks) for _, request in each.requests]

    def renew(self, token: int, now: float) -> bool:
        return self.clocks.renew_lock(self.registry, "nightly", token, now)


def test_a_new_leader_gives_every_lock_its_whole_ttl_and_an_election_timeout() -> None:
    leader = Leader(take("a"))

    assert leader.due(TTL + ELECTION - 0.01) == []
    assert leader.due(TTL + ELECTION) == ["ops/a"]
    assert leader.due(TTL + ELECTION + SCAN_INTERVAL_S) == ["ops/a"], "until it is done"


def test_a_lock_lasts_a_ttl_from_its_last_renewal() -> None:
    leader = Leader(take("a"))

    assert leader.renew(8, 25.0)
    assert leader.due(54.9) == []
    assert leader.due(55.4) == ["ops/a"]
    assert not leader.renew(8, 55.4), "its end is proposed: it may be over already"
    assert not leader.renew(7, 1.0)


def test_a_lock_that_was_waited_for_must_be_claimed() -> None:
    leader = Leader(take("a"), take("b", wait=60.0))
    leader.registry = apply_accepted(leader.registry, release(8))
    assert leader.due(10.0) == []

    assert leader.due(10.0 + FIRST_RENEWAL_S) == ["ops/b"]

    claimed = Leader(take("a"), take("b", wait=60.0))
    claimed.registry = apply_accepted(claimed.registry, release(8))
    assert claimed.due(10.0) == []
    assert claimed.renew(9, 12.0)
    assert claimed.due(12.0 + TTL - 0.1) == []


def test_waiter_is_dropped_after_its_timeout() -> None:
    leader = Leader(take("a", ttl=3_000.0), take("b", wait=60.0))

    assert leader.due(60.0 + WAIT_GRACE_S + ELECTION - 0.1) == []
    assert leader.due(60.0 + WAIT_GRACE_S + ELECTION + SCAN_INTERVAL_S) == ["ops/b"]


def test_holders_get_a_full_ttl_after_a_leader_pause() -> None:
    leader = Leader(take("a"))

    leader.clocks.extend_after_stall(500.0, stall=500.0)

    assert leader.due(500.0 + TTL - 0.1) == []
    assert leader.renew(8, 501.0)


def test_former_leader_neither_expires_nor_renews_locks() -> None:
    leader = Leader(take("a"))
    leader.clocks.update_term(0, leader.registry, 1.0, 0.0)

    assert leader.due(1e9) == []
    assert not leader.renew(8, 1.0)


def test_reacquired_lock_gets_a_fresh_ttl() -> None:
    leader = Leader(take("a"))
    leader.registry = apply_accepted(leader.registry, release(8), replace(take("c"), ttl=10.0))

    assert leader.due(20.0) == []
    assert leader.due(29.9) == []
    assert leader.due(30.5) == ["ops/c"]
