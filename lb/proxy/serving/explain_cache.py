"""The cache part of `lb explain`: runs a worker's cache lookup for a request that is never sent."""

from time import monotonic

from lb.errors import ClientError
from lb.http.client_info import direct_client
from lb.http.routes.routing import normalise_host
from lb.http1.parser import parse_request_head
from lb.ipc.worker_messages import CacheQuery
from lb.ipc.worker_reports import CacheLookup
from lb.proxy.clients.null_client import BackgroundClient
from lb.proxy.exchanges.balancer_keys import balancer_key
from lb.proxy.exchanges.exchange import BackgroundExchange
from lb.proxy.exchanges.plugin_hooks import apply_dry_run_changes
from lb.proxy.serving.server import ProxyServer


def explain_cache(server: ProxyServer, query: CacheQuery) -> CacheLookup:
    """Return what the cache would do with a request. See `RouteCacheView.explain`."""
    try:
        return _simulate_cache_lookup(server, query)
    except ClientError as error:
        return _unknown_result(f"the request is invalid: {error.message}")
    except ValueError as error:
        return _unknown_result(f"the request is invalid: {error}")


def _simulate_cache_lookup(server: ProxyServer, query: CacheQuery) -> CacheLookup:
    worker, config = server.worker, server.config
    request, name = query.request, query.request.upstream
    found = config.find_route(request.listener, request.route)
    if found is None or name not in config.upstreams:
        return _unknown_result("the worker has a different config")
    listener, route = found
    context = config.route_context(listener.name, route, name)
    view = config.cache_view(route, name, context.chain)
    if view is None:
        return _unknown_result("the worker has a different config")
    first, *lines = request.head.split("\n")
    if not all(lines) or "\r" in request.head:
        raise ValueError("a header contains a line break")
    raw = "\r\n".join([f"{first} HTTP/1.1", *lines, "", ""]).encode("latin-1")
    head = parse_request_head(raw, None, listener.limits.request_line_size, listener.limits.header_count)
    upstream = config.upstream_for(name, normalise_host(head.fields.host))
    info = direct_client(request.client, b"http" if listener.tls is None else b"https")
    trust = config.proxy_trust.get(listener.name)
    if trust is not None:
        info = trust.accept_request(head.fields, info)
    now = monotonic()
    exchange = BackgroundExchange(worker, context, upstream, BackgroundClient(listener, {}), info, head, now)
    exchange.claimed, exchange.user_name = (), ""
    exchange.set_balancer_key(balancer_key(upstream, info, head.target, head.fields))
    if context.chain is not None:
        changes = query.changes or {"headers": {}, "target": "", "host": ""}
        exchange.claimed = apply_dry_run_changes(
            exchange, context.chain, changes["headers"], changes["target"], changes["host"]
        )
    return view.explain(exchange, now)


def _unknown_result(detail: str) -> CacheLookup:
    return {"result": "unknown", "detail": detail, "entry": None, "reason": ""}
