"""What the registry holds: immutable values. `plain` has their JSON forms.

Every value is deterministic to build, to compare and to write down, since the same commands
must give the same bytes on every member. Mappings keep the order in which things were added.

Not here: health, which each instance finds out for itself and never shares.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from dataclasses import field
from enum import StrEnum
from typing import Annotated, Any

from lb.frozen import dataclass
from lb.model import State
from lb.registry.plain import to_plain

UPSTREAMS_MAX = 10_000
BACKENDS_MAX = 10_000  # Of one upstream.
PAST_VIEWS_MAX = 100
REMOVED_MAX = 1_000  # Ids of members that left; whoever still uses one is told so.
ROLLOUTS_MAX = 30  # Remembered, the newest; of most of them only how they ended.
# The newest feature level that this version knows. Whoever adds what an older version would stop
# at makes it one more, says here what came with it, and asks for it: see `Command.needs_level`.
# 2: purges of kept answers.
LEVEL = 2
DIGEST_LENGTH = 32  # Hexadecimal digits kept of a SHA-256.


class Source(StrEnum):
    """Who brought a backend in. The file removes only what is still its own."""

    FILE = "file"
    API = "api"


@dataclass(frozen=True, slots=True)
class By:
    """Whose write it was: the token's name, the member asked, by which way, and why."""

    token: str = ""
    member: str = ""
    source: str = "api"
    note: str = ""


@dataclass(frozen=True, slots=True)
class Changed:
    """The write that left a backend as it is. `at` is the proposer's wall time, in seconds."""

    by: By
    revision: int
    at: float


@dataclass(frozen=True, slots=True)
class BackendEntry:
    """
    One backend of one upstream, as the group has agreed on it.

    With a `ttl` it is leased: it ends when nobody renews it for so many seconds. `lease` is the
    number of the lease, never given twice; who ends a lease names it, and so ends no newer one.
    A `suspect` should have ended, but too many at once would have; see `lb.registry.expiry`.

    What somebody said for a while only ends at `until`, a wall time: then the fields in `back`
    are again what they were.

    `networks`: where its endpoints may be, if a register token brought it; see `ipc.reach`.
    """

    address: str
    changed: Changed
    name: str | None = None
    weight: int = 1
    state: State = State.ACTIVE
    backup: bool = False
    source: Source = Source.API
    labels: Mapping[str, str] = field(default_factory=dict)
    ttl: float | None = None
    suspect: bool = False
    lease: int = 0
    until: float | None = None
    back: Mapping[str, Any] = field(default_factory=dict)
    networks: tuple[str, ...] | None = None

    @property
    def key(self) -> str:
        """The backend's identity, in URLs, metrics and hashing."""
        return self.name or self.address

    @property
    def revision(self) -> int:
        """The revision of the last write that changed this backend."""
        return self.changed.revision

    @property
    def takes_traffic(self) -> bool:
        """Active, as `would-empty` and `active_min` count: new requests may go there."""
        return self.state is State.ACTIVE and self.weight > 0


@dataclass(frozen=True, slots=True)
class Said:
    """What a file says of one backend: never its state, which is a person's intent of the day."""

    address: str
    name: str | None = None
    weight: int = 1
    backup: bool = False

    @property
    def key(self) -> str:
        """As the backend's key in the registry."""
        return self.name or self.address


SaidList = tuple[Said, ...]


def said_by_key(said: Iterable[Said]) -> dict[str, Said]:
    """Index what a file says; of two that share a key the last counts."""
    return {backend.key: backend for backend in said}


def digest_of(said: Mapping[str, Said]) -> str:
    """Name a list by its contents; the order in the file is of no importance."""
    return digest([to_plain(said[key]) for key in sorted(said)])


@dataclass(frozen=True, slots=True)
class View:
    """
    The file's view of one upstream: what a file last said, whichever instance applied it.

    `changed` is the write that last moved it, by which an instance that crashed knows its own.
    `version` is the highest top-level `serial` of the files that moved it, 0 if none had one.
    `past` holds digests of what the view has been, the newest last, at most `PAST_VIEWS_MAX`;
    `merged` as many of lists that were not taken whole, but in part.
    """

    said: Annotated[Mapping[str, Said], "key"]
    changed: Changed
    version: int = 0
    past: tuple[str, ...] = ()
    merged: tuple[str, ...] = ()

    def moved(self, said: Mapping[str, Said], changed: Changed, version: int) -> View:
        """The view after it has been told something new."""
        past = (*self.past, digest_of(self.said))[-PAST_VIEWS_MAX:]
        return View(said, changed, max(self.version, version), past, self.merged)


@dataclass(frozen=True, slots=True)
class Expired:
    """How many leases of `ttl` seconds ended at a time: the guard counts them for one TTL."""

    at: float
    ttl: float
    count: int


@dataclass(frozen=True, slots=True)
class UpstreamEntry:
    """
    One upstream's backends by key, and the file's view of them: None until a file spoke.

    `expired` is what the guard of leases remembers, the newest last.
    """

    revision: int
    backends: Annotated[Mapping[str, BackendEntry], "key"] = field(default_factory=dict)
    view: View | None = None
    expired: tuple[Expired, ...] = ()


@dataclass(frozen=True, slots=True)
class Asker:
    """
    Who asked for a lock: `owner` is what it calls itself, `request` its idempotency key.

    It waits for at most `wait` seconds.
    """

    owner: str
    ttl: float
    request: str
    by: By
    wait: float = 0.0


@dataclass(frozen=True, slots=True)
class Lock:
    """
    A lock that is held, since `at`, and who waits for it, the first one first.

    `token` is the revision at which it was taken: a later holder has a larger one.
    """

    holder: Asker
    token: int
    at: float
    waiting: tuple[Asker, ...] = ()


@dataclass(frozen=True, slots=True)
class Split:
    """How a route's requests are shared out, instead of what the file says: shares of 1."""

    shares: tuple[tuple[str, float], ...]
    changed: Changed


@dataclass(frozen=True, slots=True)
class Block:
    """A client's requests are refused `until` then, by the clock on the wall."""

    until: float
    changed: Changed


@dataclass(frozen=True, slots=True)
class Purge:
    """
    Kept answers are void that were asked for before it, and fit all that is said here.

    Empty is not said. `path` is a prefix of whole segments, or `=` and one path.
    """

    revision: int
    at: float
    tag: str = ""
    host: str = ""
    path: str = ""
    route: str = ""

    @property
    def scope(self) -> tuple[str, str, str, str]:
        """What it is about, whenever it was."""
        return self.tag, self.host, self.path, self.route


@dataclass(frozen=True, slots=True)
class Member:
    """One instance of the group. `id` is never given twice; a learner is no `voter` yet."""

    id: int
    name: str
    address: str
    voter: bool
    changed: Changed


@dataclass(frozen=True, slots=True)
class Membership:
    """
    What a config says of membership.

    `upstreams` holds each upstream's list of backends, None where the config says nothing of
    them; `active_min` the share of each upstream that has one.
    """

    upstreams: Mapping[str, SaidList | None]
    version: int = 0
    active_min: Mapping[str, float] = field(default_factory=dict)

    def digest(self) -> str:
        """Name the lists by their contents."""
        return digest(
            {
                name: None if said is None else digest_of(said_by_key(said))
                for name, said in self.upstreams.items()
            }
        )


class Stage(StrEnum):
    """How far a rollout has come."""

    VOTING = "voting"
    UNCONFIRMED = "unconfirmed"  # In force, and taken back unless somebody confirms it.
    IN_FORCE = "in-force"
    ABORTED = "aborted"  # Never in force.
    REVERTED = "reverted"
    REPLACED = "replaced"  # By the next one.
    RELEASED = "released"  # Each instance goes by its own file again.


ACTIVE_STAGES = (Stage.UNCONFIRMED, Stage.IN_FORCE)


@dataclass(frozen=True, slots=True)
class Vote:
    """One instance's: `no` is the reason, empty for a yes; `digest` names the backends it read."""

    no: str = ""
    digest: str = ""


@dataclass(frozen=True, slots=True)
class Undo:
    """
    What a rollout took the place of in one upstream: the view, and backends as they were.

    `said` is None where no file had spoken of it before.
    """

    said: SaidList | None
    entries: tuple[BackendEntry, ...] = ()


@dataclass(frozen=True, slots=True)
class Rollout:
    """
    One config offered to all instances. `id` is the revision of the offer, `offered` its stamp.

    `votes` has every instance that must agree, None until it has voted. `over` is the rollout
    that this one replaced, 0 for the instances' own files. `since` is the write that brought it
    in force, `ended` the one that ended it, and `why` the reason. `config`, `says` and `undo` are
    kept only while somebody may need them.
    """

    id: int
    offered: Changed
    stage: Stage
    name: str
    config: str
    votes: Mapping[str, Vote | None]
    confirm_within: float = 0.0
    force: bool = False
    over: int = 0
    since: Changed | None = None
    ended: Changed | None = None
    why: str = ""
    says: Membership | None = None
    undo: Mapping[str, Undo] = field(default_factory=dict)

    @property
    def is_active(self) -> bool:
        """Whether instances go by it."""
        return self.stage in ACTIVE_STAGES

    @property
    def awaited(self) -> list[str]:
        """Who has not voted."""
        return [name for name, vote in self.votes.items() if vote is None]


def digest(plain: Any) -> str:
    """Name a plain value by its contents. Not orjson: its bytes may differ between versions."""
    return digest_of_pieces([encode(plain)])


encode = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


def digest_of_pieces(pieces: Iterable[str]) -> str:
    """Return what `digest` does of the value whose text this is."""
    hashed = hashlib.sha256()
    for piece in pieces:
        hashed.update(piece.encode())
    return hashed.hexdigest()[:DIGEST_LENGTH]
