"""
Bootstrap or join a cluster whose log is in an external store.

The store, rather than the peers, supplies the cluster ID and the membership. The first instance to
find the store empty seeds it with its own registry. An instance that lost its data_dir rejoins with
a new member ID, and takes over its old name once the old member no longer responds. As with the
embedded log, traffic is routed by the last good registry until the instance has joined.
"""

import asyncio
import logging
from typing import Protocol

from lb.cluster.conversion.replay import LastGood
from lb.cluster.conversion.store import convert_store, has_earlier_format, read_old_registry
from lb.cluster.log.replica import Replica, ReplicaCallbacks
from lb.cluster.membership.bootstrap import Bootstrap, BootstrapHost
from lb.cluster.membership.member_identity import MemberIdentity, MemberStage, new_cluster_id, new_member_id
from lb.cluster.stores.factory import create_journal
from lb.cluster.stores.journal import Journal, StoredSnapshot, StoreError
from lb.cluster.stores.journal_replay import JournalState, registry_to_seed_store
from lb.cluster.stores.journal_replica import JournalReplica
from lb.cluster.stores.journal_snapshots import read_snapshot
from lb.raft.membership import MemberChange
from lb.registry.members import encode_member_context, find_member
from lb.registry.revision_bump import REVISION_BUMP
from lb.registry.state import Registry
from lb.registry.values import FEATURE_LEVEL, Actor, Member
from lb.support.tasks import finish_despite_cancellation

log = logging.getLogger(__name__)

# An instance with the same name is replaced after this long without a response.
REPLACE_AFTER_S = 10.0
# How long a conversion waits for members that do not respond, which are probably being restarted.
RESTART_WAIT_S = 10.0


class StoreBootstrapHost(BootstrapHost, Protocol):
    """The part of `ClusterMember` that `StoreBootstrap` uses."""

    def activate_replica(self, identity: MemberIdentity, replica: Replica) -> None:
        """Make `replica` the active replica and start its leader tasks."""

    def on_store_diverged(self, reason: str) -> None:
        """Rejoin after the store's history diverged, routing by the current registry meanwhile."""

    def replica_callbacks(self) -> ReplicaCallbacks:
        """Return the callbacks that connect a replica to the member."""


class StoreBootstrap(Bootstrap):
    """The `Bootstrap` that is used when `cluster.store` is set."""

    _cluster: StoreBootstrapHost

    def __init__(self, cluster: StoreBootstrapHost) -> None:
        super().__init__(cluster)
        self._unresponsive_since = 0.0
        self._old_members: dict[str, str] | None = None  # Addresses by name, if the store needs a conversion.
        self._old_version_seen_at = 0.0

    async def _attempt_join_or_bootstrap(self) -> None:
        cluster, config = self._cluster, self._cluster.config()
        assert config is not None, "internal error: a store is in use without [cluster]"
        journal = await asyncio.to_thread(create_journal, config)
        replica: JournalReplica | None = None
        try:
            await journal.open()
            saved = await journal.snapshot()
            if saved is not None and has_earlier_format(saved):
                await self._convert_store(journal, saved)
            replay = await read_snapshot(journal) or await self._seed_store(journal)
            identity = await asyncio.to_thread(self._load_or_create_identity, replay.registry)
            replica = JournalReplica(
                journal, replay, identity.member, cluster.replica_callbacks(), cluster.on_store_diverged
            )
            await replica.open()
            replica.start()
            await replica.catch_up()
            self._require_store_not_behind_local(replica)
            await self._require_store_not_behind_peers(replica)
            await self._add_self_as_member(replica, identity)
            self._require_not_superseded()
            await asyncio.to_thread(cluster.files.switch_to_store, identity)
            self._require_not_superseded()
        except BaseException:
            # A shutdown or reload may cancel this task now, which must not leave the store connected.
            await finish_despite_cancellation(journal.close() if replica is None else replica.close())
            raise
        cluster.activate_replica(identity, replica)

    async def _convert_store(self, journal: Journal, saved: StoredSnapshot) -> None:
        """Convert a store of an earlier format, or raise StoreError while it is too early for that."""
        active = self._cluster.active
        own = LastGood(active.stored, active.position) if active.stored else None
        if self._old_members is None:
            await self._read_old_members(journal, saved, own)
            self._old_version_seen_at = asyncio.get_running_loop().time()
        await self._require_turn_to_convert()
        await self._read_old_members(journal, saved, own)  # Members may have joined meanwhile.
        await self._require_turn_to_convert()
        if not await convert_store(journal, saved, own, self._cluster.wall()):
            raise StoreError("the external store changed during its conversion", "this instance tries again")
        log.warning(
            "converted the registry in the external store to the current format; to go back to the old "
            "version, see docs/guides/upgrading.md#go-back-to-the-older-release"
        )

    async def _read_old_members(self, journal: Journal, saved: StoredSnapshot, own: LastGood | None) -> None:
        """Convert the registry in memory, which also finds any problem before the store is changed."""
        registry = await read_old_registry(journal, saved, own)
        if own is not None and own.registry.id == registry.id and own.registry.revision > registry.revision:
            raise _store_rollback_error(registry, f"this instance has seen revision {own.registry.revision}")
        others = (each for each in registry.members.values() if each.name != self._cluster.name)
        self._old_members = {each.name: each.address for each in others}

    async def _require_turn_to_convert(self) -> None:
        """
        Raise StoreError while an old member still uses the store, or another member should convert it.

        The member with the newest last good registry has the fewest entries to apply under today's rules.
        """
        members, own = self._old_members or {}, self._cluster.registry
        replies = await asyncio.gather(*map(self.query_instance, members.values()))
        now = asyncio.get_running_loop().time()
        if old := sorted(name for name, address in members.items() if address in self._other_versions):
            self._old_version_seen_at = now
            raise StoreError(
                f"the external store has an earlier format, and is still used by {', '.join(old)}",
                "restart those members with this version, and the registry is then converted",
            )
        versions = [reply.last_good for reply in replies if reply is not None]
        is_behind = any(each.cluster == own.id and each.revision > own.revision for each in versions)
        wait_s = 3 * RESTART_WAIT_S if is_behind else RESTART_WAIT_S if None in replies else 0.0
        if now < self._old_version_seen_at + wait_s:
            raise StoreError(
                "the external store has an earlier format, and another member may have newer data",
                f"unless that member converts the registry, this instance does so within {wait_s:.0f} s",
            )

    async def _seed_store(self, journal: Journal) -> JournalState:
        """Seed an empty store, unless another instance does so first, and load its snapshot."""
        stored = await asyncio.to_thread(self._newest_local_registry)
        registry = Registry(id=new_cluster_id(), feature_level=FEATURE_LEVEL)
        if stored is not None:
            registry = registry_to_seed_store(stored, self._cluster.wall())
        await journal.save(JournalState(registry).snapshot().encode(), 0, 0)
        replay = await read_snapshot(journal)
        if replay is None:
            raise StoreError(
                "the external store lost data that was just written to it", "check the store's log"
            )
        return replay

    def _newest_local_registry(self) -> Registry | None:
        """
        Return the newer of the last good registry and the one in a single-member log.

        Raises:
            StoreError: The embedded log has other members, so it must be migrated instead.
        """
        cluster = self._cluster
        stored = cluster.active.stored
        salvaged = cluster.files.salvage_registry() if cluster.files.has_log else None
        others = {each.name for each in (salvaged.members if salvaged else {}).values()} - {cluster.name}
        if converted := cluster.files.read_converted_log():
            others = set(converted.addresses)
        if others:
            names = ", ".join(sorted(others))
            raise StoreError(
                f"the external store is empty, but this instance is in a cluster with {names}",
                "first run `lb cluster migrate --to URL` on a running instance of that cluster",
            )
        if salvaged is not None and (stored is None or stored.revision < salvaged.revision):
            return salvaged
        return stored

    def _load_or_create_identity(self, registry: Registry) -> MemberIdentity:
        """
        Return this instance's identity in the store's cluster, creating one if needed.

        Raises:
            StoreError: The instance belongs to another cluster, or was removed from this one.
        """
        files = self._cluster.files
        identity = files.read()
        if identity is not None and identity.stage is MemberStage.MEMBER:
            if identity.cluster != registry.id:
                raise StoreError(
                    f"the external store holds cluster {registry.id}, but this instance belongs to "
                    f"cluster {identity.cluster}",
                    "check cluster.store; if it is correct, stop this instance, remove "
                    "member.json and raft/ from its data_dir, and start it again",
                )
            if identity.member in registry.removed_members:
                self._cluster.on_removed()
                raise StoreError("this instance was removed from the cluster")
            return identity
        return MemberIdentity(registry.id, new_member_id(), MemberStage.MEMBER)

    def _require_store_not_behind_local(self, replica: JournalReplica) -> None:
        """
        Raise StoreError if the store's history is behind the last good registry or has diverged.

        A store that lacks entries read earlier is accepted if its revision is at least
        `REVISION_BUMP` higher, because the revision was then bumped (see
        `lb.registry.revision_bump`).
        """
        active, registry = self._cluster.active, replica.registry
        if active.stored is None or active.stored.id != registry.id:
            return
        above = registry.revision - active.stored.revision
        if above < 0 or (above < REVISION_BUMP and not replica.has_applied(active.position)):
            raise _store_rollback_error(registry, f"this instance has seen revision {active.stored.revision}")

    async def _require_store_not_behind_peers(self, replica: JournalReplica) -> None:
        """
        Raise StoreError if another member has seen a newer revision than the store holds.

        The local check is not enough, because this instance may have been down during those writes.
        """
        members = replica.registry.members.values()
        addresses = {each.address for each in members if each.name != self._cluster.name}
        replies = await asyncio.gather(*map(self.query_instance, addresses))
        names = {each.name for each in members}
        known = [reply.last_good for reply in replies if reply is not None and reply.name in names]
        newest = max((each.revision for each in known if each.cluster == replica.registry.id), default=0)
        if newest > replica.registry.revision:
            await replica.read_barrier()  # The revision may have been written since the last read.
            if newest > replica.registry.revision:
                raise _store_rollback_error(replica.registry, f"other members have seen revision {newest}")

    async def _add_self_as_member(self, replica: JournalReplica, identity: MemberIdentity) -> None:
        """Add this instance as a member, replacing an unresponsive member with the same name."""
        cluster, registry = self._cluster, replica.registry
        previous = find_member(registry, cluster.name)
        if previous is not None and previous.id == identity.member:
            return
        by = Actor(member=cluster.name, source="cluster")
        context = encode_member_context(cluster.name, cluster.address, by, cluster.wall())
        if previous is not None:
            await self._refuse_if_name_in_use(previous)
            await replica.change_membership(MemberChange.REMOVE, previous.id, context)
        await replica.change_membership(MemberChange.ADD, identity.member, context)

    async def _refuse_if_name_in_use(self, previous: Member) -> None:
        now = asyncio.get_running_loop().time()
        if previous.address == self._cluster.address:
            return  # No other instance can be listening on this address.
        reply = await self.query_instance(previous.address)
        if reply is not None and reply.name == previous.name:
            self._unresponsive_since = 0.0
            raise StoreError(
                f"the name {previous.name} is already used by the instance at {previous.address}",
                "set a different instance.name on this instance",
            )
        self._unresponsive_since = self._unresponsive_since or now
        if now < self._unresponsive_since + REPLACE_AFTER_S:
            raise StoreError(
                f"the name {previous.name} is already used by the instance at {previous.address}, "
                "which is not responding",
                f"if that instance stays down, this instance replaces it after {REPLACE_AFTER_S:.0f} s",
            )


def _store_rollback_error(registry: Registry, known: str) -> StoreError:
    return StoreError(
        f"the registry in the store went back to revision {registry.revision}, but {known}: "
        "the store was restored from a backup or has lost writes",
        "to keep an instance's data, set cluster.store to a new path in the store and run `lb "
        "reload`, starting with that instance; to keep the store's data, stop one instance, "
        "remove last-good.json from its data_dir, start it, and run `lb cluster bump-revision` on "
        "it (the other instances follow automatically)",
    )
