"""Connects the checks of backends that were added through the API to the controller's current state."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from lb.cluster.member import ClusterMember
from lb.config.sections.schema import Config
from lb.control.publisher import POLL_S
from lb.discovery.admin_address_guard import AdminEndpointTracker
from lb.discovery.endpoint_guard import EndpointGuard, GuardInputs
from lb.discovery.resolver import Resolver, names_to_resolve
from lb.ipc.backend_endpoints import EndpointDenial, Withheld, declared_backend, explain_endpoint_denial
from lb.registry.values import BackendEntry
from lb.support.aligned_timers import sleep_aligned


class EndpointPolicy:
    """Knows the endpoints that no API caller may use (`admins`), and those that scoped tokens may not."""

    def __init__(self, member: ClusterMember, resolver: Resolver, get_config: Callable[[], Config]) -> None:
        self._member = member
        self._resolver = resolver
        self._get_config = get_config
        self._guard = EndpointGuard()
        self._applied: tuple[object, set[str]] = None, set()  # The results at the last `names_to_resolve`.
        monitor = member.monitor
        self.admins = AdminEndpointTracker(
            lambda: (get_config(), monitor.admin_addresses, monitor.relay_addresses, member.registry.members)
        )

    def withheld(self) -> Mapping[str, Withheld]:
        """Return the endpoints that are currently withheld from scoped tokens, by upstream."""
        member, resolver = self._member, self._resolver
        listeners = member.monitor.listener_addresses
        return self._guard.update(
            GuardInputs(self._get_config(), member.registry, resolver.resolved, resolver.standby, listeners)
        )

    def names_to_resolve(self) -> set[str]:
        """Return the backend addresses that need to be resolved, and those that they are compared with."""
        self._applied = self.withheld(), self._guard.names
        return names_to_resolve(self._get_config(), self._member.registry) | self._guard.names

    async def watch(self, on_change: Callable[[], None]) -> None:
        """Poll for changed links, local addresses and members. `on_change` must call `names_to_resolve`."""
        while True:
            await sleep_aligned(POLL_S)
            self._guard.aliases.recheck()
            withheld, names = self._applied
            if self.withheld() is not withheld or self._guard.names != names:
                on_change()

    def explain(self, upstream: str, backend: BackendEntry) -> EndpointDenial:
        """Implement `ControllerApi.barred_endpoints`."""
        guard, entry = self._guard, self._member.registry.upstreams.get(upstream)
        withheld = guard.withheld.get(upstream, {}) if backend.revision else guard.preview(upstream, backend)
        declared = declared_backend(self._get_config().upstream.get(upstream), entry, backend)
        return explain_endpoint_denial(
            declared, backend, self._resolver.resolved, self.admins.current, withheld
        )
