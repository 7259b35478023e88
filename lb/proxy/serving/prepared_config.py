"""
The lookup tables of a config, which a worker builds in small steps while it serves the previous one.

With thousands of routes and certificates, building them in one piece would delay every request.
Preparing has no effect on the active config, so the switch to the new one remains atomic.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from lb.http.access.file_guards import FileGuardFactory
from lb.http.access.rewrite_guards import RewriteGuardFactory
from lb.http.routes.client_cert_hosts import ClientCertHosts
from lb.http.routes.route_patterns import applies_to_listener
from lb.http.routes.routing import Router, implicit_upstream
from lb.http.routes.runtime_hosts import NO_HOST_RULES, HostRules, RuntimeHosts
from lb.model import TCP, Listener, Respond, Upstream, WorkerConfig
from lb.net.cidr import is_network
from lb.proxy.sockets.certificate_index import CertificateIndex

_LISTENER_REMOVED: Final = Respond(421, body="421 Misdirected Request: this listener was removed\n")


class PreparedConfig:
    """
    The tables for `config`, which are complete once `build` has been exhausted.

    `listeners` are those of the config, and the removed ones that may still have clients.

    Attributes:
        guards: The access checks for static files, or None if no route has files or scripts.
        certificates: The certificate index of each TLS listener.
        client_cert_hosts: The names that need client certificates, if a listener does not ask for all.
        changed_upstreams: The upstreams that are new or have new settings.
    """

    def __init__(
        self, config: WorkerConfig, listeners: Sequence[Listener], runtime: RuntimeHosts | None = None
    ) -> None:
        self.config = config
        self.host_rules = NO_HOST_RULES
        self._runtime = runtime
        self.router = Router((), (), ())
        self.guards: FileGuardFactory | None = None
        self.certificates: dict[str, CertificateIndex] = {}
        self.client_cert_hosts: dict[str, ClientCertHosts] = {}
        self.changed_upstreams: set[str] = set()
        self._listeners = listeners
        self.rewrite_guards = RewriteGuardFactory(self.router, (), ())
        self._refused_listeners: set[str] = set()
        self._upstreams: dict[str, Upstream] = {each.name: each for each in config.upstreams}

    def build(self, previous: PreparedConfig | None) -> Iterator[None]:
        """Build the tables, and yield after each small step. `previous` belongs to the active config."""
        if previous is not None and len(self._listeners) > len(self.config.listeners):
            self._refused_listeners = self._find_refused_listeners(previous)
        if previous is not None and self._has_same_routing(previous):
            self.router, self.guards = previous.router, previous.guards
            self.rewrite_guards = previous.rewrite_guards
        else:
            yield from self._build_routing()
        self.host_rules = HostRules(self.config.runtime_hosts)
        for listener in self.config.listeners:
            if listener.tls is not None:
                index = self.certificates[listener.name] = CertificateIndex()
                for certificate in listener.tls.certificates:
                    index.add(certificate, may_be_default=listener.tls.has_default)
                    yield None
                if listener.tls.client_auth == "request" and listener.protocol != TCP:
                    yield from self._find_client_cert_hosts(listener.name)
            for network in listener.trusted_proxies:
                is_network(network)  # This memoises the parsing, which is slow for thousands of networks.
                yield None
        for name, upstream in self._upstreams.items():
            known = None if previous is None else previous._upstreams.get(name)
            if known is not upstream and known != upstream:
                self.changed_upstreams.add(name)
            yield None

    def _find_client_cert_hosts(self, listener: str) -> Iterator[None]:
        hosts = ClientCertHosts(self._runtime or RuntimeHosts())
        for route in self.config.routes:
            if applies_to_listener(route, listener):
                hosts.add(route)
            yield None
        if not hosts.is_empty:  # Otherwise the certificates are meant for the backends of all names.
            self.client_cert_hosts[listener] = hosts

    def _build_routing(self) -> Iterator[None]:
        config = self.config
        router = self.router = Router((), self._listeners, self._upstreams, self._runtime)
        self.rewrite_guards = RewriteGuardFactory(router, (), config.plugins)
        if any(route.files or route.internal_files or route.fastcgi for route in config.routes):
            self.guards = FileGuardFactory((), config, self._listeners)
        for route in config.routes:
            router.add(route)
            self.rewrite_guards.add(route)
            if self.guards is not None:
                self.guards.add(route)
            yield None
        for listener in self._refused_listeners:
            router.refuse_all(listener, _LISTENER_REMOVED)
        yield from router.index_patterns()

    def _find_refused_listeners(self, previous: PreparedConfig) -> set[str]:
        """
        Return the removed listeners whose routing has changed in any way.

        No config describes such a listener with the new routes, so nothing has checked that combination. Its
        clients could miss a lost route's protection, or a check that has moved to the remaining listeners.
        """
        removed = {each.name for each in self._listeners} - {each.name for each in self.config.listeners}
        if self._shared_routing() != previous._shared_routing():
            return removed
        with_own_routes = {name for route in previous.config.routes for name in route.listeners}
        return removed & (with_own_routes | previous._refused_listeners)

    def _shared_routing(self) -> object:
        """Return the settings that apply to every listener, and thus also to a removed one."""
        routes = [each for each in self.config.routes if not each.listeners]
        return routes, self.config.plugins, implicit_upstream(self.config.routes, self._upstreams)

    def _has_same_routing(self, other: PreparedConfig) -> bool:
        """Whether the routing tables would be the same, as they are after a certificate renewal."""
        if self._refused_listeners != other._refused_listeners:
            return False
        return self.config.routes is other.config.routes and self._route_context() == other._route_context()

    def _route_context(self) -> object:
        listeners = [(each.name, each.protocol, each.upstream, each.plugins) for each in self._listeners]
        return listeners, self.config.plugins, self.config.maintenance, list(self._upstreams)
