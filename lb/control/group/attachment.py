"""
How an instance gets its place where an existing store keeps the group's commands.

Nobody is asked: the store says which group it is, and who the members are. The first instance
that finds it empty puts there what it has. An instance that lost its data_dir comes back under
another id, and takes its name over once its former self is not to be heard. As with a log of our
own, traffic goes on by the last good registry until there is a place.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING

from lb.control.group.formation import Formation
from lb.control.group.journal_replica import JournalReplica
from lb.control.group.member_identity import MemberIdentity, MemberStage, new_group, new_member
from lb.control.group.replay import Replay
from lb.control.stores.journal import Journal, StoreError
from lb.control.stores.opening import journal_of
from lb.raft.members import MemberChange
from lb.registry import LEVEL, By, Member, Registry, beyond, encode_member, member_named
from lb.registry.renumbering import LEAP

if TYPE_CHECKING:
    from lb.control.group.group import Group

SILENT_SECONDS = 10.0  # An instance of our name that does not answer for so long is gone.


class Attachment(Formation):
    """A `Formation` by way of `cluster.store`."""

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self._silent_since = 0.0

    async def _look_around(self) -> None:
        group, config = self._group, self._group.config()
        assert config is not None, "a store requires a [cluster] table"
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
        """Be the first, with all that this instance knows; or hear from whoever was."""
        kept = await asyncio.to_thread(self._known)
        registry = Registry(id=new_group(), level=LEVEL)
        if kept is not None:
            registry = for_store(kept, self._group.wall())
        await journal.save(Replay(registry).frozen().encode(), 0, 0)
        replay = await read_snapshot(journal)
        if replay is None:
            raise StoreError(
                "the store lost data that was just written to it", "check the store's log"
            )
        return replay

    def _known(self) -> Registry | None:
        """Return what an instance alone has agreed on with itself, or what was kept."""
        group = self._group
        kept = group.routed.kept
        read = group.files.salvage() if group.files.has_log else None
        others = {each.name for each in (read.members if read else {}).values()} - {group.name}
        if others:
            names = ", ".join(sorted(others))
            raise StoreError(
                f"the store is empty, but this instance is in a cluster with {names}",
                "first run `lb store migrate --to URL` on a running instance of that cluster",
            )
        if read is not None and (kept is None or kept.revision < read.revision):
            return read
        return kept

    def _own_identity(self, registry: Registry) -> MemberIdentity:
        """Return who we are in this group; or, if its own is another, say so."""
        files = self._group.files
        identity = files.read()
        if identity is not None and identity.standing is MemberStage.MEMBER:
            if identity.group != registry.id:
                raise StoreError(
                    f"the store holds cluster {registry.id}, but this instance belongs to cluster "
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
        A registry that is older than the one we route by, or another, must not take its place.

        One that lacks what we have read, and is far above it, was renumbered: see there.
        """
        routed, registry = self._group.routed, replica.registry
        if routed.kept is None or routed.kept.id != registry.id:
            return
        above = registry.revision - routed.kept.revision
        if above < 0 or (above < LEAP and not replica.has_read(routed.place)):
            raise _gone_back(registry, f"this instance has seen revision {routed.kept.revision}")

    async def _require_newest(self, replica: JournalReplica) -> None:
        """Nor must one that is older than what others know: we may have been away meanwhile."""
        members = replica.registry.members.values()
        asked = {each.address for each in members if each.name != self._group.name}
        answers = await asyncio.gather(*map(self.ask, asked))
        known = [answer.knows for answer in answers if answer is not None]
        newest = max((at for id_, at in known if id_ == replica.registry.id), default=0)
        if newest > replica.registry.revision:
            await replica.confirm()  # Something may have been written since.
            if newest > replica.registry.revision:
                raise _gone_back(replica.registry, f"other members have seen revision {newest}")

    async def _join_by(self, replica: JournalReplica, identity: MemberIdentity) -> None:
        """Be a member, under a name that nobody else who lives has."""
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
            return  # Nobody but us can be there.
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
        f"the store went back to revision {registry.revision}, but {known}: the store was "
        "restored from a backup or has lost writes",
        "to keep an instance's data, set cluster.store to a new path in the store and run `lb "
        "reload`, starting with that instance; to keep the store's data, stop one instance, "
        "remove last-good.json from its data_dir, start it, and run `lb cluster bump-revision` on "
        "it (the other instances follow automatically)",
    )


async def read_snapshot(journal: Journal) -> Replay | None:
    """Return what a journal's snapshot says; None if there is none."""
    saved = await journal.snapshot()
    if saved is None:
        return None
    return await asyncio.to_thread(Replay.decode, saved.position, saved.data)


def for_store(registry: Registry, at: float) -> Registry:
    """Return it as a store begins with it: no revision that may have been given is given again."""
    return replace(registry, revision=beyond(registry, at), members={}, removed=(), moved="")
