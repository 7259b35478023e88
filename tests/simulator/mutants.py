"""
Mutants: deliberate bugs in and around the core, which show that the simulator detects errors.

A mutant is a function with part of its source replaced. `make -f tools/Makefile mutants` runs each on
the same seeds until an invariant fails, and prints the seed and the invariant. `simulator.test_seeds`
checks that the unmodified code passes those seeds.

Joint consensus and lease reads are not implemented, so they have no mutants. Mistaking corruption
for a torn write is covered at every byte by `raft.test_wal`.
"""

import contextlib
import importlib
import inspect
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from lb.model import ElectionAlgorithm
from simulator.plan import LOCK_SEEDS, ROLLOUT_SEEDS, draw
from simulator.world import run

SEEDS_MAX = 300
CORE = "assertion of the core"  # One of the core's own assertions detected the bug.


@dataclass(frozen=True, slots=True)
class Mutant:
    """One mutant. `rules` lists the invariants that may catch it: its own or stronger ones."""

    name: str
    place: str  # module:Class.function
    changes: tuple[tuple[str, str], ...]
    rules: tuple[str, ...]
    more: tuple[tuple[str, str, str], ...] = ()  # Further (place, old, new).
    first: int = 0  # Starting seed, to save time if the trigger is rare.
    only: ElectionAlgorithm | None = None  # Set if the mutant is harmless with the other algorithm.

    def shows_with(self, rule: ElectionAlgorithm) -> bool:
        """Return whether the mutant can cause harm with this election algorithm."""
        return self.only in (None, rule)


DURABLE, PROMISES = "committed is durable", "promises are durable"
SAFETY, COMPLETE = "state machine safety", "leader completeness"
LEADING = "lb.raft.leader:Leader"
OUTBOX = "lb.raft.outbox:Outbox"
LAST, HELD, LOST = "leases last", "locks last", "a lost lock stays lost"
CLOCKS = "lb.registry.expiry_timers:LeaderTimers"
CLOCK = "lb.registry.expiry_timers:TimerSet"
ROLLOUTS, ALL_OR_NONE, ITS_TIME = ("lb.registry.rollouts", "all or none", "a rollout has its time")
STAYS = (SAFETY, COMPLETE, "log matching", DURABLE, CORE)

MUTANTS = (
    Mutant(
        "a leader counts itself before its own disk",
        f"{LEADING}.advance_commit",
        (("state.log.stable", "state.log.last"),),
        (DURABLE, SAFETY),
    ),
    Mutant(
        "a vote is not written down",
        f"{OUTBOX}._must_write",
        (("(hard.term, hard.vote) != (submitted.term, submitted.vote)", "hard.term != submitted.term"),),
        (PROMISES, "one vote a term", "election safety"),
        first=4,
    ),
    Mutant(
        "term and vote in two writes",
        f"{OUTBOX}._start_write",
        (
            (
                "self._submitted = hard",
                "if hard.term != self._submitted.term:\n"
                "        changed = hard = HardState(hard.term, 0, hard.commit)\n"
                "    self._submitted = hard",
            ),
        ),
        (PROMISES, "one vote a term", "election safety"),
    ),
    Mutant(
        "an acknowledgement leaves before the disk",
        f"{OUTBOX}._must_wait",
        (
            (
                "message.type in NEEDS_DURABILITY",
                "message.type in NEEDS_DURABILITY - {MessageType.APPEND_REPLY}",
            ),
        ),
        (PROMISES, DURABLE),
    ),
    Mutant(
        "entries of older terms are committed by counting",
        f"{LEADING}.advance_commit",
        ((" or state.log.term(index) != state.term", ""),),
        ("own term first", COMPLETE, SAFETY),
        first=9,
    ),
    Mutant(
        "every append cuts off what follows",
        "lb.raft.follower:Follower._skip_existing_entries",
        (("if not self._state.log.matches(entry.index, entry.term):", "if True:"),),
        (*STAYS, PROMISES, "nothing is forgotten", "liveness"),
        first=5,
    ),
    Mutant(
        "heartbeats commit unverified entries",
        f"{LEADING}._send_heartbeats",
        (("min(progress.match, self._state.commit)", "self._state.commit"),),
        (SAFETY, CORE),
        (
            ("lb.raft.follower:Follower.handle_heartbeat", "message.commit > state.log.last", "False"),
            (
                "lb.raft.follower:Follower.handle_heartbeat",
                "state.commit_to(message.commit)",
                "state.commit_to(min(message.commit, state.log.last))",
            ),
        ),
        first=41,
    ),
    Mutant(
        "any candidate gets the vote, however short its log",
        "lb.raft.log:Log.is_up_to_date",
        (("return (term, index) >= (self.last_term, self.last)", "return True"),),
        STAYS,
        first=8,
    ),
    Mutant(
        "two votes in one term",
        "lb.raft.node:Node._handle_vote_request",
        (("can_vote = free or", "can_vote = True or"),),
        ("one vote a term", "election safety", PROMISES, CORE),
        (
            (
                "lb.raft.state:RaftState.vote_for",
                'assert self.vote in (NO_MEMBER, to), "internal error: voted twice in one Raft term"',
                "",
            ),
        ),
    ),
    Mutant(
        "learners are counted",
        f"{LEADING}.advance_commit",
        (
            (
                "index = quorum_index(matches, state.members.active.voters)",
                "index = sorted(matches.values())[-quorum_size(state.members.active.voters)]",
            ),
        ),
        (DURABLE,),
        first=6,
    ),
    Mutant(
        "a removed leader counts itself",
        f"{LEADING}.advance_commit",
        (
            (
                "quorum_index(matches, state.members.active.voters)",
                "quorum_index(matches, state.members.active.voters | {state.id})",
            ),
        ),
        (DURABLE,),
        first=115,
    ),
    Mutant(
        "members change before the leader has committed anything",
        f"{LEADING}.propose_conf",
        (("if not self.has_committed_in_term:", "if False:"),),
        ("configuration", *STAYS),
        first=50,
    ),
    Mutant(
        "two changes of members at once",
        f"{LEADING}.propose_conf",
        (("if members.last_change_index > state.commit:", "if False:"),),
        ("configuration", *STAYS),
        first=73,
    ),
    Mutant(
        "the members of a truncated entry stay active",
        "lb.raft.state:RaftState.truncate_from",
        (("self.members.truncate_from(index)", "pass"),),
        ("configuration", CORE),
        first=170,
    ),
    Mutant(
        "a snapshot drops what follows it",
        "lb.raft.follower:Follower.receive_chunk",
        ((" or state.log.matches(meta.index, meta.term)", ""),),
        ("snapshots keep what follows", PROMISES),
        first=1459,
    ),
    Mutant(
        "a snapshot takes commit back",
        "lb.raft.follower:Follower.receive_chunk",
        (("if meta.index <= state.commit or state.log.matches(meta.index, meta.term):", "if False:"),),
        ("no step back", "snapshots keep what follows", CORE),
        (("lb.raft.state:RaftState.restore", "assert snapshot.meta.index > self.commit", "assert True"),),
        first=1459,
    ),
    Mutant(
        "reads without a round",
        "lb.raft.read_index:ReadIndexQueue.pop_confirmed",
        (
            (
                "round_id = quorum_index({**self._acked_round, leader: self._last_round}, voters)",
                "round_id = self._last_round",
            ),
        ),
        ("reads are fresh", "client histories"),
        # Otherwise an isolated leader steps down about as soon as a new one is elected.
        ((f"{LEADING}.tick", "if self._config.check_quorum and", "if False and"),),
        first=69,
    ),
    Mutant(
        "reads before the leader has committed anything",
        f"{LEADING}.flush",
        (("if self.reads.has_queued and self.has_committed_in_term:", "if self.reads.has_queued:"),),
        ("reads are fresh", "client histories"),
        (
            (
                f"{LEADING}.has_work",
                "self.reads.has_queued and self.has_committed_in_term",
                "self.reads.has_queued",
            ),
        ),
        first=143,
    ),
    Mutant(
        "asking for votes in advance raises the term",
        "lb.raft.node:Node.become_pre_candidate",
        (("self._enter_role(", "self.state.advance_term(self.term + 1)\n    self._enter_role("),),
        ("pre-votes change nothing",),
    ),
    Mutant(
        "acknowledgements of older terms count",
        "lb.raft.node:Node._reject_stale_term",
        (
            (
                "if message.type in LEADER_MESSAGES:",
                "if self._leadership is not None and message.type is MessageType.APPEND_REPLY:\n"
                "        return self._leadership.step(message)\n"
                "    if message.type in LEADER_MESSAGES:",
            ),
        ),
        ("acknowledgements are of this term", *STAYS),
        first=605,  # One member must lead twice and receive a late response.
    ),
    Mutant(
        "disk acknowledgements are matched by index only",
        f"{OUTBOX}.truncate_from",
        (("if write.last is not None and write.last[0] >= index:", "if False:"),),
        ("stable is on the disk", *STAYS, PROMISES),
        (
            (
                "lb.raft.log:Log.stable_to",
                "assert self.term(index) == term == self._view.term(index)",
                "index = min(index, self.last, self._view.last)",
            ),
        ),
        first=55,
    ),
    Mutant(
        "answers to clients are left out of snapshots",
        "simulator.machine:Machine.save",
        (("in self.answers.items()", "in ()"),),
        ("client histories", SAFETY),
        first=5,
    ),
    Mutant(
        "what a snapshot holds is applied again after a restart",
        "lb.raft.node:Node.__init__",
        (("self._applying_index = applied", "self._applying_index = max(log.first - 1, 0)"),),
        (SAFETY, CORE),
        (
            (
                "lb.raft.node:Node.check_invariants",
                "assert self.applied_index <= self._applying_index <= self.commit",
                "",
            ),
            ("lb.raft.node:Node._max_applicable_index", " or self.applied_index < self._applying_index", ""),
        ),
        first=7,
    ),
    Mutant(
        "names are not synced",
        "lb.storage.log_store:LogStore._sync_directory",
        (("self._files.sync_directory(self.path)", "pass"),),
        ("disks keep", CORE),
        first=10,
    ),
    Mutant(
        "writes are not synced",
        "lb.storage.log_store:LogStore._sync",
        (("file.sync()", "pass"),),
        ("disks keep", CORE),
        first=10,
    ),
    Mutant(
        "expiry forwarded by an old leader",
        "simulator.leases:LeaseTimerDriver.expire",
        (("if node.role is not Role.LEADER:", "if not self.clocks.term:"),),
        (LAST,),
        (
            (f"{CLOCKS}.update_term", "if leader_term == self.term:", "if leader_term in (self.term, 0):"),
            ("lb.registry.state_machine:_expire_leases", "if command.term != term:", "if False:"),
        ),
        first=6,
    ),
    Mutant(
        "a new leader lets leases run out that it knows nothing of",
        f"{CLOCK}.restart_all",
        (("now + duration + extra", "now"),),
        (LAST, "a new leader gives leases their whole TTL"),
        first=10,
    ),
    Mutant(
        "a lease is renewed though its end is proposed",
        f"{CLOCK}.renew",
        (("if item in self.proposed:", "if False:"),),
        (LAST, "liveness"),
        first=85,
    ),
    Mutant(
        "leases are taken over before an entry of the own term is applied",
        "simulator.leases:LeaseTimerDriver.look",
        ((" and machine.term == node.term", ""),),
        (LAST,),
        first=235,
    ),
    Mutant(
        "leases are known by their backend, not by number",
        "lb.registry.lease_expiry:_still_leased",
        ((" and entry.lease == lease", ""),),
        (LAST,),
        first=320,
    ),
    Mutant(
        "the last active backend expires",
        "lb.registry.lease_expiry:_has_other_active",
        (("return any(", "return True or any("),),
        ("the last active one stays",),
    ),
    Mutant(
        "a lock ends by the clock of a former leader",
        "simulator.locks:LockTimerDriver.expire",
        (("if node.role is not Role.LEADER or", "if not self.clocks.term or"),),
        (HELD,),
        (
            (f"{CLOCKS}.update_term", "if leader_term == self.term:", "if leader_term in (self.term, 0):"),
            ("lb.registry.locks:_end_requests", "if command.term not in (0, term):", "if False:"),
        ),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "a new leader lets locks run out that it knows nothing of",
        f"{CLOCK}.restart_all",
        (("now + duration + extra", "now"),),
        (HELD, LAST, "a new leader gives leases their whole TTL"),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "locks end by the clock on the wall",
        "simulator.locks:LockTimerDriver.now",
        (("self._world.event_queue.now", "(self._world.event_queue.now + self._member.wall_offset)"),),
        (HELD, "liveness"),
        first=LOCK_SEEDS[62],
    ),
    Mutant(
        "a holder with a slow clock goes on to the last moment",
        "simulator.locks:Holder._granted",
        (("BELIEF * ", ""),),
        (HELD,),
        first=LOCK_SEEDS[31],
    ),
    Mutant(
        "a lock is renewed though its end is proposed",
        f"{CLOCK}.renew",
        (("if item in self.proposed:", "if False:"),),
        (HELD,),
        first=LOCK_SEEDS[14],
    ),
    Mutant(
        "an old token renews the next holder's lock",
        f"{CLOCKS}.renew_lock",
        ((" or lock.token != token", ""),),
        (LOST,),
        first=LOCK_SEEDS[11],
    ),
    Mutant(
        "a late end of one lock ends the next one's",
        "lb.registry.locks:_end_requests",
        (("if lock.holder.request == request:", "if True:"),),
        (HELD,),
        first=LOCK_SEEDS[11],
    ),
    Mutant(
        "new kinds of commands are used before all members know them",
        "lb.cluster.log.feature_level:common_feature_level",
        (("min(", "max("),),
        ("members know what they apply",),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "the registry's dedupe table is left out of snapshots",
        "simulator.machine:Machine.load",
        (('plain["registry"]', 'plain["registry"] | {"idempotency_results": {}}'),),
        (SAFETY,),
        first=10,
    ),
    Mutant(
        "a missing vote counts as approval",
        f"{ROLLOUTS}:_record_vote",
        (("if rollout.pending_voters:", "if False:"),),
        (ALL_OR_NONE,),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "a rejection is ignored",
        f"{ROLLOUTS}:_record_vote",
        (("if command.rejection:", "if False:"),),
        (ALL_OR_NONE,),
        first=ROLLOUT_SEEDS[6],
    ),
    Mutant(
        "the deadline of the vote ends what was voted for in time",
        f"{ROLLOUTS}:_expire_rollout",
        ((" or rollout.state is not command.state", ""),),
        (ITS_TIME,),
        first=ROLLOUT_SEEDS[7],
    ),
    Mutant(
        "a new leader takes a rollout's time for up",
        f"{CLOCK}.restart_all",
        (("now + duration + extra", "now"),),
        (ITS_TIME,),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "a vote never ends if a voter has left",
        "lb.registry.expiry_timers:_rollout_timers",
        (("(registry.voting_rollout, registry.active_rollout)", "(registry.active_rollout,)"),),
        ("liveness",),
        first=ROLLOUT_SEEDS[26],
    ),
    Mutant(
        "a rollback undoes a drain that was made since",
        f"{ROLLOUTS}:_restore_backend",
        (("return replace(current, address=old", "return replace(old, address=old"),),
        ("what a person said stays",),
        first=ROLLOUT_SEEDS[9],
    ),
    Mutant(
        "who could not take one rollout takes none after it",
        f"{ROLLOUTS}:pending_rollout_id",
        (("wanted in (applied, failed)", "wanted == applied or failed is not None"),),
        ("liveness",),
        first=ROLLOUT_SEEDS[38],
    ),
    Mutant(
        "a failed sync is tried again",
        "simulator.real_disk:RealDisk.write",
        (("raise DiskFailedError from error", "self._storage.failed = None"),),
        ("a failed sync is the end", "disks keep"),
        first=150,
    ),
)


@contextlib.contextmanager
def planted(mutant: Mutant) -> Iterator[None]:
    """Replace the real code with the mutant for the duration of the block."""
    changes: dict[str, list[tuple[str, str]]] = {mutant.place: list(mutant.changes)}
    for place, old, new in mutant.more:
        changes.setdefault(place, []).append((old, new))
    originals: list[tuple[Any, str, Any]] = []
    try:
        for place, pairs in changes.items():
            owner, name, function, text = find(place)
            for old, new in pairs:
                assert text.count(old) == 1, f"{place} is not as `{mutant.name}` knows it: {old}"
                text = text.replace(old, new)
            made: dict[str, Any] = {}
            code = compile(text, f"<mutant of {place}>", "exec")
            exec(code, vars(importlib.import_module(place.partition(":")[0])), made)
            originals.append((owner, name, function))
            setattr(owner, name, made[name])
        yield
    finally:
        for owner, name, function in reversed(originals):
            setattr(owner, name, function)


def find(place: str) -> tuple[Any, str, Any, str]:
    """Return a function's owner, name, object and source text."""
    module, _, path = place.partition(":")
    owner: Any = importlib.import_module(module)
    *parents, name = path.split(".")
    for parent in parents:
        owner = getattr(owner, parent)
    function = vars(owner)[name]
    return owner, name, function, textwrap.dedent(inspect.getsource(function))


def catch(
    mutant: Mutant, rule: ElectionAlgorithm = "raft", seeds_max: int = SEEDS_MAX
) -> tuple[int, str, str] | None:
    """Return the first seed that exposes the mutant, the violated invariant, and the detail."""
    with planted(mutant):
        for seed in range(mutant.first, mutant.first + seeds_max):
            outcome = run(draw(seed, rule=rule))
            if outcome.rule:
                return seed, outcome.rule, outcome.detail
    return None
