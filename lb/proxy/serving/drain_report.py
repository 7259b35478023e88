"""What a worker's draining endpoints still have to finish, for `lb backend drain --wait`."""

from collections import Counter
from collections.abc import Iterable

from lb.ipc.worker_messages import DrainingEndpoint, FormerEndpoint
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.upstream import LiveUpstream
from lb.proxy.exchanges.tunnel import WEBSOCKET
from lb.proxy.serving.admission import AnyClient
from lb.proxy.sockets.deadlines import NEVER


def report_draining(
    upstream: LiveUpstream | None, clients: Iterable[AnyClient], now: float
) -> list[DrainingEndpoint]:
    """Describe the draining endpoints of an upstream that have requests in flight."""
    busy = (
        [] if upstream is None else [live for live in upstream.draining_endpoints() if live.active_requests]
    )
    if not busy:
        return []
    websockets = Counter(
        exchange.endpoint
        for client in clients
        for exchange in client.exchanges
        if exchange.is_tunnel and exchange.upgrade == WEBSOCKET
    )
    return [_describe(live, websockets[live], now) for live in busy]


def report_former_endpoints(upstreams: Iterable[LiveUpstream]) -> list[FormerEndpoint]:
    """Describe the endpoints that have left their upstream, and that have requests in flight."""
    return [
        {"upstream": each.name, "key": live.key, "address": live.address, "in_flight": live.active_requests}
        for each in upstreams
        for live in each.former_endpoints()
        if live.active_requests
    ]


def _describe(live: LiveEndpoint, websockets: int, now: float) -> DrainingEndpoint:
    return {
        "key": live.key,
        "address": live.address,
        "in_flight": live.active_requests,
        "websockets": websockets,
        # The soft deadline is cleared once it has passed.
        "closing_in_s": 0.0 if live.soft_drain_at == NEVER else max(0.0, live.soft_drain_at - now),
        "closed_in_s": None if live.force_drain_at == NEVER else max(0.0, live.force_drain_at - now),
    }
