"""One consensus core whose peers are played by the test, for messages that a real group rarely sends."""

from collections import Counter
from typing import Any

from lb.raft.log import MemoryLog
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import (
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    Ready,
    Role,
    SnapMeta,
    Snapshot,
)
from lb.raft.node import Config, DropReason, Node
from raft.group import Latest

ELECTION_TICKS = 10


def entries(terms: str, start: int = 1) -> tuple[Entry, ...]:
    return tuple(Entry(index, int(term), EntryKind.NORMAL, b"x") for index, term in enumerate(terms, start))


def conf(voters: str, learners: str = "") -> ConfState:
    return ConfState(frozenset(map(int, voters)), frozenset(map(int, learners)))


def change(index: int, term: int, kind: MemberChange, member: int) -> Entry:
    return Entry(index, term, EntryKind.CONF, ConfChange(kind, member).encode())


def snapshot(index: int, term: int = 1) -> Snapshot:
    """Return a snapshot of ten bytes."""
    return Snapshot(SnapMeta(index, term, conf("123")), b"0123456789")


def only(kind: MessageType, messages: list[Message]) -> list[Message]:
    return [message for message in messages if message.type is kind]


class Solo:
    """Member 1. Each action returns the messages that the member sends as a result."""

    def __init__(
        self,
        terms: str = "",
        *,
        voters: str = "123",
        learners: str = "",
        commit: int = 0,
        compacted: int = 0,
        **options: Any,
    ) -> None:
        """Start with a snapshot at index `compacted`, if any, followed by entries of these terms."""
        self.log = MemoryLog(entries(terms, compacted + 1), snapshot(compacted) if compacted else None)
        settings: dict[str, Any] = {"election_ticks": ELECTION_TICKS, "heartbeat_ticks": 1} | options
        hard = HardState(self.log.term(self.log.last), commit=commit)
        self.node = Node(Config(1, **settings), self.log, hard, conf(voters, learners), compacted, Latest())
        self.disk_waits = False
        self.ignored: DropReason | None = None  # Why the last message was ignored.
        self.output: list[Ready] = []
        self._writes: list[Ready] = []
        self.drain()

    def drain(self) -> list[Message]:
        """Do the driver's work until none remains."""
        sent: list[Message] = []
        while True:
            ready = self.node.ready()
            self.output.append(ready)
            sent += ready.send_now
            self._writes += [ready] if ready.persist else []
            while self._writes and not self.disk_waits:
                sent += self._write(self._writes.pop(0))
            if ready.apply:
                self.node.report_applied(ready.apply[-1].index)
            if not self.node.has_ready():
                return sent

    def _write(self, ready: Ready) -> tuple[Message, ...]:
        assert ready.persist
        self.log.save(ready.persist, ready.install)
        self.node.report_persisted(ready.persist.seq)
        if ready.install:
            self.node.report_applied(ready.install.meta.index)
        return ready.persist.send_after

    def receive(self, kind: MessageType, frm: int = 2, **fields: Any) -> list[Message]:
        """Deliver a message, by default of the current term."""
        before = Counter(self.node.state.drop_counts)
        self.node.step(Message(kind, frm, 1, fields.pop("term", self.node.term), **fields))
        self.ignored = next(iter(self.node.state.drop_counts - before), None)
        return self.drain()

    def tick(self, times: int = 1) -> list[Message]:
        sent = []
        for _ in range(times):
            self.node.tick()
            sent += self.drain()
        return sent

    def campaign(self) -> list[Message]:
        self.node.campaign()
        return self.drain()

    def propose(self, data: bytes = b"x") -> list[Message]:
        self.node.propose(data, data)
        return self.drain()

    def change(self, kind: MemberChange, member: int) -> list[Message]:
        self.node.propose_conf(ConfChange(kind, member), b"change")
        return self.drain()

    def acknowledge(self, frm: int) -> list[Message]:
        """Report that a peer has the whole log."""
        return self.receive(MessageType.APPEND_REPLY, frm, log_index=self.log.last)

    def win(self, acknowledged_by: str = "23") -> Solo:
        """Win an election, and let some peers acknowledge the new term's first entry."""
        self.campaign()
        for role, kind, ahead in (
            (Role.PRE_CANDIDATE, MessageType.PRE_VOTE_REPLY, 1),
            (Role.CANDIDATE, MessageType.VOTE_REPLY, 0),
        ):
            for voter in sorted(self.node.conf.voters - {1}):
                if self.node.role is role:
                    self.receive(kind, voter, term=self.node.term + ahead)
        assert self.node.role is Role.LEADER
        for peer in acknowledged_by:
            self.acknowledge(int(peer))
        return self


def follower(**options: Any) -> Solo:
    """Return a member with one entry, which follows member 2 in term 1."""
    member = Solo("1", **options)
    member.receive(MessageType.HEARTBEAT)
    return member
