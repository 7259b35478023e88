"""Poll the other members for their status, and act on the problems that it reveals."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from lb.cluster.divergence import DivergenceCheck
from lb.cluster.feature_level import common_level
from lb.cluster.leader_tasks import Wish
from lb.cluster.peer_diagnosis import Sign, look_for, sign_in
from lb.cluster.proposals import (
    PROPOSAL_ERRORS,
    NoQuorum,
    NotStored,
    RefusedError,
    UnknownOutcome,
)
from lb.registry import By, Member, MoveMember, RaiseLevel, Renumber, SetElection

if TYPE_CHECKING:
    from lb.cluster.member import Group

log = logging.getLogger(__name__)

NEWS_EVERY = 2.0  # Seconds between polls.
NEWS_SOON = 0.2  # Seconds between polls just after a member has joined.
# Smallest clock skew reported, in seconds. A response may be up to `NEWS_EVERY` old.
CLOCKS_APART_MIN = 10.0
LEVEL_SECONDS_MAX = 3.0  # How long to wait for upgraded members to report their feature level.
LEVEL_EVERY = 0.1
REMOVED = "removed:"  # Prefix of the rejection message that a removed member receives.
RUNS_ON = (
    "the instance was removed from the cluster but is still running with an outdated backend list; "
    "stop it, and to rejoin, remove raft/ from its data_dir and start it again"
)
ABSENT = (
    "the instance is listed in cluster.members but is not in the cluster; if it was removed and "
    "is still running, its backend list is outdated, so stop it or make it rejoin; if it no longer "
    "exists, remove it from cluster.members"
)


class OtherMembers:
    """The latest status of the other members, which `run` refreshes periodically."""

    def __init__(self, group: Group) -> None:
        self.news: dict[str, dict[str, Any]] = {}  # The latest report, by member name.
        self.divergence = DivergenceCheck()
        self.dispute = ""  # Describes a divergence in which no registry has a majority.
        self.clocks = ""  # Describes any wall-clock skew between members.
        self.apart: dict[str, Sign] = {}  # Members that are running but not working with this one.
        self.stranger = ""  # Describes a configured instance that belongs to another cluster.
        # Configured names that are not members, with advice.
        self.outsiders: Mapping[str, str] = {}
        self.met = asyncio.Event()  # Set when the members may have changed.
        self._group = group
        self._loop = asyncio.get_running_loop()

    async def run(self) -> None:
        """Poll the other members and run all checks, until cancelled."""
        group = self._group
        asked_at = float("-inf")
        while True:
            self.met.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(NEWS_SOON if self._awaits_wishes() else NEWS_EVERY):
                    await self.met.wait()
            if self._loop.time() < asked_at + NEWS_SOON:
                await asyncio.sleep(NEWS_SOON)  # Coalesce joins that happen in quick succession.
            asked_at = self._loop.time()
            await self.ask()
            self.clocks = clocks_apart(self.news, group.wall())
            self._heed_refusals()
            group.dial()
            await self.compare_states()
            await self.heed_memories()
            await self.settle_election()
            await self._tell_address()
            await self.look_at_absent()
            await self._look_for_strangers()

    async def ask(self) -> None:
        """Refresh `news` from all other members."""
        self.news = dict(await self._group.ask_all("standing", {}, NEWS_EVERY))

    def _awaits_wishes(self) -> bool:
        """
        Return whether this is the leader and a learner has not reported its voting preference.
        """
        group = self._group
        if group.replica is None or not group.replica.leads:
            return False
        learners = [each for each in group.routed.registry.members.values() if not each.voter]
        return any("voter" not in self.news.get(each.name, {}) for each in learners)

    async def compare_states(self) -> None:
        """
        Halt this member if its registry differs from the majority's, or its log lost entries.

        The halt is recorded on disk, because a restart would not repair the log or the snapshots.
        """
        group, replica = self._group, self._group.replica
        if replica is not None and group.trouble is None:
            await self.divergence.look(replica.status().applied, replica.registry)
        members = group.routed.registry.members.values()
        ours = self.divergence.log
        said = {
            name: each["hashes"]
            for name, each in self.news.items()
            if "hashes" in each and each.get("log", ours) == ours  # Older versions omit "log".
        }
        voters = {each.name for each in members if each.voter}
        found = self.divergence.compare(group.name, said, voters)
        self.dispute = found.dispute(group.name)
        if replica is None or group.replica is not replica or group.trouble is not None:
            return
        why = replica.went_back
        if found.outvoted:
            names = ", ".join(found.others)
            why = (
                f"this member's cluster state differs from that of most voters ({names}) "
                "at revision "
                f"{found.outvoted}: a disk was restored to an older state, or this is a bug that "
                "you should report"
            )
        if not why:
            return
        hint = (
            "run `lb cluster backup FILE` on this instance to save its data; then stop it, remove "
            "raft/ from its data_dir, and start it again"
        )
        assert group.identity is not None, "internal error: this instance has no member ID"
        replica.halt(why, hint)
        group.identity = await asyncio.to_thread(group.files.stop, group.identity, f"{why}; {hint}")

    async def heed_memories(self) -> None:
        """
        On the leader, bump the revision if a member has seen a higher one than the log holds.

        This happens after a disk, machine or store is restored to an older state. Without the bump,
        revisions issued since then would be reused.
        """
        group, replica = self._group, self._group.replica
        if (
            replica is None
            or not replica.up_to_date
            or self._newest_known() <= (replica.registry.revision)
        ):
            return
        with suppress(*PROPOSAL_ERRORS):  # The next round tries again.
            await replica.confirm()  # Another member may just have applied entries sooner.
            if (known := self._newest_known()) > replica.registry.revision:
                log.error(
                    "the cluster may have lost changes: a member has seen revision %d of "
                    "the cluster state, which is missing from the cluster log",
                    known,
                )
                by = By(member=group.name, source="group")
                await group.propose(Renumber(by=by, at=group.wall(), told=known))

    def _newest_known(self) -> int:
        """Return the highest revision of this cluster that another member has reported."""
        said = [each.get("knows", ("", 0)) for each in self.news.values()]
        said += [sign.knows for sign in self.apart.values()]
        ours = self._group.registry.id
        return max((revision for group, revision in said if group == ours), default=0)

    async def settle_election(self) -> None:
        """On the leader, switch the election algorithm once all members' config files agree."""
        group, replica, config = self._group, self._group.replica, self._group.config()
        rule = config.election if config else None
        if rule is None or replica is None or not replica.own_log or not replica.up_to_date:
            return
        others = {each.name for each in replica.registry.members.values()} - {group.name}
        named = {self.news.get(name, {}).get("election") for name in others} | {rule}
        if rule != replica.registry.election and named == {rule}:
            by = By(member=group.name, source="group")
            with suppress(*PROPOSAL_ERRORS):  # The next round tries again.
                await group.propose(SetElection(by=by, at=group.wall(), rule=rule))

    async def _tell_address(self) -> None:
        """Update this member's address in the registry if the configured address differs."""
        group = self._group
        own = group.routed.registry.members.get(group.own_id)
        if group.replica is None or own is None or own.address == group.address:
            return
        by = By(member=group.name, source="group")
        move = MoveMember(by=by, at=group.wall(), member=own.id, address=group.address)
        with suppress(NoQuorum, NotStored, UnknownOutcome):  # The next round tries again.
            await group.replica.propose(move)

    async def look_at_absent(self) -> None:
        """Refresh `apart`, which explains why running members are not working with this one."""
        group, peers = self._group, self._group.peers
        if group.replica is None or peers is None:
            return
        ours = group.place
        others = [each for each in group.registry.members.values() if each.id != group.own_id]
        refusals, up = peers.refusals, peers.connected

        async def look(member: Member) -> Sign | None:
            if member.id in up:
                sign = sign_in(self.news.get(member.name, {}), ours)
                return None if sign.stuck else sign  # `GroupStanding.stuck` reports it instead.
            if (refusal := refusals.get(member.id)) and refusal.code == "second":
                return Sign(f"{refusal.message} ({refusal.hint})")
            return await look_for(peers, member, ours)

        signs = await asyncio.gather(*map(look, others))
        self.apart = {
            member.name: sign
            for member, sign in zip(others, signs, strict=True)
            if sign is not None and sign.why
        }

    async def _look_for_strangers(self) -> None:
        """Check whether configured instances are outside this cluster, or in a different one."""
        group = self._group
        config = group.config()
        known = {each.address for each in group.routed.registry.members.values()} | {group.address}
        if config is None or group.replica is None:
            return
        before, self.stranger = self.stranger, ""
        names = {each.name for each in group.routed.registry.members.values()}
        outsiders: dict[str, str] = {}
        for name, address in sorted(config.members.items()):
            if address in known:
                continue
            refusal = await group.formation.refusal(address)
            if refusal and not refusal.startswith(REMOVED):
                self.stranger = refusal
            elif name not in names:
                outsiders[name] = RUNS_ON if refusal else ABSENT
        self.outsiders = outsiders
        if self.stranger and self.stranger != before:
            log.warning("%s", self.stranger)

    def _heed_refusals(self) -> None:
        """Detect from peers' rejections that this member was removed while it was disconnected."""
        group = self._group
        assert group.peers is not None
        if any(why.message.startswith(REMOVED) for why in group.peers.refusals.values()):
            group.note_removed()

    async def require_level(self, level: int, by: By) -> None:
        """
        Raise the feature level to at least `level` now, which ends the rollback window.

        Raises:
            RefusedError: `needs-upgrade` if a member does not report support for `level`.
        """
        group = self._group
        await group.member().confirm()  # The local registry may be stale after a join or an outage.
        until = self._loop.time() + LEVEL_SECONDS_MAX
        while (replica := group.member()).registry.level < level:
            known = self._level_of_all()
            if known >= level:
                await self.ask()  # A member may have been downgraded since its last report.
                known = self._level_of_all()
            if known >= level:
                await replica.propose(RaiseLevel(by=by, at=group.wall(), level=known))
                return
            if self._loop.time() > until:
                old = [name for name, said in self.news.items() if said.get("level", 0) < level]
                named = f": {', '.join(sorted(old))}" if old else ""
                raise RefusedError(
                    "needs-upgrade",
                    f"some members do not support this kind of change yet{named}",
                    "upgrade all members; start those that are down, or remove them",
                )
            await asyncio.sleep(LEVEL_EVERY)  # `run` keeps polling in the background.

    def have_no_room(self) -> bool:
        """Return whether every voter has a disk problem, so that no leader could accept a write."""
        group = self._group
        own = bool(group.replica and group.replica.disk_trouble)
        voters = [each.name for each in group.registry.members.values() if each.voter]
        return bool(voters) and all(
            own if name == group.name else bool(self.news.get(name, {}).get("full"))
            for name in voters
        )

    def _level_of_all(self) -> int:
        """Return the feature level that all members support, according to their last reports."""
        wishes = self.wishes()
        others = {each.name for each in self._group.member().registry.members.values()}
        others.discard(self._group.name)
        return common_level(wishes[each].level if each in wishes else 0 for each in others)

    def wishes(self) -> Mapping[str, Wish]:
        return {
            name: Wish(said["voter"], said["level"], bool(said.get("full")), said.get("up_s", 0.0))
            for name, said in self.news.items()
            if "voter" in said and "level" in said
        }


def clocks_apart(news: Mapping[str, Mapping[str, Any]], wall: float) -> str:
    """Describe wall-clock skew, which affects the `until` times shown. Empty if there is none."""
    apart = {name: said["at"] - wall for name, said in news.items() if "at" in said}
    told = [
        f"{name} is {abs(seconds):.0f} s {'ahead' if seconds > 0 else 'behind'}"
        for name, seconds in sorted(apart.items())
        if abs(seconds) >= CLOCKS_APART_MIN
    ]
    return (
        f"member clocks differ from this instance's clock: {', '.join(told)}; synchronize them "
        "with NTP"
        if told
        else ""
    )
