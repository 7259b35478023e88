"""
The controller, which manages the config, registry, health checks and admin API.

It also builds the config snapshots for the workers. This module creates the components in
`control/` and wires them together. Traffic continues if the controller process dies: the next
controller resumes from the config snapshot that the supervisor holds.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import logging
import random
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Any

import orjson

from lb import __version__
from lb.admin.controller_api import InstanceFacts, WorkerStanding
from lb.admin.member_views import VIEW_SECONDS_MAX, MemberApi, ask_members
from lb.admin.middleware import wall_time
from lb.admin.peer_fields import for_peers
from lb.admin.server import AdminServer, ProbeServer
from lb.balance.outlier import Ejected
from lb.cluster.member import Group
from lb.cluster.operations import GroupOperations
from lb.cluster.proposals import RefusedError
from lb.cluster.transport.peers import Claim, Plain
from lb.config.schema import Config
from lb.control import certificates
from lb.control.acme import renewal as acme
from lb.control.active_config import PART, ConfigInForce, kept_edition, via_of
from lb.control.audit import asker, write_down
from lb.control.backend_sync import FileMemory
from lb.control.certificates import CertificateStore
from lb.control.change_history import BACK, ChangeHistory
from lb.control.file_watcher import CHANGED, FileWatcher
from lb.control.parser_client import Parser
from lb.control.publisher import Publisher, follow
from lb.control.readiness import Isolation
from lb.control.reloader import Parts, Reloader, Wait, addresses_of, in_one_line
from lb.control.rollouts import Rollouts
from lb.control.supervisor_client import SupervisorClient
from lb.control.worker_links import WorkerLinks
from lb.discovery.address_cache import KeptNames
from lb.discovery.admin_guard import KnownAdmins
from lb.discovery.dns import DnsClient
from lb.discovery.kubernetes import KubernetesClient
from lb.discovery.resolver import Resolver, names_of
from lb.errors import AccordError
from lb.health.ejections import EjectionDecider
from lb.health.overrides import Forced, Overrides
from lb.health.probe import ProbeClient
from lb.health.prober import Prober, Subjects
from lb.ipc import channel as link
from lb.ipc.channel import Message
from lb.ipc.child import SupervisorLink
from lb.ipc.config_snapshot import Composer, Edition, Sources
from lb.ipc.endpoints import KUBERNETES, Barred, Resolved, barred
from lb.registry import BackendEntry, By, Registry, UpstreamEntry
from lb.storage.data_dir import DataDirLock, lock_data_dir, settle_name
from lb.support.gc_control import no_collections
from lb.support.tasks import RestartingTasks
from lb.telemetry import daemon_log

log = logging.getLogger(__name__)

CHECKS_PART = "control/checks"
NAMES_PART = "control/names"
OUTLIERS_PART = "control/outliers"
FORCED_PART = "control/forced"
FIRST_ANSWERS_SECONDS = 2.0  # Slower DNS lookups are left out of the first config snapshot.
TASKS_MAX = 1024
GC_AFTER_OBJECTS = 20_000
DISK_FAILED = (
    "a disk error occurred while writing the cluster log, so the log cannot be trusted: repair "
    "the disk, remove raft/ from the data_dir, and restart"
)


class Controller:
    """Owns all control plane components, and implements `admin.controller_api.Instance`."""

    def __init__(self, config_path: str, parser: Parser) -> None:
        self._path = config_path
        self._parser = parser
        self._asked = False  # Whether readiness was queried since the last heartbeat.
        self._stopping = False
        self._begun = False
        # The upstreams being health-checked.
        self._followed: Mapping[str, UpstreamEntry] | None = None
        self._pid, self._began = 0, 0.0  # The supervisor's pid and start time (loop clock).
        self._reloads = {"ok": 0, "failed": 0}
        self._error: str | None = None
        # Links and reloads queued during startup.
        self._early: list[tuple[Message, list[int]]] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._restarting = RestartingTasks()
        self._closers: list[Callable[[], Awaitable[None]]] = []  # In the order of opening.
        self._lock: DataDirLock | None = None

    async def main(self, fd: int) -> bool:
        """Run until the supervisor requests a stop or exits. Return whether to start again."""
        self._loop = asyncio.get_running_loop()
        self._end: asyncio.Future[bool] = self._loop.create_future()
        self._welcomed: asyncio.Future[tuple[Message, list[int]]] = self._loop.create_future()
        self._post = SupervisorLink(fd, self._on_message, self._finish, self._take_asked)
        self._supervisor = SupervisorClient(self._post, lambda: (self.config, self._group.registry))
        working = self._loop.create_task(self._work())
        try:
            ends: set[asyncio.Future[Any]] = {working, self._end}
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
        finally:
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
            await self._close()
            self._post.close()
        return self._end.done() and self._end.result()

    async def _work(self) -> None:
        # A single write allocates the default threshold of 700 objects, most of them short-lived.
        gc.set_threshold(GC_AFTER_OBJECTS)
        welcome = await self._welcomed
        with no_collections():
            await self._begin(*welcome)
        begin = self._restarting.begin
        begin(self._certificates.run)
        begin(lambda: follow(lambda: self._group.instances, self._publisher.touch))
        begin(lambda: follow(lambda: self._admins.current, self._backends_changed))
        await self._watcher.run()

    # Startup and shutdown

    async def _begin(self, welcome: Message, fds: list[int]) -> None:
        self._pid, self._stopping = welcome["pid"], welcome["stopping"]
        self._began = self._loop.time() - welcome["age"]
        self._supervisor.take_welcome(welcome)
        if welcome["ended"]:
            log.warning("controller restarted: the previous controller %s", welcome["ended"])
        kept = kept_edition(fds)
        in_force = await self._config_to_start_with(kept)
        self._in_force = in_force.with_workers(welcome["slots"])
        await asyncio.to_thread(self._in_force.write_out)
        config = self._in_force.loaded.config
        # A controller that is taking over in an upgrade may fail, since the old version keeps
        # serving.
        serving = kept is not None and not welcome["taking"]
        await self._open_data_dir(config, welcome["disk_failed"], serving=serving)
        self._certificates = CertificateStore(wall_time, self._backends_changed)
        self._subjects = Subjects(self._certificates.context)
        self._acme = acme.Acme(
            self._group,
            self._certificates,
            lambda: self.config,
            lambda: not self.unready(),
            wall_time,
        )
        if kept is not None:
            self._certificates.restore(kept.parts)
            self._acme.restore(kept.parts.get(acme.PART, b"{}"))
        await self._certificates.prepare(config, lenient=True)
        self._build(config, kept)
        await self._resolver.first_answers(FIRST_ANSWERS_SECONDS)
        if self._group.has_leader:
            await self._reloader.start()
        else:
            self._spawn(self._reloader.start())  # Traffic must not wait for cluster consensus.
        addresses = addresses_of(config)
        await self._supervisor.ensure(addresses)
        own = [
            config.admin.address,
            *([config.admin.probe_address] if config.admin.probe_address else []),
        ]
        listen = [config.cluster.listen] if config.cluster else []
        socks = await self._supervisor.own([*own, *listen])
        held = {address for address, own in welcome["held"].items() if not own}
        self._supervisor.forget(held - set(addresses))
        self._publisher.publish()
        self._begun = True
        for message, descriptors in self._early:
            self._on_message(message, descriptors)
        admin = await self._open_admin(socks[: len(own)])
        await self._meet_group(socks[-1] if listen else None, admin, serving=serving)
        # These objects are long-lived and include almost no garbage. Scanning them would block the
        # event loop on every collection, for milliseconds with thousands of upstreams.
        gc.freeze()
        self._restarting.begin(self.rollouts.run)
        self._restarting.begin(self._acme.run)
        self._restarting.begin(self._isolation.run)
        self._restarting.begin(lambda: self._names.follow(self._resolver))
        self._restarting.begin(lambda: self._changes.run(self))
        self._supervisor.up(in_doubt=self._group.trouble is not None)

    async def _meet_group(
        self, sock: socket.socket | None, admin: AdminServer, *, serving: bool
    ) -> None:
        """Start serving peer requests and connect to the other members."""
        views = MemberApi(self)

        def own() -> Plain:
            return {**views.own_standing(), "alarms": admin.alarms.told}

        async def standing(_: Claim, __: Plain) -> Plain:
            admins = self._admins.own()
            told = self.group.news() | self._isolation.told()
            return {**own(), **told, "admins": admins}

        methods = {**self.group.methods(), **views.methods(), "standing": standing}
        methods |= {"rollout": self.rollouts.settled, "summary": admin.overview.summary}
        methods |= {"certificate": self._acme.told}
        methods |= {"exchange": admin.exchanges.told, "clients": admin.clients.told}
        methods = {name: for_peers(name, method) for name, method in methods.items()}
        await self._group.serve(sock, methods, own, serving=serving)

    async def _config_to_start_with(self, kept: Edition | None) -> ConfigInForce:
        """Return the previously active config. The file is read only when the instance starts."""
        if kept is not None and PART in kept.parts:
            in_force = ConfigInForce.from_part(kept.parts[PART])
        else:
            loaded = await self._parser.parse(at_start=True)
            in_force = ConfigInForce(loaded, 1, self._path, wall_time())
            for warning in loaded.warnings:
                log.warning("%s", warning)
        daemon_log.adopt(in_force.loaded.config.log.model_dump())
        return in_force

    async def _open_data_dir(self, config: Config, disk_failed: bool, *, serving: bool) -> None:
        folder = config.node.data_dir
        self._lock = await asyncio.to_thread(lock_data_dir, folder, serving=serving)
        self.name, warning = settle_name(folder, config.node.name)
        if warning:
            log.warning("%s", warning)
        self._group = Group(folder, self.name, lambda: self.config.cluster, wall_time)
        self.group = GroupOperations(self._group)
        group = self._group
        self._admins = KnownAdmins(lambda: (self.config, group.others.news, group.registry.members))
        self._closers.append(self._group.close)
        await self._group.open(DISK_FAILED if disk_failed else "", serving=serving)
        self._changes = ChangeHistory(folder, self._group.registry, wall_time)
        await asyncio.to_thread(self._changes.read)
        self._closers.append(self._changes.close)
        self._memory, self._names = FileMemory.open(folder), KeptNames(folder)
        if self._memory.warning:
            log.warning("%s", self._memory.warning)

    def _build(self, config: Config, kept: Edition | None) -> None:
        """Create the components and subscribe them to each other's changes."""
        probes = ProbeClient()
        self._prober = Prober(
            probes.ask, self._verdict_changed, wall_time, random.Random(), self._loop
        )
        self._dns, self._kubernetes = DnsClient(), KubernetesClient()
        self._resolver = Resolver(self._backends_changed, self._dns, self._kubernetes.follow)
        self._overrides = Overrides(self._verdict_changed)
        self._ejections = EjectionDecider(
            self._sources, self._verdict_changed, time.monotonic, random.Random()
        )
        if kept is None:
            self._resolver.restore(self._names.read())
            self._changes.note("start", f"started, version {__version__}", touched=[BACK])
        else:
            self._ejections.restore(orjson.loads(kept.parts[OUTLIERS_PART]))
            self._overrides.restore(orjson.loads(kept.parts[FORCED_PART]))
            self._prober.restore(orjson.loads(kept.parts[CHECKS_PART]))
            self._resolver.restore(orjson.loads(kept.parts[NAMES_PART]))
        self._publisher = Publisher(
            Composer(self.name, via_of(self._group.registry.id, self.name)),
            self._to_publish,
            self._supervisor.keep,
            self._control_parts,
            kept,
        )
        self._links = WorkerLinks(self._publisher, self._ejections, self._replace_if_silent)
        self._watcher = FileWatcher(self._parser.parse, self._disk_changed, wall_time)
        self._group.subscribe(self._registry_changed)
        self._group.subscribe_applied(write_down)
        self._group.subscribe_applied(self._changes.take)
        self._closers += [probes.close, self._prober.close, self._resolver.close, self._dns.close]
        parts = Parts(
            parse=self._watcher.read,
            prepare=self._certificates.prepare,
            adopt=self._adopt,
            supervisor=self._supervisor,
            store=self._group,
            memory=self._memory,
            publisher=self._publisher,
            resolver=self._resolver,
            wall=wall_time,
            ask=lambda: ask_members(self, "standing", {}, VIEW_SECONDS_MAX),
            member=self.name,
        )
        self._reloader = Reloader(parts, self._in_force)
        self._closers.append(self._reloader.close)
        self.rollouts = Rollouts(
            self._group, self._reloader, self._parser, wall_time, self._changes.rolled_out
        )
        self._group.subscribe(self.rollouts.registry_changed)
        others = self._group.others
        self._isolation = Isolation(self, lambda: others.news, self._publisher.touch)
        self._lend_methods()
        self._adopt(self._in_force)

    def _lend_methods(self) -> None:
        """Expose the components' methods to the admin API, as declared by `Instance`."""
        self.check, self.force = self._prober.check, self._overrides.force
        self.cut, self.ask_workers = self._links.cut, self._links.ask
        self.name_trouble, self.edition_at = self._resolver.trouble, self._publisher.edition_at
        self.routed_revision = self._publisher.routed_revision
        self.wait_routed = self._publisher.wait_routed
        self.reading, self.upgrade = self._supervisor.reading, self._supervisor.upgrade
        self.sync, self.changes = self._reloader.sync, self._changes.newest

    def barred(self, upstream: str, backend: BackendEntry) -> Barred:
        entry = self._group.registry.upstreams.get(upstream)
        return barred(entry, backend, self.resolved(), self._admins.current)

    async def _open_admin(self, socks: list[socket.socket]) -> AdminServer:
        admin = AdminServer(self, lambda: self._certificates.admin_context(self.config))
        self._group.subscribe_applied(admin.events.take)
        for server, sock in zip((admin, ProbeServer(self, admin.alarms)), socks, strict=False):
            self._closers.append(server.stop)
            await server.start(sock)
        return admin

    def _adopt(self, in_force: ConfigInForce) -> None:
        """Make a config the active one in all components."""
        self._in_force = in_force
        config = in_force.loaded.config
        self._supervisor.settle(
            config.node.worker_count(),
            config.node.shutdown_delay,
            config.node.drain_timeout,
            config.log.model_dump(),
        )
        self._group.adopt()
        self._dns.use(config.node.resolver)
        self._kubernetes.use(config.kubernetes)
        self._watcher.follow(in_force.loaded, in_force.undone)
        self._certificates.follow(config)
        self._acme.hurry()
        self._backends_changed()

    async def _close(self) -> None:
        """Shut down whatever was started, and release the data_dir lock last."""
        if self._begun:
            await self._group.hand_over()  # First, since other members wait for a leader.
        await self._restarting.close()
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._begun:
            self._publisher.close()  # Components closed below still report changes.
            self._links.close()
        async with AsyncExitStack() as stack:
            if self._lock is not None:
                stack.callback(self._lock.release)
            for close in self._closers:
                stack.push_async_callback(close)
        self._supervisor.close()

    # Messages from the supervisor

    def _on_message(self, message: Message, fds: list[int]) -> None:
        {
            "welcome": self._take_welcome,
            "bound": self._supervisor.bound,
            "workers": lambda workers, _: self._supervisor.take_workers(workers),
            "metrics": self._supervisor.take_metrics,
            "link": self._take_link,
            "reload": self._take_reload,
            "upgraded": self._supervisor.upgraded,
            "yours": self._supervisor.yours,
            "unready": self._take_unready,
            "reopen": lambda _, __: daemon_log.reopen(),
            "stop": lambda _, __: self._finish(),
            "rest": self._take_rest,
        }[message["kind"]](message, fds)

    def _take_welcome(self, message: Message, fds: list[int]) -> None:
        if self._welcomed.done():  # The controller was stopped before it started.
            link.close_all(fds)
        else:
            self._welcomed.set_result((message, fds))

    def _take_link(self, message: Message, fds: list[int]) -> None:
        if self._begun:
            self._spawn(self._links.open(message["slot"], socket.socket(fileno=fds[0])))
        else:
            self._early.append((message, fds))

    def _take_reload(self, message: Message, fds: list[int]) -> None:
        if self._begun:
            self._spawn(self._reload_for_signal())
        else:
            self._early.append((message, fds))

    def _take_unready(self, _: Message, __: list[int]) -> None:
        self._stopping = True
        self._post.beat_now()

    def _take_rest(self, _: Message, __: list[int]) -> None:
        finish = functools.partial(self._finish, again=True)
        if self._begun:
            self._spawn(self._reloader.when_idle(finish))
        else:
            finish()

    def _finish(self, *, again: bool = False) -> None:
        """End `main`, because the supervisor requested it or has exited along with the workers."""
        if not self._end.done():
            self._end.set_result(again)

    def _take_asked(self) -> bool:
        asked, self._asked = self._asked, False
        return asked

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run a background task, and report its exception to the event loop's handler."""
        assert len(self._tasks) < TASKS_MAX, "internal error: too many controller tasks"
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler(
                {"message": "a background task failed", "exception": error}
            )

    # Workers

    def _replace_if_silent(self, slot: int) -> None:
        """
        Replace a worker that is serving but dropped its link over an unreadable config snapshot.
        """
        up = {each.slot for each in self._standings() if each.up}
        if slot in up and slot not in self._links and not self._stopping:
            self._supervisor.replace(slot)

    # Changes

    def _sources(self) -> Sources:
        return Sources(
            config=self._in_force.loaded.config,
            registry=self._group.registry,
            verdicts=self._prober.verdicts,
            resolved=self._resolver.resolved,
            weights=self._resolver.weights,
            certificates=self._certificates.current,
            ejections=self._ejections.ejections,
            instances=self._group.instances,
            isolated=bool(self._isolation.why),
            admins=self._admins.current,
        )

    def _control_parts(self) -> dict[str, bytes]:
        return {
            PART: self._in_force.part,
            CHECKS_PART: orjson.dumps(self._prober.to_plain()),
            NAMES_PART: orjson.dumps(self._resolver.to_plain()),
            OUTLIERS_PART: orjson.dumps(self._ejections.to_plain()),
            FORCED_PART: orjson.dumps(self._overrides.to_plain()),
            acme.PART: self._acme.to_part(),
            certificates.PART: self._certificates.to_part(),
        }

    def _verdict_changed(self) -> None:
        self._ejections.verdicts_changed()
        if self._begun:  # An earlier config snapshot could list addresses that fail to bind.
            self._publisher.touch()

    def _registry_changed(self, registry: Registry) -> None:
        # Lock operations occur by the thousand and do not concern the workers.
        if not self._publisher.take_revision(registry) and self._begun:
            self._publisher.touch()

    def _backends_changed(self) -> None:
        """Update health checks and DNS lookups for the current backends, and notify the workers."""
        self._follow_backends()
        if self._begun:
            self._publisher.touch()

    def _follow_backends(self) -> None:
        config, registry = self._in_force.loaded.config, self._group.registry
        self._followed = registry.upstreams
        self._resolver.watch(names_of(config, registry))
        self._prober.update(self._subjects.of(self._sources()))
        self._ejections.backends_changed()

    def _to_publish(self) -> Sources:
        """Return the inputs of the next config snapshot."""
        # Checking here handles many registry changes in one pass, including the latest one, whose
        # notification may not have arrived yet.
        if self._followed is not self._group.registry.upstreams:
            self._follow_backends()
        return self._overrides.over(self._sources())

    async def _disk_changed(self) -> None:
        """Reload if `node.watch` is enabled. Errors propagate so that the watcher retries."""
        if self.config.node.watch and self._watcher.on_disk == CHANGED:
            with suppress(RefusedError):  # A rollout stays active until it is released.
                await self._reload_unasked("watch")

    async def _reload_for_signal(self) -> None:
        with suppress(AccordError):  # There is no caller to notify, and the error is logged.
            await self._reload_unasked("signal")

    async def _reload_unasked(self, source: str) -> None:
        by = By(member=self.name, source=source)
        await self.reload(by, dry_run=False, force=False, after=self._watcher.rest)

    # Interface for the admin API

    @property
    def config(self) -> Config:
        return self._in_force.loaded.config

    @property
    def store(self) -> Group:
        return self._group

    @property
    def edition(self) -> Edition:
        return self._publisher.edition

    def _standings(self) -> list[WorkerStanding]:
        return self._supervisor.workers(self._publisher.live_number)

    def _started_at(self) -> float:
        """Return the instance's start time in Unix time, adjusted for any clock steps since."""
        return wall_time() - (self._loop.time() - self._began)

    def standing(self) -> InstanceFacts:
        own = self._in_force.loaded.rollout
        own = own and (self._watcher.rollout or own)
        return InstanceFacts(
            name=self.name,
            pid=self._pid,
            started=self._started_at(),
            generation=self._in_force.generation,
            source=self._in_force.source,
            files=self._in_force.loaded.files,
            on_disk=self._watcher.on_disk,
            error=self._error or self.rollouts.problem or None,
            reloaded=self._in_force.since,
            reloads=self._reloads,
            workers=self._standings(),
            config_hash=self._in_force.hash,
            stopping=self._stopping,
            certificates=self._certificates.standing(),
            upgrade=self._supervisor.upgrading,
            own_file_differs=None if own is None else own.differs,
        )

    def ejected(self) -> Ejected:
        """Return the backends ejected by outlier detection."""
        return self._ejections.ejections

    def forced(self) -> Forced:
        """Return the backends forced up or down on this instance only."""
        return self._overrides.forced

    def resolved(self) -> Resolved:
        return self._resolver.resolved

    def unready(self) -> str:
        """Return why this instance is not ready for traffic, or "" if it is ready."""
        if self._stopping:
            return "stopping"
        if self._group.is_removed:
            return "removed from the cluster"
        behind = [each.slot for each in self._standings() if not each.up or each.edition == 0]
        if behind or not self._standings():
            return f"waiting for workers to start serving: {', '.join(map(str, behind)) or 'none'}"
        if name := self._resolver.unanswered():
            asked = "Kubernetes API server" if name.startswith(KUBERNETES) else "DNS server"
            return f"the {asked} has returned no address for {name}"
        if why := self._group.without_vote():
            return why
        undecided = self._prober.undecided()
        return (
            f"waiting for initial health checks: {undecided} pending"
            if undecided
            else self._isolation.why
        )

    def note_asked(self) -> None:
        """Record a readiness query, to be reported with the next heartbeat."""
        self._asked = True

    async def reload(
        self,
        by: By,
        *,
        dry_run: bool,
        force: bool,
        undo: bool = False,
        after: Wait | None = None,
    ) -> Mapping[str, Any]:
        if undo:
            # Check first, or the error would be blamed on the file.
            self._reloader.require_before()
        if dry_run:
            return await self._reloader.reload(by, dry_run=True, force=force, undo=undo)
        failed = "internal error; see the log for details"
        self._supervisor.reloading()
        try:
            reply = await self._reloader.reload(by, force=force, undo=undo, after=after)
            failed = ""
        except AccordError as error:
            failed = error.brief
            self._reloads["failed"] += 1
            self._error = error.message
            self._changes.note(
                "reload-failed", f"reload failed, config unchanged: {error.brief}", by
            )
            log.warning(
                "reload failed, config unchanged (requested by %s): %s", asker(by), error.brief
            )
            raise
        finally:  # The service manager waits for this before it starts another reload.
            self._supervisor.reloaded(failed)
        self._reloads["ok"] += 1
        self._error = None
        self._changes.reloaded(reply["changed"], by, undo=undo)
        log.info(
            "reloaded (requested by %s): generation %d, config snapshot %d: %s",
            *(asker(by), reply["generation"], reply["edition"], in_one_line(reply["changed"])),
        )
        for key in reply["needs_restart"]:
            log.warning("%s: this change takes effect at the next restart", key)
        return reply

    async def stop(self, drain: float | None) -> None:
        self._supervisor.stop(drain)
