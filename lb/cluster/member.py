"""
The lifecycle of this instance's cluster membership, and the implementation of `store.Store`.

A standalone instance runs the same code as a single-member cluster. An instance with configured
peers queries them before it bootstraps or joins (`formation`), and serves traffic from its config
file meanwhile. After a loss of quorum, a damaged log or a disk failure, traffic is still routed by
the last good registry: see `last_good`.

Operator commands are in `operations`, and the leader's background work is in `leader_tasks`.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from lb import __version__
from lb.cluster.bootstrap import Formation, next_address
from lb.cluster.divergence import DivergenceCheck
from lb.cluster.journal_replica import AnyReplica
from lb.cluster.last_known_good import RoutedRegistry
from lb.cluster.leader_logging import LeaderLog
from lb.cluster.leader_tasks import LeaderTasks
from lb.cluster.member_identity import IdentityFiles, MemberIdentity, MemberStage
from lb.cluster.member_monitor import REMOVED, OtherMembers
from lb.cluster.peer_diagnosis import OwnPlace
from lb.cluster.proposals import (
    NoQuorum,
    NotStored,
    OnChange,
)
from lb.cluster.raft_replica import Outside, Replica
from lb.cluster.state_machine import Applied, BadStateError
from lb.cluster.store_bootstrap import Attachment
from lb.cluster.transport.peers import (
    FILES_EVERY,
    PROTOCOL,
    Claim,
    Method,
    PeerRefused,
    Peers,
    PeerTimeout,
    PeerUnreachable,
    Security,
)
from lb.cluster.transport.security import TlsFiles, security_of
from lb.config.schema import Group as GroupConfig
from lb.errors import OperatorError, StartError
from lb.ipc.build_id import BUILD
from lb.raft.messages import NOBODY, SoftState
from lb.registry import LEVEL, Command, Registry, Reply, level_of
from lb.storage.wal import DamagedLog
from lb.support.tasks import RestartingTasks

log = logging.getLogger(__name__)

LEAD_SECONDS_MAX = 3.0  # How long startup waits for a sole voter to elect itself.
TRANSFER_SECONDS_MAX = 1.0

WENT_BACK = (
    "this instance's cluster log is older than its last-good.json: the disk lost writes, or raft/ "
    "was restored from an older copy"
)
JOIN_ANEW = (
    "to rejoin the cluster, stop this instance, remove raft/ from its data_dir, and start it again"
)

NO_VOTE: Final = "this instance is not a voter in its cluster yet"
FIRST_VOTE_SECONDS: Final = 60.0  # Maximum time after startup that having no vote blocks readiness.

OnApplied = Callable[[Sequence[Applied]], None]
Plain = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Trouble:
    """Why this instance is not participating: a `status.GroupState`, and details with advice."""

    state: str
    detail: str


class Group:
    """
    This instance's view of its cluster. Call `open`, then `serve`, and finally `close`.

    `config` returns the current cluster settings, or None for a standalone instance. `wall` returns
    wall-clock time in seconds.
    """

    def __init__(
        self,
        data_dir: str | Path,
        name: str,
        config: Callable[[], GroupConfig | None],
        wall: Callable[[], float],
    ) -> None:
        self.name = name
        self.config = config
        self.wall = wall
        self.files = IdentityFiles(data_dir)
        self.replica: AnyReplica | None = None
        self.leader_tasks: LeaderTasks | None = None
        self.peers: Peers | None = None
        self.identity: MemberIdentity | None = None
        self.trouble: Trouble | None = None
        self.formation = Attachment(self) if self._has_store else Formation(self)
        self.others = OtherMembers(self)
        self.leaders = LeaderLog(
            self._who_leads, lambda: self.replica is not None and self.trouble is None
        )
        # Returns the status reported to peers; see `serve`.
        self.own_news: Callable[[], Plain] = dict
        self.unmet = ""  # Why peer connections cannot be set up, if they cannot.
        self._store = _store_of(config())
        self._leader = NOBODY
        self._votes_by = asyncio.get_running_loop().time() + FIRST_VOTE_SECONDS
        self._rung: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._on_change: list[OnChange] = []
        self._on_applied: list[OnApplied] = []
        self._methods: dict[str, Method] = {}
        self._dialled: dict[int, str] = {}  # The address in use for each peer, by member ID.
        self._tasks = RestartingTasks()
        self._leaving: asyncio.Task[None] | None = None  # Stops the replica when we leave a log.
        self.recovery: asyncio.Task[Plain] | None = None  # The latest recovery; see `disaster`.
        self._security: Security | None = None  # The credentials that `peers` uses.
        self._loop = asyncio.get_running_loop()
        self.routed = RoutedRegistry(data_dir, self._loop.time, wall)

    # --- Startup and shutdown -----------------------------------------------------------------

    async def open(self, failed_disk: str = "", *, serving: bool = False) -> None:
        """
        Resume the stored membership. A new standalone instance bootstraps its own cluster.

        Args:
            failed_disk: The disk error that a previous controller hit, if any. The log is then not
                resumed, because data that reads back may never have reached the disk.
            serving: The instance already serves traffic. It then continues without the log instead
                of raising StartError, because its workers still need a controller.

        Raises:
            StartError: The data_dir is unusable.
        """
        await self.routed.open()
        try:
            await self._take_part(failed_disk)
        except DamagedLog as error:
            await self._give_up_log(f"{error.message}; {error.hint}")
        except BadStateError as error:
            self._give_up("stopped-apply", f"{error.message}; {error.hint}")
        except StartError as error:
            if not serving:
                raise
            await self._give_up_log(f"{error.message}; {error.hint}, and restart this instance")
        if self.replica is not None and self.replica.votes_alone:
            replica = self.replica  # Wait until every acknowledged write has been applied.
            await self.until(lambda: replica.up_to_date, LEAD_SECONDS_MAX)

    async def _take_part(self, failed_disk: str) -> None:
        """Resume as the member stored in data_dir, or bootstrap if new and without peers."""
        if self._has_store:
            return  # `serve` connects to the store in the background.
        self.identity = identity = await asyncio.to_thread(self._read_identity)
        if identity is not None and identity.standing is MemberStage.MEMBER:
            if failed_disk:
                await self._give_up_log(failed_disk)
            elif identity.stopped:
                self._give_up("stopped-apply", identity.stopped)
            elif await self.begin(identity, again=True):
                return
            elif self.routed.is_of_one(identity.member):
                aside = await asyncio.to_thread(self.files.set_aside, "older")
                log.error("%s; the log was moved to %s", WENT_BACK, aside)
                await self.formation.found(self.routed.kept)
            else:
                why = f"{WENT_BACK}; {JOIN_ANEW}"
                self.identity = await asyncio.to_thread(self.files.stop, identity, why)
                self._give_up("stopped-apply", why)
        elif self._is_alone:
            await self.formation.found(self.routed.kept)

    async def serve(
        self,
        sock: socket.socket | None,
        methods: Mapping[str, Method],
        own_news: Callable[[], Plain] = dict,
        *,
        serving: bool = False,
    ) -> None:
        """
        Start the peer transport on the listening socket `sock`, unless running standalone.

        Args:
            methods: The RPC handlers that peers may call, by name.
            own_news: Returns the status that this instance reports to its peers.
            serving: The instance already serves traffic. It then retries in the background instead
                of raising OperatorError.

        Raises:
            OperatorError: The certificates cannot be loaded.
        """
        self.own_news = own_news
        if self.config() is None or sock is None:
            return
        self._methods.update(methods)
        try:
            await self._meet_others(sock)
        except OperatorError as error:
            if not serving:
                raise
            log.error("cannot connect to other cluster members: %s", error.brief)
            self.unmet = f"{error.message}; {error.hint}"
            self._tasks.begin(lambda: self._meet_others_later(sock))

    async def _meet_others_later(self, sock: socket.socket) -> None:
        try:
            while self.unmet:
                await asyncio.sleep(FILES_EVERY)
                with suppress(OperatorError):
                    await self._meet_others(sock)
                    self.unmet = ""
        finally:
            if self.unmet:
                sock.close()

    async def _meet_others(self, sock: socket.socket) -> None:
        config = self.config()
        assert config is not None, "internal error: connecting to peers without [cluster]"
        self._security = await asyncio.to_thread(security_of, config)
        self.peers = Peers(
            self._claim, self._security, self._hear, self._methods, self._admits, self._miss
        )
        await self.peers.open(sock)
        self._meet()
        self._tasks.begin(self.others.run)
        if self.replica is None and self.trouble is None:
            self._tasks.begin(self.formation.run)

    def adopt(self) -> None:
        """Apply a reloaded config's cluster secret, TLS files and store location."""
        config, security = self.config(), self._security
        if security is None or config is None:
            return
        files = config.tls and TlsFiles(config.tls.cert, config.tls.key, config.tls.ca)
        if config.security == "secret" or files != security.files:
            security.adopt(security_of(config))
        before, self._store = self._store, _store_of(config)
        if self._store != before and self.trouble is None:
            log.info(
                "cluster state location changed: now using %s",
                config.store or "the Raft log on the members' own disks",
            )
            self.formation = Attachment(self) if config.store else Formation(self)
            self._look_anew()

    async def close(self) -> None:
        await self._tasks.close()
        for task in filter(None, (self._leaving, self.recovery)):
            await asyncio.wait({task})  # Not cancelled: the log must close before it is unlocked.
        await self.end_replica()
        if self.peers is not None:
            await self.peers.close()
        await self.routed.close()

    async def hand_over(self) -> None:
        """Transfer leadership if this member is the leader and another voter is up."""
        replica = self.replica
        if replica is None or self.leader_tasks is None or not replica.leads:
            return
        successor = self.leader_tasks.successor()
        if successor is None:
            return
        replica.transfer(successor.id)
        await self.until(lambda: not replica.leads, TRANSFER_SECONDS_MAX)

    async def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """
        Wait up to `seconds` for `condition`, and return whether it became true.

        The condition is checked when a replica starts, entries are applied or the leader changes.
        """
        until = self._loop.time() + seconds
        while not condition():
            left = until - self._loop.time()
            if left <= 0:
                return False
            await asyncio.wait({self._rung}, timeout=left)
        return True

    def _ring(self) -> None:
        rung, self._rung = self._rung, self._loop.create_future()
        rung.set_result(None)

    async def end_replica(self) -> None:
        """Stop the replica and its leader tasks."""
        leader_tasks, self.leader_tasks = self.leader_tasks, None
        replica, self.replica = self.replica, None
        self.others.divergence = DivergenceCheck()
        if leader_tasks is not None:
            await leader_tasks.close()
        if replica is not None:
            await replica.close()

    @property
    def _has_store(self) -> bool:
        config = self.config()
        return config is not None and config.store is not None

    @property
    def has_left_store(self) -> bool:
        """Whether the registry was migrated out of the store, so that no instance should join."""
        return self._has_store and bool(self.registry.moved)

    @property
    def _is_alone(self) -> bool:
        """Whether the config lists no other instances to query."""
        config = self.config()
        return config is None or (not config.join and set(config.members) == {self.name})

    def _read_identity(self) -> MemberIdentity | None:
        """Load the member identity, discarding the log of an interrupted bootstrap or join."""
        identity = self.files.read()
        if identity is None:
            return self.files.of_log() if self.files.has_log else None
        if identity.standing is MemberStage.MEMBER:
            if not self.files.has_log:
                log.warning(
                    "the Raft log of cluster member %x is missing from data_dir: this instance "
                    "continues as a new member",
                    identity.member,
                )
                return None
            return identity
        if self.files.has_log:
            self.files.discard_unfinished()
        return identity if identity.standing is MemberStage.JOINING else None

    async def begin(self, identity: MemberIdentity, *, again: bool = False) -> bool:
        """
        Open the embedded log and start a replica as `identity`.

        Returns:
            False if this is a restart (`again`) and the log lacks entries that were applied before.
                The log may then have lost votes too, so no replica is started.

        Raises:
            DamagedLog: The log cannot be trusted.
            BadStateError: This version cannot read the log's snapshot.
        """
        storage, recovered = await asyncio.to_thread(self.files.open, identity)
        if again and self.routed.outran(identity.group, recovered):
            storage.close()
            return False
        try:
            replica = Replica(storage, recovered, self.outside())
        except BadStateError:
            storage.close()
            raise
        self.enter(identity, replica)
        replica.start()
        return True

    def outside(self) -> Outside:
        """Return the callbacks that connect a replica to this object."""
        return Outside(
            send=self._send,
            reaches=self._reaches,
            applied=self._applied,
            restored=self._restored,
            looked=self._looked,
            halted=self._halted,
        )

    def enter(self, identity: MemberIdentity, replica: AnyReplica) -> None:
        """Make `replica` the active replica and start its leader tasks."""
        self.identity, self.replica = identity, replica
        config = self.config()
        # A move to a store keeps the cluster ID, so the ID alone does not identify the log.
        store = config.store if config and not replica.own_log else None
        self.others.divergence = DivergenceCheck(f"{identity.group} {store or 'embedded'}")
        self.leader_tasks = LeaderTasks(
            replica,
            config.voters if config else 1,
            self.name,
            self.others.wishes,
            self.others.ask,
            self.wall,
        )
        self.leaders.entered(self._leader)
        self._show()
        self.formation.compare_rule()
        self._meet()
        self._ring()
        self._loop.call_soon(self._changed)

    def strayed(self, why: str) -> None:
        """Rejoin after the store's history diverged, routing by the current registry meanwhile."""
        if self.replica is None or (self._leaving is not None and not self._leaving.done()):
            return  # The instance is already rejoining, or is about to.
        log.error("the external store changed unexpectedly: %s", why)
        self._look_anew()

    def _look_anew(self) -> None:
        """Stop the replica and rerun formation, routing by the current registry meanwhile."""
        self.routed.hold()
        self._leader = NOBODY
        before, formation = self._leaving, self.formation

        async def leave() -> None:
            if before is not None:
                await asyncio.wait({before})  # The earlier task could stop the new replica.
            await self.end_replica()
            self.identity = None  # Formation determines the identity again.
            if formation is self.formation:
                self._tasks.begin(formation.run)

        self._leaving = self._loop.create_task(leave())

    async def _give_up_log(self, why: str) -> None:
        """
        Stop using the log. Save what is readable as the last good registry, which outlives it.
        """
        if not await self.routed.salvage(await asyncio.to_thread(self.files.salvage)):
            why += "; first, save the cluster state on another disk with `lb cluster backup FILE`"
        self._give_up("damaged", why)

    def _give_up(self, state: str, detail: str) -> None:
        """Stop participating in the cluster. Traffic is still routed by the current registry."""
        self.trouble = Trouble(state, detail)
        log.error("this instance is not participating in its cluster: %s", detail)
        self._loop.call_soon(self._changed)

    # --- Public interface ---------------------------------------------------------------------

    @property
    def registry(self) -> Registry:
        """The newest registry that is safe to route traffic by."""
        return self.routed.registry

    @property
    def address(self) -> str:
        """This instance's peer address. Empty for a standalone instance."""
        config = self.config()
        return "" if config is None else config.members.get(self.name, config.listen)

    @property
    def place(self) -> OwnPlace:
        """The cluster ID and store URL, for comparison with those that other members report."""
        config = self.config()
        return OwnPlace(self.registry.id, config.store if config else None)

    @property
    def is_removed(self) -> bool:
        return self.trouble is not None and self.trouble.state == "removed"

    def without_vote(self) -> str:
        """
        Return a reason to stay unready while a member that joined a cluster awaits promotion.

        The check applies only once, within `FIRST_VOTE_SECONDS` of startup. A rolling restart moves
        on as soon as this instance is ready, and would lose quorum if it could not vote yet. The
        result is empty while a new cluster is forming, as there is no quorum to lose, and with an
        external store, where members do not vote.
        """
        config = self.config()
        if config is None or config.store or self.trouble or self._loop.time() >= self._votes_by:
            return ""
        if self.replica is None:
            late = isinstance(self.formation, Formation) and self.formation.comes_late
        else:
            members, own = self.registry.members, self.registry.members.get(self.own_id)
            voters = sum(each.voter for each in members.values())
            wanted = config.voter is True or (config.voter == "auto" and voters < config.voters)
            # If `own` is None, the registry is still the last good one from before the join.
            late = own is None or (wanted and not own.voter)
        unheard = isinstance(self.formation, Formation) and not self.formation.heard
        if not late and (self.replica is not None or not unheard):
            self._votes_by = 0.0
        return NO_VOTE if late else ""

    @property
    def has_leader(self) -> bool:
        """Whether a leader is known that writes can be sent to."""
        return self._leader != NOBODY

    @property
    def leader(self) -> int:
        return self._leader

    def _who_leads(self, leader: int) -> str:
        if self.config() is None or self.replica is None:
            return ""
        member = self.registry.members.get(leader)
        met = self.peers.connected.get(leader) if self.peers else None
        name = member.name if member else met.name if met else f"member {leader:x}"
        return f"{name} is the cluster leader (term {self.replica.term})"

    @property
    def own_id(self) -> int:
        return self.identity.member if self.identity else NOBODY

    async def propose(self, command: Command) -> Reply:
        """
        Commit a command; see `store.Store.propose`.

        Raises:
            RefusedError: A member does not support this type of command.
        """
        replica = self.member()
        if not replica.leads and self.others.have_no_room():
            # The leader would drop the proposal silently, leaving its outcome unknown here.
            raise NotStored(
                "cannot store the change: the disks of all voting cluster members are nearly full",
                "free disk space",
            )
        if (level := level_of(command)) > replica.registry.level:
            await self.others.require_level(level, command.by)
        return await replica.propose(command)

    def subscribe(self, on_change: OnChange) -> None:
        """Register a callback for each change of the registry that traffic is routed by."""
        self._on_change.append(on_change)

    def subscribe_applied(self, on_applied: OnApplied) -> None:
        """Register a callback for applied entries that changed the revision, in log order."""
        self._on_applied.append(on_applied)

    def member(self) -> AnyReplica:
        """Return the replica. Raise NoQuorum if this instance is not participating."""
        if self.trouble is not None:
            raise NoQuorum(
                f"this instance is not participating in its cluster: {self.trouble.detail}",
                "send the request to another instance, or see docs/how-to/clustering.md",
            )
        if self.replica is None:
            waiting = ", ".join(self.formation.waiting.for_)
            raise NoQuorum(
                f"the cluster is still forming{f'; waiting for {waiting}' if waiting else ''}",
                "start the other members, or run `lb cluster bootstrap`",
            )
        return self.replica

    # --- Between replica and peers ------------------------------------------------------------

    def _claim(self) -> Claim:
        identity = self.identity
        is_member = identity is not None and identity.standing is MemberStage.MEMBER
        return Claim(
            group=identity.group if identity and is_member else "",
            member=identity.member if identity and is_member else NOBODY,
            name=self.name,
            address=self.address,
            version=__version__,
            build=BUILD,
            protocol=PROTOCOL,
            level=LEVEL,
        )

    def _admits(self, claim: Claim) -> str:
        """Return the reason to reject a peer, or an empty string to admit it."""
        own = self._claim()
        if claim.group and own.group and claim.group != own.group:
            return (
                f"{self.name} belongs to cluster {own.group}, but {claim.name} belongs to cluster "
                f"{claim.group}: stop the instance that is in the wrong cluster, remove raft/ "
                "from its data_dir, and start it again"
            )
        if claim.member in self.routed.registry.removed:
            return (
                f"{REMOVED} {claim.name} (member ID {claim.member:x}) is no longer in the cluster"
            )
        return ""

    def _send(self, to: int, data: bytes) -> bool:
        return self.peers is not None and self.peers.send(to, data)

    @property
    def instances(self) -> int:
        """The number of connected members plus this instance; 1 if standalone."""
        return 1 + (len(self.peers.connected) if self.peers is not None else 0)

    def _reaches(self, member: int) -> bool:
        return self.peers is not None and member in self.peers.connected

    def _hear(self, frm: int, data: bytes) -> None:
        if self.replica is not None:
            self.replica.hear(frm, data)

    def _miss(self, member: int) -> None:
        if self.replica is not None:
            self.replica.miss(member)

    def _meet(self) -> None:
        """Update the peer connections after a possible membership change."""
        if self.dial():
            self.others.met.set()

    def dial(self) -> bool:
        """Maintain connections to all other members. Return False if no members are known yet."""
        if self.peers is None or self.replica is None or not self.replica.registry.members:
            return False
        config = self.config()
        addresses = config.members if config else {}
        self._dialled = {
            each.id: next_address(
                each.address,
                addresses.get(each.name, each.address),
                self._dialled.get(each.id, ""),
                reached=self._reaches(each.id),
            )
            for each in self.replica.registry.members.values()
            if each.id != self.own_id
        }
        names = self.replica.registry.members
        self.peers.meet({id_: (names[id_].name, at) for id_, at in self._dialled.items()})
        return True

    def _applied(self, news: Sequence[Applied]) -> None:
        """Handle applied entries. Callbacks are deferred, as this runs inside the Ready loop."""
        self._show()
        if self.leader_tasks is not None:
            self.leader_tasks.follow(news)
        self._ring()
        changed = [each for each in news if each.changed]
        if changed:
            # Schedule each callback separately, so that a subscriber that fails cannot prevent
            # workers from being notified.
            for on_applied in self._on_applied:
                self._loop.call_soon(on_applied, changed)
            self._loop.call_soon(self._tell, changed)

    def _tell(self, changed: Sequence[Applied]) -> None:
        for each in changed:
            self.others.divergence.note(each)
            if each.member_change:
                self._meet()
                self._see_whether_removed(each)
        self._changed()

    def _restored(self, _: Registry) -> None:
        self._show()
        self.formation.compare_rule()
        if self.leader_tasks is not None:
            self.leader_tasks.follow()
        self._loop.call_soon(self._meet)
        self._loop.call_soon(self._changed)

    def _show(self) -> None:
        """Route by the replica's registry, unless the last good registry is newer."""
        if self.replica is None:
            self.routed.follow(None)
        else:
            self.routed.follow(self.replica.registry, self.replica.reached)

    def _changed(self) -> None:
        for on_change in self._on_change:
            on_change(self.routed.registry)

    def _looked(self, soft: SoftState) -> None:
        before, self._leader = self._leader, soft.leader
        self.leaders.changed(before, soft.leader)
        self._ring()

    def _halted(self, why: str, hint: str) -> None:
        self._leader = NOBODY
        self._give_up("stopped-apply", f"{why}; {hint}")

    def _see_whether_removed(self, applied: Applied) -> None:
        if self.replica is not None and self.replica.id in applied.registry.removed:
            self.note_removed()

    def note_removed(self) -> None:
        """Report that this member was removed from the cluster, and stop its replica."""
        if self.trouble is None:
            what = "member.json" if self._has_store else "raft/"
            hint = f"stop this instance; to rejoin, remove {what} from its data_dir"
            self._give_up("removed", f"this instance was removed from the cluster; {hint}")
            self._leader = NOBODY
            self._leaving = self._loop.create_task(self.end_replica())

    # --- Calls to other members ---------------------------------------------------------------

    async def ask_all(self, method: str, params: Plain, seconds: float) -> Mapping[str, Plain]:
        """
        Call `method` on all other members concurrently, with a timeout of `seconds`.

        Returns results by member name. A failed call yields `{"error": text}`.
        """
        if self.peers is None or self.replica is None:
            return {}
        peers = self.peers

        async def ask(member: int) -> Plain:
            try:
                return await peers.call(member, method, params, seconds)
            except (PeerRefused, PeerUnreachable, PeerTimeout) as error:
                return {"error": error.message}

        others = [each for each in self.routed.registry.members.values() if each.id != self.own_id]
        answers = await asyncio.gather(*(ask(each.id) for each in others))
        return {each.name: said for each, said in zip(others, answers, strict=True)}


def _store_of(config: GroupConfig | None) -> tuple[Any, ...]:
    """Return the store's URL and credentials, for detecting a change on reload."""
    return (config.store, config.store_password, config.store_tls) if config else (None, "", None)
