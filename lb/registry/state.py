"""The `Registry` class, which holds all replicated state, with its JSON form and state hash."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import field
from typing import Annotated, Any

from lb.model import ElectionRule
from lb.registry.idempotency import Answers
from lb.registry.serialize import Plain, from_plain, to_plain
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
from lb.support.fast_dataclass import dataclass, replace

PIECE_LEVELS = 4  # Nesting depth at which one chunk is a single backend of an upstream.


@dataclass(frozen=True, slots=True)
class Registry:
    """
    The immutable replicated state. `lb.registry.apply` returns the next version.

    Attributes:
        revision: Increases by one for each change to an upstream, a backend, a lock holder or the
            membership. Changes to the last-applied config, idempotency results, lease renewals and
            lock queues do not increase it.
        removed: The IDs of the last `REMOVED_MAX` removed members, newest last.
        level: The feature level that every member must support.
        granted: The number of leases ever granted, used as the lease generation counter.
        rollouts: Recent rollouts in offer order. At most one is voting and at most one is active.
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
    # By client; may include expired ones.
    blocks: Mapping[str, Block] = field(default_factory=dict)
    purges: tuple[Purge, ...] = ()  # The latest purge of each scope, newest last.
    election: ElectionRule = "raft"  # Initially set when the cluster is bootstrapped.
    moved: str = ""  # The store that the registry has moved to; see `moving`.

    def rollout(self, id_: int) -> Rollout | None:
        """Return the rollout with this ID, or None if it is unknown or no longer retained."""
        return next((each for each in self.rollouts if each.id == id_), None)

    @property
    def voting(self) -> Rollout | None:
        """The rollout that is being voted on, if any."""
        return next((each for each in self.rollouts if each.stage is Stage.VOTING), None)

    @property
    def in_force(self) -> Rollout | None:
        """The active rollout, or None if each instance uses its own config file."""
        return next((each for each in self.rollouts if each.is_active), None)


def registry_from_plain(plain: Plain) -> Registry:
    """Build a registry from its JSON form. Raise ValueError if it needs a newer version."""
    if (level := plain.get("level", 1)) > LEVEL:
        raise ValueError(
            f"the cluster state has feature level {level}, but this version supports up to {LEVEL}"
        )
    return from_plain(Registry, plain)


def state_hash(registry: Registry) -> str:
    """
    Return a hash of the state, equal on all members that applied the same commands.

    Messages that the state machine generates are excluded: the detail and hint of a recorded
    refusal, and the reason why a rollout ended. Their wording depends on the version that applied
    the command, so a member that loaded an older snapshot would otherwise appear to diverge from
    one that replayed the log. The refusal code and the rollout stage are hashed, as is text that
    comes from a command, such as a note or a vote. Exclude any new generated message too, and never
    base a decision in `apply` on one.

    The JSON form is hashed in chunks, because serialising it in one call would block the process's
    other threads for the duration.
    """
    rollouts = tuple(replace(each, why="") for each in registry.rollouts)
    plain = to_plain(replace(registry, answers=Answers(), rollouts=rollouts))
    if registry.answers:
        plain["answers"] = registry.answers
    return digest_of_pieces(_pieces(plain, PIECE_LEVELS))


def _pieces(plain: Any, levels: int) -> Iterator[str]:
    """Yield the JSON that `digest` hashes, split into chunks down to a depth of `levels`."""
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
