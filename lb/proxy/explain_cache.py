"""The cache part of `lb explain`: runs a worker's cache lookup for a request that is never sent."""

from __future__ import annotations

from time import monotonic

from lb.errors import ClientError
from lb.http.client_info import direct_client, forwarded_client
from lb.http1.parser import parse_request_head
from lb.proxy.clients.null_client import BackgroundClient
from lb.proxy.exchange import BackgroundExchange
from lb.proxy.live_config import LiveConfig
from lb.proxy.plugins.hooks import apply_dry_run_changes
from lb.proxy.worker_state import WorkerState
from lb.support.json_types import JsonDict


def explain_cache(worker: WorkerState, config: LiveConfig, query: JsonDict) -> JsonDict:
    """
    Return what the cache would do with a request. See `RouteCacheView.explain`.

    `query` holds the names of the `listener`, `route` and `upstream`, the `client` address, the
    request's `head` with LF between its lines, and the `changes` from a dry run of the plugins.
    """
    try:
        result = _simulate_cache_lookup(worker, config, query)
    except ClientError as error:
        result = _unknown_result(f"the request is invalid: {error.message}")
    except ValueError as error:
        result = _unknown_result(f"the request is invalid: {error}")
    return {"upstream": query["upstream"], **result}


def _simulate_cache_lookup(worker: WorkerState, config: LiveConfig, query: JsonDict) -> JsonDict:
    name: str = query["upstream"]
    found, upstream = config.find_route(query["listener"], query["route"]), config.upstreams.get(name)
    if found is None or upstream is None:
        return _unknown_result("the worker has a different config")
    listener, route = found
    context = config.route_context(listener.name, route, name)
    view = config.cache_view(route, name, context.chain)
    if view is None:
        return _unknown_result("the worker has a different config")
    first, *lines = query["head"].split("\n")
    if not all(lines) or "\r" in query["head"]:
        raise ValueError("a header contains a line break")
    raw = "\r\n".join([f"{first} HTTP/1.1", *lines, "", ""]).encode("latin-1")
    head = parse_request_head(raw, None, listener.limits.request_line, listener.limits.headers)
    info = direct_client(query["client"], b"http" if listener.tls is None else b"https")
    trust = config.trusted_proxies_of(listener.name)
    if trust is not None and info.address in trust:
        head.fields.trust_identity_headers()
        info = forwarded_client(head.fields.block, info, trust)
    now = monotonic()
    exchange = BackgroundExchange(worker, context, upstream, BackgroundClient(listener, {}), info, head, now)
    exchange.claimed = ()
    if context.chain is not None:
        changes = query["changes"] or {"headers": {}, "target": "", "host": ""}
        exchange.claimed = apply_dry_run_changes(
            exchange, context.chain, changes["headers"], changes["target"], changes["host"]
        )
    return view.explain(exchange, now)


def _unknown_result(detail: str) -> JsonDict:
    return {"result": "unknown", "detail": detail, "entry": None, "reason": ""}
