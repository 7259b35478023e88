"""A worker's proxy server: admits client connections within limits, and routes their requests."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.errors import ClientError
from lb.http.client_info import ClientInfo, behind
from lb.http.local_reply import Reply
from lb.http.message import RequestFields, RequestHead, cookie_value, field_values
from lb.http.paths import ACME_QUESTION, normalise
from lb.http.routing import Kind, Match, host_in, pick_share
from lb.http.target import split_absolute
from lb.http1.forwarding import COUNTS_HOPS, loops
from lb.http1.start_lines import asked_for
from lb.model import Listener
from lb.net.ip import UNIX
from lb.plugin import Table
from lb.proxy.bodies.buffer_store import BufferSpace
from lb.proxy.clients.blocklist import BLOCKED, SAID, is_blocked
from lb.proxy.clients.client import Client, Server
from lb.proxy.clients.connection_limits import ConnectionLimits
from lb.proxy.clients.http1 import ClientConnection
from lb.proxy.clients.http2 import Http2Connection
from lb.proxy.clients.proxy_header import ProxyHeaderReader
from lb.proxy.clients.untrusted_proxies import ProxiesInFront
from lb.proxy.exchange import Exchange
from lb.proxy.live_config import LiveConfig, Place, hash_key_of
from lb.proxy.overload import Descriptors, Load
from lb.proxy.plugins.chain import Chain
from lb.proxy.plugins.hooks import open_with_plugins
from lb.proxy.route_context import RouteStats, WorkerState
from lb.proxy.sockets.tls import TlsTransport
from lb.proxy.sockets.tls_contexts import ServerTls
from lb.support.linux import give_back_freed_memory
from lb.telemetry.metrics import Meters

# Above this fraction of a listener's connection limit, blocked clients cannot connect.
BLOCKED_SHARE: Final = 0.5
# Freed memory is returned to the kernel once this many clients, and at least half of the peak
# number, have disconnected. Not Final: tests patch it.
LEFT_MIN = 500
_NOWHERE: Final[Place] = ("", None, b"", b"")
SERVERS_A_QUEUE: Final = 8  # Each event loop server accepts one connection per iteration.


class ProxyServer(Server):
    """Owns a worker's client connections and active config, and creates each `Exchange`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        worker: int,
        workers: int,
        meters: Meters,
        rng: random.Random,
        table: Callable[[str], Table],
    ) -> None:
        self.worker = WorkerState(loop, meters, rng, worker)
        self.worker.buffers = BufferSpace(loop, workers)
        self.ready = True
        self._most_clients = 0  # peak since memory was last returned to the kernel
        self.leaving = False  # Shutdown is imminent, so new connections start out draining.
        self.ready_asked = False  # Set by a readiness probe; the worker clears it every second.
        self.clients: set[ClientConnection | Http2Connection] = set()
        self.config = LiveConfig(self.worker, workers, self.clients, table)
        self.in_front = ProxiesInFront(meters, self.config.trust_at)
        self.descriptors = Descriptors()
        self.load = Load()
        self.on_full: Callable[[str], None] = lambda listener: None  # Set by `Listeners`.
        self.on_gone: Callable[[], None] = lambda: None  # Set by `Listeners`.
        self._workers = workers
        self._limits: dict[str, ConnectionLimits] = {}
        self._shed_gauge = meters.gauge("lb_worker_shed_ratio", worker=str(worker))
        deadlines = self.worker.deadlines
        for part in (self.worker, self.config, self.in_front):
            deadlines.every_tick(part.on_tick)
        deadlines.every_tick(self._on_tick)
        deadlines.start()

    def close(self) -> None:
        """Close idle backend connections and flush logs and metrics. Serve nothing afterwards."""
        self.worker.deadlines.stop()
        for limits in self._limits.values():
            limits.show()
        self.worker.buffers.close()
        self.config.close()
        self.worker.meters.show()

    def _on_tick(self, now: float) -> None:
        """Update load shedding, descriptor accounting and connection metrics."""
        view = self.worker.view
        self.load.look(now)
        self._give_back_memory()
        view[self._shed_gauge] = int(self.load.shed * 1e6)
        upstreams = self.config.upstreams.values()
        self.descriptors.look(now, len(self.clients) + sum(each.connections for each in upstreams))
        if self.descriptors.room <= 0:
            for upstream in upstreams:
                upstream.drop_idle()
        for name, limits in tuple(self._limits.items()):
            limits.show()
            if not (limits.open or limits.turned_away or self.config.knows(name)):
                del self._limits[name]  # Its metric slots will soon be reassigned.

    def _give_back_memory(self) -> None:
        """Return freed memory to the kernel once half the clients have left (20 us per client)."""
        count = len(self.clients)
        most = self._most_clients = max(self._most_clients, count)
        if most - count >= max(LEFT_MIN, most // 2):
            self._most_clients = count
            give_back_freed_memory()

    # Client connections.

    def accept(self, address: str) -> ClientConnection | TlsTransport | ProxyHeaderReader:
        """Create the asyncio protocol for a new connection to `address`."""
        listener = self._listener_of(address)
        client = ClientConnection(self, listener, address)
        client.draining = self.leaving or self.config.is_leaving(address)
        counts = client.connection_limits = self._limits_of(listener.name)
        limits = listener.limits
        self.descriptors.room -= 1
        most = self._share(limits.connections)
        a_turn = SERVERS_A_QUEUE * len(listener.addresses)
        if counts.open + a_turn >= most or not self.descriptors.plenty:
            self.on_full(listener.name)
        if counts.open >= most:
            counts.turn_away("connections")
            setting = f"listener.{listener.name}.limits.connections"
            client.refusal = Reply(
                503, "resource_limited", f"too many open connections: reached {setting}"
            )
        else:
            counts.admit()
        self.clients.add(client)
        if listener.proxy_protocol or limits.connections_per_client:
            trust = self.config.trust.get(listener.name)
            per_client = self._share(limits.connections_per_client)
            return ProxyHeaderReader(client, trust, per_client, self._in_tls_if_due)
        return self._in_tls_if_due(client)

    def _in_tls_if_due(self, client: ClientConnection) -> ClientConnection | TlsTransport:
        tls = self.tls_of(client.listener)
        if tls is None:
            return client
        wrapped = tls.wrap(client)
        client.approach(wrapped)
        return wrapped

    def is_unwanted(self, client: ClientConnection) -> bool:
        blocked = self.config.blocks.clients
        if blocked is None or not is_blocked(
            client, blocked, self.config.trust_at(client.listener.name)
        ):
            return False
        most = self._share(client.listener.limits.connections)
        return client.connection_limits.open > most * BLOCKED_SHARE or not self.descriptors.plenty

    def has_plenty(self, address: str, coming: int) -> bool:
        """
        Whether `address` can accept for several loop iterations without checking its limits.

        `coming` is the number of connections that its listener has accepted but not yet counted.
        """
        a_turn = SERVERS_A_QUEUE * len(self._listener_of(address).addresses)
        return self.descriptors.plenty and self.room(address) - coming > 2 * a_turn

    def room(self, address: str) -> int:
        """Return how many more connections `address` can accept. The result may be negative."""
        listener = self._listener_of(address)
        most = self._share(listener.limits.connections)
        return min(most - self._limits_of(listener.name).open, self.descriptors.room)

    def tls_of(self, listener: Listener) -> ServerTls | None:
        return self.config.tls.get(listener.name)

    def speak_http2(
        self, client: ClientConnection, transport: asyncio.Transport, octets: bytes = b""
    ) -> None:
        follower = Http2Connection(self, client)
        self.worker.deadlines.forget(client)
        self.clients.remove(client)
        self.clients.add(follower)
        transport.set_protocol(follower)  # type: ignore[arg-type]  # A duck-typed protocol.
        follower.connection_made(transport)
        if octets:
            follower.data_received(octets)

    def closed(self, client: ClientConnection | Http2Connection) -> None:
        if client in self.clients:
            self.clients.remove(client)
            if client.refusal is not None:
                client.connection_limits.turned_away -= 1
            else:
                client.connection_limits.open -= 1
            if client.network:
                client.connection_limits.leave(client.network)
            self.descriptors.room += 1
            self.on_gone()

    def listener_name(self, address: str) -> str:
        """Return the name of the listener whose limits apply to `address`."""
        return self._listener_of(address).name

    def _listener_of(self, address: str) -> Listener:
        return self.config.listener_of(address) or Listener("", (address,))

    def _limits_of(self, listener: str) -> ConnectionLimits:
        limits = self._limits.get(listener)
        if limits is None:
            limits = self._limits[listener] = ConnectionLimits(self.worker.meters, listener)
        return limits

    def _share(self, limit: int) -> int:
        """Return this worker's share of an instance-wide limit, rounded up."""
        return -(-limit // self._workers)

    # Requests.

    def open_exchange(self, client: Client, head: RequestHead, started: float) -> None:
        target, fields = head.target, head.fields
        if self.config.blocks.clients is not None and self._blocks(client, head, started):
            return
        if self.load.shed and self._sheds(client, head, started):
            return
        if fields.via and loops(fields, self.worker.via):
            raise ClientError(
                508, "proxy loop detected: the request has passed through this proxy too many times"
            )
        if not fields.hops and head.method in COUNTS_HOPS:
            self._answer_as_last(client, head, started)
            return
        config, listener, place = self.config, client.listener.name, _NOWHERE
        direct = config.direct_routes.get(listener)
        if direct is None and head.normal:
            path = target.partition(b"?")[0] if b"?" in target else target
            place = (listener, fields.host, head.method, path)
            direct = config.known_routes.get(place)
        if direct is not None and head.normal and target != direct.ready_path:
            stats, upstream = direct.stats, direct.upstream
            info = self._client_info(client, fields) if direct.trusts else client.info
            key = self._key(direct.hash_key, info, target, fields) if direct.hash_key else b""
            client.exchange = exchange = Exchange(
                self.worker, stats, upstream, client, info, head, started
            )
            _begin(exchange, stats.chain, key, None)
        elif head.normal or not self._answers_authority(client, head, started):
            self._open_by_route(client, head, started, place)

    def _open_by_route(
        self, client: Client, head: RequestHead, started: float, place: Place
    ) -> None:
        method, path = head.method, head.target
        if path[:1] != b"/" and path != b"*":
            authority, path = split_absolute(path)
            whole_server = method == b"OPTIONS" and head.target.endswith(b"//" + authority)
            head = head.with_authority(authority, b"*" if whole_server else path)
        elif path == b"*":  # RFC 9112 3.2.4
            if method != b"OPTIONS":
                raise ClientError(400, "malformed request target")
            path = b"/"
        fields, listener = head.fields, client.listener
        info = self._client_info(client, fields)
        plain = place[3].decode("ascii")  # Empty unless the path is already normalised.
        plain = plain or normalise(path.split(b"?", 1)[0].decode("ascii"))
        match = self._match(listener.name, method, plain, fields)
        route, name = match.route, match.upstream
        if route is not None and route.split:
            # If the request lacks the cookie or header, split by client address instead.
            key = self._key(route.split_by, info, path, fields) or _own_address(info)
            name = pick_share(route, key or self.worker.rng.randbytes(4))
        upstream = self.config.upstreams.get(name) if name else None
        stats = self.config.stats(listener.name, route, name or "")
        key, reply, chain = b"", None, stats.chain
        if listener.ready_path and path.decode() == listener.ready_path:
            upstream, reply, chain = None, self._readiness(), None
        elif upstream is not None:
            by = hash_key_of(upstream.policy)
            key = self._key(by, info, path, fields) if by else b""
        elif route is None or route.files is None:
            reply = _own_reply(match)
        if reply is None:
            self.config.remember(place, listener, route, stats, upstream)
        client.exchange = exchange = Exchange(
            self.worker, stats, upstream, client, info, head, started
        )
        _begin(exchange, chain, key, reply)

    def _match(self, listener: str, method: bytes, path: str, fields: RequestFields) -> Match:
        block = fields.block

        def values(name: str) -> list[str]:
            return [value.decode("latin-1") for value in field_values(block, name.encode())]

        host = host_in(fields.host)
        return self.config.router.route(listener, host, path, method.decode("ascii"), values)

    def _client_info(self, client: Client, fields: RequestFields) -> ClientInfo:
        trust = self.config.trust.get(client.listener.name)
        if trust is None or client.info.address not in trust:
            return client.info
        if fields.claims:
            fields.believe()
        return behind(fields.block, client.info, trust)

    def _key(self, by: str, info: ClientInfo, target: bytes, fields: RequestFields) -> bytes:
        """Return the request's value for `by`, which is a `split_by` or `hash_key` setting."""
        kind, _, name = by.partition(":")
        if kind == "header":
            return b",".join(field_values(fields.block, name.encode()))
        if kind == "cookie":
            return (cookie_value(fields.block, name.encode()) or b"").strip(b'"')
        if kind == "path":
            return target.split(b"?", 1)[0]
        return _own_address(info)

    # Local replies.

    def _blocks(self, client: Client, head: RequestHead, started: float) -> bool:
        """Return 403 to a blocked client, except for readiness probes. True if rejected."""
        blocked, info = self.config.blocks.clients, self._client_info(client, head.fields)
        if blocked is None or info.address not in blocked or _asks_if_ready(client, head):
            return False
        self.answer(client, head, started, Reply(403, BLOCKED, SAID), info)
        return True

    def _sheds(self, client: Client, head: RequestHead, started: float) -> bool:
        """Shed load by returning 503 for a random fraction of requests. True if rejected."""
        if self.worker.rng.random() >= self.load.shed or _asks_if_ready(client, head):
            return False
        reply = Reply(503, "overloaded", "this worker is overloaded")
        self.answer(client, head, started, reply)
        return True

    def _answers_authority(self, client: Client, head: RequestHead, started: float) -> bool:
        """
        Respond to an ACME HTTP-01 challenge (RFC 8555 8.3). Return False for other requests.

        A path under `/.well-known` is never `normal`, because of the leading dot, so the fast path
        does not pay for this check.
        """
        question = ACME_QUESTION.fullmatch(head.target)
        if question is None or head.method != b"GET":
            return False
        config = self.config
        if not config.acme_thumbprint or host_in(head.fields.host) not in config.acme_hosts:
            return False  # The challenge may be for a backend's own ACME client.
        answer = f"{question[1].decode()}.{config.acme_thumbprint}"
        self.answer(client, head, started, Reply(200, "ok", body=answer))
        return True

    def _answer_as_last(self, client: Client, head: RequestHead, started: float) -> None:
        """Respond to an OPTIONS or TRACE request with `Max-Forwards: 0` (RFC 9110 7.6.2)."""
        if head.method == b"OPTIONS":
            reply = Reply(200, "ok", body="")
        else:
            reply = Reply(405, "no_route", "the TRACE method is not allowed", (("Allow", ""),))
        self.answer(client, head, started, reply)

    def answer(
        self,
        client: Client,
        head: RequestHead,
        started: float,
        reply: Reply,
        info: ClientInfo | None = None,
    ) -> None:
        stats, info = self._stats_without_route(client), info or client.info
        client.exchange = Exchange(self.worker, stats, None, client, info, head, started)
        client.exchange.answer(reply)

    def refuse(self, client: Client, reply: Reply, octets: bytes) -> None:
        method, target = asked_for(octets)
        head = RequestHead(b"", method, target, 1, RequestFields(b"\r\n"))
        self.answer(client, head, monotonic(), reply)

    def _stats_without_route(self, client: Client) -> RouteStats:
        return self.config.stats(client.listener.name, None, "")

    def _readiness(self) -> Reply:
        self.ready_asked = True
        if self.ready and not self.config.isolated:
            return Reply(200, "ok", body="ready\n")
        return Reply(503, "ok", body="no backend\n" if self.ready else "stopping\n")


def _own_address(info: ClientInfo) -> bytes:
    """Return the client's address as a hash key, or b"" for a Unix socket client."""
    return b"" if info.address == UNIX else info.address.encode()


def _begin(exchange: Exchange, chain: Chain | None, key: bytes, reply: Reply | None) -> None:
    if chain is not None:
        open_with_plugins(exchange, chain, key, reply)
    elif reply is not None:
        exchange.answer(reply)
    else:
        exchange.look(key)


def _asks_if_ready(client: Client, head: RequestHead) -> bool:
    ready = client.listener.ready_path
    return ready is not None and head.target == ready.encode()


def _own_reply(match: Match) -> Reply:
    respond = match.route.respond if match.route is not None else None
    if match.kind is Kind.METHOD_NOT_ALLOWED:
        allow = (("Allow", ", ".join(match.allow)),)
        return Reply(405, "no_route", "no route allows this method for this path", allow)
    if respond is not None:
        where = (
            (("Location", respond.location.encode().decode("latin-1")),) if respond.location else ()
        )
        return Reply(respond.status, "ok", headers=where, body=respond.body)
    if match.kind is Kind.NOT_FOUND:
        return Reply(404, "no_route", "no route matches, and the listener has no upstream")
    return Reply(503, "no_backend", "the route's upstream is not available on this instance yet")
