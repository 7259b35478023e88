"""
Transcripts: commands, a line of dashes, and the expected outcome.

A transcript is both a readable scenario and a test. `python -m raft.transcripts` (in `tests`, or
`make -f tools/Makefile transcripts`) replaces the expected outcomes with the actual ones. Commit such a
change only if you know why it is correct.

The commands are the `do_...` methods of `Script`. An outcome lists the members whose role, term,
leader or commit index changed, followed by the events in order. `2/5` is index 5 of term 2.
"""

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lb.raft.log import MemoryLog
from lb.raft.messages import ConfState, HardState
from lb.raft.node import Config
from raft.group import Group, Latest, Member
from raft.transcript_format import (
    parse_log,
    parse_message,
    parse_set,
    say_entries,
    say_members,
    say_message,
    say_peer,
    say_place,
    say_status,
)

HERE = Path(__file__).parent
DASHES = "----"
TRANSCRIPTS = sorted(HERE.glob("*.txt"))
QUICK = {"election_ticks": 10, "heartbeat_ticks": 1}
HURRIED = {"settle", "run"}  # Blocks with these commands omit sent messages.
SETTINGS = {"on": True, "off": False, "raft": "raft", "paxos": "paxos"}


@dataclass(frozen=True)
class Block:
    """Some commands and their outcome; `before` is the comment above them."""

    before: str
    commands: tuple[str, ...]
    outcome: str
    line: int


def read_blocks(text: str) -> list[Block]:
    """Return a transcript's blocks; a comment belongs to the block below it."""
    blocks = []
    before: list[str] = []
    commands: list[str] = []
    lines = text.splitlines()
    at = 0
    while at < len(lines):
        line = lines[at]
        at += 1
        if line == DASHES:
            start = at
            while at < len(lines) and lines[at]:
                at += 1
            outcome = "\n".join(lines[start:at])
            blocks.append(Block("\n".join(before), tuple(commands), outcome, start))
            before, commands = [], []
        elif line.startswith("#"):
            before.append(line)
        elif line:
            commands.append(line)
    assert not commands, f"commands without an outcome: {commands}"
    return blocks


def write_blocks(blocks: list[Block]) -> str:
    """Format blocks as a transcript."""
    parts = []
    for block in blocks:
        lines = [block.before] if block.before else []
        lines += [*block.commands, DASHES]
        lines += [block.outcome] if block.outcome else []
        parts.append("\n".join(lines) + "\n")
    return "\n".join(parts)


def play(blocks: list[Block]) -> list[Block]:
    """Run the blocks and return them with their actual outcomes."""
    script = Script()
    return [Block(block.before, block.commands, script.run(block.commands), block.line) for block in blocks]


class Script:
    """One transcript's group and the commands that drive it."""

    def __init__(self) -> None:
        self.group = Group()
        self.reported: dict[int, str] = {}  # The last reported state of each member.

    def run(self, commands: tuple[str, ...]) -> str:
        """Run commands; return the state changes and events."""
        self.group.output.clear()
        self.group.quiet = any(command.split()[0] in HURRIED for command in commands)
        for command in commands:
            name, *words = command.split()
            getattr(self, "do_" + name)(*words)
        return "\n".join([*self.changes(), *together(self.group.output)])

    def changes(self) -> list[str]:
        """Return the state of each member that changed since it was last reported."""
        lines = []
        for number, member in sorted(self.group.members.items()):
            state = say_status(member.node.status()) if member.node else f"{number} down"
            if self.reported.get(number) != state:
                lines.append(state)
            self.reported[number] = state
        return lines

    # --- Members and ticks --------------------------------------------------------------------

    def do_group(self, *words: str) -> None:
        """
        Start a group: `group 1@1.1.2 2@1/3,vote=1 3 learners=3 pre_vote=off`; see `make_group`.
        """
        before = self.group
        self.group = make_group(words)
        self.group.output, self.group.quiet = before.output, before.quiet
        self.reported = {}
        for number in self.group.members:
            self.group.start(number)

    def do_tick(self, number: str, times: str = "1") -> None:
        """Tick one member."""
        for _ in range(int(times)):
            self.group.do(int(number), lambda node: node.tick())

    def do_campaign(self, number: str) -> None:
        """Expire a member's election timeout."""
        self.group.do(int(number), lambda node: node.campaign())

    def do_crash(self, number: str) -> None:
        """Discard all of a member's state that is not on disk."""
        self.group.crash(int(number))

    def do_restart(self, number: str, *options: str) -> None:
        """Start again from the disk: `restart 1 pre_vote=on`."""
        self.group.restart(int(number), parse_options(options))

    def do_disk(self, number: str, *words: str) -> None:
        """`disk 1 waits` holds writes in memory; `disk 1 goes on` resumes."""
        self.group.hold_disk(int(number), waits=words == ("waits",))

    def do_write(self, number: str) -> None:
        """Complete the oldest write of a paused disk."""
        self.group.write(int(number))

    def do_apply(self, number: str, *words: str) -> None:
        """`apply 1 waits`: committed entries are not applied. `apply 1 goes on`."""
        self.group.hold_apply(int(number), waits=words == ("waits",))

    # --- Messages -----------------------------------------------------------------------------

    def do_deliver(self, *links: str) -> None:
        """Deliver the in-flight messages of some or all links; replies stay in flight."""
        for message in self.group.take(links):
            self.group.deliver(message)

    def do_settle(self) -> None:
        """Deliver messages until none is in flight, without reporting them."""
        self.group.settle()

    def do_drop(self, *links: str) -> None:
        """Drop in-flight messages."""
        self.group.take(links)

    def do_cut(self, link: str) -> None:
        """`cut 1->2` cuts one direction, `cut 1<->2` both, and `cut 3` all links of member 3."""
        self.group.cuts |= self.group.pairs(link)

    def do_run(self, ticks: str) -> None:
        """Tick all members, and deliver in-flight messages after each tick."""
        self.group.run(int(ticks))

    def do_heal(self) -> None:
        """Restore all links. Dropped messages stay lost."""
        self.group.cuts.clear()

    def do_send(self, *words: str) -> None:
        """Inject a message: `send 2->1 Vote term=5 last=3/7`."""
        self.group.deliver(parse_message(words))

    # --- Requests from users and drivers ------------------------------------------------------

    def do_propose(self, number: str, text: str) -> None:
        """Propose an entry; a `refused` line gives the reason for a rejection."""
        self.group.ask(int(number), lambda node: node.propose(text.encode(), text.encode()))

    def do_read(self, number: str, ctx: str) -> None:
        """Ask for the index that a consistent read has to wait for."""
        self.group.ask(int(number), lambda node: node.read_index(ctx.encode()))

    def do_transfer(self, number: str, to: str) -> None:
        """Ask a member to transfer leadership."""
        self.group.ask(int(number), lambda node: node.transfer_leadership(int(to)))

    def do_conf(self, number: str, what: str, whom: str) -> None:
        """Propose a change of members: `conf 1 add 4`, `promote`, `demote`, `remove`."""
        self.group.change(int(number), what, int(whom))

    def do_compact(self, number: str, index: str) -> None:
        """Take a snapshot at an index and compact the log up to it."""
        self.group.compact(int(number), int(index))

    def do_unreachable(self, number: str, peer: str) -> None:
        """Report that a message to a peer could not be sent."""
        self.group.do(int(number), lambda node: node.report_unreachable(int(peer)))

    def do_gone(self, number: str, peer: str) -> None:
        """Report that a peer's process has exited."""
        self.group.do(int(number), lambda node: node.report_peer_exited(int(peer)))

    # --- Inspection ---------------------------------------------------------------------------

    def do_show(self, what: str) -> None:
        """`show logs`, `wires`, `writes`, `progress`, `members` or `state`."""
        self.group.output += getattr(self, "say_" + what)()

    def up(self) -> list[tuple[int, Member]]:
        """Return the members that are up."""
        return [(number, member) for number, member in self.group.members.items() if member.node]

    def say_logs(self) -> list[str]:
        """Show each disk's snapshot position and retained entries."""
        lines = []
        for number, member in self.group.members.items():
            log = member.log
            snapshot = log.snapshot_meta()
            place = f"snapshot {say_place(snapshot.term, snapshot.index)}, "
            entries = log.entries(log.first, log.last + 1, 1 << 30)
            lines.append(f"{number}: {place * bool(snapshot.index)}{say_entries(entries)}")
        return lines

    def say_wires(self) -> list[str]:
        """Show the in-flight messages in sending order."""
        return [say_message(message) for message in self.group.wires] or ["nothing"]

    def say_writes(self) -> list[str]:
        """Show the pending writes."""
        lines = []
        for number, member in self.group.members.items():
            for persist, _ in member.writes:
                hard = persist.hard
                vote = f"term={hard.term} vote={hard.vote} " if hard else ""
                lines.append(f"{number} writes {vote}[{say_entries(persist.entries)}]")
                lines += [f"  then {say_message(message)}" for message in persist.send_after]
        return lines or ["nothing"]

    def say_progress(self) -> list[str]:
        """Show each leader's replication progress."""
        return [
            f"{number} of {say_peer(peer, status)}"
            for number, member in self.up()
            for peer, status in sorted(member.up.status().peers.items())
        ]

    def say_members(self) -> list[str]:
        """Show each member's active configuration."""
        return [f"{number}: {say_members(member.up.status().conf)}" for number, member in self.up()]

    def say_state(self) -> list[str]:
        """Show the state of every member, changed or not."""
        return [say_status(member.up.status()) for _, member in self.up()]


def together(options: list[str]) -> list[str]:
    """Return the events, with a member's consecutive applies merged into one line."""
    lines: list[str] = []
    for line in options:
        head, applies, what = line.partition(" applies ")
        if applies and lines and lines[-1].startswith(head + applies):
            lines[-1] += f" {what}"
        else:
            lines.append(line)
    return lines


# --- Groups -----------------------------------------------------------------------------------


def parse_options(words: Iterable[str]) -> dict[str, Any]:
    """Return `name=value` pairs: `on`, `off`, a rule or a number."""
    pairs = (word.split("=") for word in words)
    return {name: SETTINGS[text] if text in SETTINGS else int(text) for name, text in pairs}


def make_group(words: Sequence[str]) -> Group:
    """
    Build a group from the arguments of the `group` command.

    Members are numbers, each with its log (`1@1.1.2` by terms, `1@2/5` for five entries of term 2)
    and other initial state (`3@1,term=4,vote=2,commit=1,pre_vote=off`). `applies=off` holds back
    committed entries, for a member whose state machine would otherwise diverge. `voters=1,2` and
    `learners=3` set the membership; by default all members vote. `seed=7` randomizes timeouts,
    which otherwise have their maximum. Any other option sets a `Config` field for all members.
    """
    options = dict(word.split("=", 1) for word in words if not word[0].isdigit())
    described = [word.split(",") for word in words if word[0].isdigit()]
    numbers = [int(first.partition("@")[0]) for first, *_ in described]
    learners = parse_set(options.pop("learners", ""))
    voters = options.pop("voters", None)
    conf = ConfState(parse_set(voters) if voters else frozenset(numbers) - learners, learners)
    seed = options.pop("seed", None)
    shared = QUICK | parse_options("=".join(pair) for pair in options.items())
    group = Group()
    for number, (first, *rest) in zip(numbers, described, strict=True):
        entries = parse_log(first.partition("@")[2])
        own = parse_options(rest)
        term = int(own.pop("term", entries[-1].term if entries else 0))
        waits = not own.pop("applies", True)
        hard = HardState(term, int(own.pop("vote", 0)), int(own.pop("commit", 0)))
        settings: dict[str, Any] = shared | own
        rng = random.Random(int(seed) * 100 + number) if seed else Latest()
        config = Config(id=number, **settings)
        log = MemoryLog(entries)
        group.members[number] = Member(config, log, hard, conf, rng, apply_waits=waits)
    return group


def rewrite() -> None:
    """Rewrite all transcripts with their actual outcomes, and print which ones changed."""
    for path in TRANSCRIPTS:
        text = path.read_text()
        now = write_blocks(play(read_blocks(text)))
        if now != text:
            path.write_text(now)
            print(f"{path.name} has changed; commit it only if you know why it is right")


if __name__ == "__main__":
    rewrite()
