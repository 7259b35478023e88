"""Formatting and parsing of groups, messages, entries and states in transcripts."""

from collections.abc import Callable, Sequence

from google_crc32c import value as crc32c

from lb.raft.membership import decode_conf_change
from lb.raft.messages import (
    TRANSFER,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageType,
    PeerStatus,
    SnapChunk,
    SnapMeta,
    Status,
)

NAMES = {kind: kind.name.title().replace("_", "") for kind in MessageType}  # VOTE_REPLY: VoteReply
TYPES = {name: kind for kind, name in NAMES.items()}


def say_place(term: int, index: int) -> str:
    """Format a log position as term and index."""
    return f"{term}/{index}"


def parse_place(text: str) -> tuple[int, int]:
    """Parse a log position into term and index."""
    term, index = text.split("/")
    return int(term), int(index)


def parse_log(text: str) -> list[Entry]:
    """Parse a log: `1.1.2` lists terms, `2/5` is five entries of term 2. Each holds its index."""
    if "/" in text:
        term, last = parse_place(text)
        terms = [term] * last
    else:
        terms = [int(term) for term in text.split(".")] if text else []
    return [normal(index, term, str(index)) for index, term in enumerate(terms, 1)]


def normal(index: int, term: int, text: str) -> Entry:
    """Return an entry that a user proposed."""
    return Entry(index, term, EntryKind.NORMAL, text.encode())


def say_what(entry: Entry) -> str:
    """Format an entry's payload."""
    match entry.kind:
        case EntryKind.NOOP:
            return "noop"
        case EntryKind.CONF:
            change = decode_conf_change(entry.data)
            return f"{change.kind.name.lower().replace('_', '-')}-{change.member}"
        case EntryKind.NORMAL:
            return entry.data.decode()


def say_entry(entry: Entry) -> str:
    """Format an entry's position and payload."""
    return f"{say_place(entry.term, entry.index)}:{say_what(entry)}"


def say_entries(entries: Sequence[Entry]) -> str:
    """Return entries in one line."""
    return " ".join(map(say_entry, entries)) or "nothing"


def parse_entries(text: str) -> tuple[Entry, ...]:
    """Parse entries such as `3/4:x,3/5:noop`."""
    entries = []
    for word in text.split(",") if text else ():
        place, what = word.split(":")
        term, index = parse_place(place)
        noop = Entry(index, term, EntryKind.NOOP)
        entries.append(noop if what == "noop" else normal(index, term, what))
    return tuple(entries)


def say_set(numbers: frozenset[int]) -> str:
    """Return members in order."""
    return ",".join(map(str, sorted(numbers)))


def parse_set(text: str) -> frozenset[int]:
    """Return `1,2,3` as a set."""
    return frozenset(int(number) for number in text.split(",") if number)


def say_members(conf: ConfState) -> str:
    """Format a membership configuration."""
    learners = f"+{say_set(conf.learners)}" if conf.learners else ""
    return f"voters={say_set(conf.voters)}{learners}"


# --- Messages ---------------------------------------------------------------------------------


def say_message(message: Message) -> str:
    """Format a message as one line, with only the fields relevant to its type."""
    link = f"{message.frm}->{message.to} {NAMES[message.type]} term={message.term}"
    if message.reject and message.type not in SHOWN_AS_REJECT:
        return f"{link} no{say_refusal(message)}"
    return f"{link} {SAY[message.type](message)}".rstrip()


def say_refusal(message: Message) -> str:
    """Format the extra fields of a rejection."""
    if message.type is not MessageType.APPEND_REPLY:
        return ""
    hint = say_place(message.hint_term, message.hint_index)
    return f" after={message.log_index} hint={hint}"


def say_place_of(message: Message) -> str:
    """Format the log position in a message."""
    return say_place(message.log_term, message.log_index)


def say_append(message: Message) -> str:
    """Format an append's position and entries."""
    entries = say_entries(message.entries)
    return f"prev={say_place_of(message)} [{entries}] commit={message.commit}"


def say_chunk(message: Message) -> str:
    """Format a chunk's snapshot and its position in that snapshot."""
    assert message.chunk
    chunk, meta = message.chunk, message.chunk.meta
    end = chunk.offset + len(chunk.data)
    what = f"last={say_place(meta.term, meta.index)} {say_members(meta.conf)}"
    return f"{what} bytes={chunk.offset}..{end}/{chunk.total}"


def say_vote(message: Message) -> str:
    """Format a candidate's last log position and its other vote fields."""
    learns = f" learns-from={message.hint_index}" * (message.hint_index > 0)
    learns += f" at={message.hint_term}" * (message.hint_term > 0)
    rejected = " unheard" * message.reject
    return f"last={say_place_of(message)}{learns}{rejected}{' transfer' * (message.ctx == TRANSFER)}"


def say_promise(message: Message) -> str:
    """Format the entries that a voter has accepted and the candidate lacks."""
    if not message.hint_index:
        return "yes"
    end = f"yes, mine ends at {say_place(message.hint_term, message.hint_index)}"
    if message.chunk:
        return f"{end}: {say_chunk(message)}"
    return f"{end}: after {say_place_of(message)} [{say_entries(message.entries)}]"


SHOWN_AS_REJECT = {MessageType.PRE_VOTE, MessageType.HEARTBEAT}


SAY: dict[MessageType, Callable[[Message], str]] = {
    MessageType.PRE_VOTE: say_vote,
    MessageType.PRE_VOTE_REPLY: lambda _: "yes",
    MessageType.VOTE: say_vote,
    MessageType.VOTE_REPLY: say_promise,
    MessageType.APPEND: say_append,
    MessageType.APPEND_REPLY: lambda message: f"match={message.log_index}",
    MessageType.HEARTBEAT: lambda it: "I lead no more" if it.reject else f"commit={it.commit}",
    MessageType.HEARTBEAT_REPLY: lambda _: "",
    MessageType.SNAPSHOT: say_chunk,
    MessageType.SNAPSHOT_REPLY: lambda it: f"last={say_place_of(it)} has={it.hint_index}",
    MessageType.PROPOSE: lambda message: " ".join(map(say_what, message.entries)),
    MessageType.PROPOSE_REPLY: lambda message: f"at={say_place_of(message)}",
    MessageType.READ_INDEX: lambda _: "",
    MessageType.READ_INDEX_REPLY: lambda message: f"index={message.log_index}",
    MessageType.TIMEOUT_NOW: lambda _: "",
    MessageType.TRANSFER: lambda message: f"whom={message.hint_index}",
}


def parse_message(words: Sequence[str]) -> Message:
    """Parse a message such as `2->1 Append term=3 prev=2/5 entries=3/6:x commit=4`."""
    link, name, *rest = words
    frm, to = map(int, link.split("->"))
    fields = dict(word.split("=") for word in rest if "=" in word)
    fields["match"] = fields.pop("after", fields.get("match", ""))
    log_term, log_index = parse_place(fields.get("last") or fields.get("prev") or "0/0")
    hint_term, hint_index = parse_place(fields.get("hint", "0/0"))
    kind = TYPES[name]
    chunk = None
    if kind is MessageType.SNAPSHOT:
        conf = ConfState(parse_set(fields.get("voters", "1,2,3")), parse_set(fields.get("learners", "")))
        chunk = whole_snapshot(SnapMeta(log_index, log_term, conf))
    return Message(
        kind,
        frm,
        to,
        int(fields["term"]),
        log_index=int(fields["match"] or log_index),
        log_term=log_term,
        commit=int(fields.get("commit", 0)),
        entries=parse_entries(fields.get("entries", "")),
        reject="no" in rest,
        hint_index=hint_index,
        hint_term=hint_term,
        chunk=chunk,
    )


def whole_snapshot(meta: SnapMeta) -> SnapChunk:
    """Return a single-chunk snapshot of another member's state machine."""
    data = f"the state at {say_place(meta.term, meta.index)}".encode()
    crc = crc32c(data)
    return SnapChunk(meta, 0, len(data), data, crc, crc)


# --- Members ----------------------------------------------------------------------------------


def say_status(status: Status) -> str:
    """Format a member's externally visible status."""
    leader = f" of={status.leader}" if status.leader not in (0, status.id) else ""
    return f"{status.id} {status.role.value} term={status.term}{leader} commit={status.commit}"


def say_peer(number: int, peer: PeerStatus) -> str:
    """Format a leader's replication progress for one member."""
    parts = [f"{number} {peer.state.value} match={peer.match} next={peer.next}"]
    parts += [f"inflight={peer.inflight}"] if peer.inflight else []
    parts += ["" if peer.recent_active else "silent"]
    return " ".join(filter(None, parts))
