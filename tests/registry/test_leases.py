"""
Backend leases: the effect of `ttl`, and the guard against mass expiry.

These tests use only `apply` and the times in commands. `test_timers` covers the leader's timers.
"""

from typing import Any

import pytest

from lb.model import State
from lb.registry.commands import (
    BackendChange,
    BackendFields,
    ExpireLeases,
    Outcome,
    RefusalCode,
    RenewLease,
    Reply,
)
from lb.registry.lease_expiry import PAST_EXPIRIES_MAX
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, registry_from_dict
from lb.registry.state_machine import apply
from lb.registry.values import Actor
from registry.harness import (
    BASE,
    A,
    B,
    app,
    apply_accepted,
    first_file,
    json_round_trip,
    patch,
    put,
    refusal_code,
    remove,
    run,
    with_backends,
)

TTL = 15.0
START = 1_000.0


def keys(count: int) -> list[str]:
    return [f"10.1.{number >> 8}.{number & 255}:80" for number in range(count)]


def with_leased(count: int, *others: str, ttl: float = TTL) -> Registry:
    """A registry whose upstream has `count` leased backends, and others that are not."""
    registry = with_backends(*others)
    for key in keys(count):
        registry, _ = apply(registry, put(key, BackendFields(ttl=ttl)))
    return registry


def expire(registry: Registry, *due: str, after: float = 0.0, **more: Any) -> ExpireLeases:
    """Build an expiry of the current leases in `app`, `after` seconds from `START`."""
    leases = tuple(("app", key, app(registry).backends[key].lease) for key in due)
    plain: dict[str, Any] = {"term": 0, "due": leases, "at": START + after}
    return ExpireLeases(**plain | more)


def renew(key: str, **more: Any) -> RenewLease:
    return RenewLease(key=key, **BASE | more)


def suspects(registry: Registry) -> list[str]:
    return [key for key, entry in app(registry).backends.items() if entry.suspect]


def lease_of(registry: Registry, key: str) -> int:
    return app(registry).backends[key].lease


# --- Granting ---------------------------------------------------------------------------------


def test_put_with_ttl_grants_a_lease() -> None:
    registry, reply = run(with_backends(A), put(B, BackendFields(ttl=15)))

    assert reply.outcome is Outcome.CREATED
    assert reply.backend is not None
    assert (reply.backend.ttl, reply.backend.lease, reply.backend.suspect) == (15.0, 1, False)
    assert app(registry).backends[A].ttl is None


def test_registering_again_does_not_undo_a_drain() -> None:
    registry = apply_accepted(with_leased(1, A), patch(keys(1)[0], BackendFields(state=State.DRAINING)))

    registry, reply = run(registry, put(keys(1)[0], BackendFields(ttl=TTL)))

    assert reply.outcome is Outcome.UNCHANGED
    assert app(registry).backends[keys(1)[0]].state is State.DRAINING


def test_put_on_an_existing_backend_changes_state_if_specified() -> None:
    registry = apply_accepted(with_leased(1, A), patch(keys(1)[0], BackendFields(state=State.DRAINING)))

    registry = apply_accepted(registry, put(keys(1)[0], BackendFields(ttl=TTL, state=State.ACTIVE)))

    assert app(registry).backends[keys(1)[0]].state is State.ACTIVE


def test_registering_again_restarts_the_lease_without_a_revision() -> None:
    before = with_leased(1, A)

    after, reply = run(before, put(keys(1)[0], BackendFields(ttl=TTL)))

    assert (reply.outcome, reply.changes) == (Outcome.UNCHANGED, ())
    assert after.revision == before.revision
    assert app(after).revision == app(before).revision
    assert lease_of(after, keys(1)[0]) > lease_of(before, keys(1)[0])
    assert lease_of(apply_accepted(after, expire(before, *keys(1))), keys(1)[0])


def test_a_put_without_ttl_and_a_patch_to_zero_end_the_lease_and_keep_the_backend() -> None:
    for command in (put(keys(1)[0]), patch(keys(1)[0], BackendFields(ttl=0))):
        registry, reply = run(with_leased(1, A), command)

        entry = app(registry).backends[keys(1)[0]]
        assert (entry.ttl, entry.lease) == (None, 0)
        assert reply.changes == (BackendChange(keys(1)[0], "changed", ("ttl",)),)


def test_patch_without_ttl_leaves_the_lease_unchanged() -> None:
    before = with_leased(1, A)

    after = apply_accepted(before, patch(keys(1)[0], BackendFields(weight=7)))

    assert lease_of(after, keys(1)[0]) == lease_of(before, keys(1)[0])
    assert app(after).backends[keys(1)[0]].ttl == TTL


def test_a_patch_with_ttl_grants_a_lease() -> None:
    registry, reply = run(with_backends(A), patch(A, BackendFields(ttl=30)))

    assert app(registry).backends[A].ttl == 30.0
    assert reply.changes == (BackendChange(A, "changed", ("ttl",)),)


def test_lease_numbers_are_never_reused() -> None:
    registry = with_leased(2, A)
    first = lease_of(registry, keys(2)[1])

    registry = apply_accepted(registry, remove(keys(2)[1]), put(keys(2)[1], BackendFields(ttl=TTL)))

    assert lease_of(registry, keys(2)[1]) > first


def test_a_file_neither_grants_nor_ends_a_lease() -> None:
    declared = first_file(A, keys(1)[0], serial=2)

    registry = apply_accepted(with_leased(1, A), declared)

    assert app(registry).backends[keys(1)[0]].ttl == TTL
    assert app(registry).backends[A].ttl is None


# --- Renewing ---------------------------------------------------------------------------------


def test_renewing_takes_no_revision() -> None:
    before = with_leased(1, A)

    after, reply = run(before, renew(keys(1)[0]))

    assert reply.outcome is Outcome.UNCHANGED
    assert after.revision == before.revision
    assert reply.backend is not None
    assert reply.backend.lease > lease_of(before, keys(1)[0])


def test_renewing_a_missing_lease_returns_not_found() -> None:
    registry = with_leased(1, A)

    assert refusal_code(registry, renew(B)) is RefusalCode.NOT_FOUND
    assert refusal_code(registry, renew(A)) is RefusalCode.NOT_FOUND
    assert refusal_code(registry, renew(A, upstream="other")) is RefusalCode.NOT_FOUND


# --- Expiry -----------------------------------------------------------------------------------


def test_expiry_is_one_command_and_one_revision_over_all_upstreams() -> None:
    registry = apply_accepted(with_leased(4, A), first_file(B, upstream="web"))
    registry = apply_accepted(registry, put(A, BackendFields(ttl=TTL), upstream="web"))
    lease = registry.upstreams["web"].backends[A].lease
    of_app = expire(registry, keys(4)[0])

    after, reply = run(registry, expire(registry, due=(*of_app.due, ("web", A, lease))))

    assert after.revision == registry.revision + 1
    assert reply.changes == (
        BackendChange(keys(4)[0], "removed", upstream="app"),
        BackendChange(A, "removed", upstream="web"),
    )
    assert app(after).revision == after.upstreams["web"].revision == after.revision


def test_restarted_lease_does_not_expire() -> None:
    before = with_leased(4, A)
    after = apply_accepted(before, renew(keys(4)[0]))

    registry, reply = run(after, expire(before, keys(4)[0]))

    assert reply.outcome is Outcome.UNCHANGED
    assert registry is after


def test_expiry_ignores_unknown_backends_and_leases() -> None:
    before = with_leased(4, A)
    after = apply_accepted(before, remove(keys(4)[0]))

    assert run(after, expire(before, keys(4)[0]))[0] is after
    assert run(after, ExpireLeases(term=0, at=START, due=(("none", A, 1),)))[0] is after
    assert run(after, ExpireLeases(term=0, at=START, due=(("app", A, 0),)))[0] is after


def test_expiry_proposed_in_another_term_is_ignored() -> None:
    """Hazard 27: an old leader's command must not act under a new one."""
    registry = with_leased(4, A)

    stale = expire(registry, keys(4)[0], term=3)
    assert apply(registry, stale, 4) == (registry, Reply(Outcome.UNCHANGED, registry.revision))
    assert apply(registry, stale, 3)[0].revision == registry.revision + 1


def test_expiry_is_attributed_to_the_lease() -> None:
    registry = with_leased(2, A)

    registry = apply_accepted(registry, expire(registry, *keys(2)))

    assert app(registry).backends[keys(1)[0]].changed.by == Actor(source="lease")


def test_one_may_always_expire() -> None:
    """A single lease may expire even if it is more than 30% of the leased backends."""
    for count in (1, 2, 3):
        registry = with_leased(count, A)

        registry = apply_accepted(registry, expire(registry, keys(count)[0]))

        assert keys(count)[0] not in app(registry).backends


def test_single_expiry_exemption_applies_once_per_ttl() -> None:
    registry = with_leased(3, A)
    first, second, _ = keys(3)

    registry = apply_accepted(registry, expire(registry, first))
    assert suspects(apply_accepted(registry, expire(registry, second, after=TTL - 0.1))) == [second]
    assert second not in app(apply_accepted(registry, expire(registry, second, after=TTL))).backends


def test_the_last_active_one_never_expires() -> None:
    registry = apply_accepted(with_leased(1, A), patch(A, BackendFields(state=State.DRAINING)))

    registry = apply_accepted(registry, expire(registry, keys(1)[0]))
    assert suspects(registry) == keys(1)

    registry, reply = run(registry, expire(registry, keys(1)[0], after=3 * TTL))
    assert (reply.outcome, suspects(registry)) == (Outcome.UNCHANGED, keys(1))


def test_last_active_backend_expires_once_another_is_added() -> None:
    registry = apply_accepted(with_leased(1, A), patch(A, BackendFields(state=State.DRAINING)))
    registry = apply_accepted(registry, expire(registry, keys(1)[0]))

    registry = apply_accepted(registry, put(B), expire(registry, keys(1)[0], after=TTL))

    assert keys(1)[0] not in app(registry).backends


def test_inactive_backend_expires_even_if_none_is_active() -> None:
    registry = apply_accepted(with_leased(1, A), patch(keys(1)[0], BackendFields(state=State.DRAINING)))
    registry = apply_accepted(registry, remove(A, force=True))

    registry = apply_accepted(registry, expire(registry, keys(1)[0]))

    assert app(registry).backends == {}


def test_expiry_keeps_the_last_active_backend_and_removes_a_drained_one() -> None:
    registry = apply_accepted(with_leased(10), patch(keys(10)[0], BackendFields(state=State.DRAINING)))
    registry = apply_accepted(
        registry, *(patch(k, BackendFields(weight=0), force=True) for k in keys(10)[2:])
    )

    registry = apply_accepted(registry, expire(registry, *keys(10)[:2]))

    assert keys(10)[0] not in app(registry).backends
    assert suspects(registry) == [keys(10)[1]]


@pytest.mark.parametrize(("leased", "due"), [(10, 3), (7, 2), (100, 30)])
def test_a_share_of_up_to_30_percent_expires(leased: int, due: int) -> None:
    registry = with_leased(leased, A)

    registry = apply_accepted(registry, expire(registry, *keys(due)))

    assert len(app(registry).backends) == 1 + leased - due


@pytest.mark.parametrize(("leased", "due"), [(10, 4), (7, 3), (100, 31), (3, 2), (2, 2)])
def test_where_more_than_30_percent_are_due_they_become_suspect(leased: int, due: int) -> None:
    registry = with_leased(leased, A, B)

    registry, reply = run(registry, expire(registry, *keys(due)))

    assert suspects(registry) == keys(due)
    assert reply.outcome is Outcome.CHANGED
    assert {change.fields for change in reply.changes} == {("suspect",)}


def test_only_leased_backends_count_for_the_share() -> None:
    registry = with_leased(5, *(f"10.9.0.{number}:80" for number in range(1, 50)))

    assert suspects(apply_accepted(registry, expire(registry, *keys(2)))) == keys(2)


def test_expiries_within_the_last_ttl_count_toward_the_threshold() -> None:
    registry = with_leased(10, A)
    registry = apply_accepted(registry, expire(registry, *keys(10)[:2]))
    registry = apply_accepted(registry, expire(registry, keys(10)[2], after=TTL / 2))

    registry = apply_accepted(registry, expire(registry, keys(10)[3], after=TTL - 0.1))

    assert suspects(registry) == [keys(10)[3]]


def test_expiries_before_the_last_ttl_do_not_count() -> None:
    registry = with_leased(10, A)
    registry = apply_accepted(registry, expire(registry, *keys(10)[:3]))

    registry = apply_accepted(registry, expire(registry, *keys(10)[3:5], after=TTL))

    assert list(app(registry).backends) == [A, *keys(10)[5:]]


def test_suspects_count_toward_the_threshold() -> None:
    registry = with_leased(10, A)
    registry = apply_accepted(registry, expire(registry, *keys(10)[:4]))

    registry = apply_accepted(registry, expire(registry, keys(10)[4], after=3 * TTL))

    assert suspects(registry) == keys(10)[:5]


def test_a_suspect_is_still_routed() -> None:
    registry = with_leased(2)

    registry = apply_accepted(registry, expire(registry, *keys(2)))

    assert all(entry.is_active for entry in app(registry).backends.values())
    assert len(suspects(registry)) == 2


def test_suspicion_ends_by_renewal() -> None:
    registry = with_leased(2, A)
    registry = apply_accepted(registry, expire(registry, *keys(2)))

    after, reply = run(registry, renew(keys(2)[0]))

    assert reply.changes == (BackendChange(keys(2)[0], "changed", ("suspect",)),)
    assert after.revision == registry.revision + 1
    assert suspects(after) == keys(2)[1:]


def test_suspicion_ends_by_registering_again() -> None:
    registry = with_leased(2, A)
    registry = apply_accepted(registry, expire(registry, *keys(2)))

    registry = apply_accepted(registry, put(keys(2)[0], BackendFields(ttl=TTL)))

    assert suspects(registry) == keys(2)[1:]


def test_suspicion_ends_by_removal() -> None:
    registry = with_leased(2, A)
    registry = apply_accepted(registry, expire(registry, *keys(2)))

    assert suspects(apply_accepted(registry, remove(keys(2)[0]))) == keys(2)[1:]


def test_a_suspect_expires_when_the_share_has_fallen() -> None:
    registry = with_leased(10, A)
    registry = apply_accepted(registry, expire(registry, *keys(10)[:4]))
    still = run(registry, expire(registry, *keys(10)[:4], after=TTL))
    assert still[1].outcome is Outcome.UNCHANGED

    registry = apply_accepted(registry, renew(keys(10)[0]))
    registry = apply_accepted(registry, expire(registry, *keys(10)[1:4], after=2 * TTL))

    assert suspects(registry) == []
    assert list(app(registry).backends) == [A, keys(10)[0], *keys(10)[4:]]


def test_clock_jump_does_not_freeze_the_expiry_guard() -> None:
    registry = with_leased(10, A)
    registry = apply_accepted(registry, expire(registry, *keys(10)[:3]))

    for jump in (3_600.0, -3_600.0):
        after = apply_accepted(registry, expire(registry, *keys(10)[3:5], after=jump))
        assert suspects(after) == []


def test_expiry_history_is_limited_and_serialized() -> None:
    count = PAST_EXPIRIES_MAX + 10
    registry = with_leased(4 * count, A, ttl=3_600.0)
    for number, key in enumerate(keys(count)):
        registry, _ = apply(registry, expire(registry, key, after=number))

    assert len(app(registry).expired) == PAST_EXPIRIES_MAX
    assert sum(gone.count for gone in app(registry).expired) == count
    assert registry_from_dict(json_round_trip(to_dict(registry))) == registry
