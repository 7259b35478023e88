"""Everything in a config, and beside it, that decides what happens to a request (see `lb.http.decision`)."""

from lb.http.blocklist import Blocklist
from lb.http.client_info import ClientInfo
from lb.http.message import RequestFields
from lb.http.proxy_trust import ProxyTrust
from lb.http.routes.maintenance import SitesInMaintenance
from lb.http.routes.routing import Router
from lb.http.routes.runtime_hosts import RuntimeHosts
from lb.http.routes.sni_routing import SniRouter, build_sni_routers
from lb.model import Listener, PluginUse, WorkerConfig


class RoutingRules:
    """The rules of one worker, or of a dry run. They are empty until `set_routing` is called."""

    def __init__(self, runtime_hosts: RuntimeHosts) -> None:
        self.runtime_hosts = runtime_hosts
        self.listeners: dict[str, Listener] = {}  # Includes the removed ones that may still have clients.
        self.router = Router((), (), ())
        self.sni_routers: dict[str, SniRouter] = {}
        self.proxy_trust: dict[str, ProxyTrust] = {}  # By listener, for those with trusted proxies.
        self.blocks = Blocklist()
        self.maintenance = SitesInMaintenance(())
        self.global_plugins: tuple[PluginUse, ...] = ()
        self.via = b"lb"
        self.awaits_rollout = False  # Every request gets 503, and every TCP connection is refused.
        self.acme_hosts: frozenset[str] = frozenset()
        self.acme_thumbprint = ""
        self.acme_reserved_hosts: tuple[str, ...] = ()

    def set_routing(self, config: WorkerConfig, router: Router, sni_routers: dict[str, SniRouter]) -> None:
        """Apply a config, with the routers that have been built for it and for `listeners`."""
        self.router, self.sni_routers = router, sni_routers
        self.maintenance = router.maintenance = SitesInMaintenance(config.maintenance)
        self.proxy_trust = {
            name: ProxyTrust(listener)
            for name, listener in self.listeners.items()
            if listener.trusted_proxies
        }
        self.global_plugins = config.plugins
        self.via = config.via.encode()
        self.awaits_rollout = config.awaits_rollout
        self.acme_hosts, self.acme_thumbprint = frozenset(config.acme_hosts), config.acme_thumbprint
        self.acme_reserved_hosts = config.acme_reserved_hosts

    def client_of(self, listener: Listener, peer: ClientInfo, fields: RequestFields) -> ClientInfo:
        """Return the client of a request, which is `peer` unless that is a trusted proxy."""
        trust = self.proxy_trust.get(listener.name)
        return peer if trust is None else trust.client_of_request(fields, peer)


def build_routing_rules(config: WorkerConfig, runtime_hosts: RuntimeHosts) -> RoutingRules:
    """Build the rules of a config in one step. A worker builds its own in small ones."""
    rules = RoutingRules(runtime_hosts)
    rules.listeners = {each.name: each for each in config.listeners}
    upstreams = [each.name for each in config.upstreams]
    rules.set_routing(
        config,
        Router(config.routes, config.listeners, upstreams, runtime_hosts),
        build_sni_routers(config.routes, config.listeners, upstreams, runtime_hosts),
    )
    return rules
