"""
An exhaustive breadth-first search over the production consensus core, `lb.raft.node.Node`.

Starting from a cluster with a leader, the search tries every order of these steps:

- A member campaigns.
- A leader or a candidate restarts.
- A leader proposes the promotion or demotion of any member, including itself.
- A leader or a candidate talks to one member, and the link fails after any message.

Messages are lost but not delayed, disks are synchronous, and logs are not compacted. Timers, the pre-vote,
leader stickiness and the wait for a learner to catch up are off, which only adds behaviours.

Each distinct pair of a member's state and an input runs the real code once. The search itself then works on
tuples of integers. `make -f tools/Makefile explore` runs it with `LARGE_BOUNDS`.
"""

import gc
import pickle
import random
import sys
import time
from collections.abc import Hashable, Iterator
from functools import cache
from math import inf
from typing import Literal, NamedTuple
from unittest import mock

from lb.model import ElectionAlgorithm
from lb.raft.leader import Leader
from lb.raft.log import MemoryLog
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import ConfState, HardState, Message, MessageType, ProposalDropped, Role
from lb.raft.node import Config, Node
from simulator.plan import RULES

MESSAGES_MAX = 60  # In one conversation. The search fails rather than cut a longer one short.

ONE_LEADER = "each term has one leader"
AGREEMENT = "the members agree about committed entries"
COMPLETENESS = "a member that lacks a committed entry cannot lead"
ELECTABLE = "a member can be elected if all members run"


class Bounds(NamedTuple):
    """The first members, and the most elections, membership changes and steps in one schedule."""

    voters: int
    learners: int
    elections: int
    changes: int
    steps: float = inf


# docs/design/consensus.md lists these bounds.
ONE_ELECTION = Bounds(voters=3, learners=0, elections=1, changes=2)
NO_ELECTION = Bounds(voters=3, learners=1, elections=0, changes=2)
TWO_ELECTIONS = Bounds(voters=3, learners=0, elections=2, changes=2, steps=6)
FOUR_VOTERS = Bounds(voters=4, learners=0, elections=1, changes=2, steps=5)
WITH_LEARNER = Bounds(voters=3, learners=1, elections=1, changes=1)
TEST_BOUNDS = (NO_ELECTION, ONE_ELECTION, WITH_LEARNER, TWO_ELECTIONS, FOUR_VOTERS)
LARGE_BOUNDS = (
    Bounds(voters=3, learners=1, elections=1, changes=2),
    Bounds(voters=3, learners=0, elections=2, changes=2),
    Bounds(voters=3, learners=0, elections=3, changes=2, steps=7),
    Bounds(voters=4, learners=1, elections=1, changes=2, steps=6),
)


class Result(NamedTuple):
    """The number of states visited, and the first violated invariant with the shortest steps to it."""

    states: int
    violated: str = ""
    steps: tuple[str, ...] = ()


class NoRandom(random.Random):
    """The search has no timers, and a real generator would make each stored state much larger."""

    def __reduce__(self) -> tuple[type[NoRandom], tuple[()]]:
        return NoRandom, ()

    def seed(self, *_: object, **__: object) -> None:
        pass

    def randrange(self, start: int, *_: object) -> int:
        return start


class Facts(NamedTuple):
    """What the invariants need to know about one member. `entries` has the term and data of each entry."""

    role: Role
    term: int
    entries: tuple[tuple[int, bytes], ...]
    commit: int
    last_position: tuple[int, int]
    voters: frozenset[int]
    may_campaign: bool


class Host:
    """A core with a synchronous disk."""

    def __init__(self, config: Config, conf: ConfState, log: MemoryLog, hard: HardState) -> None:
        self.conf, self.log, self.hard = conf, log, hard
        self.node = Node(config, log, hard, conf, 0, NoRandom())

    def restarted(self) -> Host:
        """Return this member after a restart, which forgets all commits but the first."""
        return Host(self.node.config, self.conf, self.log, HardState(self.hard.term, self.hard.vote, 1))

    def drain(self) -> tuple[Message, ...]:
        """Do the core's pending work, and return the messages that it sends."""
        node = self.node
        sent: list[Message] = []
        while node.has_ready():
            ready = node.ready()
            sent += ready.send_now
            if ready.apply:
                node.report_applied(ready.apply[-1].index)
            if persist := ready.persist:
                self.log.save(persist)
                self.hard = persist.hard or self.hard
                node.report_persisted(persist.seq)
                sent += persist.send_after
        return tuple(sent)

    def open_conversations(self) -> None:
        """Send heartbeats or vote requests, as after a timeout."""
        node = self.node
        if node._leadership is not None:
            node._leadership._send_heartbeats()
        elif node._campaign is not None:
            for voter in sorted(node.conf.voters - {node.id}):
                node._campaign._request_vote(voter, node.commit + 1)

    def disconnect(self) -> None:
        """Fail all of a leader's links, and reset what it was sending, so that equivalent states merge."""
        assert self.node._leadership is not None
        for peer, progress in self.node._leadership.peers.items():
            self.node.report_unreachable(peer)
            progress.paused, progress.force_send, progress.commit_sent = True, False, 0
            progress.next = self.node.state.log.last + 1

    def facts(self) -> Facts:
        node = self.node
        entries = tuple((each.term, each.data) for each in self.log._entries)
        position = entries[-1][0] if entries else 0, len(entries)
        return Facts(
            node.role, node.term, entries, node.commit, position, node.conf.voters, node.can_start_election
        )

    def key(self) -> Hashable:
        """Return everything that determines this member's future behaviour in the search."""
        node, campaign, leading = self.node, self.node._campaign, self.node._leadership
        votes = campaign and (tuple(sorted(campaign._votes.items())), tuple(campaign._last_positions.items()))
        peers = leading and tuple(
            (
                *(each.state, each.match, each.next, each.paused, each.force_send, each.commit_sent),
                tuple(each.inflights._sent),
            )
            for each in leading.peers.values()
        )
        return node.id, node.vote, node.leader, self.facts(), votes, peers


Input = Message | ConfChange | Literal["campaign", "restart", "open", "disconnect"]
# The number of each member's state, followed by the elections and the changes that are left.
State = tuple[int, ...]


class Move(NamedTuple):
    """A step that one member takes alone, the elections and changes that it uses up, and its result."""

    label: str
    elections: int
    changes: int
    after: int


class Search:
    """One search. The states of single members are numbered in the order of their discovery."""

    def __init__(self, election: ElectionAlgorithm, bounds: Bounds) -> None:
        self._election = election
        self._bounds = bounds
        self._ids = range(1, bounds.voters + bounds.learners + 1)
        self._numbers: dict[Hashable, int] = {}
        self._hosts: list[bytes] = []
        self._facts: list[Facts] = []
        self._step = cache(self._run_step)
        self._conversation = cache(self._run_conversation)
        self._moves = cache(self._find_moves)

    def run(self) -> Result:
        """Visit all reachable states, or stop at the first one that violates an invariant."""
        first = self._first_state()
        parents: dict[State, State] = {first: first}
        frontier, steps = [first], 0
        while frontier and steps < self._bounds.steps:
            following = []
            for state in frontier:
                for _, after in self._successors(state):
                    if after in parents:
                        continue
                    parents[after] = state
                    following.append(after)
                    if violated := find_violation([self._facts[each] for each in after[:-2]]):
                        return Result(len(parents), violated, self._steps_to(after, parents))
            frontier, steps = following, steps + 1
        return Result(len(parents))

    def _first_state(self) -> State:
        """Return the state in which member 1 leads, and all members have committed its first entry."""
        voters = frozenset(self._ids[: self._bounds.voters])
        conf, members = ConfState(voters, frozenset(self._ids) - voters), {}
        for id_ in self._ids:
            config = Config(
                id_, pre_vote=False, check_quorum=False, election=self._election, max_append_bytes=1
            )
            members[id_] = self._number(Host(config, conf, MemoryLog(), HardState()))
        members[1], _ = self._step(members[1], "campaign")
        for other in [*self._ids[1:]] * 3:
            if endings := self._conversation(members[1], members[other], other):
                members[1], members[other] = endings[-1]
        assert self._facts[members[1]].role is Role.LEADER
        assert all(self._facts[each].commit == 1 for each in members.values())
        return *members.values(), self._bounds.elections, self._bounds.changes

    def _successors(self, state: State) -> Iterator[tuple[tuple[int, str | int], State]]:
        """Yield the member that acts with its move or its partner, and the resulting state."""
        elections, changes = state[-2:]
        for id_ in self._ids:
            own = state[id_ - 1]
            for move in self._moves(own, elections > 0, changes > 0):
                left = elections - move.elections, changes - move.changes
                yield (id_, move.label), (*state[: id_ - 1], move.after, *state[id_:-2], *left)
            if self._facts[own].role is Role.FOLLOWER:
                continue
            for other in self._ids:
                for ending in self._conversation(own, state[other - 1], other) if other != id_ else ():
                    after = list(state)
                    after[id_ - 1], after[other - 1] = ending
                    yield (id_, other), tuple(after)

    def _steps_to(self, state: State, parents: dict[State, State]) -> tuple[str, ...]:
        steps = []
        while (parent := parents[state]) != state:
            member, what = next(step for step, after in self._successors(parent) if after == state)
            steps.append(f"{member} {what}" if isinstance(what, str) else f"{member} talks to {what}")
            state = parent
        return tuple(reversed(steps))

    def _find_moves(self, member: int, may_elect: bool, may_change: bool) -> list[Move]:
        facts, moves = self._facts[member], []
        if facts.role is not Role.FOLLOWER:
            moves.append(Move("restarts", 0, 0, self._step(member, "restart")[0]))
        if facts.role is Role.LEADER:
            for id_ in self._ids if may_change else ():
                kind = MemberChange.DEMOTE if id_ in facts.voters else MemberChange.PROMOTE
                after, _ = self._step(member, ConfChange(kind, id_))
                moves.append(Move(f"{kind.action}s {id_}", 0, 1, self._at_rest(after)))
        elif facts.may_campaign and may_elect:
            moves.append(Move("campaigns", 1, 0, self._at_rest(self._step(member, "campaign")[0])))
        return [each for each in moves if each.after != member]

    def _run_conversation(self, opener: int, partner: int, partner_id: int) -> list[tuple[int, int]]:
        """Return the pairs of states in which a conversation between two members can end."""
        before = opener, partner
        endings: list[tuple[int, int]] = []
        opener, sent = self._step(opener, "open")
        queue = [each for each in sent if each.to == partner_id]
        while queue:
            assert len(endings) < MESSAGES_MAX, "two members keep talking to each other"
            message = queue.pop(0)
            if message.to == partner_id:
                partner, sent = self._step(partner, message)
            else:
                opener, sent = self._step(opener, message)
            # A handover would start an election beyond the bounds. The move "campaigns" covers it.
            queue += [
                each for each in sent if each.to == message.frm and each.type is not MessageType.TIMEOUT_NOW
            ]
            endings.append((self._at_rest(opener), self._at_rest(partner)))
        return [each for each in dict.fromkeys(endings) if each != before]

    def _at_rest(self, member: int) -> int:
        return self._step(member, "disconnect")[0] if self._facts[member].role is Role.LEADER else member

    def _run_step(self, member: int, given: Input) -> tuple[int, tuple[Message, ...]]:
        """Run the real code once. Return the member's next state, and the messages that it sends."""
        host: Host = pickle.loads(self._hosts[member])
        match given:
            case Message():
                host.node.step(given)
            case ConfChange():
                if given.kind is MemberChange.DEMOTE and host.node.conf.voters == {given.member}:
                    return member, ()
                try:
                    host.node.propose_conf(given, b"")
                except ProposalDropped:
                    return member, ()
            case "campaign":
                host.node.campaign()
            case "restart":
                host = host.restarted()
            case "open":
                host.open_conversations()
            case "disconnect":
                host.disconnect()
        sent = host.drain()
        return self._number(host), sent

    def _number(self, host: Host) -> int:
        key = host.key()
        if key not in self._numbers:
            self._numbers[key] = len(self._hosts)
            self._hosts.append(pickle.dumps(host))
            self._facts.append(host.facts())
        return self._numbers[key]


def find_violation(members: list[Facts]) -> str:
    """Return an invariant that the members violate, or "". The member with ID 1 comes first."""
    terms = [each.term for each in members if each.role is Role.LEADER]
    if len(set(terms)) < len(terms):
        return ONE_LEADER
    furthest = max(members, key=lambda each: each.commit)
    committed, is_electable = furthest.entries[: furthest.commit], False
    for each in members:
        if each.entries[: each.commit] != committed[: each.commit]:
            return AGREEMENT
        votes = sum(members[voter - 1].last_position <= each.last_position for voter in each.voters)
        can_win = 2 * votes > len(each.voters)
        leads_later_term = each.role is Role.LEADER and each.term > committed[-1][0]
        if (can_win or leads_later_term) and each.entries[: len(committed)] != committed:
            return COMPLETENESS
        is_electable |= can_win and each.may_campaign
    return "" if is_electable else ELECTABLE


def search(election: ElectionAlgorithm, bounds: Bounds) -> Result:
    """Try every schedule within `bounds`. This needs the pure Python core, whose objects can be copied."""
    gc.disable()  # The search frees nothing, so each collection would only scan its millions of tuples.
    try:
        with mock.patch.object(Leader, "_is_caught_up", return_value=True):
            return Search(election, bounds).run()
    finally:
        gc.enable()
        gc.collect()


def main() -> int:
    """Search with `LARGE_BOUNDS`, and print a line for each search."""
    for bounds in LARGE_BOUNDS:
        for election in RULES:
            started = time.process_time()
            result = search(election, bounds)
            seconds = time.process_time() - started
            print(f"{election:5} {bounds}: {result.states:,} states in {seconds:.0f} s", flush=True)
            if result.violated:
                print(f'"{result.violated}" is violated after these steps: {", ".join(result.steps)}')
                return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
