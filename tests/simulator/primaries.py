"""
A seeded simulation of `lb.balance.primary`, and the bugs that it must detect.

The log is modelled by its guarantees: only a leader with a quorum commits, members learn of a commit
late, and a read barrier returns every earlier commit. Checks disagree between the members, reports are
delayed and lost, workers are slow to close connections, leaders change, and members are cut off.
"""

import inspect
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from random import Random
from types import ModuleType
from typing import Final, NamedTuple

from lb.balance import primary
from lb.balance.primary import LEASE_S, View

STEP_S: Final = 0.1
FAULTS_S: Final = 60.0
RECOVERY_S: Final = 12.0
STEADY_S: Final = 3.0  # No report that the leader counts is older than this.
SEEDS_MAX: Final = 200
ENDPOINTS: Final = ("a", "b", "c")
NAME: Final = "db"


class Violation(AssertionError):  # noqa: N818
    """A guarantee does not hold. The first argument is its name."""


class Row(NamedTuple):
    endpoint: str
    epoch: int
    open: bool


@dataclass
class Member:
    """An instance. `connected` is the endpoint to which its workers have connections."""

    id: int
    choice: primary.LocalChoice
    passing: set[str]
    closing_s: float  # How long its workers take to close connections.
    row: Row | None = None
    lease_until: float = -inf
    is_cut_off: bool = False
    was_cut_off: bool = False
    connected: str = ""
    closes_at: float = inf
    acked: int = 0


class Simulation:
    """One run, for the implementation in the module `rules`."""

    def __init__(self, seed: int, rules: ModuleType = primary) -> None:
        rng = self.rng = Random(seed)
        self.rules, self.now = rules, 0.0
        self.mode, self.stop = rng.choice(["follow", "elect"]), rng.random() < 0.5
        self.voters = range(rng.choice([3, 5]))
        self.members = [
            Member(id_, rules.LocalChoice(0.0, rules.Target()), {"a"}, rng.choice([0.0, 0.3, 2.0]))
            for id_ in range(len(self.voters) + rng.randrange(2))
        ]
        self.row: Row | None = None
        self.leader: Member | None = None
        self.arbiter = rules.Arbiter(0.0)
        self.events: list[tuple[float, Callable[[], None]]] = []
        self.failed_at = dict.fromkeys(ENDPOINTS, 0.0)  # When each last failed for half of the voters.
        self.passed_at = dict.fromkeys(ENDPOINTS, -inf)  # When each last passed for any voter.
        self.doubted_at = dict.fromkeys(ENDPOINTS, 0.0)  # When each last failed for any voter.
        self.disturbed_at = 0.0  # When a member was last cut off, or the leader was new.
        self.switches = 0
        self._later(0.5, self._elect)

    def run(self) -> None:
        """Inject faults, heal them, and raise Violation if a guarantee does not hold."""
        while self.now < FAULTS_S:
            self._inject_fault()
            self._step()
        survivor = self.rng.choice(ENDPOINTS)
        for member in self.members:
            member.is_cut_off, member.passing = False, {survivor}
        while self.now < FAULTS_S + RECOVERY_S:
            self._step()
        if {member.connected for member in self.members} != {survivor}:
            raise Violation("recovery", self.members)

    def _later(self, seconds: float, action: Callable[[], None]) -> None:
        self.events.append((self.now + seconds, action))

    def _inject_fault(self) -> None:
        rng, roll = self.rng, self.rng.random()
        endpoint = rng.choice(ENDPOINTS)
        if roll < 0.025:
            change = rng.choice([set.add, set.discard])
            for member in self.members:  # Each notices it at another time.
                self._later(rng.random(), partial(change, member.passing, endpoint))
        elif roll < 0.04:
            rng.choice(self.members).passing ^= {endpoint}
        elif roll < 0.05:
            # With "serve", the guarantee covers the members that are never cut off.
            member = rng.choice(self.members if self.stop else self.members[:1])
            member.is_cut_off, member.was_cut_off = not member.is_cut_off, True
        elif roll < 0.053 and self.now - self.disturbed_at > 1:
            self._depose()

    def _has_quorum(self) -> bool:
        return 2 * sum(not self.members[id_].is_cut_off for id_ in self.voters) > len(self.voters)

    def _depose(self) -> None:
        if self.leader is not None:
            self.leader = None
            self._later(self.rng.uniform(0.1, 1.0), self._elect)

    def _elect(self) -> None:
        if not self._has_quorum():
            self._later(0.5, self._elect)
            return
        self.leader = self.rng.choice(
            [each for each in self.members[: len(self.voters)] if not each.is_cut_off]
        )
        self.arbiter, self.disturbed_at = self.rules.Arbiter(self.now), self.now

    def _step(self) -> None:
        self.now = now = round(self.now + STEP_S, 1)
        due = [action for at, action in self.events if at <= now]
        self.events = [event for event in self.events if event[0] > now]
        for action in due:
            action()
        if self.leader is not None and (self.leader.is_cut_off or not self._has_quorum()):
            self._depose()
        self._record_history()
        for member in self.members:
            self._run_member(member)
        if self.leader is not None:
            self._decide()
        covered = [each for each in self.members if self.stop or not each.was_cut_off]
        if len({each.connected for each in covered} - {""}) > 1:
            raise Violation("one writer", now, covered)

    def _record_history(self) -> None:
        if any(member.is_cut_off for member in self.members):
            self.disturbed_at = self.now
        for endpoint in ENDPOINTS:
            votes = sum(endpoint in self.members[id_].passing for id_ in self.voters)
            if 2 * votes <= len(self.voters):
                self.failed_at[endpoint] = self.now
            if votes < len(self.voters):
                self.doubted_at[endpoint] = self.now
            if 2 * votes > len(self.voters):
                self.passed_at[endpoint] = self.now

    def _run_member(self, member: Member) -> None:
        now, rng = self.now, self.rng
        is_linked = self.leader is not None and not member.is_cut_off
        is_due = round(now / STEP_S) % 5 == member.id % 5
        if is_linked and (is_due or rng.random() < 0.3):
            member.row = self.row
        if is_linked and is_due:
            member.lease_until = now + LEASE_S
        view = View(self.mode, self.stop, {each: (False, -1, each) for each in sorted(member.passing)})
        target = member.choice.update(member.row, view, member.lease_until, now)
        if member.connected not in ("", target.endpoint):
            member.closes_at = min(member.closes_at, now + member.closing_s)
        if now >= member.closes_at or (self.stop and now >= member.lease_until):
            member.connected, member.closes_at = "", inf
        has_closed = member.connected in ("", target.endpoint)
        if has_closed and target.open:
            member.connected = target.endpoint
        row = member.row
        acked = row.epoch if row and has_closed and target.endpoint == row.endpoint else 0
        if is_linked and (is_due or acked != member.acked) and (is_due or rng.random() < 0.8):
            report = {NAME: replace(view, acked=acked, alone=member.choice.alone or "")}
            arbiter = self.arbiter
            self._later(rng.choice([0.0, 0.1]), lambda: arbiter.on_report(member.id, report, self.now))
        member.acked = acked

    def _decide(self) -> None:
        members = self.rules.Members(range(len(self.members)), self.voters, len(self.voters) // 2 + 1)
        for decision in list(self.arbiter.decide({NAME: self.row} if self.row else {}, members, self.now)):
            if isinstance(decision, self.rules.Switch):
                self._check_switch(self.row.endpoint if self.row else "", decision.endpoint)
                self.row = Row(decision.endpoint, decision.epoch + 1, False)
                self.switches += 1
            elif isinstance(decision, self.rules.Open) and self.row:
                self.row = self.row._replace(open=True)
            else:
                raise Violation("record kept", decision)

    def _check_switch(self, old: str, new: str) -> None:
        steady_since = self.now - STEADY_S
        if old and self.doubted_at[old] < steady_since:
            raise Violation("no failback", self.now, old, new)
        claimants = [each for each in ENDPOINTS if self.doubted_at[each] < steady_since]
        if new and self.mode == "follow" and len(claimants) > 1:
            raise Violation("one claimant", self.now, claimants)
        if self.disturbed_at >= steady_since:
            return  # The reporting voters may be only some of the voters.
        if old and self.failed_at[old] < steady_since:
            raise Violation("majority decides", self.now, old, new)
        if new and self.passed_at[new] < steady_since:
            raise Violation("majority decides", self.now, old, new)


class Mutant(NamedTuple):
    """A bug, as a replacement in the source of `lb.balance.primary`, and the guarantee that it breaks."""

    name: str
    old: str
    new: str
    breaks: str


MUTANTS: Final = (
    Mutant("opens without acknowledgements", "views[upstream].acked == epoch", "True", "one writer"),
    Mutant(
        "accepts an old acknowledgement",
        "views[upstream].acked == epoch",
        "views[upstream].acked > 0",
        "one writer",
    ),
    Mutant(
        "does not wait for silent members", "(awaits_silent or not is_silent)", "not is_silent", "one writer"
    ),
    Mutant("waits for less than the lease", "[upstream][1] + LEASE_S", "[upstream][1] + 1.0", "one writer"),
    Mutant(
        "does not wait for learners", "for id_ in members.all:", "for id_ in members.voters:", "one writer"
    ),
    Mutant("connects before the record is open", "record.open and self.alone", "self.alone", "one writer"),
    Mutant("decides alone despite stop", "elif view.stop:", "elif False:", "one writer"),
    Mutant(
        "returns to the preferred backend",
        "if 2 * possible[current] >= len(views):",
        "if False:",
        "no failback",
    ),
    Mutant(
        "one failed check deposes",
        "2 * possible[current] >= len(views)",
        "possible[current] == len(views)",
        "majority decides",
    ),
    Mutant(
        "one passed check elects",
        "in votes.items() if 2 * count > len(views)",
        "in votes.items()",
        "majority decides",
    ),
    Mutant("follows one of two claimants", "if len(passing) > 1 and", "if False and", "one claimant"),
    Mutant("keeps its own choice", "if self.alone == agreed or is_overruled:", "if False:", "recovery"),
)


def find_violation(mutant: Mutant) -> int | None:
    """Return the first seed with which the mutant breaks its guarantee, or None."""
    source = inspect.getsource(primary)
    assert source.count(mutant.old) == 1, f"the mutant {mutant.name!r} no longer matches the source"
    rules = sys.modules["mutated_primary"] = ModuleType("mutated_primary")  # `dataclass` looks it up.
    try:
        exec(source.replace(mutant.old, mutant.new), vars(rules))
    finally:
        del sys.modules["mutated_primary"]
    for seed in range(SEEDS_MAX):
        try:
            Simulation(seed, rules).run()
        except Violation as violation:
            if violation.args[0] == mutant.breaks:
                return seed
    return None
