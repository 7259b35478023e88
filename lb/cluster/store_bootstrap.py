"""
Bootstrap or join a cluster whose log is in an external store.

The store, rather than the peers, supplies the cluster ID and the membership. The first instance to
find the store empty seeds it with its own registry. An instance that lost its data_dir rejoins with
a new member ID, and takes over its old name once the old member no longer responds. As with the
embedded log, traffic is routed by the last good registry until the instance has joined.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from lb.cluster.bootstrap import Formation
from lb.cluster.journal_replica import JournalReplica
from lb.cluster.member_identity import MemberIdentity, MemberStage, new_group, new_member
from lb.cluster.replay import Replay
from lb.cluster.stores.factory import journal_of
from lb.cluster.stores.journal import Journal, StoreError
from lb.raft.membership import MemberChange
from lb.registry import LEVEL, By, Member, Registry, beyond, encode_member, member_named
from lb.registry.revision_bump import LEAP

if TYPE_CHECKING:
    from lb.cluster.member import Group

# An instance with the same name is replaced after this long without a response.
SILENT_SECONDS = 10.0


class Attachment(Formation):
    """The `Formation` that is used when `cluster.store` is set."""

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self._silent_since = 0.0

    async def _look_around(self) -> None:
        group, config = self._group, self._group.config()
        assert config is not None, "internal error: a store is in use without [cluster]"
        journal = await asyncio.to_thread(journal_of, config)
        replica: JournalReplica | None = None
        try:
            await journal.open()
            replay = await read_snapshot(journal) or await self._found_in(journal)
            identity = await asyncio.to_thread(self._own_identity, replay.registry)
            replica = JournalReplica(
                journal, replay, identity.member, group.outside(), group.strayed
            )
            await replica.open()
            replica.start()
            await replica.confirm()
            self._require_newer(replica)
            await self._require_newest(replica)
            await self._join_by(replica, identity)
            self._require_wanted()
            await asyncio.to_thread(group.files.settle, identity)
            self._require_wanted()
        except BaseException:
            await (journal.close() if replica is None else replica.close())
            raise
        group.enter(identity, replica)

    async def _found_in(self, journal: Journal) -> Replay:
        """Seed an empty store, unless another instance does so first, and load its snapshot."""
        kept = await asyncio.to_thread(self._known)
        registry = Registry(id=new_group(), level=LEVEL)
        if kept is not None:
            registry = for_store(kept, self._group.wall())
        await journal.save(Replay(registry).frozen().encode(), 0, 0)
        replay = await read_snapshot(journal)
        if replay is None:
            raise StoreError(
                "the external store lost data that was just written to it", "check the store's log"
            )
        return replay

    def _known(self) -> Registry | None:
        """
        Return the newer of the last good registry and the one in a single-member log.

        Raises:
            StoreError: The embedded log has other members, so it must be migrated instead.
        """
        group = self._group
        kept = group.routed.kept
        read = group.files.salvage() if group.files.has_log else None
        others = {each.name for each in (read.members if read else {}).values()} - {group.name}
        if others:
            names = ", ".join(sorted(others))
            raise StoreError(
                f"the external store is empty, but this instance is in a cluster with {names}",
                "first run `lb store migrate --to URL` on a running instance of that cluster",
            )
        if read is not None and (kept is None or kept.revision < read.revision):
            return read
        return kept

    def _own_identity(self, registry: Registry) -> MemberIdentity:
        """
        Return this instance's identity in the store's cluster, creating one if needed.

        Raises:
            StoreError: The instance belongs to another cluster, or was removed from this one.
        """
        files = self._group.files
        identity = files.read()
        if identity is not None and identity.standing is MemberStage.MEMBER:
            if identity.group != registry.id:
                raise StoreError(
                    f"the external store holds cluster {registry.id}, but this instance "
                    "belongs to cluster "
                    f"{identity.group}",
                    "check cluster.store; if it is correct, stop this instance, remove "
                    "member.json and raft/ from its data_dir, and start it again",
                )
            if identity.member in registry.removed:
                self._group.note_removed()
                raise StoreError("this instance was removed from the cluster")
            return identity
        return MemberIdentity(registry.id, new_member(), MemberStage.MEMBER)

    def _require_newer(self, replica: JournalReplica) -> None:
        """
        Raise StoreError if the store's history is behind the last good registry or has diverged.

        A store that lacks entries read earlier is accepted if its revision is at least `LEAP`
        higher, because the revision was then bumped (see `lb.registry.revision_bump`).
        """
        routed, registry = self._group.routed, replica.registry
        if routed.kept is None or routed.kept.id != registry.id:
            return
        above = registry.revision - routed.kept.revision
        if above < 0 or (above < LEAP and not replica.has_read(routed.place)):
            raise _gone_back(registry, f"this instance has seen revision {routed.kept.revision}")

    async def _require_newest(self, replica: JournalReplica) -> None:
        """
        Raise StoreError if another member has seen a newer revision than the store holds.

        The local check is not enough, because this instance may have been down during those writes.
        """
        members = replica.registry.members.values()
        asked = {each.address for each in members if each.name != self._group.name}
        answers = await asyncio.gather(*map(self.ask, asked))
        known = [answer.knows for answer in answers if answer is not None]
        newest = max((at for id_, at in known if id_ == replica.registry.id), default=0)
        if newest > replica.registry.revision:
            await replica.confirm()  # The revision may have been written since the last read.
            if newest > replica.registry.revision:
                raise _gone_back(replica.registry, f"other members have seen revision {newest}")

    async def _join_by(self, replica: JournalReplica, identity: MemberIdentity) -> None:
        """Add this instance as a member, replacing an unresponsive member with the same name."""
        group, registry = self._group, replica.registry
        before = member_named(registry, group.name)
        if before is not None and before.id == identity.member:
            return
        by = By(member=group.name, source="group")
        context = encode_member(group.name, group.address, by, group.wall())
        if before is not None:
            await self._require_silent(before)
            await replica.change(MemberChange.REMOVE, before.id, context)
        await replica.change(MemberChange.ADD_LEARNER, identity.member, context)

    async def _require_silent(self, before: Member) -> None:
        now = asyncio.get_running_loop().time()
        if before.address == self._group.address:
            return  # No other instance can be listening on this address.
        answer = await self.ask(before.address)
        if answer is not None and answer.name == before.name:
            self._silent_since = 0.0
            raise StoreError(
                f"the name {before.name} is already used by the instance at {before.address}",
                "set a different node.name on this instance",
            )
        self._silent_since = self._silent_since or now
        if now < self._silent_since + SILENT_SECONDS:
            raise StoreError(
                f"the name {before.name} is already used by the instance at {before.address}, "
                "which is not responding",
                "if that instance stays down, this instance replaces it after "
                f"{SILENT_SECONDS:.0f} s",
            )


def _gone_back(registry: Registry, known: str) -> StoreError:
    return StoreError(
        f"the cluster state in the store went back to revision {registry.revision}, but "
        f"{known}: the store was "
        "restored from a backup or has lost writes",
        "to keep an instance's data, set cluster.store to a new path in the store and run `lb "
        "reload`, starting with that instance; to keep the store's data, stop one instance, "
        "remove last-good.json from its data_dir, start it, and run `lb cluster bump-revision` on "
        "it (the other instances follow automatically)",
    )


async def read_snapshot(journal: Journal) -> Replay | None:
    """Load and decode the store's snapshot. Return None if the store has none."""
    saved = await journal.snapshot()
    if saved is None:
        return None
    return await asyncio.to_thread(Replay.decode, saved.position, saved.data)


def for_store(registry: Registry, at: float) -> Registry:
    """Prepare a registry to seed a store, bumping its revision so that none is reused."""
    return replace(registry, revision=beyond(registry, at), members={}, removed=(), moved="")
