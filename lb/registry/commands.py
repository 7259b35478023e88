"""What may be asked of the registry, and what it answers.

Commands are plain values: they travel through a log and are applied again after a restart, so
each holds all that its outcome depends on, the time included. `command_to_plain` and
`command_from_plain` are their JSON forms.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import field, fields
from enum import StrEnum
from typing import Any, ClassVar, Literal

from lb.frozen import dataclass
from lb.model import ElectionRule, State
from lb.registry.plain import Plain, from_plain, to_plain
from lb.registry.values import (
    LEVEL,
    BackendEntry,
    By,
    Lock,
    SaidList,
    digest,
)

IfMatch = tuple[int, ...] | Literal["*"] | None
Due = tuple[str, str, int]  # Upstream, key of a backend, generation of its lease.

LEASES = By(source="lease")  # By whom backends end that nobody renews.
ROLLOUTS = By(source="rollout")  # By whom rollouts end that take too long.


@dataclass(frozen=True, slots=True)
class Fields:
    """
    What a write says of a backend; None is left unsaid.

    `labels` of a PATCH are merged, and one that is None is taken away.
    """

    address: str | None = None
    weight: int | None = None
    state: State | None = None
    backup: bool | None = None
    labels: Mapping[str, str | None] | None = None
    ttl: float | None = None


COMMANDS: dict[str, type[Command]] = {}  # By kind: all there are.
SINCE = "since"


def since(level: int, default: Any) -> Any:
    """Make a field that members of an older feature level do not know: none is sent to them."""
    return field(default=default, metadata={SINCE: level})


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """
    Common to all commands. `upstream` is empty where one is about no single upstream.

    `if_match` holds the revisions one of which must be the upstream's or the backend's; an
    empty tuple matches nothing, `"*"` whatever exists. `active_min` is the share of active
    backends that the proposer's config wants kept. `force` passes both that and `would-empty`.

    `needs_level`: nobody proposes it before the registry has that feature level, since a member
    that does not know a command stops at it; of fields that came later, see `since`.
    """

    kind: ClassVar[str]
    needs_level: ClassVar[int] = 1
    about_upstream: ClassVar[bool] = True

    upstream: str
    by: By
    at: float
    force: bool = False
    active_min: float = 0.0
    if_match: IfMatch = None
    idempotency_key: str | None = None

    def __init_subclass__(cls) -> None:
        COMMANDS[cls.kind] = cls

    @property
    def answer_key(self) -> str:
        """Where its result is recorded. Each token has its own keys, so none can read another's."""
        return f"{self.by.token}/{self.idempotency_key}"


@dataclass(frozen=True, slots=True, kw_only=True)
class PutBackend(Command):
    """
    Add a backend, or replace one: what is unsaid gets its default, but `state` is kept.

    `networks` bounds where its endpoints may be, however its name resolves.
    """

    kind: ClassVar[str] = "put-backend"

    key: str
    fields: Fields = Fields()
    if_none_match: bool = False
    networks: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PatchBackend(Command):
    """Change what is said of one backend, and nothing else; perhaps for some seconds only."""

    kind: ClassVar[str] = "patch-backend"

    key: str
    fields: Fields
    lasts: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveBackend(Command):
    """Take a backend out."""

    kind: ClassVar[str] = "remove-backend"

    key: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PatchUpstream(Command):
    """Change several backends in one revision; None for its fields takes a backend out."""

    kind: ClassVar[str] = "patch-upstream"

    edits: tuple[tuple[str, Fields | None], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyFile(Command):
    """
    One instance's file changed from `remembered` to `said`; see `lb.registry.file_view`.

    `remembered` is None on an instance without memory. `said` is None where the file names the
    upstream and says nothing of backends: the upstream is made known, and that is all.
    """

    kind: ClassVar[str] = "apply-file"

    remembered: SaidList | None
    said: SaidList | None
    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncFile(Command):
    """Make the file's view what this file says, whatever it was: `lb config sync`."""

    kind: ClassVar[str] = "sync-file"

    said: SaidList
    version: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RemoveUpstream(Command):
    """Forget an upstream. `named_by`: the live members whose config still names it."""

    kind: ClassVar[str] = "remove-upstream"

    named_by: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class RenewLease(Command):
    """
    Begin a backend's lease anew.

    Only where the leader may not decide alone: the lease is suspect, which this ends, or its
    end has been proposed already.
    """

    kind: ClassVar[str] = "renew-lease"

    key: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpireLeases(Command):
    """
    End the leases that fell due. Proposed by the leader of `term`, and never passed on.

    `due` names each lease with its generation: one that was begun anew meanwhile stays.
    `witnessed` has those, by upstream and key, in whose silence others were renewed all along:
    it was not our trouble.
    """

    kind: ClassVar[str] = "expire-leases"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    by: By = LEASES
    term: int
    due: tuple[Due, ...]
    witnessed: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class EndIntents(Command):
    """
    Let backends be again as they were before what was said of them for a while.

    `due` names each by upstream and key, with the time at which it was to end.
    """

    kind: ClassVar[str] = "end-intents"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    due: tuple[tuple[str, str, float], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class RaiseLevel(Command):
    """Let all use what needs feature level `level`: every member has said that it knows it."""

    kind: ClassVar[str] = "raise-level"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    level: int

    def __post_init__(self) -> None:
        if self.level > LEVEL:
            raise ValueError(
                f"feature level {self.level} is not supported; this version supports up to {LEVEL}"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class SetElection(Command):
    """Elect leaders by another rule from now on: the files of all members name it."""

    kind: ClassVar[str] = "set-election"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    rule: ElectionRule


@dataclass(frozen=True, slots=True, kw_only=True)
class MoveMember(Command):
    """Have the others reach a member at another address: its own config says so."""

    kind: ClassVar[str] = "move-member"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    member: int
    address: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore(Command):
    """
    Bring back what `content`, the plain form of a registry, has; see `restore`.

    Id, members, level, locks and remembered answers stay as they are.
    """

    kind: ClassVar[str] = "restore"
    about_upstream: ClassVar[bool] = False

    upstream: str = ""
    content: Plain


class Outcome(StrEnum):
    """How a command ended."""

    CREATED = "created"
    CHANGED = "changed"
    QUEUED = "queued"  # It waits in line for a lock.
    UNCHANGED = "unchanged"
    REFUSED = "refused"


class Code(StrEnum):
    """Why a command was refused: the `code` of the problem that a person gets."""

    WOULD_EMPTY = "would-empty"
    NOT_FOUND = "not-found"
    PRECONDITION_FAILED = "precondition-failed"
    KEY_REUSED = "key-reused"
    INVALID = "invalid"
    UPSTREAM_IN_USE = "upstream-in-use"
    TOO_MANY = "too-many"
    ROLLOUT_UNDER_WAY = "rollout-under-way"
    ROLLOUT_OVER = "rollout-over"
    LOCK_HELD = "lock-held"
    LOCK_LOST = "lock-lost"
    MOVED = "moved"


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why not: one line, and the cure where there is one."""

    code: Code
    detail: str
    hint: str = ""


@dataclass(frozen=True, slots=True)
class BackendChange:
    """
    What a command did to one backend; `fields` names what differs where it was `changed`.

    `upstream` is the backend's where the command names none, or several.
    """

    key: str
    what: Literal["added", "changed", "removed"]
    fields: tuple[str, ...] = ()
    upstream: str = ""


@dataclass(frozen=True, slots=True)
class Reply:
    """
    The answer to a command.

    `revision` is the registry's after it, `etag` that of the backend or upstream that it was
    about, where it was about one. `backend` is that backend as it then was. `stale` names
    backends of a file that were skipped because the view has moved on without this instance
    (`stale-file`); `differs` those where a file without memory differs from the view, which was
    left alone. `repeated`: answered before, under the same key.
    `locks` are those that the command was about, as they now are; None where nobody holds one.
    """

    outcome: Outcome
    revision: int
    refusal: Refusal | None = None
    etag: int = 0
    backend: BackendEntry | None = None
    changes: tuple[BackendChange, ...] = ()
    stale: tuple[str, ...] = ()
    differs: tuple[str, ...] = ()
    repeated: bool = False
    locks: Mapping[str, Lock | None] = field(default_factory=dict)


def command_to_plain(command: Command) -> Plain:
    """The command as JSON can hold it, tagged with its kind."""
    return {"kind": command.kind, **to_plain(command)}


def command_from_plain(plain: Plain) -> Command:
    """Read a command; KeyError for a kind that this version does not know."""
    values = dict(plain)
    return from_plain(COMMANDS[values.pop("kind")], values)


def level_of(command: Command) -> int:
    """Return the feature level that a member needs to read a command."""
    used = [command.needs_level]
    used += [
        each.metadata[SINCE]
        for each in fields(command)
        if SINCE in each.metadata and getattr(command, each.name) != each.default
    ]
    if isinstance(command, Restore):
        used.append(command.content.get("level", 1))
    return max(used)


def digest_of_command(command: Command) -> str:
    """
    Name what the client asked for.

    Left out is what a retry may rightly have otherwise: the time, the member asked, that
    member's `active_min`, who names an upstream by then, and who is there to vote.
    """
    plain = command_to_plain(command)
    plain["by"] = {**plain.get("by", {}), "member": ""}
    return digest({name: value for name, value in plain.items() if name not in _MAY_DIFFER})


_MAY_DIFFER = frozenset({"at", "active_min", "idempotency_key", "named_by", "voters"})
