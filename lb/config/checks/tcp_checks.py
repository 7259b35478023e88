"""
Errors and warnings for TCP listeners and passthrough routes.

Accord does not parse these connections as HTTP, so a setting that needs a request is an error on them.
"""

from collections.abc import Iterator
from typing import Final

from lb.config.checks.ineffective import (
    no_effect_finding,
    non_default_keys,
    overridden_keys,
    prepend_key_path,
)
from lb.config.sections.schema import Config, Listener, Route, Upstream
from lb.config.source.findings import ConfigFinding, error_at_key, warning
from lb.config.values.addresses import parse_backend_address, parse_listen_address
from lb.config.values.value_errors import quote_value
from lb.model import FOLLOW, PRIMARY_UPSTREAMS_MAX, STOP, TCP

_TCP_ROUTE_KEYS: Final = frozenset(
    {"listener", "host", "upstream", "split_by", "passthrough", "allow", "access_log"}
)
_HTTP_LISTENER_KEYS: Final = (
    "ready_path", "http2", "plugins", "error_pages", "replace_errors", "pass_client_cert",
    "limits.header_size", "limits.header_count", "limits.request_line_size", "limits.concurrent_streams",
    "limits.body_rate_min", "timeouts.stall", "timeouts.idle", "http3", "http3_port",
    "client_ip_header", "scheme_header", "scheme", "trusted_headers", "http2_age_max",
)  # fmt: skip
_HTTP_UPSTREAM_KEYS: Final = (
    "host_header", "protocol", "via", "underscores_in_headers", "buffer", "keepalive", "retries.budget",
    "retries.statuses", "retries.non_idempotent", "retries.timed_out", "retries.failing_backend",
    "timeouts.response_header",
    "timeouts.stall", "websocket_age_max", "outlier.statuses", "prefer_zone",
)  # fmt: skip
BALANCING_KEYS: Final = ("balance", "slow_start", "outlier", "panic_threshold", "health.close")
USE_ALLOW: Final = 'to restrict clients, use allow = ["10.0.0.0/8"]'


def find_tcp_errors(config: Config) -> Iterator[ConfigFinding]:
    """Yield the settings that cannot work with, or without, TCP. The config must be otherwise valid."""
    for name, listener in config.listener.items():
        yield from prepend_key_path(("listener", name), _check_listener(name, listener, config))
    for name, route in config.route.items():
        if config.relays_tcp(route):
            yield from prepend_key_path(("route", name), _check_route(route, config))
        elif route.allow:
            found = no_effect_finding("allow", "on an HTTP route", "use the ip_filter plugin instead")
            yield from prepend_key_path(("route", name), [found])
    tcp, http = config.upstreams_by_use()
    defaults = config.upstream_defaults or Upstream()
    for name, upstream in config.upstream.items():
        if name in tcp or upstream.health is not None or upstream.stream_age_max:
            findings = _check_upstream(upstream, defaults, for_tcp=name in tcp, for_http=name in http)
            yield from prepend_key_path(("upstream", name), findings)
        if upstream.primary or upstream.without_quorum == STOP:
            findings = _check_primary(upstream, defaults, for_http=name in http)
            yield from prepend_key_path(("upstream", name), findings)
    yield from _check_uses_of_primaries(config)
    yield from _check_hosts_taken_by_passthrough(config)
    yield from _check_loops(config)


def tcp_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about primaries that stop more easily than a reader of the config might expect."""
    cluster = config.cluster
    if cluster is not None and cluster.store is None and min(len(cluster.members), cluster.voters) == 2:
        for name, upstream in config.upstream.items():
            if upstream.primary and upstream.without_quorum == STOP:
                yield warning(
                    ("upstream", name, "without_quorum"),
                    f'upstream.{name} has without_quorum = "stop" in a cluster of two voters, so the loss of'
                    " either one stops its connections on both; add a third voter",
                )


def _check_listener(name: str, listener: Listener, config: Config) -> Iterator[ConfigFinding]:
    if listener.protocol != TCP:
        if listener.allow:
            hint = "use the ip_filter plugin for requests, and allow on each passthrough route"
            yield no_effect_finding("allow", "on an HTTP listener", hint)
        return
    for key in _HTTP_LISTENER_KEYS:
        table, _, inner = key.rpartition(".")
        if non_default_keys(getattr(listener, table) if table else listener, inner):
            hints = {"plugins": USE_ALLOW, "timeouts.idle": "set timeouts.tunnel on the upstream instead"}
            yield no_effect_finding(key, "on a TCP listener", hints.get(key, "remove it"))
    if listener.client_auth == "request" and not any(
        config.upstream[each].proxy_protocol == "v2" for each in _relayed_upstreams(name, listener, config)
    ):
        yield no_effect_finding(
            "client_auth",
            'on a TCP listener if it is "request", because backends cannot tell which clients sent a'
            " certificate",
            'use "require", or add proxy_protocol = "v2" to the upstream',
        )
    has_routes = any(name in route.listener for route in config.route.values())
    if config.route and not has_routes and listener.upstream is None:
        yield error_at_key(
            (),
            f"listener {quote_value(name)} has no upstream, and a route applies to a TCP listener only if"
            " it names the listener",
            f"add upstream, or a route with listener = {quote_value(name)}",
        )


def _check_route(route: Route, config: Config) -> Iterator[ConfigFinding]:
    kind = "a passthrough route" if route.passthrough else "a route of a TCP listener"
    reason = f"on {kind}, because its connections are not parsed as HTTP"
    defaults = Route(upstream="any")
    for key in Route.model_fields:
        if key not in _TCP_ROUTE_KEYS and getattr(route, key) != getattr(defaults, key):
            yield no_effect_finding(key, reason, USE_ALLOW if key == "plugins" else "remove it")
    if route.split_by not in ("client_ip", "request"):
        yield no_effect_finding("split_by", reason, 'use "client_ip" or "request"')
    yield from _check_route_listeners(route, config)


def _check_route_listeners(route: Route, config: Config) -> Iterator[ConfigFinding]:
    if not route.listener:
        hint = 'add the listener on which these connections arrive, as in listener = "secure"'
        yield error_at_key(("passthrough",), "a passthrough route requires listener", hint)
    for name in route.listener:
        listener = config.listener[name]
        if listener.protocol != TCP and not route.passthrough:
            message = f"a route cannot apply to both a TCP listener and the HTTP listener {quote_value(name)}"
            yield error_at_key(("listener",), message, "use a separate route for each protocol")
        elif listener.protocol != TCP and not listener.tls:
            message = f"listener {quote_value(name)} serves plain HTTP, so it has no TLS to pass through"
            yield error_at_key(("passthrough",), message, 'add tls or protocol = "tcp" to the listener')
        elif route.passthrough and listener.client_auth != "none":
            message = f"passthrough would bypass the client_auth of listener {quote_value(name)}"
            yield error_at_key(("passthrough",), message, "use a separate listener for this route")


def _check_upstream(
    upstream: Upstream, defaults: Upstream, *, for_tcp: bool, for_http: bool
) -> Iterator[ConfigFinding]:
    if for_tcp and upstream.balance == "hash" and upstream.hash_by != "client_ip":
        yield no_effect_finding("hash_by", "on TCP connections, which use this upstream", 'use "client_ip"')
    if for_tcp and not for_http:
        for key in overridden_keys(upstream, defaults, *_HTTP_UPSTREAM_KEYS):
            yield no_effect_finding(key, "on an upstream that only TCP connections use")
        if _asks_for_zone_preference(upstream, defaults):
            yield no_effect_finding("prefer_zone", "on an upstream that only TCP connections use")
        if upstream.health is not None and overridden_keys(upstream, defaults, "health.close_streams"):
            hint = "use health.close instead"
            yield no_effect_finding(
                "health.close_streams", "on an upstream that only TCP connections use", hint
            )
    has_no_streams = for_http and not for_tcp and upstream.protocol != "h2"
    if has_no_streams and overridden_keys(upstream, defaults, "stream_age_max"):
        hint = 'for gRPC, add protocol = "h2"; for WebSockets, use websocket_age_max'
        yield no_effect_finding("stream_age_max", "without TCP connections or gRPC calls", hint)
    if upstream.health is None or not upstream.health.close or upstream.primary:
        return
    if for_tcp and upstream.panic_threshold:
        yield error_at_key(
            ("health", "close"),
            "health.close conflicts with panic mode, which sends new connections to unhealthy backends",
            'add panic_threshold = "0%" to the upstream',
        )
    elif for_http and not for_tcp and overridden_keys(upstream, defaults, "health.close"):
        hint = "remove it; to end the streams of a frozen backend, use health.close_streams"
        yield no_effect_finding("health.close", "on an upstream that only HTTP requests use", hint)


def _asks_for_zone_preference(upstream: Upstream, defaults: Upstream) -> bool:
    """Whether `prefer_zone = true` was written here, unlike in `lb config show`, which prints all keys."""
    written = upstream.model_fields_set
    is_own = "prefer_zone" in written and not (
        "prefer_zone" in defaults.model_fields_set and defaults.prefer_zone
    )
    is_complete = written.issuperset(key.partition(".")[0] for key in _HTTP_UPSTREAM_KEYS)
    return upstream.prefer_zone and is_own and not is_complete


def _check_primary(upstream: Upstream, defaults: Upstream, *, for_http: bool) -> Iterator[ConfigFinding]:
    if not upstream.primary:
        if overridden_keys(upstream, defaults, "without_quorum"):
            yield no_effect_finding("without_quorum", "without primary", "add primary, or remove it")
        return
    check = upstream.health
    if check is None or not check.active:
        yield error_at_key(
            ("primary",),
            "primary requires an active health check, which decides when another backend takes over",
            'add one, as in health = { path = "/primary", port = 8008 } or health = { type = "redis" }',
        )
        return
    if upstream.primary == FOLLOW and check.type == "tcp" and check.body is None:
        yield error_at_key(
            ("primary",),
            'primary = "follow" requires a check that only the primary passes, but every server with an open'
            " port passes this one",
            'check the role, or use primary = "elect" if every backend can take writes',
        )
    if for_http:
        yield error_at_key(
            ("primary",),
            "primary applies only to TCP connections, but this upstream also gets HTTP requests",
            'use it only on listeners with protocol = "tcp" and on passthrough routes',
        )
    for key in overridden_keys(upstream, defaults, *BALANCING_KEYS):
        yield no_effect_finding(key, "with primary, because only the agreed backend has connections")


def _check_uses_of_primaries(config: Config) -> Iterator[ConfigFinding]:
    names = [name for name, upstream in config.upstream.items() if upstream.primary]
    if len(names) > PRIMARY_UPSTREAMS_MAX:
        yield error_at_key(
            ("upstream", names[PRIMARY_UPSTREAMS_MAX], "primary"),
            f"{len(names)} upstreams have primary, but the limit is {PRIMARY_UPSTREAMS_MAX}",
            "divide the upstreams among several clusters",
        )
    for name, route in config.route.items() if names else ():
        for each in route.upstream if isinstance(route.upstream, dict) else ():
            if config.upstream[each].primary:
                yield error_at_key(
                    ("route", name, "upstream"),
                    f"upstream {quote_value(each)} has primary, so a split would send writes to two backends",
                    "use one upstream on this route",
                )


def _check_hosts_taken_by_passthrough(config: Config) -> Iterator[ConfigFinding]:
    """Find hosts of HTTP routes that are passed through on every listener to which the route applies."""
    passthrough = {
        (listener, host): name
        for name, route in config.route.items()
        if route.passthrough
        for listener in route.listener
        for host in route.host
    }
    http_listeners = [name for name, listener in config.listener.items() if listener.protocol != TCP]
    for name, route in config.route.items() if passthrough else ():
        for host in () if config.relays_tcp(route) else route.host:
            others = [passthrough.get((listener, host)) for listener in route.listener or http_listeners]
            if others and all(others):
                yield error_at_key(
                    ("route", name, "host"),
                    f"host has no effect for {quote_value(host)}, because route {quote_value(others[0])}"
                    " passes its connections through without reading their requests",
                    "remove the host from one of the routes",
                )


def _relayed_upstreams(name: str, listener: Listener, config: Config) -> list[str]:
    """Return the names of the upstreams to which a listener relays TCP connections."""
    routes = (each for each in config.route.values() if name in each.listener and config.relays_tcp(each))
    default = [listener.upstream or config.implicit_upstream()] if listener.protocol == TCP else []
    names = [*default, *(each for route in routes for each in route.upstream_names())]
    return config.with_tiers(filter(None, names))


def _check_loops(config: Config) -> Iterator[ConfigFinding]:
    """Find listeners that evidently relay to themselves or to the admin API, which the workers refuse."""
    for name, listener in config.listener.items():
        for upstream in _relayed_upstreams(name, listener, config):
            index = _find_local_backend(config.upstream[upstream], listener.address)
            if index is not None:
                yield error_at_key(
                    ("upstream", upstream, "backends", index),
                    f"this is the address of listener {quote_value(name)}, so each connection would loop",
                    "use different ports for the listener and the backend",
                )
            index = _find_local_backend(config.upstream[upstream], [config.admin.address])
            if index is not None and config.admin.trusts_local_callers:
                yield error_at_key(
                    ("upstream", upstream, "backends", index),
                    f"this is the admin API, which would trust every client of listener {quote_value(name)}",
                    "set admin.tokens, and use an HTTP route if admin.address is a Unix socket",
                )


def _find_local_backend(upstream: Upstream, listen_addresses: list[str]) -> int | None:
    """Return the index of a backend that is evidently one of this instance's addresses, or None."""
    for own in map(parse_listen_address, listen_addresses):
        loopback = {"": ("127.0.0.1", "::1"), "0.0.0.0": ("127.0.0.1",), "::": ("::1",)}
        hosts = loopback.get(own.host, (own.host,))
        for index, backend in enumerate(upstream.backends or ()):
            address = parse_backend_address(backend.address)
            if (address.path, address.port) == (own.path, own.port) and (own.path or address.host in hosts):
                return index
    return None
