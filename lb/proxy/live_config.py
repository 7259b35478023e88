"""
The present edition made live: what listeners, routes and upstreams there are for requests.

`install` swaps in what changed; exchanges that run keep what they began with.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from lb.balance.outlier import Ejection
from lb.http1.networks import Networks
from lb.http1.routing import Kind, Router
from lb.http2.grpc import HEALTH_WATCH
from lb.model import Endpoint, Health, Listener, Route, Upstream, WorkerConfig
from lb.plugin import Table
from lb.proxy.accesslog import AccessLogWriter
from lb.proxy.backends.ejections import EjectionReporter
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.cache.cache import WorkerCache
from lb.proxy.clients.blocks import Blocks, cut_blocked
from lb.proxy.files.folders import Folders
from lb.proxy.plugins.plugin_host import PluginHost
from lb.proxy.purges import Purges
from lb.proxy.route_stats import RouteStats, WorkerState
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.sockets.tls_contexts import ServerTls
from lb.telemetry.metrics import Name

if TYPE_CHECKING:
    from lb.proxy.clients.client_http1 import ClientConnection
    from lb.proxy.clients.client_http2 import Http2Connection

KEEP_SERIES_EVERY_S: Final = 30.0
SEEN_AT_ONCE = 250  # upstreams that one tick looks at. Not Final, as tests set it.
TURNS: Final = 4  # ticks in which all of more than that are looked at
KNOWN_ROUTES_MAX = 4_096  # places whose route is remembered. Not Final, as tests set it.
PLACE_KNOWN_MAX: Final = 512  # octets of such a place: Host and method may be long, too

# Listener, Host, method, and a path in its normal form without a query.
Place = tuple[str, bytes | None, bytes, bytes]


class DirectRoute:
    """Where all plain requests of a listener go that has no choice of routes, or of one place."""

    __slots__ = ("hash_key", "ready_path", "stats", "trusts", "upstream")

    def __init__(
        self,
        stats: RouteStats,
        upstream: LiveUpstream | None,
        ready_path: str | None,
        *,
        trusts: bool,
    ) -> None:
        self.trusts = trusts  # some clients' word on whom they speak for
        self.stats = stats
        self.upstream = upstream
        self.hash_key = hash_key_of(upstream.policy) if upstream is not None else ""
        self.ready_path = (ready_path or "").encode()


class LiveConfig:
    """What a worker serves by, and what it keeps over editions."""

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
        self.isolated = False  # No client should come: from here no backend is usable.
        self.departed: list[LiveUpstream] = []  # gone from the config, with exchanges that run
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
        self._by_address: dict[str, str] = {}  # those that are leaving included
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

    # For requests.

    def listener_of(self, address: str) -> Listener | None:
        """Return the listener that has `address` now, None if none has."""
        return self._listeners.get(self._by_address.get(address, ""))

    def knows(self, listener: str) -> bool:
        """Whether there is a listener of that name, or somebody may still be connected to it."""
        return listener in self._listeners

    def is_leaving(self, address: str) -> bool:
        """Whether clients of `address` are the last."""
        return address not in self._present

    def stats(self, listener: str, route: Route | None, upstream: str) -> RouteStats:
        """Return what counts and bounds requests that match these."""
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

    # Editions.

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
        Serve by these from now on; None stands for what did not change.

        `material` are the certificates and keys that the config names by digest, `sources` the
        code of its plugins.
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
            if mark in sources  # Else it is leaving, and its pages have gone.
        }
        self.cache.limit(config.cache_memory)
        self._series_kept_at = NEVER  # Who has left makes room for who comes next.
        for client in self._clients:
            client.adopt(self.listener_of(client.address) or client.listener)
        self._configure_log(config)

    def _install_listeners(self, listeners: Sequence[Listener], upstreams: set[str]) -> None:
        """
        Take up listeners. Whoever came to one that is gone now, or waits in its queue, is still
        answered: by the listener of that name, or as the last one would have.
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
        """Speak TLS where that is due; by what was loaded before, on listeners that are leaving."""
        before, self.tls = self.tls, {}
        for name, listener in self._listeners.items():
            if listener.tls is not None:
                tls = before.get(name) or ServerTls(self._worker, name)
                if name in self._present.values():
                    tls.adopt(listener, listener.tls, self._material)
                self.tls[name] = tls

    def _lead_anew(self) -> None:
        """Forget how requests went: others count them, or other plugins see them, from now on."""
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
        """Have the next request to a place go the same way, if nothing else decides on it."""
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
        """Keep these clients out from now on, and nobody else."""
        self.blocks.adopt(until, self._wall())
        blocked = self.blocks.clients
        if blocked is not None:
            for client in tuple(self._clients):
                cut_blocked(client, blocked, self.trust_at(client.listener.name))

    def trust_at(self, listener: str) -> Networks | None:
        """Return whom a listener believes what they say of others."""
        return self.trust.get(listener)

    def _wall(self) -> float:
        """Seconds since 1970."""
        return self._worker.wall_offset + self._worker.loop.time()

    def exchanges(self, id_: str) -> bytes:
        """Return what is remembered of a request; see `AccessLogWriter.told`."""
        return b"[]" if self._log is None else self._log.told(id_)

    def clients(self) -> bytes:
        """Return who has asked most of late; see `RecentExchanges.clients`."""
        connected = (each.peer for each in self._clients)
        return b"[]" if self._log is None else self._log.clients(self._wall(), connected)

    def cut(self, upstream: str, key: str) -> None:
        """Cut what still runs on a backend that was removed."""
        for each in (self.upstreams.get(upstream), *self.departed):
            if each is not None and each.name == upstream:
                each.cut(key)

    def reopen_logs(self) -> None:
        """Open log files anew, under their names."""
        if self._log is not None:
            self._log.reopen()

    def close(self) -> None:
        """Close what is idle, write out what is left; nothing may be served after this."""
        self.plugins.close()
        self._folders.close()
        for upstream in self.upstreams.values():
            upstream.leave()
        if self._log is not None:
            self._log.close()

    # Ticks.

    def on_tick(self, now: float) -> None:
        """See to what changes with time alone: backends that leave, ejections, old series."""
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
        Return all upstreams, or of very many a part: each has its turn once a second.

        Those that have departed always have it: it may be the last to show that nothing runs there.
        """
        upstreams = tuple(self.upstreams.values())
        if len(upstreams) > SEEN_AT_ONCE:
            self._turn = (self._turn + 1) % TURNS
            upstreams = upstreams[self._turn :: TURNS]
        return (*upstreams, *self.departed)

    def _end_exchanges(
        self, overdue: set[LiveEndpoint], asked: set[LiveEndpoint], unfit: set[LiveEndpoint]
    ) -> None:
        """End what still runs on endpoints that have left, or have it be the last there."""
        for client in tuple(self._clients):
            for exchange in client.exchanges:
                if exchange.target == HEALTH_WATCH and exchange.uses(unfit):
                    exchange.watches_in_vain()
                elif exchange.uses(overdue):
                    exchange.overdue()
                elif exchange.uses(asked):
                    exchange.ask_to_end()

    def _names(self) -> set[Name]:
        """Return all that is counted by, and may still be: see `Meters.keep`."""
        upstreams = (*self.upstreams.values(), *self.departed)
        names: set[Name] = {("backend", each.name, key) for each in upstreams for key in each.keys}
        names.update(("backend", "", place) for place in self._folders.places)
        names.update(("upstream", each.name) for each in upstreams)
        names.update(("listener", name) for name in self._listeners)
        names.update(("plugin", name) for name in self.plugins.names)
        for client in self._clients:  # What runs is counted by the route that it began with.
            names.update(("route", exchange.route_name) for exchange in client.exchanges)
        if self._config is not None:
            names.update(("route", each.name) for each in self._config.routes)
        return names


def hash_key_of(policy: Upstream) -> str:
    """Return what an upstream's requests are balanced by, "" if not by hashing."""
    return policy.hash_key if policy.balance == "hash" else ""
