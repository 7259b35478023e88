"""
Cluster formation: decide whether this instance bootstraps a cluster or joins an existing one.

One rule covers simultaneous and staggered starts, and missing, replaced or wiped machines. An
instance without a log queries every address in its config file. If any of them belongs to a
cluster, the instance joins that cluster. Only after every listed member has reported that it has no
cluster does one of them bootstrap: the one with the newest last good registry, or else the one
whose name sorts first. This avoids creating a second cluster while a member of the first is
unreachable. An operator can stop the wait with `lb cluster bootstrap`.

`decide` implements the rule as a pure function. `Formation` sends the queries and stores the
result. It stops once the instance is a member, and traffic never waits for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from lb.cluster.feature_level import common_level
from lb.cluster.member_identity import (
    MemberIdentity,
    MemberStage,
    new_group,
    new_member,
)
from lb.cluster.transport.peers import PeerRefused, PeerTimeout, PeerUnreachable
from lb.config.schema import Group as GroupConfig
from lb.errors import AccordError, OperatorError
from lb.model import ElectionRule
from lb.registry import LEVEL, By, Changed, Member, Registry, beyond

if TYPE_CHECKING:
    from lb.cluster.member import Group


@dataclass(frozen=True, slots=True)
class WhoReply:
    """
    An instance's response to the `who` call.

    Attributes:
        name: The instance's name.
        group: The ID of its cluster, or empty if it is not a member of one.
        leader: The address to send a join request to, or empty if there is no leader.
        knows: The cluster ID and revision of its last good registry, even if it is not a member.
        level: The feature level that it supports.
    """

    name: str
    group: str = ""
    leader: str = ""
    knows: tuple[str, int] = ("", 0)
    level: int = 1


@dataclass(frozen=True, slots=True)
class Join:
    """Decision: send a join request for cluster `group` to the address `leader`."""

    group: str
    leader: str


@dataclass(frozen=True, slots=True)
class FoundGroup:
    """Decision: bootstrap a new cluster."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Decision: retry later. `for_` lists the awaited instances, and `why` adds any detail."""

    for_: tuple[str, ...] = ()
    why: str = ""


Decision = Join | FoundGroup | Wait


def decide(
    own: str,
    listed: Mapping[str, str],
    others: tuple[str, ...],
    answers: Mapping[str, WhoReply],
    known: int = 0,
) -> Decision:
    """
    Decide whether to join, bootstrap or wait.

    Args:
        own: This instance's name.
        listed: The initial members' addresses by name (`cluster.members`), including `own`.
        others: Addresses of a running cluster (`cluster.join`).
        answers: Responses by address. Instances that did not respond are omitted.
        known: The revision of this instance's last good registry.
    """
    held = {answer.group for answer in answers.values() if answer.group}
    if len(held) > 1:
        where = ", ".join(
            f"{answer.name} ({address}) is in cluster {answer.group}"
            for address, answer in sorted(answers.items())
            if answer.group
        )
        return Wait(
            why=f"found two separate clusters: {where}; choose one to keep, then stop each member "
            "of the other, remove raft/ from its data_dir, and start it again"
        )
    if held:
        group = held.pop()
        leaders = sorted({a.leader for a in answers.values() if a.group == group and a.leader})
        if leaders:
            return Join(group, leaders[0])
        why = (
            "the cluster currently has no leader; run `lb cluster status` on one of its members "
            "for advice"
        )
        return Wait(("the cluster leader",), why)
    return _decide_first(own, listed, others, answers, known)


def _decide_first(
    own: str,
    listed: Mapping[str, str],
    others: tuple[str, ...],
    answers: Mapping[str, WhoReply],
    known: int,
) -> Decision:
    """Decide whether to bootstrap, given that no responding instance belongs to a cluster."""
    if own not in listed:
        if listed:
            return Wait(
                tuple(listed),
                f'"{own}" is not listed in cluster.members, so it can only join an existing '
                "cluster",
            )
        return Wait(others, "none of these instances is in a cluster yet")
    missing = []
    for name, address in sorted(listed.items()):
        answer = answers.get(address)
        if name != own and answer is None:
            missing.append(name)
        elif name != own and answer is not None and answer.name != name:
            why = f'expected "{name}" at {address}, but that instance is named "{answer.name}"'
            return Wait((name,), why)
    if missing:
        return Wait(tuple(missing))
    # If all logs were lost, the member with the highest revision bootstraps. Ties go to the name
    # that sorts first.
    remembers = {name: answers[at].knows[1] for name, at in listed.items() if name != own}
    first = min(listed, key=lambda name: (-(remembers | {own: known})[name], name))
    return (
        FoundGroup()
        if first == own
        else Wait((first,), f'"{first}" is responsible for bootstrapping the cluster')
    )


log = logging.getLogger(__name__)

ASK_SECONDS_MAX = 2.0  # Timeout of one `who` call.
ASK_EVERY = 0.5
JOIN_SECONDS_MAX = 15.0  # A join may have to commit two membership changes.
ELECTION: ElectionRule = "paxos"  # Default election algorithm of a new cluster.


class Formation:
    """Bootstraps or joins a cluster. Disaster recovery also uses it to bootstrap again."""

    def __init__(self, group: Group) -> None:
        self.waiting = Wait()
        self.comes_late = True  # A cluster already exists. Assumed until the first queries finish.
        self.heard = False  # At least one instance has responded.
        self._now = False  # An operator asked to bootstrap without the missing members.
        self._invited = ""  # The leader address received in an invitation.
        self._unheard: dict[str, str] = {}  # The error of each failed query, by address.
        self._group = group

    async def found(self, kept: Registry | None, level: int = 0) -> None:
        """
        Bootstrap a single-member cluster.

        Args:
            kept: The last good registry to start from, or None to start empty.
            level: For an empty start, the feature level that all expected members support, or 0 if
                none are expected. A higher level would prevent them from joining.
        """
        if kept is None:
            config = self._group.config()
            rule = (config.election if config else None) or ELECTION
            await self.begin_anew(Registry(id=new_group(), level=level or LEVEL, election=rule))
        else:
            log.warning(
                "the cluster's Raft log is missing: bootstrapping again from this instance's "
                "saved copy of the cluster state (last-good.json)"
            )
            await self.begin_anew(after_disaster(kept, self._group.wall()))

    async def found_now(self, seconds: float) -> bool:
        """Bootstrap without waiting for missing members. Return False if `seconds` pass first."""
        self._now = True
        try:
            return await self._group.until(lambda: self._group.replica is not None, seconds)
        finally:
            self._now = False  # Do not bootstrap after the operator has seen the command fail.

    def compare_rule(self) -> None:
        """Warn if the configured election algorithm differs from the one the cluster uses."""
        config, registry = self._group.config(), self._group.registry
        wanted = config.election if config else None
        if wanted not in (None, registry.election) and registry.members:
            log.warning(
                'cluster.election is "%s" in the config file, but the cluster uses "%s": the '
                "algorithm changes once the config files of all members agree",
                wanted,
                registry.election,
            )

    def invite(self, leader: str) -> None:
        """Add a leader's address to those that are queried."""
        self._invited = leader

    async def begin_anew(self, before: Registry) -> None:
        """Start a new cluster from the registry `before`, with this instance as its only member."""
        group, member = self._group, new_member()
        stamp = Changed(By(member=group.name, source="group"), before.revision, group.wall())
        own = Member(member, group.name, group.address, voter=True, changed=stamp)
        registry = replace(before, members={member: own}, removed=())
        await group.begin(await asyncio.to_thread(group.files.found, before.id, registry, member))
        if group.config() is not None:
            log.info("bootstrapped cluster %s", before.id)

    async def run(self) -> None:
        """Query the other instances repeatedly until this one can bootstrap or join."""
        group = self._group
        while group.formation is self and group.replica is None and group.trouble is None:
            try:
                await self._look_around()
            except AccordError as error:
                self._wait(Wait(why=f"{error.message}; {error.hint}"))
            if self._group.replica is None:
                await asyncio.sleep(ASK_EVERY)
        self.waiting = Wait()

    async def _look_around(self) -> None:
        group, config = self._group, self._group.config()
        assert config is not None, "internal error: joining a cluster without [cluster]"
        answers = await self._ask_who(config)
        self.heard = self.heard or bool(answers)
        self.comes_late = any(answer.group for answer in answers.values())
        self._require_wanted()
        known = group.registry.revision
        decision = decide(group.name, config.members, tuple(config.join), answers, known)
        if self._now and not any(answer.group for answer in answers.values()):
            decision = FoundGroup()  # Never done if a cluster exists, even a leaderless one.
        match decision:
            case FoundGroup():
                level = common_level(answer.level for answer in answers.values())
                await self.found(group.routed.kept, level)
            case Join():
                await self._join(decision)
            case Wait():
                self._wait(self._explained(decision, config))

    def _explained(self, decision: Wait, config: GroupConfig) -> Wait:
        """Add the connection errors to a `Wait`: an instance may be running but unreachable."""
        why = "; ".join(sorted(set(self._unheard.values())))
        if not why or not decision.for_:
            return decision
        if decision.why:
            why = f"{decision.why} ({why})"
        elif set(decision.for_) <= set(config.members):
            why += (
                "; start them or fix the connection to them; if one will never start, run `lb "
                "cluster bootstrap` to continue without it (first start only)"
            )
        return replace(decision, why=why)

    def _require_wanted(self) -> None:
        """Raise OperatorError if a reload has replaced this formation with a new one."""
        if self._group.formation is not self:
            raise OperatorError(
                "a reload changed the cluster settings while this instance was joining"
            )

    def _wait(self, decision: Wait) -> None:
        if decision != self.waiting:
            why = f": {decision.why}" if decision.why else ""
            log.info(
                "forming a cluster: waiting for %s%s",
                ", ".join(decision.for_) or "an operator",
                why,
            )
        self.waiting = decision

    async def _ask_who(self, config: GroupConfig) -> dict[str, WhoReply]:
        """Query all configured and invited addresses concurrently. Return responses by address."""
        addresses = {
            address for name, address in config.members.items() if name != self._group.name
        }
        addresses |= set(config.join) | ({self._invited} if self._invited else set())
        answers: dict[str, WhoReply] = {}
        self._unheard.clear()

        async def take(address: str) -> None:
            answer = await self.ask(address)
            if answer is not None:
                answers[address] = answer

        await asyncio.gather(*(take(address) for address in sorted(addresses)))
        return answers

    async def _join(self, decision: Join) -> None:
        """Send a join request with a new member ID to the leader, and start the replica."""
        group = self._group
        applicant = await asyncio.to_thread(self._applicant)
        params = {"name": group.name, "address": group.address, "member": applicant.member}
        try:
            assert group.peers is not None
            said = await group.peers.call(decision.leader, "join", params, JOIN_SECONDS_MAX)
        except PeerRefused as error:
            if error.code == "removed":  # The ID is from an earlier attempt and was since removed.
                await asyncio.to_thread(self._applicant, anew=True)
            self._wait(Wait((decision.leader,), f"{error.message}; {error.hint}"))
            return
        except (PeerUnreachable, PeerTimeout) as error:
            self._wait(Wait((decision.leader,), error.message))
            return
        self._require_wanted()
        identity = replace(applicant, group=said["group"])
        await group.begin(await asyncio.to_thread(group.files.join, identity))
        others = [each for each in said["members"] if each[0] != identity.member]
        group.peers.meet({id_: (name, address) for id_, name, address in others})
        log.info("joined cluster %s", identity.group)

    def _applicant(self, *, anew: bool = False) -> MemberIdentity:
        """Return the stored identity for join requests. Create one if needed, or if `anew`."""
        identity = None if anew else self._group.files.read()
        if identity is None or identity.standing is not MemberStage.JOINING:
            identity = MemberIdentity("", new_member(), MemberStage.JOINING)
            self._group.files.write(identity)
        return identity

    async def ask(self, address: str) -> WhoReply | None:
        """Send `who` to an address. Return None if the call fails."""
        assert self._group.peers is not None
        try:
            said = await self._group.peers.call(address, "who", {}, ASK_SECONDS_MAX)
        except (PeerRefused, PeerUnreachable, PeerTimeout) as error:
            self._unheard[address] = error.message
            return None
        knows: list[Any] = said.get("knows") or ["", 0]
        level = said.get("level", 1)
        return WhoReply(said["name"], said["group"], said["leader"], (knows[0], knows[1]), level)

    async def refusal(self, address: str) -> str:
        """Return why the instance at `address` does not admit this one, or an empty string."""
        assert self._group.peers is not None
        try:
            await self._group.peers.call(address, "who", {}, ASK_SECONDS_MAX)
        except PeerRefused as error:
            return error.message if error.code == "not-admitted" else ""
        except (PeerUnreachable, PeerTimeout):
            pass
        return ""


def after_disaster(registry: Registry, at: float) -> Registry:
    """Give a registry a new cluster ID, and bump its revision so that none is reused."""
    return replace(registry, id=new_group(), revision=beyond(registry, at), moved="")


def next_address(agreed: str, told: str, last: str, *, reached: bool) -> str:
    """
    Choose the address at which to connect to a member.

    Until the member is `reached`, attempts alternate between its address in the registry (`agreed`)
    and in the config file (`told`); `last` is the previous choice. Otherwise, members that all
    moved could never form the quorum needed to commit their new addresses.
    """
    if reached and last in (agreed, told):
        return last
    return told if last == agreed else agreed
