"""
Finds settings that are valid on their own, but have no effect in combination with other settings.

Such a setting is an error, because the behaviour that it asks for would silently not happen. Four
cases are harmless and are accepted (see docs/design/decisions/0068-accepted-settings-have-an-effect.md):

- The setting has its default value, as in the output of `lb config show`.
- An upstream inherits the setting from `[upstream_defaults]`.
- A route inherits the setting from its site.
- The setting tunes a feature that the same table explicitly turns off.
"""

import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import Final

from lb.config.sections.listeners import ListenerLimits
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.config.sections.schema import Config, Health, Listener, Route, Upstream
from lb.config.sections.store import parse_store_url
from lb.config.sections.upstreams import CHECK_TYPES
from lb.config.source.findings import ConfigFinding, error_at_key, warning
from lb.config.source.toml_positions import Path
from lb.config.values.addresses import parse_backend_address
from lb.config.values.quantities import Size
from lb.config.values.section import Section, cached_per_section, fixed_default
from lb.config.values.value_errors import quote_value
from lb.model import SITE_PLACEHOLDER, TCP
from lb.telemetry.access_log_format import FIELDS, HEADER_FIELDS, TEMPLATE_FIELDS, Redaction, parse_template
from lb.telemetry.json_template import DEFAULT_FIELDS
from lb.telemetry.query_mask import PARAMETER_PREFIX, WHOLE_QUERY, QueryMask

# The health check keys that only some types of check use.
_HEALTH_KEY_TYPES: Final = {
    "path": ("http",),
    "expect": ("http",),
    "method": ("http",),
    "protocol": ("http",),
    "body": ("http", "tcp"),
    "send": ("tcp",),
    "headers": ("http", "grpc"),
    "headers_file": ("http", "grpc"),
    "username": ("redis",),
    "password": ("redis",),
    "password_file": ("redis",),
    "tls": CHECK_TYPES,
    "proxy_protocol": CHECK_TYPES,
    "host": ("http", "grpc"),
    "service": ("grpc",),
}
_REMOVE: Final = "remove it"
_BUILTIN_DEFAULTS: Final = Upstream(health=Health())
_NO_DEFAULTS: Final = Upstream()
_DEFAULT_UPGRADE: Final = fixed_default(Route.model_fields["upgrade"])


def find_ineffective_settings(config: Config) -> Iterator[ConfigFinding]:
    """Yield the settings that have no effect. The config must be free of other errors."""
    yield from _check_token_store_and_kubernetes(config)
    yield from _check_access_log_fields(config)
    yield from _check_access_log_redact(config)
    yield from _check_site_logs(config)
    for name, listener in config.listener.items():
        yield from prepend_key_path(("listener", name), _check_listener(listener))
    for name, route in config.route.items():
        if found := tuple(_check_route_and_plugins(route, config)):
            yield from prepend_key_path(("route", name), found)
    for path, entry in iter_plugin_entries(config.plugins, config.listener, config.route):
        if entry.id is not None and not (path[0] == "route" and config.route[str(path[1])].site):
            yield from prepend_key_path(path, [no_effect_finding("id", "outside a site")])
    defaults = config.upstream_defaults or _NO_DEFAULTS
    for name, upstream in config.upstream.items():
        if found := _upstream_findings(upstream, defaults):
            yield from prepend_key_path(("upstream", name), found)


def _unused_cache_warnings(config: Config) -> Iterator[ConfigFinding]:
    if non_default_keys(config.cache) and not any(route.cache for route in config.route.values()):
        yield warning(("cache",), "[cache] is not used, because no route has cache = true")
    if config.instance.cache_dir and not config.cache.disk:
        yield warning(
            ("instance", "cache_dir"), "instance.cache_dir is not used, because cache.disk is not set"
        )
    if config.cache.disk and not config.cache.memory:
        yield warning(("cache", "disk"), "cache.disk is not used, because cache.memory is 0")
    if not config.cache.memory:  # This turns caching off without a change to each route.
        for name, route in config.route.items():
            if route.cache and "cache" not in route.inherited:
                yield warning(
                    ("route", name, "cache"),
                    f"{route.key_path(name)}.cache is not used, because cache.memory is 0",
                )


def unused_section_warnings(config: Config) -> Iterator[ConfigFinding]:
    """
    Warn about shared settings that nothing uses at present.

    They are not errors, because removing the last route or listener that uses one must not make the
    rest of the config invalid.
    """
    yield from _unused_cache_warnings(config)
    if config.access_log.site_output and not config.site_names():
        yield warning(
            ("access_log", "site_output"), "access_log.site_output is not used, because there is no site"
        )
    if config.site_defaults is not None:  # The expansion of sites removes the section.
        yield warning(
            ("site_defaults",),
            "[site_defaults] is not used, because there is no site; it does not apply to flat routes",
        )
    certificates = (each for listener in config.listener.values() for each in listener.tls)
    if non_default_keys(config.acme) and not any(each.uses_acme for each in certificates):
        yield warning(
            ("acme",),
            "[acme] is not used, because no site gets its certificate from the CA;"
            " a site does so if it has a public host name and no tls key",
        )
    if config.cluster is not None and config.cluster.store is not None:
        for key in non_default_keys(config.cluster, "role", "voters", "election"):
            yield warning(
                ("cluster", key),
                f"cluster.{key} is not used while cluster.store is set, because the members do not vote",
            )
    catch_all = {name: route for name, route in config.route.items() if _matches_everything(route)}
    for name, listener in config.listener.items():
        implied = [name] if listener.protocol != TCP else []  # The listeners of a route that names none.
        routes = [key for key, route in catch_all.items() if name in (route.listener or implied)]
        if routes and listener.upstream not in (None, *catch_all[routes[0]].upstream_names()):
            winner = catch_all[routes[0]].key_path(routes[0])
            yield warning(
                ("listener", name, "upstream"),
                f"listener.{name}.upstream is not used, because {winner} matches every request",
            )


def _matches_everything(route: Route) -> bool:
    if route.host or (route.path and "/" not in route.path):
        return False
    conditions = (value for key, value in route.conditions().items() if key not in ("listeners", "priority"))
    return not any(conditions)


def prepend_key_path(prefix: Path, found: Iterable[ConfigFinding]) -> Iterator[ConfigFinding]:
    """Prepend the key path of a table to the findings about its keys."""
    return (replace(each, path=(*prefix, *each.path)) for each in found)


def no_effect_finding(key: str, reason: str, hint: str = _REMOVE) -> ConfigFinding:
    """Describe a dotted key that has no effect. `reason` continues "KEY has no effect"."""
    return error_at_key(tuple(key.split(".")), f"{key} has no effect {reason}", hint)


def non_default_keys(section: Section, *keys: str) -> list[str]:
    """Return those of `keys`, or of all keys, whose value differs from the default."""
    fields = type(section).model_fields
    return [key for key in keys or fields if getattr(section, key) != fixed_default(fields[key])]


def _check_token_store_and_kubernetes(config: Config) -> Iterator[ConfigFinding]:
    for index, token in enumerate(config.admin.tokens):
        if token.role != "register" and non_default_keys(token, "weight_max"):
            yield error_at_key(
                ("admin", "tokens", index, "weight_max"),
                f"weight_max has no effect on a token with role {token.role}",
                'remove it, or set role = "register"',
            )
        if not token.sites and non_default_keys(token, "hosts_max"):
            yield error_at_key(
                ("admin", "tokens", index, "hosts_max"),
                "hosts_max has no effect on a token without sites",
                'remove it, or set role = "register" and sites',
            )
    cluster = config.cluster
    if cluster is not None and cluster.store and (cluster.store_password or cluster.store_password_file):
        store = parse_store_url(cluster.store)
        if not store.user and store.kind != "redis":  # Redis has a default user.
            yield error_at_key(
                ("cluster", "store"),
                f"the store password has no effect, because the {store.kind} URL has no user name",
                f'add the user, as in "{store.kind}://accord@{store.servers[0]}"',
            )
    kubernetes = config.kubernetes
    if (kubernetes.server or "").startswith("http://") and non_default_keys(kubernetes, "ca"):
        yield no_effect_finding("kubernetes.ca", "with an http:// server", "use https://, or remove ca")


def _logged_headers(config: Config) -> set[str]:
    """Return the headers that the access log's template or fields name."""
    log = config.access_log
    if log.format in ("json", "combined"):
        return {field.partition(":")[2] for field in log.fields}
    return {header for _, _, header in parse_template(log.format)}


def _check_access_log_fields(config: Config) -> Iterator[ConfigFinding]:
    log = config.access_log
    if log.fields and log.format != "json":
        yield no_effect_finding(
            "access_log.fields", "with this format", 'set format = "json", or remove fields'
        )
    for index, field in enumerate(log.fields):
        if field in FIELDS and DEFAULT_FIELDS in log.fields:
            message = f'{quote_value(field)} is already one of the "default" fields'
            yield error_at_key(("access_log", "fields", index), message, "remove it")
    for index, name in enumerate(log.reveal):
        path = ("access_log", "reveal", index)
        if name in log.redact:
            yield error_at_key(path, f"{quote_value(name)} is also in redact", "remove one of them")
        elif name.partition(":")[0] == WHOLE_QUERY:
            if reason := _why_not_revealed(name, log.redact, log.reveal):
                yield error_at_key(path, f"{quote_value(name)} {reason}", "remove it")
        elif not Redaction(()).hides(name):
            yield error_at_key(path, f"{quote_value(name)} is not masked by default", "remove it")
        elif name not in _logged_headers(config):
            hint = f'add "header:{name}" to access_log.fields or to the template'
            yield error_at_key(path, f"the header {quote_value(name)} is not logged", hint)


def _why_not_revealed(entry: str, redact: list[str], reveal: list[str]) -> str:
    """Return why the entry `query` or `query:NAME` of `reveal` has no effect, or ""."""
    if entry == WHOLE_QUERY:
        return ""
    if WHOLE_QUERY in reveal:
        return f'has no effect beside "{WHOLE_QUERY}"'
    sample = entry.removeprefix(PARAMETER_PREFIX).encode() + b"=1"
    if QueryMask(()).apply(sample) == sample:
        return "is not masked by default"
    return (
        "" if QueryMask(redact, reveal).apply(sample) == sample else "has no effect, because redact masks it"
    )


def _check_site_logs(config: Config) -> Iterator[ConfigFinding]:
    log = config.access_log
    if log.site_output and log.output == "off":
        hint = 'remove one of them; to log only the requests of sites, set output = "/dev/null"'
        yield no_effect_finding("access_log.site_output", 'while output is "off"', hint)
    others = {os.path.normpath(each) for each in (log.output, config.log.output)}
    for site in config.site_names() if log.site_output else ():
        file = str(log.site_output).replace(SITE_PLACEHOLDER, site)
        if os.path.normpath(file) in others:
            message = f"the log of site {quote_value(site)} would be {file}, which is already another log"
            yield error_at_key(("access_log", "site_output"), message, "rename the site or the file")


def _check_access_log_redact(config: Config) -> Iterator[ConfigFinding]:
    """Find log fields in `redact`, which would be taken for header names and still be logged."""
    headers = _logged_headers(config) | {"query", *HEADER_FIELDS.values()}
    for index, name in enumerate(map(str.lower, config.access_log.redact)):
        if name.startswith("query:") and "query" in config.access_log.redact:
            yield error_at_key(
                ("access_log", "redact", index),
                f'{quote_value(name)} has no effect, because "query" masks the whole query string',
                "remove one of them",
            )
        elif name in TEMPLATE_FIELDS and name not in headers:
            hint = "to omit this field, list the others in access_log.fields, or use a template without it"
            yield error_at_key(
                ("access_log", "redact", index),
                f'{quote_value(name)} is a field of the access log, but only "query" and headers can be'
                " redacted",
                f'write "{HEADER_FIELDS[name]}"' if name in HEADER_FIELDS else hint,
            )


def _check_listener(listener: Listener) -> Iterator[ConfigFinding]:
    limits = listener.limits
    if limits.request_line_size > max(limits.header_size, ListenerLimits().request_line_size):
        yield no_effect_finding(
            "limits.request_line_size",
            f"above limits.header_size ({Size().serialize(limits.header_size)}), which includes the"
            " request line",
            "increase limits.header_size too",
        )
    if listener.http2_age_max and not listener.http2:
        yield no_effect_finding("http2_age_max", "with http2 = false")
    on_unix = [address.startswith("unix:") for address in listener.address]
    if all(on_unix) and limits.connections_per_client and not listener.proxy_protocol:
        yield no_effect_finding(
            "limits.connections_per_client",
            "on a Unix socket, whose clients have no IP address",
            "use limits.connections, or enable proxy_protocol",
        )
    trusted = {network == "unix" for network in listener.trusted_proxies or ()}
    if listener.trusted_proxies_file:
        trusted.add(False)  # A file lists only IP networks.
    if listener.proxy_protocol and trusted.isdisjoint(on_unix):
        yield error_at_key(
            ("trusted_proxies",),
            "no client of this listener can match trusted_proxies, so proxy_protocol rejects every"
            " connection",
            'add "unix"' if all(on_unix) else 'add the network of the proxy, such as "10.0.0.0/8"',
        )


def _check_route_and_plugins(route: Route, config: Config) -> Iterator[ConfigFinding]:
    for each in _check_route(route, config):
        if each.path[0] not in route.inherited:
            yield each
    for index, entry in enumerate(route.plugins):
        if entry.traits.chooses_backend and not entry.owner and not config.destinations(route):
            message = f"the {entry.use} plugin has no effect on a route without an upstream"
            yield error_at_key(("plugins", index), message, _REMOVE)


def _check_route(route: Route, config: Config) -> Iterator[ConfigFinding]:
    upstreams = config.destinations(route)
    has_upgrades = route.upgrade not in ([], _DEFAULT_UPGRADE)
    if not upstreams:
        # With one upstream, `split_by` applies to the splits that `lb split set` creates.
        for key in (
            non_default_keys(
                route, "split_by", "body_max", "replace_errors", "response_timeout", "importance"
            )
            + ["upgrade"] * has_upgrades
        ):
            yield no_effect_finding(key, "on a route without an upstream")
    elif has_upgrades and all(config.upstream[name].protocol == "h2" for name in upstreams):
        yield no_effect_finding(
            "upgrade",
            'with an upstream that has protocol = "h2", because HTTP/2 has no Upgrade header',
            "remove it, or use an HTTP/1.1 upstream for this route",
        )
    if route.respond is not None and route.timeout:
        yield no_effect_finding("timeout", "on a fixed response")
    methods = set(route.method)
    if methods and not methods & {"GET", "HEAD"}:
        # With `cache`, a write invalidates the responses that other routes have cached.
        keys = ("files", "cache") if methods <= {"OPTIONS", "TRACE"} else ("files",)
        for key in non_default_keys(route, *keys):
            if key != "files" or not config.uses_fastcgi(route):
                yield no_effect_finding(
                    key, "on a route that matches neither GET nor HEAD", 'add "GET" to method'
                )


@cached_per_section
def _upstream_findings(upstream: Upstream, defaults: Upstream) -> tuple[ConfigFinding, ...]:
    return (*_check_upstream(upstream, defaults), *_check_upstream_tls(upstream, defaults))


def _check_upstream(upstream: Upstream, defaults: Upstream) -> Iterator[ConfigFinding]:
    own = partial(overridden_keys, upstream, defaults)
    for key in own("hash_by", "hash_load_factor") if upstream.balance != "hash" else ():
        yield no_effect_finding(key, f'with balance = "{upstream.balance}"', 'add balance = "hash"')
    if upstream.balance != "auto" and own("prefer_zone"):
        yield no_effect_finding("prefer_zone", f'with balance = "{upstream.balance}", which ignores zones')
    if upstream.balance == "hash" and own("slow_start"):
        yield no_effect_finding(
            "slow_start", 'with balance = "hash", where changing weights would move keys between backends'
        )
    yield from _check_queue(upstream, defaults)
    yield from _check_retries(upstream, defaults)
    if not upstream.outlier.errors and not defaults.outlier.errors:
        for key in own("outlier.statuses", "outlier.eject", "outlier.ejected_max"):
            yield no_effect_finding(
                key, "while [upstream_defaults] disables outlier detection", "add errors = 5 to outlier"
            )
    if upstream.protocol in ("h2", "fastcgi") and upstream.websocket_age_max and own("websocket_age_max"):
        yield no_effect_finding(
            "websocket_age_max", f'with protocol = "{upstream.protocol}", which has no WebSockets'
        )
    if upstream.protocol == "h2" and own("keepalive.idle_max"):
        yield no_effect_finding(
            "keepalive.idle_max",
            'with protocol = "h2", because requests share connections',
            "remove it; keepalive.idle_timeout sets how long an idle connection stays open",
        )
    if upstream.health is not None:
        own_keys = own(*(f"health.{key}" for key in Health.model_fields))
        yield from _check_health(upstream, upstream.health, own_keys, has_defaults=bool(defaults.health))


def _check_retries(upstream: Upstream, defaults: Upstream) -> Iterator[ConfigFinding]:
    own = partial(overridden_keys, upstream, defaults)
    retries = upstream.retries
    for key, is_on in (
        ("retries.statuses", bool(retries.statuses)),
        ("retries.timed_out", retries.timed_out),
    ):
        if retries.attempts == 1 and is_on and own(key):
            yield no_effect_finding(
                key,
                "with attempts = 1, which counts the first attempt and so disables retries",
                "set retries.attempts to 2 or more",
            )


def _check_queue(upstream: Upstream, defaults: Upstream) -> Iterator[ConfigFinding]:
    if upstream.limits.requests_per_backend and not upstream.limits.automatic:
        for key in overridden_keys(upstream, defaults, "limits.automatic"):
            yield no_effect_finding(
                key, "with limits.requests_per_backend, which replaces the automatic limit"
            )
    if upstream.limits.wait_for_backend:
        if not upstream.limits.queue:
            yield no_effect_finding("limits.wait_for_backend", "with queue = 0", "remove one of them")
    elif not upstream.limits.requests_per_backend and upstream.limits.queue:
        for key in overridden_keys(upstream, defaults, "limits.queue", "limits.queue_timeout"):
            yield no_effect_finding(
                key,
                "without limits.requests_per_backend or limits.wait_for_backend, because the automatic"
                " limit has its own bounds",
                "add requests_per_backend or wait_for_backend = true to limits",
            )


def _check_upstream_tls(upstream: Upstream, defaults: Upstream) -> Iterator[ConfigFinding]:
    """Find TLS settings for backends that all use plain HTTP. An empty upstream may get any backend."""
    keys = overridden_keys(upstream, defaults, "tls.verify", "tls.ca", "tls.server_name", "tls.cert")
    checks_use_tls = upstream.health is not None and upstream.health.active and upstream.health.tls
    if keys and upstream.backends and not checks_use_tls:
        addresses = [parse_backend_address(each.address) for each in upstream.backends]
        if not any(each.secure or (each.service and upstream.tls.discovered) for each in addresses):
            yield no_effect_finding(
                "tls",
                "here, because no backend uses TLS, so requests would be sent as plain text",
                "put https:// before each backend's address, set health.tls = true if only the health"
                " checks use TLS, or remove this table",
            )


def _check_health(
    upstream: Upstream, health: Health, own_keys: list[str], *, has_defaults: bool
) -> Iterator[ConfigFinding]:
    if not health.active:
        if own_keys or not has_defaults:
            hint = 'add path = "/healthz", or type = "tcp"'
            if health.service:
                hint = 'add type = "grpc"'
            elif health.password or health.password_file:
                hint = 'add type = "redis"'
            yield no_effect_finding("health", "without a path or a type, because no health checks run", hint)
        return
    for key, types in _HEALTH_KEY_TYPES.items():
        if health.type not in types and f"health.{key}" in own_keys:
            hint = f'remove it, or set type = "{types[0]}"'
            yield no_effect_finding(f"health.{key}", f'on a health check of type "{health.type}"', hint)
    addresses = [each.address for each in upstream.backends or ()]
    if "health.port" in own_keys and addresses and all(each.startswith("unix:") for each in addresses):
        yield no_effect_finding("health.port", "on backends that are Unix sockets")


def overridden_keys(upstream: Upstream, defaults: Upstream, *keys: str) -> list[str]:
    """Return the dotted keys whose value is neither inherited nor the built-in default."""
    return [key for key in keys if _is_overridden(upstream, defaults, key)]


def _is_overridden(upstream: Upstream, defaults: Upstream, key: str) -> bool:
    read = attrgetter(key)
    if read(upstream) == read(_BUILTIN_DEFAULTS):
        return False
    return (key.startswith("health.") and defaults.health is None) or read(upstream) != read(defaults)
