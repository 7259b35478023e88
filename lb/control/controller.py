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
from lb.admin import api_types as api
from lb.admin.controller_api import InstanceStatus, PrimaryState, WorkerStatus
from lb.admin.endpoints.client_blocks import GetBusiestClients
from lb.admin.endpoints.overview import GetSummary
from lb.admin.endpoints.request_history import FindRequest
from lb.admin.endpoints.request_lists import ListRequests
from lb.admin.peers.cluster_figures import GetFigures, GetHistory
from lb.admin.peers.deploy_reports import (
    FindListeners,
    GetDeployReports,
    local_deploy_reports,
    local_listeners,
)
from lb.admin.peers.peer_calls import VIEW_TIMEOUT_S, backend_rpc_handlers, query_members
from lb.admin.server import AdminServer, ProbeAndMetricsServer
from lb.balance.outlier import Ejected, SavedEjections
from lb.certificates import renewal
from lb.certificates import store as certificates
from lb.certificates.hosts.host_dns import lookup_uncached
from lb.certificates.hosts.host_files import HostFiles
from lb.certificates.hosts.host_orders import HostOrders
from lb.certificates.hosts.host_policy import CurrentPolicy, HostDeps
from lb.certificates.peer_copies import GetCertificate
from lb.certificates.store import CertificateStore
from lb.cluster.log.registry_store import RefusedError
from lb.cluster.member import ClusterMember
from lb.cluster.membership.calls import GetStatus, InstanceReport
from lb.cluster.operations.operations import ClusterOperations
from lb.config.sections.acme import Acme
from lb.config.sections.schema import Config
from lb.control.active_config import PART, ActiveConfig, read_saved_snapshot, via_pseudonym
from lb.control.audit import format_requester, write_audit_lines
from lb.control.backend_sync import LastAppliedStore
from lb.control.change_history import RELOAD_UNDO_PATH, ChangeHistory
from lb.control.connection_rules import ConnectionRules
from lb.control.deploys import DeployRunner
from lb.control.endpoint_policy import EndpointPolicy
from lb.control.file_watcher import CHANGED, FileWatcher
from lb.control.parser_client import ParserClient
from lb.control.publisher import SnapshotPublisher, poll_for_stable_change
from lb.control.readiness import IsolationDetector
from lb.control.reloader import Reloader, ReloaderDeps, Wait, listener_addresses
from lb.control.rollouts import RolloutManager, WaitForRollout
from lb.control.supervisor_client import SupervisorClient, log_settings
from lb.control.ticket_secrets import TicketSecretRotator
from lb.control.worker_links import WorkerConnections
from lb.discovery.address_cache import AddressCache
from lb.discovery.dns import DnsClient
from lb.discovery.kubernetes import KubernetesClient
from lb.discovery.resolver import Resolver
from lb.errors import AccordError
from lb.health.ejections import OutlierEjector
from lb.health.overrides import BackendOverrides, Forced
from lb.health.probe import run_probe
from lb.health.prober import Prober, ProbeTargetCollector
from lb.http.routes.runtime_hosts import NO_HOST_RULES, HostRules
from lb.ipc import channel
from lb.ipc import supervisor_messages as msg
from lb.ipc.backend_endpoints import KUBERNETES, EndpointDenial, Resolved
from lb.ipc.child_runtime import SupervisorLink
from lb.ipc.config_snapshot import PURGES, ConfigSnapshot, SnapshotBuilder, SnapshotInputs
from lb.ipc.purge_history import PurgeHistory, Scope
from lb.ipc.relay_rules import RelayRules
from lb.registry import Actor, BackendEntry, Registry, UpstreamEntry
from lb.registry.describe import summarize_changes
from lb.storage.data_dir import DataDirLock, load_or_store_name, lock_data_dir
from lb.support.gc_control import gc_paused
from lb.support.host_shards import acme_directory_in
from lb.support.json_bytes import dumps_to_keep
from lb.support.linux import malloc_trim
from lb.support.reclaim import reclaim_periodically
from lb.support.tasks import RestartingTasks
from lb.support.typed_json import from_json
from lb.support.wall_clock import wall_time
from lb.telemetry import daemon_log

log = logging.getLogger(__name__)

CHECKS_PART = "control/health-checks"
DNS_PART = "control/dns"
OUTLIERS_PART = "control/outliers"
FORCED_PART = "control/forced"
FIRST_LOOKUPS_S = 2.0  # Slower DNS lookups are left out of the first config snapshot.
TASKS_MAX = 1024
GC_AFTER_OBJECTS = 20_000
DISK_FAILED = (
    "a disk error occurred while writing the cluster log, so the log cannot be trusted: repair "
    "the disk, remove raft/ from the data_dir, and restart"
)


class Controller:
    """Owns all control plane components, and implements `admin.controller_api.ControllerApi`."""

    def __init__(self, config_path: str, parser: ParserClient) -> None:
        self._path = config_path
        self._parser = parser
        self._readiness_probed = False  # Whether readiness was queried since the last heartbeat.
        self._stopping = False
        self._started = False
        # The upstreams being health-checked.
        self._checked_upstreams: Mapping[str, UpstreamEntry] | None = None
        self._pid, self._start_time = 0, 0.0  # The supervisor's pid and start time (loop clock).
        self._reloads = {"ok": 0, "failed": 0}
        self._error: str | None = None
        # Links and reloads queued during startup.
        self._early_messages: list[tuple[msg.Link | msg.Reload, list[int]]] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._restarting = RestartingTasks()
        self._tickets = TicketSecretRotator(self._on_backends_change)
        self._closers: list[Callable[[], Awaitable[None]]] = []  # In the order of opening.
        self._lock: DataDirLock | None = None

    async def main(self, fd: int) -> bool:
        """Run until the supervisor requests a stop or exits. Return whether to start again."""
        self._loop = asyncio.get_running_loop()
        self._finished: asyncio.Future[bool] = self._loop.create_future()
        self._init: asyncio.Future[tuple[msg.InitController, list[int]]] = self._loop.create_future()
        self._channel = SupervisorLink(
            fd, msg.ToController, self._on_message, self._request_exit, self._read_and_clear_probed_flag
        )
        self._supervisor = SupervisorClient(self._channel, lambda: (self.config, self._cluster.registry))
        working = self._loop.create_task(self._run())
        try:
            ends: set[asyncio.Future[Any]] = {working, self._finished}
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
        finally:
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
            await self._close()
            self._channel.close()
        return self._finished.done() and self._finished.result()

    async def _run(self) -> None:
        # A single write allocates the default threshold of 700 objects, most of them short-lived.
        gc.set_threshold(GC_AFTER_OBJECTS)
        init = await self._init
        with gc_paused():
            await self._start(*init)
        begin = self._restarting.start
        begin(self._certificates.run)
        begin(self._tickets.run)
        begin(reclaim_periodically)
        begin(
            lambda: poll_for_stable_change(
                lambda: self._cluster.connected_instances, self._publisher.schedule_publish
            )
        )
        begin(lambda: poll_for_stable_change(lambda: self._policy.admins.current, self._on_backends_change))
        begin(lambda: self._policy.watch(self._on_backends_change))
        await self._watcher.run()

    # Startup and shutdown

    async def _start(self, init: msg.InitController, fds: list[int]) -> None:
        self._pid, self._stopping = init.supervisor_pid, init.stopping
        self._start_time = self._loop.time() - init.uptime_s
        self._supervisor.on_init(init)
        if init.last_exit:
            log.warning("controller restarted: the previous controller %s", init.last_exit)
        saved = read_saved_snapshot(fds[1:])
        active = await self._initial_config(saved)
        self._active = active.with_worker_count(init.workers)
        await asyncio.to_thread(self._active.precompute_part_and_hash)
        config = self._active.loaded.config
        # A controller that is taking over in an upgrade may fail, since the old version keeps
        # serving.
        serving = saved is not None and not init.taking_over
        await self._lock_and_load_data_dir(config, init.disk_failed, serving=serving)
        self._certificates = CertificateStore(wall_time, self._on_backends_change)
        self._targets = ProbeTargetCollector(self._certificates.health_check_tls_context)
        self._acme = renewal.AcmeManager(
            self._cluster,
            self._certificates,
            lambda: self.config,
            lambda: not self.not_ready_reason(),
            wall_time,
        )
        self._closers.append(self._acme.orders.close)
        if saved is not None:
            self._certificates.restore(saved.parts)
            self._tickets.restore(saved.parts)
            self._acme.restore(saved.parts.get(renewal.PART, b"{}"))
        await self._certificates.preload(config, active.loaded.checked_pairs, lenient=True)
        active.loaded.checked_pairs.clear()  # Later reloads skip unchanged files instead.
        self._build_components(config, saved, RelayRules(fds[0]))
        await self._resolver.wait_first_lookups(FIRST_LOOKUPS_S)
        if self._cluster.has_leader:
            await self._reloader.start()
        else:  # Traffic must not wait for cluster consensus.
            self._start_background_task(self._reloader.start())
        addresses = listener_addresses(config)
        await self._supervisor.bind_listeners(addresses)
        own = [config.admin.address, *([config.admin.probe_address] if config.admin.probe_address else [])]
        listen = [config.cluster.listen] if config.cluster else []
        socks = await self._supervisor.bind_controller_addresses([*own, *listen])
        self._supervisor.unbind(set(init.listeners) - set(addresses))
        self._rules.start()
        self._publisher.publish()
        self._started = True
        for message, descriptors in self._early_messages:
            self._on_message(message, descriptors)
        admin = await self._start_admin_servers(socks[: len(own)])
        await self._start_serving_peers(socks[-1] if listen else None, admin, serving=serving)
        # These objects are long-lived and include almost no garbage. Scanning them would block the
        # event loop on every collection, for milliseconds with thousands of upstreams.
        gc.freeze()
        malloc_trim()  # Return the memory that the imports and the first parse used temporarily.
        deploys = DeployRunner(self, self._cluster)
        acme_tasks = (self._acme.run, self._acme.advice.run, *self._host_orders.tasks)
        for task in (self.rollouts.run, deploys.run, self.cluster.host_restorer.run, *acme_tasks):
            self._restarting.start(task)
        self._restarting.start(self._isolation.run)
        self._restarting.start(lambda: self._address_cache.persist_loop(self._resolver))
        self._restarting.start(lambda: self._changes.run(self))
        self._supervisor.notify_ready(log_halted=self._cluster.halted is not None)

    async def _start_serving_peers(
        self, sock: socket.socket | None, admin: AdminServer, *, serving: bool
    ) -> None:
        """Start serving peer requests and connect to the other members."""

        def own_report() -> InstanceReport:
            status = self.status()
            return InstanceReport(
                version=__version__,
                uptime_s=round(max(0.0, wall_time() - status.started), 1),
                config_hash=status.config_hash,
                upstreams=tuple(self.config.upstream),
                alarms=admin.alarms.for_peers,
                admin_addresses=tuple(self._policy.admins.own_admin_addresses()),
                relay_addresses=self._policy.admins.own_relay_addresses(),
                listener_addresses=tuple(a for each in self.config.listener.values() for a in each.address),
                can_reach_backends=self._isolation.can_reach,
            )

        handlers = [
            *self.cluster.rpc_handlers(),
            *backend_rpc_handlers(self),
            self._rules.agreement.rpc_handler(),
            WaitForRollout.handled_by(self.rollouts.wait_applied),
            GetCertificate.handled_by(self._acme.copies.share_certificate),
            *self._host_orders.copies.rpc_handlers(),
            GetDeployReports.handled_by(functools.partial(local_deploy_reports, self)),
            FindListeners.handled_by(functools.partial(local_listeners, self)),
            GetSummary.handled_by(admin.overview.summary),
            GetFigures.handled_by(admin.figures.own_figures),
            GetHistory.handled_by(admin.figures.own_history),
            FindRequest.handled_by(admin.requests.find_local_request_record),
            ListRequests.handled_by(admin.request_lists.local_requests),
            GetBusiestClients.handled_by(admin.clients.local_busiest_clients),
        ]
        await self._cluster.serve(sock, handlers, own_report, serving=serving)

    async def _initial_config(self, saved: ConfigSnapshot | None) -> ActiveConfig:
        """Return the previously active config. The file is read only when the instance starts."""
        if saved is not None and PART in saved.parts:
            active = ActiveConfig.from_snapshot_part(saved.parts[PART])
        else:
            loaded = await self._parser.parse(at_start=True)
            active = ActiveConfig(loaded, 1, self._path, wall_time())
            for warning in loaded.warnings:
                log.warning("%s", warning)
        daemon_log.apply_settings(log_settings(active.loaded.config))
        return active

    async def _lock_and_load_data_dir(self, config: Config, disk_failed: bool, *, serving: bool) -> None:
        directory = config.node.data_dir
        self._lock = await asyncio.to_thread(lock_data_dir, directory, serving=serving)
        self.name, warning = load_or_store_name(directory, config.node.name)
        if warning:
            log.warning("%s", warning)
        self._cluster = ClusterMember(directory, self.name, lambda: self.config.cluster, wall_time)
        self.cluster = ClusterOperations(self._cluster)
        self._closers.append(self._cluster.close)
        await self._cluster.open(DISK_FAILED if disk_failed else "", serving=serving)
        self._changes = ChangeHistory(directory, self._cluster.registry, wall_time)
        await asyncio.to_thread(self._changes.load)
        self._closers.append(self._changes.close)
        self._last_applied, self._address_cache = (LastAppliedStore.open(directory), AddressCache(directory))
        if self._last_applied.warning:
            log.warning("%s", self._last_applied.warning)

    def _build_components(self, config: Config, saved: ConfigSnapshot | None, rules: RelayRules) -> None:
        """Create the components and subscribe them to each other's changes."""
        self._prober = Prober(run_probe, self._on_health_change, wall_time, random.Random(), self._loop)
        self._dns, self._kubernetes = DnsClient(), KubernetesClient()
        self._resolver = Resolver(self._on_backends_change, self._dns, self._kubernetes.watch_service)
        self._policy = EndpointPolicy(self._cluster, self._resolver, lambda: self.config)
        self._overrides = BackendOverrides(self._on_health_change)
        self._ejections = OutlierEjector(
            self._current_snapshot_inputs, self._on_health_change, time.monotonic, random.Random()
        )
        self._start_or_resume(saved)
        self._purges = PurgeHistory(b"[]" if saved is None else saved.parts.get(PURGES, b"[]"))
        self._publisher = SnapshotPublisher(
            SnapshotBuilder(self.name, via_pseudonym(self._cluster.registry.id, self.name), self._purges),
            self._sources_to_publish,
            self._on_new_snapshot,
            self._controller_state_parts,
            saved,
            self._supervisor.running_slots,
        )
        self._host_orders = self._build_host_orders(config)
        self._links = WorkerConnections(
            self._publisher,
            self._ejections,
            self._replace_unlinked_worker,
            self._host_orders.copies.on_unusable_file,
        )
        self._rules = self._build_connection_rules(rules)
        self._watcher = FileWatcher(
            self._parser.parse, self._on_file_change, self._wait_for_reloads, wall_time
        )
        self._cluster.subscribe(self._on_registry_change)
        self._cluster.subscribe_applied(write_audit_lines)
        self._cluster.subscribe_applied(self._changes.on_applied)
        self._closers += [self._prober.close, self._resolver.close, self._dns.close, self._rules.close]
        parts = ReloaderDeps(
            parse=self._watcher.read_config,
            prepare=self._certificates.preload,
            activate=self._activate_config,
            supervisor=self._supervisor,
            store=self._cluster,
            memory=self._last_applied,
            publisher=self._publisher,
            resolver=self._resolver,
            wall=wall_time,
            query_members=lambda: query_members(self, GetStatus(), VIEW_TIMEOUT_S),
            member=self.name,
        )
        self._reloader = Reloader(parts, self._active)
        self._closers.append(self._reloader.close)
        self.rollouts = RolloutManager(
            self._cluster, self._reloader, self._parser, wall_time, self._changes.record_rollout
        )
        self._cluster.subscribe(self.rollouts.on_registry_change)
        others = self._cluster.monitor
        self._isolation = IsolationDetector(self, lambda: others.reports, self._publisher.schedule_publish)
        self._bind_api_methods()
        self._activate_config(self._active)

    def _restore_backend_state(self, saved: ConfigSnapshot) -> None:
        """Continue with the previous controller's ejections, overrides, health and DNS results."""
        ejections = from_json(dict[str, SavedEjections], orjson.loads(saved.parts[OUTLIERS_PART]))
        self._ejections.restore(ejections)
        self._overrides.restore(orjson.loads(saved.parts[FORCED_PART]))
        self._prober.restore(orjson.loads(saved.parts[CHECKS_PART]))
        self._resolver.restore(orjson.loads(saved.parts[DNS_PART]))

    def _build_connection_rules(self, rules: RelayRules) -> ConnectionRules:
        return ConnectionRules(
            rules,
            self._cluster,
            lambda: self._overrides.apply_to(self._current_snapshot_inputs()),
            self._links.announce_relay_rules,
            self._on_backends_change,
        )

    def _build_host_orders(self, config: Config) -> HostOrders:
        def settings() -> tuple[Acme, HostRules]:
            # The published rules decide, because workers answer challenges according to them.
            return self.config.acme, self._publisher.snapshot.host_rules if self._started else NO_HOST_RULES

        deps = HostDeps(
            cluster=self._cluster,
            files=HostFiles(acme_directory_in(config.node.data_dir)),
            holds=self._acme.holds,
            policy=CurrentPolicy(settings),
            account=lambda: self._certificates.account,
            wait_routed=self._publisher.wait_routed,
            run_order=self._acme.orders.run,
            lookup=lambda name: lookup_uncached(name, self.config.node.resolver),
            wall=wall_time,
        )
        return HostOrders(deps)

    def _start_or_resume(self, saved: ConfigSnapshot | None) -> None:
        """Continue with what the previous controller knew, or else with the addresses on disk."""
        if saved is None:
            self._resolver.restore(self._address_cache.read())
            self._changes.record("start", f"started, version {__version__}", touched=[RELOAD_UNDO_PATH])
        else:
            self._restore_backend_state(saved)

    def _bind_api_methods(self) -> None:
        """Expose the components' methods to the admin API, as declared by `ControllerApi`."""
        self.check_status, self.force = self._prober.check_status, self._overrides.force
        self.abort_requests, self.query_workers = self._links.abort_requests, self._links.query_all
        self.dns_problem, self.snapshot_at = (self._resolver.lookup_problem, self._publisher.snapshot_at)
        self.routed_revision = self._publisher.routed_revision
        self.wait_routed = self._publisher.wait_routed
        self.read_counters, self.upgrade = self._supervisor.read_counters, self._supervisor.upgrade
        self.sync, self.changes = self._reloader.sync, self._changes.latest_changes

    async def purge_locally(self, scopes: list[Scope], seconds: float) -> bool:
        self._purges.add_local(scopes, time.monotonic())
        return await self._publisher.wait_applied(self._publisher.publish().number, seconds)

    def barred_endpoints(self, upstream: str, backend: BackendEntry) -> EndpointDenial:
        return self._policy.explain(upstream, backend)

    async def _start_admin_servers(self, socks: list[socket.socket]) -> AdminServer:
        admin = AdminServer(self, lambda: self._certificates.admin_tls_context(self.config))
        self._cluster.subscribe_applied(admin.events.on_applied)
        for server, sock in zip((admin, ProbeAndMetricsServer(self, admin.alarms)), socks, strict=False):
            self._closers.append(server.stop)
            await server.start(sock)
        return admin

    def _activate_config(self, active: ActiveConfig) -> None:
        """Make a config the active one in all components."""
        self._active = active
        config = active.loaded.config
        self._supervisor.send_settings(config)
        self._cluster.apply_config()
        self._dns.set_servers(config.node.resolver)
        self._kubernetes.configure(config.kubernetes)
        self._watcher.set_active_config(active.loaded, active.rolled_back_digest)
        self._certificates.activate(config)
        self._acme.shorten_backoffs()
        self._on_backends_change()

    async def _close(self) -> None:
        """Shut down whatever was started, and release the data_dir lock last."""
        if self._started:
            await self._cluster.transfer_leadership()  # First, since other members wait for a leader.
        await self._restarting.close()
        for task in tuple(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._started:
            self._publisher.close()  # Components closed below still report changes.
            self._links.close()
        async with AsyncExitStack() as stack:
            if self._lock is not None:
                stack.callback(self._lock.release)
            for close in self._closers:
                stack.push_async_callback(close)
        self._supervisor.close()

    # Messages from the supervisor

    def _on_message(self, message: msg.ToController, fds: list[int]) -> None:  # noqa: C901
        match message:
            case msg.InitController() if self._init.done():  # The controller was stopped before it started.
                channel.close_fds(fds)
            case msg.InitController():
                self._init.set_result((message, fds))
            case msg.Link() | msg.Reload() if not self._started:
                self._early_messages.append((message, fds))
            case msg.Link(slot):
                self._start_background_task(self._links.open(slot, socket.socket(fileno=fds[0])))
            case msg.Reload():
                self._start_background_task(self._reload_for_signal())
            case msg.FailReadiness():
                self._stopping = True
                self._channel.send_heartbeat()
            case msg.ReopenLogs():
                daemon_log.reopen()
            case msg.StopNow():
                self._request_exit()
            case msg.Standby():
                self._pause_for_upgrade()
            case msg.SnapshotSaved(number):
                self._on_snapshot_saved(number)
            case _:
                self._supervisor.on_message(message, fds)
                if isinstance(message, msg.WorkerList) and self._started:
                    self._publisher.on_running_workers_change()

    def _on_snapshot_saved(self, number: int) -> None:
        if self._started:  # Otherwise it responds to the previous controller of this process.
            self._publisher.on_saved(number)

    def _pause_for_upgrade(self) -> None:
        finish = functools.partial(self._request_exit, again=True)
        if self._started:
            self._start_background_task(self._reloader.call_after_pending_reloads(finish))
        else:
            finish()

    def _request_exit(self, *, again: bool = False) -> None:
        """End `main`, because the supervisor requested it or has exited along with the workers."""
        if not self._finished.done():
            self._finished.set_result(again)

    def _read_and_clear_probed_flag(self) -> bool:
        probed, self._readiness_probed = self._readiness_probed, False
        return probed

    def _start_background_task(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run a background task, and report its exception to the event loop's handler."""
        assert len(self._tasks) < TASKS_MAX, "internal error: too many controller tasks"
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler({"message": "a background task failed", "exception": error})

    # Workers

    def _replace_unlinked_worker(self, slot: int) -> None:
        """
        Replace a worker that is serving but dropped its link over an unreadable config snapshot.
        """
        up = {each.slot for each in self._worker_statuses() if each.up}
        if slot in up and slot not in self._links and not self._stopping:
            self._supervisor.replace_worker(slot)

    # Changes

    def _current_snapshot_inputs(self) -> SnapshotInputs:
        return SnapshotInputs(
            config=self._active.loaded.config,
            registry=self._cluster.registry,
            health=self._prober.statuses,
            resolved=self._resolver.resolved,
            weights=self._resolver.weights,
            certificates=self._certificates.current,
            ejections=self._ejections.ejections,
            instances=self._cluster.connected_instances,
            isolated=bool(self._isolation.reason),
            admins=self._policy.admins.current,
            withheld=self._policy.withheld(),
            control_addresses=self._policy.admins.current.control_addresses,
            tickets=self._tickets.current,
            departed=self._rules.departed,
        )

    def _controller_state_parts(self) -> dict[str, bytes]:
        return {
            PART: self._active.part,
            CHECKS_PART: dumps_to_keep(self._prober.to_dict()),
            DNS_PART: dumps_to_keep(self._resolver.to_dict()),
            OUTLIERS_PART: dumps_to_keep(self._ejections.save()),
            FORCED_PART: dumps_to_keep(self._overrides.to_dict()),
            renewal.PART: self._acme.serialize(),
            certificates.PART: self._certificates.serialize(),
        }

    def _on_new_snapshot(self, snapshot: ConfigSnapshot) -> None:
        self._supervisor.save_snapshot(snapshot)
        self._host_orders.on_change()  # Every change of the config or the host names causes a snapshot.

    def _on_health_change(self) -> None:
        self._ejections.on_health_change()
        if self._started:  # An earlier config snapshot could list addresses that fail to bind.
            self._rules.schedule_update()
            self._publisher.schedule_publish()

    def _on_registry_change(self, registry: Registry) -> None:
        # Lock operations occur by the thousand and do not concern the workers.
        if not self._publisher.advance_revision_if_routing_unchanged(registry) and self._started:
            self._rules.schedule_update()
            self._publisher.schedule_publish()

    def _on_backends_change(self) -> None:
        """Update health checks and DNS lookups for the current backends, and notify the workers."""
        self._update_dns_and_health_targets()
        if self._started:
            self._publisher.schedule_publish()

    def _update_dns_and_health_targets(self) -> None:
        self._checked_upstreams = self._cluster.registry.upstreams
        self._resolver.watch(self._policy.names_to_resolve())
        self._rules.update()  # First, so that an endpoint that has just departed keeps its health status.
        self._prober.update(self._targets.collect(self._current_snapshot_inputs()))
        self._ejections.on_backends_change()

    def _sources_to_publish(self) -> SnapshotInputs:
        """Return the inputs of the next config snapshot."""
        # Checking here handles many registry changes in one pass, including the latest one, whose
        # notification may not have arrived yet.
        if self._checked_upstreams is not self._cluster.registry.upstreams:
            self._update_dns_and_health_targets()
        return self._overrides.apply_to(self._current_snapshot_inputs())

    async def _wait_for_reloads(self) -> None:
        await self._reloader.call_after_pending_reloads(lambda: None)

    async def _on_file_change(self) -> None:
        """Reload if `node.watch` is enabled. Errors propagate so that the watcher retries."""
        if self.config.node.watch and self._watcher.on_disk == CHANGED:
            with suppress(RefusedError):  # A rollout stays active until it is released.
                await self._reload_once_files_settle("watch")

    async def _reload_for_signal(self) -> None:
        with suppress(AccordError):  # There is no caller to notify, and the error is logged.
            await self._reload_once_files_settle("signal")

    async def _reload_once_files_settle(self, source: str) -> None:
        by = Actor(member=self.name, source=source)
        await self.reload(by, dry_run=False, force=False, after=self._watcher.wait_until_stable)

    # Interface for the admin API

    @property
    def config(self) -> Config:
        return self._active.loaded.config

    @property
    def store(self) -> ClusterMember:
        return self._cluster

    @property
    def snapshot(self) -> ConfigSnapshot:
        return self._publisher.snapshot

    def _worker_statuses(self) -> list[WorkerStatus]:
        return self._supervisor.worker_statuses(self._publisher.acked_snapshot_number)

    def _started_at(self) -> float:
        """Return the instance's start time in Unix time, adjusted for any clock steps since."""
        return wall_time() - (self._loop.time() - self._start_time)

    def status(self) -> InstanceStatus:
        own = self._active.loaded.rollout
        own = own and (self._watcher.rollout or own)
        return InstanceStatus(
            name=self.name,
            pid=self._pid,
            started=self._started_at(),
            generation=self._active.generation,
            source=self._active.source,
            files=self._active.loaded.files,
            on_disk=self._watcher.on_disk,
            error=self._error or self.rollouts.problem or None,
            reloaded=self._active.since,
            reloads=self._reloads,
            workers=self._worker_statuses(),
            config_hash=self._active.hash,
            stopping=self._stopping,
            certificates=self._certificates.status(),
            upgrade=self._supervisor.upgrading,
            has_old_workers=self._supervisor.has_old_workers,
            local_file_differs=None if own is None else own.differs,
        )

    def ejected(self) -> Ejected:
        """Return the backends ejected by outlier detection."""
        return self._ejections.ejections

    def forced(self) -> Forced:
        """Return the backends forced up or down on this instance only."""
        return self._overrides.forced

    def primaries(self) -> Mapping[str, PrimaryState]:
        return self._rules.primaries

    def resolved(self) -> Resolved:
        return self._resolver.resolved

    def not_ready_reason(self) -> str:
        """Return why this instance is not ready for traffic, or "" if it is ready."""
        if self._stopping:
            return "stopping"
        if self._cluster.is_removed:
            return "removed from the cluster"
        behind = [each.slot for each in self._worker_statuses() if not each.up or each.snapshot == 0]
        if behind or not self._worker_statuses():
            workers = ", ".join(f"worker {slot}" for slot in behind) or "the workers"
            return f"waiting for {workers} to start serving"
        if name := self._resolver.first_never_resolved_name():
            server = "Kubernetes API server" if name.startswith(KUBERNETES) else "DNS server"
            return f"the {server} has returned no address for {name}"
        if reason := self._cluster.awaiting_promotion_reason():
            return reason
        undecided = self._prober.count_awaiting_first_result()
        return (
            f"waiting for initial health checks: {undecided} pending" if undecided else self._isolation.reason
        )

    def record_ready_probe(self) -> None:
        """Record a readiness query, to be reported with the next heartbeat."""
        self._readiness_probed = True

    async def reload(
        self, by: Actor, *, dry_run: bool, force: bool, undo: bool = False, after: Wait | None = None
    ) -> api.Reload:
        if undo:
            # Check first, or the error would be blamed on the file.
            self._reloader.require_undoable()
        if dry_run:
            return await self._reloader.reload(by, dry_run=True, force=force, undo=undo)
        failed = "internal error; see the log for details"
        self._supervisor.notify_reloading()
        try:
            reply = await self._reloader.reload(by, force=force, undo=undo, after=after)
            failed = ""
        except AccordError as error:
            failed = error.summary
            self._reloads["failed"] += 1
            self._error = error.message
            self._changes.record("reload-failed", f"reload failed, config unchanged: {error.summary}", by)
            log.warning(
                "reload failed, config unchanged (requested by %s): %s", format_requester(by), error.summary
            )
            raise
        finally:  # The service manager waits for this before it starts another reload.
            self._supervisor.notify_reloaded(failed)
        self._reloads["ok"] += 1
        self._error = None
        self._changes.record_reload(reply["changed"], by, undo=undo)
        log.info(
            "reloaded (requested by %s): generation %d, config snapshot %d: %s",
            *(
                format_requester(by),
                reply["generation"],
                reply["snapshot"],
                summarize_changes(reply["changed"]),
            ),
        )
        for key in reply["needs_restart"]:
            log.warning("%s: this change takes effect at the next restart", key)
        return reply

    async def stop(self, drain: float | None) -> None:
        self._supervisor.stop(drain)
