"""The leader's lease timers: which expiries it proposes, and when."""

import pytest

from lb.registry import expiry_timers as clocks_module
from lb.registry.commands import BackendFields, RenewLease
from lb.registry.expiry_timers import LeaderTimers
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from registry.harness import BASE, A, B, app, apply_accepted, first_file, put, remove, with_backends

TTL = 15.0
GATHER = clocks_module.BATCH_WINDOW_S
ELECTION = 2.0
ONE, TWO, THREE, FOUR = (f"10.1.0.{number}:80" for number in range(1, 5))


class Leader:
    """A registry and the clocks of its leader."""

    def __init__(self, *keys: str) -> None:
        self.registry: Registry = with_backends(A)
        for key in keys:
            self.registry = apply_accepted(self.registry, put(key, BackendFields(ttl=TTL)))
        self.clocks = LeaderTimers()
        self.clocks.update_term(1, self.registry, 0.0, ELECTION)

    def register(self, key: str, now: float, ttl: float = TTL) -> None:
        self.follow(apply_accepted(self.registry, put(key, BackendFields(ttl=ttl))), now)

    def follow(self, registry: Registry, now: float) -> None:
        self.registry = registry
        self.clocks.sync_timers(registry, now)

    def renew(self, key: str, now: float) -> bool:
        return self.clocks.renew_lease(self.registry, "app", key, now)

    def due(self, now: float) -> list[str]:
        ends = self.clocks.expiry_commands(self.registry, now, "a", now)
        return [key for end in ends for _, key, _ in getattr(end, "due", ())]

    def expire(self, now: float) -> list[str]:
        """Propose what is due, and apply it."""
        gone: list[str] = []
        for command in self.clocks.expiry_commands(self.registry, now, "a", now):
            after, reply = apply(self.registry, command, 1)
            self.follow(after, now)
            gone += [change.key for change in reply.changes if change.action == "removed"]
        return gone


def test_a_new_leader_gives_every_lease_its_full_ttl_and_an_election_timeout() -> None:
    """T65: this holds regardless of the renewals that the previous leader saw."""
    leader = Leader(ONE)

    assert leader.due(TTL + ELECTION + GATHER - 0.01) == []
    assert leader.due(TTL + ELECTION + GATHER) == [ONE]


def test_a_lease_that_begins_later_has_its_ttl_from_when_it_was_applied() -> None:
    leader = Leader()

    leader.register(ONE, 10.0)

    assert leader.due(10.0 + TTL + GATHER - 0.01) == []
    assert leader.due(10.0 + TTL + GATHER) == [ONE]


def test_renewing_extends() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)

    assert leader.renew(ONE, 10.0)

    assert leader.due(TTL + GATHER) == []
    assert leader.due(10.0 + TTL + GATHER) == [ONE]


def test_registering_again_extends() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    before = leader.registry.revision

    leader.register(ONE, 10.0)

    assert leader.registry.revision == before
    assert leader.due(TTL + GATHER) == []
    assert leader.due(10.0 + TTL + GATHER) == [ONE]


def test_registering_with_a_shorter_ttl_shortens() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)

    leader.register(ONE, 1.0, ttl=5.0)

    assert leader.due(1.0 + 5.0 + GATHER) == [ONE]


def test_leases_due_within_one_second_expire_in_one_batch() -> None:
    leader = Leader()
    for key, at in ((ONE, 0.0), (TWO, 0.5), (THREE, 1.0), (FOUR, 1.1)):
        leader.register(key, at)

    assert leader.due(TTL + GATHER) == [ONE, TWO, THREE]
    assert leader.due(1.1 + TTL + GATHER) == [FOUR]


def test_lease_does_not_expire_early_when_another_expires() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.register(TWO, 1.01)

    assert leader.due(TTL + GATHER) == [ONE]


def test_removed_backend_does_not_expire() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.follow(apply_accepted(leader.registry, remove(ONE)), 1.0)

    assert leader.due(TTL + GATHER) == []
    assert not leader.clocks.has_timers
    assert not leader.renew(ONE, 2.0)


def test_backend_whose_lease_was_cleared_does_not_expire() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.follow(apply_accepted(leader.registry, put(ONE)), 1.0)

    assert leader.due(TTL + GATHER) == []


def test_backend_without_a_lease_cannot_be_renewed() -> None:
    assert not Leader().renew(A, 1.0)


def test_renewal_during_a_proposed_expiry_is_decided_by_the_registry() -> None:
    """Otherwise the lease would be promised a full TTL and expire immediately afterwards."""
    leader = Leader()
    leader.register(ONE, 0.0)
    [end] = leader.clocks.expiry_commands(leader.registry, TTL + GATHER, "a", 0.0)

    assert not leader.renew(ONE, TTL + GATHER + 0.1)
    leader.follow(apply_accepted(leader.registry, RenewLease(key=ONE, **BASE)), TTL + GATHER + 0.2)
    late, _ = apply(leader.registry, end, 1)

    assert ONE in app(late).backends
    assert leader.renew(ONE, TTL + GATHER + 0.3)


def test_lost_expiry_proposal_is_retried() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    first = TTL + GATHER
    assert leader.due(first) == [ONE]

    assert leader.due(first + TTL) == []
    assert leader.due(first + TTL + GATHER) == [ONE]


def test_a_suspect_is_proposed_again_and_expires_when_the_share_has_fallen() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.register(TWO, 0.0)
    first = TTL + GATHER
    assert leader.expire(first) == []
    assert not leader.renew(TWO, first + 1.0)
    leader.follow(apply_accepted(leader.registry, RenewLease(key=TWO, **BASE)), first + 1.0)
    assert leader.renew(TWO, first + TTL)

    assert leader.expire(first + TTL + GATHER) == [ONE]


def live(leader: Leader, seconds: float, *renewing: str, stall: float = 0.0) -> float | None:
    """
    Renew some leases three times per TTL; return when the others expire, or None if never.

    The leader stalls for `stall` seconds once per TTL.
    """
    for second in range(1, int(seconds)):
        now = float(second)
        if stall and second % TTL == 0:
            leader.clocks.extend_after_stall(now, stall)
        for key in renewing if second % (TTL / 3) == 0 else ():
            if not leader.renew(key, now):
                leader.follow(apply_accepted(leader.registry, RenewLease(key=key, **BASE)), now)
        leader.expire(now)
        if not set(app(leader.registry).backends) - {A, *renewing}:
            return now
    return None


@pytest.mark.parametrize("stall", [0.0, 0.5])
def test_silent_backends_expire_one_by_one_while_others_renew(stall: float) -> None:
    """A stall must not erase the renewals that show the mass-expiry guard that the network works."""
    leader = Leader()
    for key in (ONE, TWO, THREE, FOUR):
        leader.register(key, 0.0)

    gone_after = live(leader, 15 * TTL, ONE, TWO, stall=stall)

    assert gone_after is not None
    assert gone_after > clocks_module.WITNESS_TTLS * TTL


def test_no_backend_expires_if_all_stop_renewing() -> None:
    leader = Leader()
    for key in (ONE, TWO, THREE, FOUR):
        leader.register(key, 0.0)

    assert live(leader, 50 * TTL) is None
    assert len(app(leader.registry).backends) == 5


def test_long_lease_that_is_not_yet_due_does_not_count_as_renewed() -> None:
    """All backends stop renewing together, so a later deadline is no evidence of health."""
    leader = Leader()
    leader.register(ONE, 0.0, ttl=5.0)
    leader.register(TWO, 0.0, ttl=5.0)
    leader.register(THREE, 0.0, ttl=600.0)
    leader.register(FOUR, 0.0, ttl=600.0)
    for now in range(0, 200, 2):
        for key in (ONE, TWO, THREE, FOUR):
            assert leader.renew(key, float(now))

    for now in range(200, 400):
        leader.expire(float(now))

    assert len(app(leader.registry).backends) == 5


def test_repeated_registration_counts_as_renewal() -> None:
    leader = Leader()
    for key in (ONE, TWO, THREE):
        leader.register(key, 0.0)

    for second in range(1, int(15 * TTL)):
        if second % 5 == 0:
            leader.register(ONE, float(second))
        leader.expire(float(second))

    assert list(app(leader.registry).backends) == [A, ONE]


def test_a_new_leader_does_not_renew_a_suspect_automatically() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.register(TWO, 0.0)
    leader.expire(TTL + GATHER)

    leader.clocks.update_term(2, leader.registry, 500.0, ELECTION)

    assert not leader.renew(ONE, 501.0)


def test_long_stall_restarts_all_leases_except_those_proposed_for_expiry() -> None:
    """Hazard 28: no backend could renew while the leader was stalled."""
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.register(TWO, 5.0)
    assert leader.due(TTL + GATHER) == [ONE]

    leader.clocks.extend_after_stall(19.0, stall=TTL)

    assert not leader.renew(ONE, 19.5)
    assert TWO not in leader.due(19.0 + TTL - 0.01)
    assert TWO in leader.due(19.0 + TTL + GATHER)


def test_frequent_short_stalls_delay_an_expiry_but_do_not_prevent_it() -> None:
    leader = Leader()
    leader.register(ONE, 0.0)

    for now in (5.0, 10.0, 15.0):
        leader.clocks.extend_after_stall(now, stall=1.0)

    assert leader.due(TTL + 6.0 + GATHER - 0.01) == []
    assert leader.due(TTL + 6.0 + GATHER) == [ONE]


def test_stall_does_not_shorten_the_margin_of_a_new_leader() -> None:
    leader = Leader(ONE)

    leader.clocks.extend_after_stall(0.6, stall=0.6)

    assert leader.due(TTL + ELECTION + GATHER - 0.01) == []


def test_former_leader_proposes_nothing() -> None:
    leader = Leader(ONE)

    leader.clocks.update_term(0, leader.registry, 0.5, 0.0)
    leader.register(TWO, 1.0)

    assert leader.due(1_000.0) == []
    assert not leader.renew(ONE, 1.0)


def test_expiry_batch_does_not_split_an_upstream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clocks_module, "DUE_MAX", 1)
    leader = Leader()
    leader.register(ONE, 0.0)
    leader.register(TWO, 0.0)
    registry = apply_accepted(leader.registry, first_file(B, upstream="web"))
    leader.follow(apply_accepted(registry, put(B, BackendFields(ttl=TTL), upstream="web")), 0.0)

    assert leader.due(TTL + GATHER) == [ONE, TWO]
    assert leader.due(TTL + GATHER) == [B]


def test_timers_of_removed_leases_are_dropped_early() -> None:
    leader = Leader()
    for number in range(20):
        key = f"10.1.0.{number}:80"
        leader.register(key, 0.0, ttl=86_400.0)
        leader.follow(apply_accepted(leader.registry, remove(key)), 0.0)

        assert len(leader.clocks._leases.deadlines) == 1


def test_former_leader_does_not_keep_a_registry_in_memory() -> None:
    """Once its idempotency results have been replaced, an old registry takes several megabytes."""
    leader = Leader(ONE)

    leader.clocks.update_term(0, leader.registry, 0.5, 0.0)

    assert leader.clocks._registry.id == ""
