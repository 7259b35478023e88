"""
Mutants: deliberate bugs in and around the core, which show that the simulator detects errors.

A mutant is a function with part of its source replaced. `make mutants` runs each on the same seeds
until an invariant fails, and prints the seed and the invariant. `simulator.test_seeds` checks that
the unmodified code passes those seeds.

Joint consensus and lease reads are not implemented, so they have no mutants. Mistaking corruption
for a torn write is covered at every byte by `raft.test_wal`.
"""

from __future__ import annotations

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
LEADING = "lb.raft.leader:Leadership"
OUTBOX = "lb.raft.outbox:Outbox"
LAST, HELD, LOST = "leases last", "locks last", "a lost lock stays lost"
CLOCKS = "lb.registry.timers:LeaderClocks"
CLOCK = "lb.registry.timers:Clock"
ROLLOUTS, ALL_OR_NONE, ITS_TIME = ("lb.registry.rollouts", "all or none", "a rollout has its time")
STAYS = (SAFETY, COMPLETE, "log matching", DURABLE, CORE)

MUTANTS = (
    Mutant(
        "a leader counts itself before its own disk",
        f"{LEADING}.advance_commit",
        (("ledger.log.stable", "ledger.log.last"),),
        (DURABLE, SAFETY),
    ),
    Mutant(
        "a vote is not written down",
        f"{OUTBOX}._must_write",
        (("(hard.term, hard.vote) != (asked.term, asked.vote)", "hard.term != asked.term"),),
        (PROMISES, "one vote a term", "election safety"),
    ),
    Mutant(
        "term and vote in two writes",
        f"{OUTBOX}._write",
        (
            (
                "self._asked = hard",
                "if hard.term != self._asked.term:\n"
                "        changed = hard = HardState(hard.term, 0, hard.commit)\n"
                "    self._asked = hard",
            ),
        ),
        (PROMISES, "one vote a term", "election safety"),
    ),
    Mutant(
        "an acknowledgement leaves before the disk",
        f"{OUTBOX}._must_wait",
        (("message.type in PROMISES", "message.type in PROMISES - {MessageType.APPEND_REPLY}"),),
        (PROMISES, DURABLE),
    ),
    Mutant(
        "entries of older terms are committed by counting",
        f"{LEADING}.advance_commit",
        ((" or ledger.log.term(index) != ledger.term", ""),),
        ("own term first", COMPLETE, SAFETY),
        first=9,
    ),
    Mutant(
        "every append cuts off what follows",
        "lb.raft.follower:Following._new",
        (("if not self._ledger.log.matches(entry.index, entry.term):", "if True:"),),
        (*STAYS, PROMISES, "nothing is forgotten", "liveness"),
    ),
    Mutant(
        "heartbeats commit unverified entries",
        f"{LEADING}._send_heartbeats",
        (("min(progress.match, self._ledger.commit)", "self._ledger.commit"),),
        (SAFETY, CORE),
        (
            ("lb.raft.follower:Following.heartbeat", "message.commit > ledger.log.last", "False"),
            (
                "lb.raft.follower:Following.heartbeat",
                "ledger.commit_to(message.commit)",
                "ledger.commit_to(min(message.commit, ledger.log.last))",
            ),
        ),
        first=41,
    ),
    Mutant(
        "any candidate gets the vote, however short its log",
        "lb.raft.log:Log.as_complete_as",
        (("return (term, index) >= (self.last_term, self.last)", "return True"),),
        STAYS,
        first=8,
    ),
    Mutant(
        "two votes in one term",
        "lb.raft.node:Node._answer_vote",
        (("may = free or", "may = True or"),),
        ("one vote a term", "election safety", PROMISES, CORE),
        (
            (
                "lb.raft.state:Ledger.give_vote",
                'assert self.vote in (NOBODY, to), "internal error: voted twice in one Raft term"',
                "",
            ),
        ),
    ),
    Mutant(
        "learners are counted",
        f"{LEADING}.advance_commit",
        (
            (
                "index = reached(matches, ledger.members.in_force.voters)",
                "index = sorted(matches.values())[-size(ledger.members.in_force.voters)]",
            ),
        ),
        (DURABLE,),
    ),
    Mutant(
        "a removed leader counts itself",
        f"{LEADING}.advance_commit",
        (
            (
                "reached(matches, ledger.members.in_force.voters)",
                "reached(matches, ledger.members.in_force.voters | {ledger.id})",
            ),
        ),
        (DURABLE,),
        first=110,
    ),
    Mutant(
        "members change before the leader has committed anything",
        f"{LEADING}.propose_conf",
        (("if not self.owns_commit:", "if False:"),),
        ("configuration", *STAYS),
        first=50,
    ),
    Mutant(
        "two changes of members at once",
        f"{LEADING}.propose_conf",
        (("if members.changed_at > ledger.commit:", "if False:"),),
        ("configuration", *STAYS),
        first=70,
    ),
    Mutant(
        "the members of a truncated entry stay active",
        "lb.raft.state:Ledger.overwrite_from",
        (("self.members.cut(index)", "pass"),),
        ("configuration", CORE),
        first=170,
    ),
    Mutant(
        "a snapshot drops what follows it",
        "lb.raft.follower:Following.take_piece",
        ((" or ledger.log.matches(meta.index, meta.term)", ""),),
        ("snapshots keep what follows", PROMISES),
        first=1459,
    ),
    Mutant(
        "a snapshot takes commit back",
        "lb.raft.follower:Following.take_piece",
        (("if meta.index <= ledger.commit or ledger.log.matches(meta.index, meta.term):", "if False:"),),
        ("no step back", "snapshots keep what follows", CORE),
        (("lb.raft.state:Ledger.restore", "assert snapshot.meta.index > self.commit", "assert True"),),
        first=1459,
    ),
    Mutant(
        "reads without a round",
        "lb.raft.read_index:Reads.confirmed",
        (
            (
                "number = reached({**self._acknowledged, leader: self._number}, voters)",
                "number = self._number",
            ),
        ),
        ("reads are fresh", "client histories"),
        # Otherwise an isolated leader steps down about as soon as a new one is elected.
        ((f"{LEADING}.tick", "if self._config.check_quorum and", "if False and"),),
        first=60,
    ),
    Mutant(
        "reads before the leader has committed anything",
        f"{LEADING}.flush",
        (("if self.reads.waiting and self.owns_commit:", "if self.reads.waiting:"),),
        ("reads are fresh", "client histories"),
        ((f"{LEADING}.has_work", "self.reads.waiting and self.owns_commit", "self.reads.waiting"),),
        first=140,
    ),
    Mutant(
        "asking for votes in advance raises the term",
        "lb.raft.node:Node.become_pre_candidate",
        (("self._enter(", "self.ledger.adopt(self.term + 1)\n    self._enter("),),
        ("pre-votes change nothing",),
    ),
    Mutant(
        "acknowledgements of older terms count",
        "lb.raft.node:Node._refuse_stale",
        (
            (
                "if message.type in OF_LEADERS:",
                "if self._leading is not None and message.type is MessageType.APPEND_REPLY:\n"
                "        return self._leading.step(message)\n"
                "    if message.type in OF_LEADERS:",
            ),
        ),
        ("acknowledgements are of this term", *STAYS),
        first=600,  # One member must lead twice and receive a late response.
    ),
    Mutant(
        "disk acknowledgements are matched by index only",
        f"{OUTBOX}.cut",
        (("if write.last is not None and write.last[0] >= index:", "if False:"),),
        ("stable is on the disk", *STAYS, PROMISES),
        (
            (
                "lb.raft.log:Log.made_sure",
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
    ),
    Mutant(
        "what a snapshot holds is applied again after a restart",
        "lb.raft.node:Node.__init__",
        (("self._handed_to_apply = applied", "self._handed_to_apply = max(log.first - 1, 0)"),),
        (SAFETY, CORE),
        (
            (
                "lb.raft.node:Node.check",
                "assert self.applied_index <= self._handed_to_apply <= self.commit",
                "",
            ),
            ("lb.raft.node:Node._applicable", " or self.applied_index < self._handed_to_apply", ""),
        ),
    ),
    Mutant(
        "names are not synced",
        "lb.storage.log_store:Storage._sync_directory",
        (("self._files.sync_directory(self.path)", "pass"),),
        ("disks keep", CORE),
    ),
    Mutant(
        "writes are not synced",
        "lb.storage.log_store:Storage._sync",
        (("file.sync()", "pass"),),
        ("disks keep", CORE),
    ),
    Mutant(
        "expiry forwarded by an old leader",
        "simulator.leases:Landlord.expire",
        (("if node.role is not Role.LEADER:", "if not self.clocks.term:"),),
        (LAST,),
        (
            (f"{CLOCKS}.watch", "if leading == self.term:", "if leading in (self.term, 0):"),
            ("lb.registry.state_machine:_expire", "if command.term != term:", "if False:"),
        ),
    ),
    Mutant(
        "a new leader lets leases run out that it knows nothing of",
        f"{CLOCK}.begin",
        (("now + whole + extra", "now"),),
        (LAST, "a new leader gives leases their whole TTL"),
    ),
    Mutant(
        "a lease is renewed though its end is proposed",
        f"{CLOCK}.renew",
        (("if part in self.claimed:", "if False:"),),
        (LAST, "liveness"),
        first=85,
    ),
    Mutant(
        "leases are taken over before an entry of the own term is applied",
        "simulator.leases:Landlord.look",
        ((" and machine.term == node.term", ""),),
        (LAST,),
        first=230,
    ),
    Mutant(
        "leases are known by their backend, not by number",
        "lb.registry.lease_expiry:_still_leased",
        ((" and entry.lease == lease", ""),),
        (LAST,),
        first=163,
    ),
    Mutant(
        "the last active backend expires",
        "lb.registry.lease_expiry:_others_active",
        (("return any(", "return True or any("),),
        ("the last active one stays",),
    ),
    Mutant(
        "a lock ends by the clock of a former leader",
        "simulator.locks:Keeper.expire",
        (("if node.role is not Role.LEADER or", "if not self.clocks.term or"),),
        (HELD,),
        (
            (f"{CLOCKS}.watch", "if leading == self.term:", "if leading in (self.term, 0):"),
            ("lb.registry.locks:_end", "if command.term not in (0, term):", "if False:"),
        ),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "a new leader lets locks run out that it knows nothing of",
        f"{CLOCK}.begin",
        (("now + whole + extra", "now"),),
        (HELD, LAST, "a new leader gives leases their whole TTL"),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "locks end by the clock on the wall",
        "simulator.locks:Keeper.now",
        (("self._world.agenda.now", "(self._world.agenda.now + self._member.wall_offset)"),),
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
        (("if part in self.claimed:", "if False:"),),
        (HELD,),
        first=LOCK_SEEDS[14],
    ),
    Mutant(
        "an old token renews the next holder's lock",
        f"{CLOCKS}.renew_lock",
        ((" or lock.token != token", ""),),
        (LOST,),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "a late end of one lock ends the next one's",
        "lb.registry.locks:_end",
        (("if lock.holder.request == request:", "if True:"),),
        (HELD,),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "new kinds of commands are used before all members know them",
        "lb.cluster.feature_level:common_level",
        (("min(", "max("),),
        ("members know what they apply",),
        first=LOCK_SEEDS[0],
    ),
    Mutant(
        "the registry's dedupe table is left out of snapshots",
        "simulator.machine:Machine.load",
        (('plain["registry"]', 'plain["registry"] | {"answers": {}}'),),
        (SAFETY,),
        first=10,
    ),
    Mutant(
        "a missing vote counts as approval",
        f"{ROLLOUTS}:_vote",
        (("if rollout.awaited:", "if False:"),),
        (ALL_OR_NONE,),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "a rejection is ignored",
        f"{ROLLOUTS}:_vote",
        (("if command.no:", "if False:"),),
        (ALL_OR_NONE,),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "the deadline of the vote ends what was voted for in time",
        f"{ROLLOUTS}:_expire",
        ((" or rollout.stage is not command.stage", ""),),
        (ITS_TIME,),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "a new leader takes a rollout's time for up",
        f"{CLOCK}.begin",
        (("now + whole + extra", "now"),),
        (ITS_TIME,),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "a vote never ends if a voter has left",
        "lb.registry.timers:_rollouts",
        (("(registry.voting, registry.in_force)", "(registry.in_force,)"),),
        ("liveness",),
        first=ROLLOUT_SEEDS[26],
    ),
    Mutant(
        "a rollback undoes a drain that was made since",
        f"{ROLLOUTS}:_as_it_was",
        (("return replace(now, address=was", "return replace(was, address=was"),),
        ("what a person said stays",),
        first=ROLLOUT_SEEDS[0],
    ),
    Mutant(
        "who could not take one rollout takes none after it",
        f"{ROLLOUTS}:unsettled",
        (("wanted in (goes_by, failed)", "wanted == goes_by or failed is not None"),),
        ("liveness",),
        first=ROLLOUT_SEEDS[30],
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
    kept: list[tuple[Any, str, Any]] = []
    try:
        for place, pairs in changes.items():
            owner, name, function, text = find(place)
            for old, new in pairs:
                assert text.count(old) == 1, f"{place} is not as `{mutant.name}` knows it: {old}"
                text = text.replace(old, new)
            made: dict[str, Any] = {}
            code = compile(text, f"<mutant of {place}>", "exec")
            exec(code, vars(importlib.import_module(place.partition(":")[0])), made)
            kept.append((owner, name, function))
            setattr(owner, name, made[name])
        yield
    finally:
        for owner, name, function in reversed(kept):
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
