"""
How this instance gets its place: by founding a group, or by joining one.

One rule for every case (three boxes started at once, one after another, one missing; a box
replaced, a box wiped): whoever has no log asks everybody that its file names. If anyone holds a
group, it joins that. Only when every listed member has answered that it holds nothing does the
one whose name sorts first found the group. So no group is founded beside one that a member that
is silent just now may hold; an operator who knows better says `lb cluster bootstrap`.

`decide` is that rule, and pure. The rest is the asking, and what comes of it on the disk. It ends
as soon as there is a place, and traffic never waits for it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from lb.config.schema import Group as GroupConfig
from lb.control.group.feature_level import common_level
from lb.control.group.member_identity import (
    MemberIdentity,
    MemberStage,
    new_group,
    new_member,
)
from lb.control.peers.peers import PeerRefused, PeerTimeout, PeerUnreachable
from lb.errors import AccordError, OperatorError
from lb.model import ElectionRule
from lb.registry import LEVEL, By, Changed, Member, Registry, beyond

if TYPE_CHECKING:
    from lb.control.group.group import Group


@dataclass(frozen=True, slots=True)
class WhoReply:
    """
    What somebody said to `who`.

    `group` is empty where it holds none. `leader` is the address at which the group can be
    joined, empty if there is no leader just now. `knows` is the last good registry's group and
    revision, held or not. `level` is the feature level that it knows.
    """

    name: str
    group: str = ""
    leader: str = ""
    knows: tuple[str, int] = ("", 0)
    level: int = 1


@dataclass(frozen=True, slots=True)
class Join:
    """Ask the leader of this group to be taken in."""

    group: str
    leader: str


@dataclass(frozen=True, slots=True)
class FoundGroup:
    """Found the group."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Ask again later. `for_` names whom the start waits for; `why` says more, if there is."""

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
    Say what to do, by what was answered, and up to which revision we know a registry.

    `listed` has the first members' addresses by name, our own too; `others` are addresses of a
    running group. `answers` is by address; who did not answer is not in it.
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
    """Nobody who answered holds a group."""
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
    # After all logs were lost, who remembers most; else the one whose name sorts first.
    remembers = {name: answers[at].knows[1] for name, at in listed.items() if name != own}
    first = min(listed, key=lambda name: (-(remembers | {own: known})[name], name))
    return (
        FoundGroup()
        if first == own
        else Wait((first,), f'"{first}" is responsible for bootstrapping the cluster')
    )


log = logging.getLogger(__name__)

ASK_SECONDS_MAX = 2.0  # For one answer to `who`.
ASK_EVERY = 0.5
JOIN_SECONDS_MAX = 15.0  # Two changes of members may be decided meanwhile.
ELECTION: ElectionRule = "paxos"  # Of a new group, unless the file says otherwise.


class Formation:
    """The time before an instance has a place in a group; and after a disaster, again."""

    def __init__(self, group: Group) -> None:
        self.waiting = Wait()
        self.comes_late = True  # Others hold a group already, or may: they have not answered yet.
        self.heard = False  # Somebody has answered.
        self._now = False  # An operator said: found, whoever is missing.
        self._invited = ""  # The address of a leader who wants us.
        self._unheard: dict[str, str] = {}  # Why there is no answer, by address.
        self._group = group

    async def found(self, kept: Registry | None, level: int = 0) -> None:
        """
        Found a group, of what this instance has: its last good registry, or nothing.

        `level` is what all know that are to join, 0 where nobody is: more would shut them out.
        """
        if kept is None:
            config = self._group.config()
            rule = (config.election if config else None) or ELECTION
            await self.begin_anew(Registry(id=new_group(), level=level or LEVEL, election=rule))
        else:
            log.warning(
                "the cluster log is missing: bootstrapping again from the last good registry"
            )
            await self.begin_anew(after_disaster(kept, self._group.wall()))

    async def found_now(self, seconds: float) -> bool:
        """Found though not every listed member has answered; False: that may not be."""
        self._now = True
        try:
            return await self._group.until(lambda: self._group.replica is not None, seconds)
        finally:
            self._now = False  # Else a group might be founded long after the operator was told no.

    def compare_rule(self) -> None:
        """Say so if our file names another rule of election than the group goes by."""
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
        """Ask this address too."""
        self._invited = leader

    async def begin_anew(self, before: Registry) -> None:
        """Make a registry that of a new group, whose one member we are."""
        group, member = self._group, new_member()
        stamp = Changed(By(member=group.name, source="group"), before.revision, group.wall())
        own = Member(member, group.name, group.address, voter=True, changed=stamp)
        registry = replace(before, members={member: own}, removed=())
        await group.begin(await asyncio.to_thread(group.files.found, before.id, registry, member))
        if group.config() is not None:
            log.info("bootstrapped cluster %s", before.id)

    async def run(self) -> None:
        """Ask the others until it is clear what to do, then found or join."""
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
        assert config is not None, "a standalone instance has no peers"
        answers = await self._ask_who(config)
        self.heard = self.heard or bool(answers)
        self.comes_late = any(answer.group for answer in answers.values())
        self._require_wanted()
        known = group.registry.revision
        decision = decide(group.name, config.members, tuple(config.join), answers, known)
        if self._now and not any(answer.group for answer in answers.values()):
            decision = FoundGroup()  # Never beside a group that is there, even without a leader.
        match decision:
            case FoundGroup():
                level = common_level(answer.level for answer in answers.values())
                await self.found(group.routed.kept, level)
            case Join():
                await self._join(decision)
            case Wait():
                self._wait(self._explained(decision, config))

    def _explained(self, decision: Wait, config: GroupConfig) -> Wait:
        """Add why those we wait for were not heard: they may run, and not be found."""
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
        """Take no place that a reload has left while we asked for it: there is another by now."""
        if self._group.formation is not self:
            raise OperatorError(
                "a reload changed the cluster settings while this instance was joining"
            )

    def _wait(self, decision: Wait) -> None:
        if decision != self.waiting:
            why = f": {decision.why}" if decision.why else ""
            log.info("forming a cluster: waiting for %s%s", ", ".join(decision.for_) or "you", why)
        self.waiting = decision

    async def _ask_who(self, config: GroupConfig) -> dict[str, WhoReply]:
        """Ask every address that the file names, all at once."""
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
        """Ask the leader to be taken in, under an id that nobody has had."""
        group = self._group
        applicant = await asyncio.to_thread(self._applicant)
        params = {"name": group.name, "address": group.address, "member": applicant.member}
        try:
            assert group.peers is not None
            said = await group.peers.call(decision.leader, "join", params, JOIN_SECONDS_MAX)
        except PeerRefused as error:
            if error.code == "removed":  # Of a former try, which was given up on meanwhile.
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
        """Return as whom we ask to be taken in: the same one until we are, or are refused."""
        identity = None if anew else self._group.files.read()
        if identity is None or identity.standing is not MemberStage.JOINING:
            identity = MemberIdentity("", new_member(), MemberStage.JOINING)
            self._group.files.write(identity)
        return identity

    async def ask(self, address: str) -> WhoReply | None:
        """Ask an instance which group it holds; None if it does not answer."""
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
        """Return why the instance at an address does not let us in, if that is so."""
        assert self._group.peers is not None
        try:
            await self._group.peers.call(address, "who", {}, ASK_SECONDS_MAX)
        except PeerRefused as error:
            return error.message if error.code == "not-admitted" else ""
        except (PeerUnreachable, PeerTimeout):
            pass
        return ""


def after_disaster(registry: Registry, at: float) -> Registry:
    """Return it as a new group's: no revision that may have been given is given again."""
    return replace(registry, id=new_group(), revision=beyond(registry, at), moved="")


def next_address(agreed: str, told: str, last: str, *, reached: bool) -> str:
    """
    Return where to look for a member: where the group has it, and where our file has it, in turns.

    Else members that have all moved would never meet to agree on where they are.
    """
    if reached and last in (agreed, told):
        return last
    return told if last == agreed else agreed
