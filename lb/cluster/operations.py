"""
Cluster status, operator commands and peer RPC handlers, available on every instance.

Operations that must run on the leader are in `leader_calls`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Literal, cast

from lb.cluster import recovery as disaster
from lb.cluster.leader_rpc import LeaderCalls, refusing
from lb.cluster.member import Group
from lb.cluster.member_identity import MemberStage
from lb.cluster.migration import move_to
from lb.cluster.peer_diagnosis import Sign, in_words, without_quorum
from lb.cluster.proposals import (
    DISK_FULL,
    DISK_SILENT,
    NoQuorum,
    RefusedError,
    UnknownOutcome,
)
from lb.cluster.status import NO_SYNCS, GroupStanding, GroupState, MemberStanding
from lb.cluster.status import Role as RoleWord
from lb.cluster.transport.peers import (
    Claim,
    Method,
    PeerRefused,
    PeerTimeout,
    PeerUnreachable,
)
from lb.raft.messages import Role, Status
from lb.registry import (
    LEVEL,
    By,
    Member,
    member_named,
    to_plain,
)
from lb.registry.migration import refuse_moved
from lb.renames import public_name

FOUND_SECONDS_MAX = 16.0  # Covers a query to all peers, whose DNS lookups may take 12 s.

Plain = dict[str, Any]
Progress = dict[str, tuple[int | None, int | None]]  # By name; see `GroupOperations.progress`.

ROLES: Mapping[Role, RoleWord] = {
    Role.LEADER: "leader",
    Role.FOLLOWER: "follower",
    Role.PRE_CANDIDATE: "candidate",
    Role.CANDIDATE: "candidate",
}


class GroupOperations(LeaderCalls):
    """The operations of one `Group`. They raise the AccordError types defined in `store`."""

    def __init__(self, group: Group) -> None:
        super().__init__(group)
        self._loop = asyncio.get_running_loop()
        self._current_at = -math.inf

    # --- Status -------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        """The latest term that this member has seen, or 0 without a replica."""
        replica = self._group.replica
        return replica.term if replica else 0

    def standing(self) -> GroupStanding:
        """Return this instance's view of the cluster. Call only on the event loop's thread."""
        group, replica = self._group, self._group.replica
        registry = group.registry
        state, detail = self._state()
        leader = registry.members.get(group.leader)
        status = replica.status() if replica else None
        standing = GroupStanding(
            id=registry.id,
            role=self._role(),
            leader=leader.name if leader else "",
            term=self.term,
            revision=registry.revision,
            commit=status.commit if status else 0,
            applied=status.applied if status else 0,
            quorum=self._quorum(),
            state=state,
            waiting_for=group.formation.waiting.for_,
            members=self._members(),
            detail=detail,
            age_s=self._age(),
            leader_changes=group.leaders.changes,
            sync_times=replica.sync_times if replica else NO_SYNCS,
            store=(config.store or "") if (config := group.config()) else "",
            step_back_s=tasks.step_back_left() if (tasks := group.leader_tasks) else 0.0,
            stuck=self._stuck(),
            outsiders=group.others.outsiders,
        )
        lost = _lost_voters(standing, group.others.apart) if state in ("ok", "no-quorum") else ""
        return replace(standing, detail="; ".join(filter(None, (lost, detail))))

    def _state(self) -> tuple[GroupState, str]:
        group = self._group
        if group.trouble is not None:
            return cast(GroupState, group.trouble.state), group.trouble.detail
        if group.replica is None:
            return "forming", group.unmet or group.formation.waiting.why
        if group.replica.complaint:
            return "no-quorum", group.replica.complaint
        if not self._quorum():
            voters = {each.name for each in group.registry.members.values() if each.voter}
            told = without_quorum(group.others.apart, voters - {group.name})
            told = group.unmet or group.others.stranger or told
            told = told or group.replica.dispute or group.others.dispute
            return "no-quorum", f"no cluster leader is reachable{told and f': {told}'}"
        copies = group.peers.copies.refused_lately() if group.peers else ""
        others, moved = group.others, ""
        if group.registry.moved and (refusal := refuse_moved(group.registry).refusal):
            moved = f"{refusal.detail}, so this instance rejects changes: {refusal.hint}"
        details = moved, self._full(), others.dispute, others.clocks, others.stranger, copies
        return "ok", "; ".join(filter(None, details))

    def _role(self) -> RoleWord:
        group, replica = self._group, self._group.replica
        if group.trouble is not None:
            return "removed" if group.trouble.state == "removed" else "damaged"
        if replica is None:
            return "forming"
        status = replica.status()
        learns = status.role is Role.FOLLOWER and replica.id not in status.conf.voters
        return "learner" if learns else ROLES[status.role]

    def _quorum(self) -> bool:
        replica = self._group.replica
        return replica is not None and replica.decides

    def _stuck(self) -> dict[str, str]:
        """Return the reasons, by name, of members that have stopped or cannot write to disk."""
        said = self._troubles()
        return {name: why for name in sorted(said) if (why := _ails(said[name]))}

    def _full(self) -> str:
        """Warn about members whose disk is nearly full, which has no other early symptom."""
        known = sorted(self._troubles().items())
        stuck = ("", DISK_SILENT, DISK_FULL)
        names = ", ".join(name for name, it in known if it.get("full", "") not in stuck)
        why = (
            "the disk of node.data_dir is nearly full; free some space, or changes will soon be "
            "rejected"
        )
        return f"{names}: {why}" if names else ""

    def _troubles(self) -> dict[str, Plain]:
        return {**self._group.others.news, self._group.name: self._own_troubles()}

    def _own_troubles(self) -> Plain:
        trouble, replica = self._group.trouble, self._group.replica
        return {
            "trouble": trouble.state if trouble else "",
            "full": replica.disk_trouble if replica else "",
        }

    def _age(self) -> float:
        """Return the seconds since the registry in use was last known to be current."""
        if self._group.replica is not None:
            self._current_at = max(self._current_at, self._group.replica.current_at)
        return round(self._loop.time() - max(self._current_at, self._group.routed.kept_at), 3)

    def _members(self) -> tuple[MemberStanding, ...]:
        replica = self._group.replica
        members = sorted(self._group.registry.members.values(), key=lambda each: each.name)
        if replica is None:
            return tuple(map(_shown, members))
        status = replica.status()
        progress = self.progress() if replica.leads else self._leaders_progress()
        return tuple(self._member(each, status, progress) for each in members)

    def _member(self, member: Member, status: Status, progress: Progress) -> MemberStanding:
        group, shown = self._group, _shown(member)
        said = group.others.news.get(member.name, {})
        match, contact = progress.get(member.name, (None, None))
        if member.id == status.id:
            return replace(
                shown,
                match=status.stable,
                lag=max(status.commit - status.stable, 0),
                last_contact_ms=0,
                version=group.own_news().get("version", ""),
                uptime_s=group.own_news().get("uptime_s"),
                config_hash=group.own_news().get("config_hash", ""),
                live=True,
                alarms=group.own_news().get("alarms", {}),
            )
        mine = self._heard_ago(member.id)
        return replace(
            shown,
            match=match,
            lag=None if match is None else max(status.commit - match, 0),
            # Use the more recent of the leader's contact with the member and this instance's.
            last_contact_ms=min((ago for ago in (contact, mine) if ago is not None), default=None),
            version=said.get("version", ""),
            uptime_s=said.get("uptime_s"),
            config_hash=said.get("config_hash", ""),
            live=bool(said) and "error" not in said,
            alarms=said.get("alarms", {}),
        )

    def _heard_ago(self, member: int) -> int | None:
        """Return the milliseconds since contact with a member. Followers exchange only pings."""
        replica, peers = self._group.replica, self._group.peers
        met = peers.connected.get(member) if peers is not None else None
        heard = [] if met is None else [met.last_heard_at]
        if replica is not None and member in replica.heard_at:
            heard.append(replica.heard_at[member])
        elif replica is not None and replica.leads:
            heard.append(replica.led_since)
        return round((self._loop.time() - max(heard)) * 1000) if heard else None

    def progress(self) -> Progress:
        """Return each member's match index and milliseconds since contact. Empty on a follower."""
        replica = self._group.replica
        if replica is None or not replica.leads:
            return {}
        status = replica.status()
        found: Progress = {}
        for id_, peer in status.peers.items():
            member = self._group.registry.members.get(id_)
            if member is not None:
                match = peer.match if replica.own_log else None
                found[member.name] = (match, self._heard_ago(id_))
        found[self._group.name] = (status.stable, 0)
        return found

    def _leaders_progress(self) -> Progress:
        for said in self._group.others.news.values():
            if said.get("progress"):
                return {name: (match, ago) for name, match, ago in said["progress"]}
        return {}

    # --- Operator commands --------------------------------------------------------------------

    async def confirm(self) -> None:
        """Wait until the local registry includes all writes committed before this call."""
        await self._group.member().confirm()

    async def add_member(self, name: str, address: str, by: By) -> Plain:
        """Invite a waiting instance, which then sends its own join request to the leader."""
        group = self._group
        self._require_own_log("add")
        group.member()
        known = member_named(group.registry, name)
        if known is not None and known.address == address:
            return {"revision": group.registry.revision, "member": name, "state": "member"}
        if known is not None:
            raise RefusedError(
                "name-taken",
                f"the cluster already has a member {name} at {known.address}",
                "remove that member first, or give the new instance a different node.name",
            )
        leader = group.registry.members.get(group.leader)
        if group.peers is None or leader is None:
            raise NoQuorum("the cluster currently has no leader", "try again in a moment")
        try:
            invitation = {"group": group.registry.id, "leader": leader.address}
            said = await group.peers.call(address, "invite", invitation, FOUND_SECONDS_MAX)
        except (PeerUnreachable, PeerTimeout) as error:
            raise RefusedError(
                "not-found",
                f"no instance that can join is responding at {address}: {error.message}",
                f'start an instance at that address with node.name = "{name}" and cluster.join = '
                f'["{leader.address}"]',
            ) from None
        except PeerRefused as error:
            raise RefusedError(error.code, error.message, error.hint) from None
        if said["name"] != name:
            raise RefusedError(
                "conflict", f'the instance at {address} has a different name, "{said["name"]}"'
            )
        return {"revision": group.registry.revision, "member": name, "state": "joining"}

    async def remove_member(self, name: str, by: By, *, force: bool) -> Plain:
        """
        Remove a member. A leader first transfers leadership, as it cannot report its own removal.
        """
        if self.standing().leader == name and len(self._group.registry.members) > 1:
            await self.transfer(None, by)
            # The removal can be forwarded only once this instance knows the new leader.
            await self._group.until(lambda: self.standing().leader not in ("", name), 1.0)
        try:
            return await self.remove(name, force, by)
        except UnknownOutcome:
            gone = self._group
            if name == gone.name and await gone.until(lambda: gone.trouble is not None, 1.0):
                return {
                    "revision": gone.registry.revision
                }  # This member was removed, and was disconnected before the response arrived.
            raise

    async def found(self, by: By) -> Plain:
        """Bootstrap the cluster without waiting for all listed members to respond."""
        group = self._group
        self._require_own_log("bootstrap")
        if group.replica is not None or group.trouble is not None:
            raise RefusedError("conflict", "this instance already belongs to a cluster")
        if not await group.formation.found_now(FOUND_SECONDS_MAX):
            waiting = group.formation.waiting
            why = waiting.why or f"waiting for {', '.join(waiting.for_)}"
            raise RefusedError("conflict", f"cannot bootstrap the cluster: {why}")
        return {"cluster": group.registry.id, "revision": group.registry.revision}

    async def recover(self, lost: tuple[str, ...], by: By) -> Plain:
        """Start a new single-member cluster from the local registry; see `disaster`."""
        self._require_own_log("recover")
        # Shield recovery from the caller's cancellation: stopping halfway would leave no cluster.
        recovery = self._loop.create_task(disaster.recover(self._group, lost, by))
        self._group.recovery = recovery
        return await asyncio.shield(recovery)

    async def renumber(self, by: By) -> Plain:
        """Bump the revision, after a restore from an older state that no member could detect."""
        return await disaster.renumber(self._group, by)

    async def move(self, to: str, by: By, password: str = "") -> Plain:
        """Migrate the registry to another location; see `moving.move_to`."""
        return await move_to(self._group, to, by, password)

    def _require_own_log(self, what: str) -> None:
        """Reject the command `what` if the cluster uses an external store."""
        config = self._group.config()
        if config is not None and config.store is not None:
            raise RefusedError(
                "in-a-store",
                f"`lb cluster {what}` requires the built-in Raft log, but this cluster uses an "
                "external store",
                "see docs/how-to/external-stores.md for what to do instead",
            )

    async def ask_all(self, method: str, params: Plain, seconds: float) -> Mapping[str, Plain]:
        return await self._group.ask_all(method, params, seconds)

    def backup(self) -> Plain:
        return to_plain(self._group.registry)

    # --- Peer RPCs ----------------------------------------------------------------------------

    def methods(self) -> Mapping[str, Method]:
        """Return the RPC handlers that peers may call, by method name."""
        own = {"who": self._who, "join": self._join, "invite": self._invite}
        return {**{name: refusing(each) for name, each in own.items()}, **self.for_leader()}

    def news(self) -> Plain:
        """Return the cluster-related part of the status sent to peers; see `OtherMembers`."""
        config, registry = self._group.config(), self._group.registry
        return {
            "voter": config.voter if config else "auto",
            "store": self._store(),
            "election": config.election if config else None,
            "level": LEVEL,
            "at": self._group.wall(),
            **self._own_troubles(),
            "up_s": tasks.up_s if (tasks := self._group.leader_tasks) else 0.0,
            "progress": [[name, *each] for name, each in self.progress().items()],
            "knows": (registry.id, registry.revision),
            "log": self._group.others.divergence.log,
            "hashes": self._group.others.divergence.to_plain(),
        }

    def _store(self) -> str:
        """Return the URL of the external store in use, or an empty string."""
        config, replica = self._group.config(), self._group.replica
        return ((config and config.store) or "") if replica and not replica.own_log else ""

    async def _who(self, _: Claim, __: Plain) -> Plain:
        group = self._group
        replica = group.replica
        leader = group.registry.members.get(group.leader)
        at = group.address if replica and replica.leads else leader.address if leader else ""
        identity = group.identity  # Reported even if the member is not participating.
        return {
            "name": group.name,
            "group": identity.group
            if identity and identity.standing is MemberStage.MEMBER and not group.has_left_store
            else "",
            "leader": at,
            "knows": (group.registry.id, group.registry.revision),
            "level": LEVEL,
            "trouble": group.trouble.state if group.trouble else "",
            "store": self._store(),
        }

    async def _join(self, claim: Claim, params: Plain) -> Plain:
        self._require_own_log("add")
        replica, leader_tasks = self.leading()
        name, address, id_ = params["name"], params["address"], params["member"]
        if claim.name != name:
            raise RefusedError(
                "forbidden",
                f'instance "{claim.name}" cannot join under the different name "{name}"',
            )
        now = replica.registry
        if claim.level < now.level:
            raise RefusedError(
                "needs-upgrade",
                f"{name} supports feature level {claim.level}, but this cluster requires level "
                f"{now.level}",
                f"upgrade {name} to the version that the other members run",
            )
        by = By(member=name, source="group")
        changed = replace(next(iter(now.members.values())).changed, by=by)
        await leader_tasks.add(Member(id_, name, address, voter=False, changed=changed), by)
        members = replica.registry.members.values()
        return {
            "group": replica.registry.id,
            "members": [[each.id, each.name, each.address] for each in members],
        }

    async def _invite(self, _: Claim, params: Plain) -> Plain:
        group = self._group
        if group.replica is not None or group.trouble is not None:
            raise RefusedError("conflict", f"{group.name} already belongs to a cluster")
        group.formation.invite(params["leader"])
        return {"name": group.name}


def _shown(member: Member) -> MemberStanding:
    """Return a member's status with only the fields that the registry supplies."""
    role: Literal["voter", "learner"] = "voter" if member.voter else "learner"
    return MemberStanding(member.name, member.address, role, member.id)


def _ails(said: Plain) -> str:
    """Return why a running member is unavailable according to its report, or an empty string."""
    if said.get("trouble"):
        state = public_name(said["trouble"])
        return f"is not participating ({state}); run `lb cluster status` on it for details"
    if said.get("full") == DISK_SILENT:
        return "cannot apply changes until the disk of its node.data_dir responds again"
    if said.get("full") == DISK_FULL:
        return "cannot apply changes until the disk of its node.data_dir has free space"
    return ""


def _lost_voters(standing: GroupStanding, apart: Mapping[str, Sign]) -> str:
    """Describe the unavailable voters, the remaining failure tolerance and the remedy."""
    silent = [each.name for each in standing.members if each.role == "voter" and each.silent]
    if not standing.quorum:
        silent = []  # Without a quorum, `lb cluster status` gives fuller advice.
    more = f"only {standing.spare} more" if standing.spare else "no more"
    found = [in_words({name: sign for name, sign in apart.items() if standing.quorum})]
    silent = [name for name in silent if name not in apart]
    if silent:
        found.append(
            f"{', '.join(silent)}: unresponsive, and the cluster can lose {more} of its voters; "
            "restart the member or, if it is permanently gone, run `lb cluster remove "
            f"{silent[0]}`"
        )
    stuck = (f"{name} {why}" for name, why in standing.stuck.items() if name not in apart)
    return "; ".join(filter(None, [*found, *stuck]))
