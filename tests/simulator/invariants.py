"""
Safety invariants that are checked after every event.

The checks are incremental. They do not trust the core: they reconstruct logs, votes and
configurations from what the core asks to save, send and apply, and compare those.

The invariants, by the names under which they catch mutants:

- `election safety`: a term has at most one leader.
- `one vote a term`: a vote on disk never changes within its term.
- `leader append-only`: a leader never removes an entry from its own log.
- `log matching`: logs with the same index and term are identical up to that entry.
- `leader completeness`: a leader's log contains all entries committed in earlier terms.
- `state machine safety`: members apply the same entries and reach the same state.
- `no step back`: term, commit index and applied index never decrease, on disk or in memory.
- `committed is durable`: when an entry is first committed, it is on the disks of a quorum of the
  active configuration.
- `configuration`: the active configuration matches the log, at most one change is pending, and the
  registry's members match the log.
- `promises are durable`: no message is sent before the state that it promises is on disk.
- `disks keep`: durable data survives a crash, and nothing else appears except in-flight writes.
- `a failed sync is the end`: a disk is never written after a failed sync.
- `snapshots keep what follows`: installing a snapshot does not drop matching entries.
- `nothing is forgotten`: a member never lacks entries that it has acknowledged.
- `one history`: no leader contradicts an entry that is committed anywhere.
- `stable is on the disk`: the entries that a core considers stable match those on its disk.
- `acknowledgements are of this term`: a leader ignores acknowledgements from other terms.
- `own term first`: a leader commits only through an entry of its own term.
- `pre-votes change nothing`: requesting pre-votes does not change a member's term.
- `reads are fresh`: a read's index covers everything that was committed when it arrived.
"""

from bisect import bisect_left
from typing import TYPE_CHECKING

from lb.raft.messages import Entry, EntryKind, HardState, Message, MessageType, PersistRequest, Role, SnapMeta
from lb.raft.state import DropReason
from simulator.shadow import EntryHistory, ShadowLog, TrackedEntry, ViolationError

if TYPE_CHECKING:
    from lb.raft.node import Node
    from lb.registry.state import Registry
    from simulator.disks import Contents
    from simulator.stats import RunCounters

NO_HARD = HardState(0, 0, 0)


class Shadow:
    """The checker's model of one member: its log in memory and on disk, votes and progress."""

    __slots__ = (
        "applied", "commit", "disk", "hard", "leads", "led_last", "log", "number", "role", "term",
        "writing",
    )  # fmt: skip

    def __init__(self, number: int, start: TrackedEntry) -> None:
        self.number = number
        self.log = ShadowLog(start)
        self.disk = ShadowLog(start)
        self.hard = NO_HARD
        self.writing: list[PersistRequest] = []  # Writes in flight when it crashed.
        self.role = Role.FOLLOWER
        self.term = 0
        self.commit = 0
        self.applied = 0
        self.leads = 0  # The term in which it leads, or 0.
        self.led_last: TrackedEntry | None = None


class Invariants:
    """Tracks all members of a run. Each method is called after the event that it names."""

    def __init__(self, entry_history: EntryHistory, tally: RunCounters) -> None:
        self.entry_history = entry_history
        self.committed: list[TrackedEntry] = [entry_history.start]
        self._committed_in: list[int] = [0]  # The term in which each entry was committed.
        self._marks: dict[int, int] = {}  # State machine checksums, by index.
        self._leaders: dict[int, int] = {}
        self._votes: dict[tuple[int, int], int] = {}
        self._proved: set[int] = set()  # Indexes known to be on the disks of a quorum.
        self._tally = tally
        self.members: dict[int, Shadow] = {}

    @property
    def commit(self) -> int:
        """The highest index that any member has seen committed."""
        return len(self.committed) - 1

    def join(self, number: int) -> Shadow:
        """Track a new member that starts with an empty disk."""
        shadow = self.members[number] = Shadow(number, self.entry_history.start)
        return shadow

    def started(self, shadow: Shadow, contents: Contents) -> None:
        """
        Check that a restarted member has all durable data, and at most its in-flight writes.

        Batches in flight at a crash survive in order, each completely or not at all.
        """
        log, hard = shadow.disk, shadow.hard
        possible = [(log.copy(), hard)]
        for persist in shadow.writing:
            log, hard = log.copy(), persist.hard or hard
            self._save(log, persist)
            possible.append((log, hard))
        shadow.writing = []
        base = self.entry_history.get(contents.base, contents.base_term)
        found = ShadowLog(base or self.entry_history.start)
        if contents.entries:
            found.append(self._places(found, contents.entries))
        for log, hard in possible:
            promised = (hard.term, hard.vote) == (contents.hard.term, contents.hard.vote)
            if log.last is found.last and promised:
                shadow.disk, shadow.hard = found, contents.hard
                break
        else:
            raise ViolationError(
                "disks keep",
                f"{shadow.number} starts with {contents.hard}, last {found.last!r};"
                f" had {[(hard, log.last) for log, hard in possible]}",
            )
        shadow.log = found.copy()
        shadow.term, shadow.commit = contents.hard.term, contents.hard.commit
        shadow.leads, shadow.led_last, shadow.role = 0, None, Role.FOLLOWER

    # --- Disk and messages --------------------------------------------------------------------

    def handed_out(self, shadow: Shadow, persist: PersistRequest) -> None:
        """Record a batch that the core asked to save, which reflects its in-memory log."""
        self._save(shadow.log, persist)
        if shadow.leads and any(entry.kind is EntryKind.CONF for entry in persist.entries):
            self._check_pending(shadow)

    def _save(self, log: ShadowLog, persist: PersistRequest) -> None:
        if persist.snapshot is not None:
            log.install(self._snapshot_place(persist.snapshot.index, persist.snapshot.term))
        if persist.entries:
            log.append(self._places(log, persist.entries))

    def _places(self, log: ShadowLog, entries: tuple[Entry, ...]) -> list[TrackedEntry]:
        before = log.at(entries[0].index - 1)
        if before is None:
            raise ViolationError("no gaps", f"{entries[0]} written after {log.last!r}")
        places = []
        for entry in entries:
            before = self.entry_history.put(before, entry)
            places.append(before)
        return places

    def _snapshot_place(self, index: int, term: int) -> TrackedEntry:
        place = self.entry_history.get(index, term)
        if place is None or index > self.commit or self.committed[index] is not place:
            raise ViolationError("state machine safety", f"{term}/{index} in a snapshot only")
        return place

    def durable(self, shadow: Shadow, persist: PersistRequest) -> None:
        """Record that a batch has become durable."""
        self._save(shadow.disk, persist)
        if persist.hard is not None:
            self._check_hard(shadow, persist.hard)
            shadow.hard = persist.hard

    def _check_hard(self, shadow: Shadow, hard: HardState) -> None:
        old = shadow.hard
        if hard.term < old.term or hard.commit < old.commit:
            raise ViolationError("no step back", f"{shadow.number} saved {hard} over {old}")
        if hard.vote:
            voted = self._votes.setdefault((hard.term, shadow.number), hard.vote)
            if voted != hard.vote:
                raise ViolationError(
                    "one vote a term",
                    f"{shadow.number} voted for {voted} and {hard.vote} in term {hard.term}",
                )

    def compacted(self, shadow: Shadow, index: int) -> None:
        """Record that a member compacted its log up to an index."""
        if index > shadow.disk.base:
            shadow.log.release(index)
            shadow.disk.release(index)

    def taken(self, shadow: Shadow, meta: SnapMeta) -> None:
        """Check a snapshot that a member has taken."""
        conf = self.committed[meta.index].conf
        if meta.conf != conf:
            raise ViolationError(
                "configuration", f"{shadow.number} puts {meta.conf} into a snapshot, not {conf}"
            )

    def read(self, shadow: Shadow, index: int, floor: int) -> None:
        """Check a confirmed read. `floor` is the commit index when the read arrived."""
        if index < floor:
            raise ViolationError(
                "reads are fresh", f"{shadow.number} reads at {index}, {floor} was committed"
            )
        if shadow.applied < index:
            raise ViolationError(
                "reads are fresh", f"{shadow.number} reads at {index}, applied {shadow.applied}"
            )

    def sent(self, shadow: Shadow, message: Message) -> None:
        """Check that the state that an outgoing message promises is on disk."""
        kind = message.type
        if kind is MessageType.PRE_VOTE or (kind is MessageType.PRE_VOTE_REPLY and not message.reject):
            return  # These carry a future term that no member has entered.
        hard = shadow.hard
        if message.term > hard.term:
            self._broken(shadow, message, f"the term on disk is {hard.term}")
        if message.reject or message.term < hard.term:
            # One sync covered two writes, and the second superseded what the first promised. With a
            # later term on disk, nothing in the earlier term can be retracted.
            return
        if kind is MessageType.VOTE_REPLY:
            if (hard.term, hard.vote) != (message.term, message.to):
                self._broken(shadow, message, f"on disk is {hard}")
            last = shadow.disk.last
            if message.hint_index > last.index and last.term < message.term:
                # Otherwise the candidate is already leader and has overwritten the promised log.
                self._broken(shadow, message, f"on disk is {shadow.disk.last!r}")
        elif kind is MessageType.APPEND_REPLY and message.log_index > shadow.disk.last.index:
            self._broken(shadow, message, f"on disk is {shadow.disk.last!r}")

    def _broken(self, shadow: Shadow, message: Message, why: str) -> None:
        raise ViolationError("promises are durable", f"{shadow.number} sent {message}: {why}")

    # --- The core -----------------------------------------------------------------------------

    def stepped(self, shadow: Shadow, node: Node) -> None:
        """Check a core after it has processed an input and handed out all resulting work."""
        term, commit = node.term, node.commit
        if term < shadow.term:
            raise ViolationError("no step back", f"{shadow.number}: term {shadow.term} to {term}")
        asks = node.role is Role.PRE_CANDIDATE and shadow.role is not Role.PRE_CANDIDATE
        if asks and term != shadow.term:
            raise ViolationError("pre-votes change nothing", f"{shadow.number}: term {shadow.term} to {term}")
        shadow.role = node.role
        shadow.term = term
        if node.role is Role.LEADER:
            self._check_leader(shadow, term)
        elif shadow.leads:
            shadow.leads = 0
            shadow.led_last = None
        if node.has_lost_entries:
            raise ViolationError("nothing is forgotten", f"{shadow.number} has {node.state.log.last}")
        if DropReason.COMMIT_CONFLICT in node.state.drop_counts:
            raise ViolationError("one history", f"{shadow.number} is contradicted by its leader")
        stable = shadow.disk.at(node.state.log.stable)
        if stable is not None and shadow.log.at(stable.index) not in (stable, None):
            raise ViolationError(
                "stable is on the disk", f"{shadow.number} takes {stable!r} for what it has now"
            )
        if commit != shadow.commit:
            self._check_commit(shadow, commit)
        if node.conf is not shadow.log.last.conf and node.conf != shadow.log.last.conf:
            self._check_conf(shadow, node)

    def _check_leader(self, shadow: Shadow, term: int) -> None:
        last = shadow.log.last
        if shadow.leads == term:
            led = shadow.led_last
            assert led is not None
            if led is not last:
                if led.index >= shadow.log.base and shadow.log.at(led.index) is not led:
                    raise ViolationError(
                        "leader append-only", f"{shadow.number} gave up {led!r} for {last!r}"
                    )
                shadow.led_last = last
            return
        if shadow.log.base == 0 and last.index == 0:
            shadow.led_last = last
        leader = self._leaders.setdefault(term, shadow.number)
        if leader != shadow.number:
            raise ViolationError("election safety", f"{leader} and {shadow.number} lead term {term}")
        self._tally.seen["elections"] += 1
        shadow.leads = term
        shadow.led_last = last
        due = bisect_left(self._committed_in, term) - 1
        place = self.committed[due]
        if place.index >= shadow.log.base and shadow.log.at(due) is not place:
            raise ViolationError(
                "leader completeness", f"{shadow.number} leads term {term} and lacks {place!r}"
            )

    def _check_conf(self, shadow: Shadow, node: Node) -> None:
        last = shadow.log.last
        if node.status().last == last.index:  # Otherwise entries are waiting behind a snapshot.
            raise ViolationError(
                "configuration", f"{shadow.number} uses {node.conf}, but its log has {last.conf}"
            )

    def _check_commit(self, shadow: Shadow, commit: int) -> None:
        if commit < shadow.commit:
            raise ViolationError("no step back", f"{shadow.number}: commit {shadow.commit} to {commit}")
        log = shadow.log
        for index in range(max(shadow.commit, log.base) + 1, commit + 1):
            place = log.at(index)
            if place is None:
                commit = index - 1  # The rest waits to be handed out, behind a snapshot.
                break
            if index < len(self.committed):
                if self.committed[index] is not place:
                    raise ViolationError(
                        "state machine safety",
                        f"{shadow.number} commits {place!r}, others {self.committed[index]!r}",
                    )
            else:
                self.committed.append(place)
                self._committed_in.append(shadow.term)
        shadow.commit = commit
        if shadow.leads and commit >= log.base and self.committed[commit].term != shadow.term:
            raise ViolationError(
                "own term first", f"{shadow.number} commits {self.committed[commit]!r} by counting"
            )
        if len(self.committed) - 1 == commit and log.last.index >= commit:
            self._check_durable(shadow, commit)

    def _check_durable(self, shadow: Shadow, commit: int) -> None:
        """Check that a commit is durable on a quorum of the configuration in this member's log."""
        if commit in self._proved:
            return
        self._proved.add(commit)
        place = self.committed[commit]
        voters = shadow.log.last.conf.voters
        having = sum(self._has(voter, place) for voter in voters)
        if having * 2 <= len(voters):
            raise ViolationError(
                "committed is durable",
                f"{shadow.number} commits {place!r}: on {having} disks of {sorted(voters)}",
            )

    def _has(self, voter: int, place: TrackedEntry) -> bool:
        member = self.members.get(voter)
        if member is None:
            return False
        return place.index <= member.disk.base or member.disk.at(place.index) is place

    def _check_pending(self, shadow: Shadow) -> None:
        places = shadow.log.places
        if self.committed[shadow.commit].term != shadow.term:
            raise ViolationError(
                "configuration", f"{shadow.number} changes members, has committed nothing yet"
            )
        pending = 0
        for position in range(len(places) - 1, -1, -1):
            if places[position].index <= self.commit:
                break
            pending += places[position].kind is EntryKind.CONF
        if pending > 1:
            raise ViolationError("configuration", f"{shadow.number}: {pending} changes pending")

    def applied(self, shadow: Shadow, entry: Entry, mark: int) -> None:
        """Check an applied entry. `mark` is the state machine's checksum afterwards."""
        index = entry.index
        if index != shadow.applied + 1:
            raise ViolationError(
                "state machine safety", f"{shadow.number} applied {index} after {shadow.applied}"
            )
        shadow.applied = index
        if index > self.commit or self.committed[index].term != entry.term:
            raise ViolationError("state machine safety", f"{shadow.number} applied {entry}, not committed")
        self._check_mark(shadow, index, mark)

    def registered(self, shadow: Shadow, registry: Registry) -> None:
        """Check that the members in the registry match the applied part of the log."""
        conf = self.committed[shadow.applied].conf
        members = registry.members
        voters = {number for number in members if members[number].voter}
        if members.keys() != conf.members or voters != conf.voters:
            raise ViolationError("configuration", f"{shadow.number} has {sorted(members)}, {conf} is active")

    def _check_mark(self, shadow: Shadow, index: int, mark: int) -> None:
        known = self._marks.setdefault(index, mark)
        if known != mark:
            raise ViolationError("state machine safety", f"{shadow.number} is in another state at {index}")

    def restored(self, shadow: Shadow, index: int, mark: int) -> None:
        """Check a state machine that was restored from the snapshot at `index`."""
        shadow.applied = index
        self._check_mark(shadow, index, mark)
