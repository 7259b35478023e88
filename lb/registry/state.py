"""The registry itself: all that members agree on, its plain form, and a name for the whole."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import field
from typing import Annotated, Any

from lb.frozen import dataclass, replace
from lb.model import ElectionRule
from lb.registry.answers import Answers
from lb.registry.plain import Plain, from_plain, to_plain
from lb.registry.values import (
    LEVEL,
    Block,
    Lock,
    Member,
    Purge,
    Rollout,
    Split,
    Stage,
    UpstreamEntry,
    digest_of_pieces,
    encode,
)

PIECE_LEVELS = 4  # As deep as to one backend of an upstream.


@dataclass(frozen=True, slots=True)
class Registry:
    """
    The replicated state. `lb.registry.apply` makes the next one; nothing changes in place.

    `revision` grows by one with each command that changed an upstream or a backend, or who holds
    a lock, and with each change of members. The file's view, the remembered answers, leases that
    begin anew and who waits for a lock move without it.

    `granted` counts the leases that were ever granted, and so numbers them.
    `rollouts` are the newest, in the order of their offers; of those at most one is being voted
    on and at most one in force.
    `removed` holds ids of members that left, the newest last, at most `REMOVED_MAX`. `level` is
    the feature level: what a member must know to be one.
    """

    id: str
    revision: int = 0
    upstreams: Mapping[str, UpstreamEntry] = field(default_factory=dict)
    answers: Answers = field(default_factory=Answers)
    members: Annotated[Mapping[int, Member], "id"] = field(default_factory=dict)
    removed: tuple[int, ...] = ()
    level: int = 1
    granted: int = 0
    locks: Mapping[str, Lock] = field(default_factory=dict)
    rollouts: tuple[Rollout, ...] = ()
    splits: Mapping[str, Split] = field(default_factory=dict)  # By route.
    blocks: Mapping[str, Block] = field(default_factory=dict)  # By client; some may be over.
    purges: tuple[Purge, ...] = ()  # Of each scope the last, the newest last.
    election: ElectionRule = "raft"  # Settled when the group is founded.
    moved: str = ""  # Where it is written to instead; see `moving`.

    def rollout(self, id_: int) -> Rollout | None:
        """Return a rollout by its id; None if there is none, or it is forgotten."""
        return next((each for each in self.rollouts if each.id == id_), None)

    @property
    def voting(self) -> Rollout | None:
        """The rollout that is being voted on."""
        return next((each for each in self.rollouts if each.stage is Stage.VOTING), None)

    @property
    def in_force(self) -> Rollout | None:
        """The rollout that all instances go by; None: each goes by its own file."""
        return next((each for each in self.rollouts if each.is_active), None)


def registry_from_plain(plain: Plain) -> Registry:
    """Read what `to_plain` wrote of one; ValueError if it needs a newer version."""
    if (level := plain.get("level", 1)) > LEVEL:
        raise ValueError(
            f"the registry has feature level {level}, but this version supports up to {LEVEL}"
        )
    return from_plain(Registry, plain)


def state_hash(registry: Registry) -> str:
    """
    A name for the whole state: members that applied the same commands have the same one.

    It is the digest of the plain form, taken piece by piece: made as one, that would hold up
    the other threads of a process for as long as it takes.
    """
    plain = to_plain(replace(registry, answers=Answers()))
    if registry.answers:
        plain["answers"] = registry.answers
    return digest_of_pieces(_pieces(plain, PIECE_LEVELS))


def _pieces(plain: Any, levels: int) -> Iterator[str]:
    """Yield the text that `digest` takes: what lies deeper than so many levels in one piece."""
    if isinstance(plain, Answers):
        yield from plain.pieces()
        return
    if not levels or not isinstance(plain, dict) or not plain:
        yield encode(plain)
        return
    before = "{"
    for key in sorted(plain):
        yield f"{before}{encode(key)}:"
        yield from _pieces(plain[key], levels - 1)
        before = ","
    yield "}"
