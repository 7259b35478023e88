"""The `Registry` class, which holds all replicated state, with its JSON form and state hash."""

from collections.abc import Iterator, Mapping
from dataclasses import field
from typing import Annotated, Any

from lb.model import ElectionAlgorithm
from lb.registry.client_blocks import BLOCKS, Block
from lb.registry.deploys import DEPLOYS, Deploy
from lb.registry.hosts import HostTable
from lb.registry.idempotency import IdempotencyCache
from lb.registry.maintenance import MAINTENANCE, Maintenance
from lb.registry.place_index import Place, PlaceIndex, index_of
from lb.registry.places import PLACES
from lb.registry.primaries import PRIMARIES, Primary
from lb.registry.purges import PURGES, Purge
from lb.registry.serialize import from_dict, to_dict
from lb.registry.splits import SPLITS, Split
from lb.registry.table import Table
from lb.registry.values import (
    FEATURE_LEVEL,
    AppliedConfig,
    Lock,
    Member,
    Rollout,
    RolloutState,
    UpstreamEntry,
    VoteMove,
    digest_chunks,
    encode,
)
from lb.support.fast_dataclass import dataclass, replace
from lb.support.json_types import JsonDict

TABLES: tuple[Table[Any], ...] = (SPLITS, BLOCKS, MAINTENANCE, DEPLOYS, PURGES, PRIMARIES, PLACES)
RESTORED_TABLES = tuple(table for table in TABLES if not table.is_history)
CHUNK_DEPTH = 4  # Nesting depth at which one chunk is a single backend of an upstream.


@dataclass(frozen=True, slots=True)
class Registry:
    """
    The immutable replicated state. `lb.registry.apply` returns the next version.

    Attributes:
        revision: Increases by one for each change to an upstream, a backend, a lock holder, a
            table or the membership. Changes to serials, idempotency results, lease
            renewals and lock queues do not increase it.
        members: The members, in the order in which they joined.
        vote_move: The move of a vote that has begun but not ended, if any.
        removed_members: The IDs of the last `REMOVED_MAX` removed members, newest last.
        feature_level: The feature level that every member must support.
        lease_generation: The number of leases ever granted, used as the lease generation counter.
        rollouts: Recent rollouts in proposal order. At most one is voting and at most one is active.
        temporary_hosts: The Unix time at which each name that a backend's label added expires, or 0
            while it has backends. See `host_backends`.
    """

    id: str
    revision: int = 0
    upstreams: Mapping[str, UpstreamEntry] = field(default_factory=dict)
    idempotency_results: IdempotencyCache = field(default_factory=IdempotencyCache)
    members: Annotated[Mapping[int, Member], "id"] = field(default_factory=dict)
    vote_move: VoteMove | None = None
    removed_members: tuple[int, ...] = ()
    feature_level: int = 1
    lease_generation: int = 0
    locks: Mapping[str, Lock] = field(default_factory=dict)
    rollouts: tuple[Rollout, ...] = ()
    election: ElectionAlgorithm = "raft"  # Initially set when the cluster is bootstrapped.
    migrated_to: str = ""  # The store that the registry has moved to; see `migration`.
    hosts: HostTable = field(default_factory=HostTable)
    temporary_hosts: Mapping[str, int] = field(default_factory=dict)
    # The rows of each table in `TABLES`.
    splits: Mapping[str, Split] = field(default_factory=dict)  # By route.
    blocks: Mapping[str, Block] = field(default_factory=dict)  # By client; may include expired ones.
    maintenance: Mapping[str, Maintenance] = field(default_factory=dict)  # By site.
    deploys: Mapping[str, Deploy] = field(default_factory=dict)  # By upstream.
    purges: Annotated[Mapping[str, Purge], "key"] = field(default_factory=dict)
    primaries: Mapping[str, Primary] = field(default_factory=dict)  # By upstream.
    places: Mapping[str, Place] = field(default_factory=dict)  # By "machine ADDRESS" or "zone NAME".

    @property
    def out_of_service(self) -> PlaceIndex:
        """The index of `places`."""
        return index_of(self.places)

    def applied_list(self, upstream: str) -> AppliedConfig | None:
        """Return the cluster's list of an upstream, or None if no config has listed its backends."""
        entry = self.upstreams.get(upstream)
        return None if entry is None else entry.last_applied

    def rollout(self, id_: int) -> Rollout | None:
        """Return the rollout with this ID, or None if it is unknown or no longer retained."""
        return next((each for each in self.rollouts if each.id == id_), None)

    @property
    def voting_rollout(self) -> Rollout | None:
        """The rollout that is being voted on, if any."""
        return next((each for each in self.rollouts if each.state is RolloutState.VOTING), None)

    @property
    def active_rollout(self) -> Rollout | None:
        """The active rollout, or None if each instance uses its own config file."""
        return next((each for each in self.rollouts if each.is_active), None)


def registry_from_dict(data: JsonDict) -> Registry:
    """Build a registry from its JSON form. Raise ValueError if it needs a newer version."""
    if (level := data.get("feature_level", 1)) > FEATURE_LEVEL:
        raise ValueError(
            f"the registry has feature level {level}, but this version supports up to {FEATURE_LEVEL}"
        )
    return from_dict(Registry, data)


def state_hash(registry: Registry) -> str:
    """
    Return a hash of the state, equal on all members that applied the same commands.

    Messages that the state machine generates are excluded: the detail and hint of a recorded
    refusal, and the reason why a rollout ended. Their wording depends on the version that applied
    the command, so a member that loaded an older snapshot would otherwise appear to diverge from
    one that replayed the log. The refusal code and the rollout state are hashed, as is text that
    comes from a command, such as a note or a vote. Exclude any new generated message too, and never
    base a decision in `apply` on one.

    The JSON form is hashed in chunks, because serialising it in one call would block the process's
    other threads for the duration.
    """
    rollouts = tuple(replace(each, reason="") for each in registry.rollouts)
    data = to_dict(replace(registry, idempotency_results=IdempotencyCache(), rollouts=rollouts))
    if registry.idempotency_results:
        data["idempotency_results"] = registry.idempotency_results
    return digest_chunks(_json_chunks(data, CHUNK_DEPTH))


def _json_chunks(data: Any, levels: int) -> Iterator[str]:
    """Yield the JSON that `digest` hashes, split into chunks down to a depth of `levels`."""
    if isinstance(data, IdempotencyCache):
        yield from data.json_chunks()
        return
    if not levels or not isinstance(data, dict) or not data:
        yield encode(data)
        return
    separator = "{"
    for key in sorted(data):
        yield f"{separator}{encode(key)}:"
        is_table = levels == CHUNK_DEPTH and key in ("hosts", *(table.name for table in TABLES))
        yield from _json_chunks(data[key], 1 if is_table else levels - 1)  # One chunk per row or shard.
        separator = ","
    yield "}"
