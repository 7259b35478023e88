"""Starts the controller's long-running tasks. A feature's tasks start only when it is first used."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial

from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.control.history.lockouts import LockoutReporter
from lb.control.traffic.deploys import DeployRunner, limit_old_transfers
from lb.control.wiring.admin_interface import AdminInterface
from lb.control.wiring.components import Components
from lb.control.wiring.propagation import ChangePropagator
from lb.control.workers.publisher import poll_for_stable_change
from lb.registry.client_blocks import Block
from lb.support.reclaim import reclaim_periodically
from lb.support.tasks import RestartingTasks, TaskFactory

OLD_WORKERS_POLL_S = 0.5


class PeriodicTasks:
    """Adds the components' tasks to `tasks`, whose owner stops them."""

    def __init__(self, components: Components, propagator: ChangePropagator, tasks: RestartingTasks) -> None:
        self._components = components
        self._propagator = propagator
        self._begin = tasks.start

    def start(self, instance: AdminInterface) -> None:
        """Start the tasks. This member must be serving its peers already."""
        components, begin = self._components, self._begin
        storage, member = components.storage, components.storage.member
        policy, resolver = components.backends.policy, components.backends.resolver
        on_backends_change = self._propagator.on_backends_change
        begin(components.rollouts.run)
        begin(DeployRunner(instance, member).run)
        begin(lambda: limit_old_transfers(instance, member, components.supervisor))
        begin(self._pass_blocks_to_old_workers)
        begin(storage.operations.host_restorer.run)
        begin(lambda: storage.changes.run(instance))
        begin(reclaim_periodically)
        begin(lambda: poll_for_stable_change(lambda: policy.admins.current, on_backends_change))
        begin(lambda: policy.watch(on_backends_change))
        if components.config.cluster is not None:  # Adding this section requires a restart.
            publish = components.publisher.schedule_publish
            begin(lambda: components.new_member.run(publish))
            begin(lambda: poll_for_stable_change(lambda: member.connected_instances, publish))
        if components.load_sharing is not None:
            self._begin_once_used(components.load_sharing.run, components.load_sharing.is_enabled)
        if (limit_sharing := components.limit_sharing) is not None:
            self._begin_once_used(limit_sharing.run, lambda: limit_sharing.is_enabled)
        self._begin_once_used(components.tls.certificates.run, self._uses_tls)
        self._begin_once_used(components.tls.tickets.run, self._uses_tls)
        self._begin_once_used(lambda: self._report_lockouts(instance), self._uses_limits)
        self._begin_once_used(components.lists.run, lambda: bool(components.lists.statuses))
        self._begin_once_used(self._begin_acme, lambda: components.acme.built is not None)
        self._begin_once_used(components.isolation.run, components.isolation.is_enabled)
        self._begin_once_used(storage.cookie_secret.run, lambda: storage.cookie_secret.is_needed)
        self._begin_once_used(components.kept_cache.restore, components.kept_cache.is_enabled)
        cache = storage.address_cache
        self._begin_once_used(lambda: cache.persist_loop(resolver), lambda: cache.is_stale(resolver))

    def _uses_limits(self) -> bool:
        config = self._components.config
        entries = iter_plugin_entries(config.plugins, config.listener, config.route)
        return any(entry.traits.is_limit for _, entry in entries)

    async def _report_lockouts(self, instance: AdminInterface) -> None:
        await LockoutReporter(partial(self._components.storage.changes.record, "lockout")).run(instance)

    async def _pass_blocks_to_old_workers(self) -> None:
        """Send new blocks to the workers from before an upgrade, where a transfer can last for hours."""
        supervisor, member = self._components.supervisor, self._components.storage.member
        sent: Mapping[str, Block] = {}
        while supervisor.has_old_workers:
            if (blocks := member.registry.blocks) is not sent:
                added = [(client, each.until) for client, each in blocks.items() if sent.get(client) != each]
                supervisor.block_on_old_workers(added)
                sent = blocks
            await asyncio.sleep(OLD_WORKERS_POLL_S)

    def _begin_once_used(self, task: TaskFactory, is_used: Callable[[], bool]) -> None:
        async def begin_when_used() -> None:
            await self._propagator.changes.wait_until(is_used, None)
            self._begin(task)

        self._begin(begin_when_used)

    def _uses_tls(self) -> bool:
        listeners = self._components.config.listener.values()
        return self._components.tls.certificates.has_files or any(each.tls for each in listeners)

    async def _begin_acme(self) -> None:
        acme = self._components.acme.built
        assert acme is not None, "internal error: the ACME components are not built yet"
        self._begin_once_used(acme.manager.run, acme.manager.has_hostnames)
        self._begin_once_used(acme.manager.advice.run, acme.manager.has_hostnames)
        for task in (acme.account_mover.run, *acme.host_orders.tasks):
            self._begin(task)
