"""
A worker's active config: the listeners, routes and upstreams of the current snapshot.

`install` applies the parts that changed. In-flight requests keep the route and plugins that they
started with.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from lb.balance.outlier import Ejection
from lb.http.routing import Kind, Router
from lb.http2.grpc import HEALTH_WATCH
from lb.model import Endpoint, Health, Listener, Route, Upstream, WorkerConfig
from lb.net.cidr import Networks
from lb.plugin import Table
from lb.proxy.access_log import AccessLogWriter
from lb.proxy.backends.ejections import EjectionReporter
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.cache.cache import WorkerCache
from lb.proxy.cache.purges import Purges
from lb.proxy.clients.blocklist import Blocks, cut_blocked
from lb.proxy.plugins.host import PluginHost
from lb.proxy.route_context import RouteStats, WorkerState
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.tls_contexts import ServerTls
from lb.proxy.static.roots import Folders
from lb.telemetry.metrics import Name

if TYPE_CHECKING:
    from lb.proxy.clients.http1 import ClientConnection
    from lb.proxy.clients.http2 import Http2Connection

KEEP_SERIES_EVERY_S: Final = 30.0
SEEN_AT_ONCE = 250  # Maximum upstreams for every tick to visit all. Not Final: tests patch it.
TURNS: Final = 4  # With more upstreams, the visits are spread over this many ticks.
KNOWN_ROUTES_MAX = 4_096  # Entries in the route cache. Not Final: tests patch it.
PLACE_KNOWN_MAX: Final = 512  # Maximum bytes of a route cache key: Host, method and path.

# The route cache key: listener, Host, method, and the normalised path without its query.
Place = tuple[str, bytes | None, bytes, bytes]


class DirectRoute:
    """A precomputed routing result, for a listener with only one route or a route cache entry."""

    __slots__ = ("hash_key", "ready_path", "stats", "trusts", "upstream")

    def __init__(
        self,
        stats: RouteStats,
        upstream: LiveUpstream | None,
        ready_path: str | None,
        *,
        trusts: bool,
    ) -> None:
        self.trusts = trusts  # whether the listener has `trusted_proxies`
        self.stats = stats
        self.upstream = upstream
        self.hash_key = hash_key_of(upstream.policy) if upstream is not None else ""
        self.ready_path = (ready_path or "").encode()


class LiveConfig:
    """A worker's active config, and the runtime state that survives config changes."""

    def __init__(
        self,
        worker: WorkerState,
        workers: int,
        clients: set[ClientConnection | Http2Connection],
        table: Callable[[str], Table],
    ) -> None:
        self.router = Router((), (), ())
        self.trust: dict[str, Networks] = {}
        self.tls: dict[str, ServerTls] = {}
        self.direct_routes: dict[str, DirectRoute] = {}
        self.known_routes: dict[Place, DirectRoute] = {}
        self.upstreams: dict[str, LiveUpstream] = {}
        self._turn = 0
        self.acme_hosts: frozenset[str] = frozenset()
        self.acme_thumbprint = ""
        self.isolated = False  # No backend is usable from this instance, so readiness fails.
        self.departed: list[LiveUpstream] = []  # removed, but with in-flight requests
        self.blocks = Blocks()
        self.purges = Purges()
        self.ejections = EjectionReporter(worker.worker, worker.rng)
        self._folders = Folders(worker.loop, worker.meters)
        self.plugins = PluginHost(worker.loop, worker.meters, worker.rng, table)
        self.cache = WorkerCache(worker.meters, self.purges, table, workers)
        self._worker = worker
        self._workers = workers
        self._clients = clients
        self._listeners: dict[str, Listener] = {}
        self._by_address: dict[str, str] = {}  # includes addresses that were removed
        self._present: dict[str, str] = {}
        self._stats: dict[tuple[str, str, str], RouteStats] = {}
        self._log: AccessLogWriter | None = None
        self._config: WorkerConfig | None = None
        self._material: dict[str, bytes] = {}
        self._endpoints: dict[str, tuple[Endpoint, ...]] = {}
        self._verdicts: dict[str, dict[str, Health]] = {}
        self._ejected: dict[str, dict[str, Ejection]] = {}
        self._series_kept_at = NEVER
        self._sweeps = False

    # Lookups on the request path.

    def listener_of(self, address: str) -> Listener | None:
        """Return the listener for `address`, or None if there is none."""
        return self._listeners.get(self._by_address.get(address, ""))

    def knows(self, listener: str) -> bool:
        """Whether the listener is configured, or was removed but may still have clients."""
        return listener in self._listeners

    def is_leaving(self, address: str) -> bool:
        """Whether `address` has been removed from the config."""
        return address not in self._present

    def stats(self, listener: str, route: Route | None, upstream: str) -> RouteStats:
        """Return the metrics and limits for this listener, route and upstream."""
        key = (listener, route.name if route is not None else "", upstream)
        stats = self._stats.get(key)
        if stats is None:
            known = self._listeners.get(listener) or Listener(listener, ())
            chain = self.plugins.chain(known, route, upstream)
            files = self._folders.files_of(listener, route)
            cache = self.cache.route(route, upstream, chain) if route and upstream else None
            stats = RouteStats(self._worker.meters, listener, route, upstream, chain, files, cache)
            self._stats[key] = stats
        return stats

    # Applying config snapshots.

    def install(
        self,
        config: WorkerConfig | None,
        upstreams: dict[str, tuple[Endpoint, ...]] | None,
        verdicts: dict[str, dict[str, Health]] | None,
        material: dict[str, bytes] | None = None,
        ejections: dict[str, dict[str, Ejection]] | None = None,
        sources: dict[str, bytes] | None = None,
    ) -> None:
        """
        Apply a config snapshot. An argument of None means that the part is unchanged.

        Args:
            config: Listeners, routes, upstream policies and other settings.
            upstreams: The endpoints of each upstream.
            verdicts: Health status, by upstream and endpoint ID.
            material: The certificates and keys that the config refers to, by digest.
            ejections: Outlier ejections, by upstream and endpoint ID.
            sources: Plugin source code and error pages, by digest.
        """
        touched: set[str] = set()
        if material is not None:
            self._material = material
        if verdicts is not None:
            touched |= {name for name in verdicts.keys() | self._verdicts.keys()
                        if verdicts.get(name) != self._verdicts.get(name)}  # fmt: skip
            self._verdicts = verdicts
        if ejections is not None:
            touched |= ejections.keys() | self._ejected.keys()
            self._ejected = ejections
        if upstreams is not None:
            touched |= {name for name in upstreams.keys() | self._endpoints.keys()
                        if upstreams.get(name) != self._endpoints.get(name)}  # fmt: skip
            self._endpoints = upstreams
        if config is not None:
            self._install_config(config, sources or {})
            touched |= self.upstreams.keys()
        if self._config is None:
            return
        for policy in self._config.upstreams:
            if policy.name in touched:
                upstream = self.upstreams[policy.name]
                upstream.balancers = self.plugins.balancers
                upstream.install(
                    policy,
                    self._endpoints.get(policy.name, ()),
                    self._verdicts.get(policy.name, {}),
                    self._material,
                    None if ejections is None else ejections.get(policy.name, {}),
                )
        if config is not None:
            self._lead_anew()

    def _install_config(self, config: WorkerConfig, sources: dict[str, bytes]) -> None:
        self._config = config
        self._worker.via = config.via.encode()
        self.isolated = config.isolated
        self.acme_hosts, self.acme_thumbprint = frozenset(config.acme_hosts), config.acme_thumbprint
        names = {upstream.name for upstream in config.upstreams}
        self._install_listeners(config.listeners, names)
        self.plugins.install(config, sources, self._listeners.values())
        self._folders.install(config, tuple(self._listeners.values()))
        self.router = Router(config.routes, tuple(self._listeners.values()), names)
        for name in self.upstreams.keys() - names:
            gone = self.upstreams.pop(name)
            gone.leave()
            self.departed.append(gone)
        worker = self._worker
        for name in names - self.upstreams.keys():
            self.upstreams[name] = LiveUpstream(
                name,
                worker.loop,
                worker.deadlines,
                worker.meters,
                worker.rng,
                self._workers,
                self.ejections,
            )
        worker.error_pages = {
            (listener.name, status): sources[mark].decode()
            for listener in self._listeners.values()
            for status, mark in listener.error_pages
            if mark in sources  # A removed listener's pages are no longer in the snapshot.
        }
        self.cache.limit(config.cache_memory)
        self._series_kept_at = NEVER  # Free the metric series of removed objects at the next tick.
        for client in self._clients:
            client.adopt(self.listener_of(client.address) or client.listener)
        self._configure_log(config)

    def _install_listeners(self, listeners: Sequence[Listener], upstreams: set[str]) -> None:
        """
        Apply the listener config.

        Clients that are connected to a removed address, or are in its backlog, are still served.
        They use the current listener of the same name, or else its last known settings.
        """
        before = self._listeners
        in_use = {client.listener.name for client in self._clients} | set(self._present.values())
        self._present = {
            address: listener.name for listener in listeners for address in listener.addresses
        }
        self._listeners = {listener.name: listener for listener in listeners}
        for name in before.keys() & in_use - self._listeners.keys():
            gone = before[name]
            known = gone.upstream if gone.upstream in upstreams else None
            self._listeners[name] = replace(gone, upstream=known)
        self._by_address = {
            address: name for address, name in self._by_address.items() if name in self._listeners
        } | self._present
        self.trust = {
            name: Networks(listener.trusted_proxies)
            for name, listener in self._listeners.items()
            if listener.trusted_proxies
        }
        self._install_tls()

    def _install_tls(self) -> None:
        """Configure TLS for each listener. Removed listeners keep their loaded certificates."""
        before, self.tls = self.tls, {}
        for name, listener in self._listeners.items():
            if listener.tls is not None:
                tls = before.get(name) or ServerTls(self._worker, name)
                if name in self._present.values():
                    tls.adopt(listener, listener.tls, self._material)
                self.tls[name] = tls

    def _lead_anew(self) -> None:
        """Discard cached routing results, because their metrics or plugin chains have changed."""
        self._stats.clear()
        self.known_routes.clear()
        self.direct_routes = dict(self._find_direct_routes())

    def _find_direct_routes(self) -> Iterator[tuple[str, DirectRoute]]:
        for listener in self._listeners.values():
            match = self.router.single(listener.name)
            if match is None or match.kind is not Kind.FORWARD:
                continue
            route, name = match.route, match.upstream
            if name is not None or (route is not None and route.files and not route.split):
                stats = self.stats(listener.name, route, name or "")
                upstream = self.upstreams[name] if name is not None else None
                trusts = bool(listener.trusted_proxies)
                yield (
                    listener.name,
                    DirectRoute(stats, upstream, listener.ready_path, trusts=trusts),
                )

    def remember(
        self,
        place: Place,
        listener: Listener,
        route: Route | None,
        stats: RouteStats,
        upstream: LiveUpstream | None,
    ) -> None:
        """Cache a routing result, unless it depends on other headers or on a traffic split."""
        _, host, method, path = place
        if not path or len(host or b"") + len(method) + len(path) > PLACE_KNOWN_MAX:
            return
        if self.router.looks_at_headers(listener.name) or (route is not None and route.split):
            return
        if len(self.known_routes) >= KNOWN_ROUTES_MAX:
            self.known_routes.clear()
        trusts = bool(listener.trusted_proxies)
        self.known_routes[place] = DirectRoute(stats, upstream, listener.ready_path, trusts=trusts)

    def _configure_log(self, config: WorkerConfig) -> None:
        settings, log, worker = config.access_log, self._log, self._worker
        if log is None:
            log = self._log = AccessLogWriter(settings, config.node, worker.worker, worker.meters)
        else:
            log.configure(settings, config.node)
        worker.log = log if log.enabled else None
        worker.failed = log.recent.failed
        worker.log_wants_head = log.wants_head

    def block(self, until: Mapping[str, float]) -> None:
        """Replace the block list, and disconnect the clients that are on it."""
        self.blocks.adopt(until, self._wall())
        blocked = self.blocks.clients
        if blocked is not None:
            for client in tuple(self._clients):
                cut_blocked(client, blocked, self.trust_at(client.listener.name))

    def trust_at(self, listener: str) -> Networks | None:
        """Return a listener's `trusted_proxies`, or None if it has none."""
        return self.trust.get(listener)

    def _wall(self) -> float:
        """Return the current Unix time, in seconds."""
        return self._worker.wall_offset + self._worker.loop.time()

    def exchanges(self, id_: str) -> bytes:
        """Return recent requests with this ID as JSON. See `AccessLogWriter.told`."""
        return b"[]" if self._log is None else self._log.told(id_)

    def clients(self) -> bytes:
        """Return the top clients as JSON. See `RecentExchanges.clients`."""
        connected = (each.peer for each in self._clients)
        return b"[]" if self._log is None else self._log.clients(self._wall(), connected)

    def cut(self, upstream: str, key: str) -> None:
        """Abort the in-flight requests of a removed backend, at the next tick."""
        for each in (self.upstreams.get(upstream), *self.departed):
            if each is not None and each.name == upstream:
                each.cut(key)

    def reopen_logs(self) -> None:
        """Reopen the access log, for log rotation."""
        if self._log is not None:
            self._log.reopen()

    def close(self) -> None:
        """Stop plugins, close idle backend connections and flush the log. Serve nothing after."""
        self.plugins.close()
        self._folders.close()
        for upstream in self.upstreams.values():
            upstream.leave()
        if self._log is not None:
            self._log.close()

    # Periodic work.

    def on_tick(self, now: float) -> None:
        """Process drain deadlines, ejections and unused metric series. `now` is monotonic time."""
        self.blocks.on_tick(self._worker.wall_offset + now)
        if self.plugins.on_tick(now):
            self._lead_anew()
        self._folders.on_tick()
        self.cache.on_tick(now)
        overdue: set[LiveEndpoint] = set()
        asked: set[LiveEndpoint] = set()
        unfit: set[LiveEndpoint] = set()
        for upstream in self._whose_turn():
            cut, ask = upstream.on_tick(now)
            overdue.update(cut)
            asked.update(ask)
            if upstream.unfit:
                unfit.update(upstream.unfit)
                upstream.unfit.clear()
        self.departed = [each for each in self.departed if each.active or each.expected]
        if overdue or asked or unfit:
            self._end_exchanges(overdue, asked, unfit)
        if not 0 < now - self._series_kept_at < KEEP_SERIES_EVERY_S:
            self._series_kept_at = now
            self._worker.meters.keep(self._names(), now)
            self._sweeps = True
        if self._sweeps:
            self._sweeps = self._worker.meters.sweep(now)

    def _whose_turn(self) -> Sequence[LiveUpstream]:
        """
        Return the upstreams to visit in this tick. Each is visited at least once per second.

        Removed upstreams are always included, because this may be the last chance to reset their
        gauges to zero.
        """
        upstreams = tuple(self.upstreams.values())
        if len(upstreams) > SEEN_AT_ONCE:
            self._turn = (self._turn + 1) % TURNS
            upstreams = upstreams[self._turn :: TURNS]
        return (*upstreams, *self.departed)

    def _end_exchanges(
        self, overdue: set[LiveEndpoint], asked: set[LiveEndpoint], unfit: set[LiveEndpoint]
    ) -> None:
        """
        End requests on endpoints that are draining or no longer usable.

        Args:
            overdue: Endpoints past `drain.force`. Their requests are aborted.
            asked: Endpoints past `drain.soft`. Their clients' connections close gracefully.
            unfit: Endpoints that take no new requests. Their gRPC health Watch calls are ended.
        """
        for client in tuple(self._clients):
            for exchange in client.exchanges:
                if exchange.target == HEALTH_WATCH and exchange.uses(unfit):
                    exchange.watches_in_vain()
                elif exchange.uses(overdue):
                    exchange.overdue()
                elif exchange.uses(asked):
                    exchange.ask_to_end()

    def _names(self) -> set[Name]:
        """Return the metric label values that are still in use. See `Meters.keep`."""
        upstreams = (*self.upstreams.values(), *self.departed)
        names: set[Name] = {("backend", each.name, key) for each in upstreams for key in each.keys}
        names.update(("backend", "", place) for place in self._folders.places)
        names.update(("upstream", each.name) for each in upstreams)
        names.update(("listener", name) for name in self._listeners)
        names.update(("plugin", name) for name in self.plugins.names)
        for client in self._clients:  # In-flight requests are counted under their original route.
            names.update(("route", exchange.route_name) for exchange in client.exchanges)
        if self._config is not None:
            names.update(("route", each.name) for each in self._config.routes)
        return names


def hash_key_of(policy: Upstream) -> str:
    """Return an upstream's `hash_key`, or "" if it does not use hash load balancing."""
    return policy.hash_key if policy.balance == "hash" else ""
