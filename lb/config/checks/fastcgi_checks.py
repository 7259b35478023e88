"""Errors and warnings for FastCGI, whose settings are divided between a route and its upstreams."""

import re
from collections.abc import Iterator
from typing import Final

from lb.config.checks.ineffective import (
    no_effect_finding,
    non_default_keys,
    overridden_keys,
    prepend_key_path,
)
from lb.config.sections.schema import Config, Route, Upstream
from lb.config.source.findings import ConfigFinding, error_at_key, warning
from lb.config.values.addresses import parse_backend_address
from lb.config.values.value_errors import quote_value
from lb.http.files.static_paths import non_hidden_file_name
from lb.model import FASTCGI

_WITH_FASTCGI: Final = 'with protocol = "fastcgi"'
_ADD_PROTOCOL: Final = 'if the backends are PHP-FPM, add protocol = "fastcgi" next to them'
_PHP_FPM_SOCKET: Final = re.compile(r"unix:.*(?:fpm|fcgi)")


def find_fastcgi_errors(config: Config) -> Iterator[ConfigFinding]:
    """Yield the settings that cannot work with, or without, FastCGI. The config must be otherwise valid."""
    names = {name for name, upstream in config.upstream.items() if upstream.protocol == FASTCGI}
    for name, route in config.route.items():
        if not names.isdisjoint(route.upstream_names()):
            found = _check_fastcgi_route(route, names, config)
        elif route.fastcgi is not None or (route.fallback and route.upstream is not None):
            found = _check_other_route(route)
        elif route.fallback is False and not route.inherits_destination:
            found = iter([no_effect_finding("fallback", "if it is false without FastCGI")])
        else:
            continue
        # The site reports the keys that its routes inherit.
        own = (each for each in found if each.path[0] not in route.inherited)
        yield from prepend_key_path(("route", name), own)
    for name in sorted(names):
        found = _check_upstream(config.upstream[name], config.upstream_defaults or Upstream())
        yield from prepend_key_path(("upstream", name), found)
    for name, listener in config.listener.items():
        if (upstream := listener.upstream or config.implicit_upstream()) in names:
            yield error_at_key(
                ("listener", name, "upstream") if listener.upstream else ("listener", name),
                f"upstream {quote_value(upstream)} uses FastCGI, so only a site or an HTTP route can use it",
                "add a site or route with this upstream, and with files or fastcgi.root",
            )


def fastcgi_warnings(config: Config) -> Iterator[ConfigFinding]:
    """Warn about upstreams that would send HTTP to an evident FastCGI socket."""
    for name, upstream in config.upstream.items():
        for backend in upstream.backends or () if upstream.protocol != FASTCGI else ():
            if _PHP_FPM_SOCKET.match(backend.address) and name in config.upstreams_by_use()[1]:
                yield warning(
                    ("upstream", name, "backends"),
                    f"upstream.{name} sends HTTP to {backend.address}, which looks like a FastCGI socket;"
                    f" {_ADD_PROTOCOL}",
                )
                break


def _check_other_route(route: Route) -> Iterator[ConfigFinding]:
    if route.fastcgi is not None:
        yield no_effect_finding("fastcgi", "without backends that use FastCGI", _ADD_PROTOCOL)
    elif route.files is None:
        yield no_effect_finding("fallback", "without files", "add files; for a standby pool, use failover")
    else:
        yield error_at_key(
            ("fallback",),
            "a route must not have both fallback and upstream, because each handles missing files",
            _ADD_PROTOCOL if (route.fallback or "").endswith(".php") else "remove one of them",
        )


def _check_fastcgi_route(route: Route, names: set[str], config: Config) -> Iterator[ConfigFinding]:
    if config.relays_tcp(route):
        yield error_at_key(
            ("upstream",),
            "a route that relays TCP connections cannot use an upstream with FastCGI",
            "use an HTTP route, because whoever can connect to a FastCGI backend can run any code on it",
        )
        return
    if not names.issuperset(route.upstream_names()):
        message = "a traffic split cannot combine FastCGI with another protocol"
        yield error_at_key(("upstream",), message, "use upstreams with the same protocol")
    if route.files is None and not (route.fastcgi and route.fastcgi.root):
        yield error_at_key(
            ("upstream",),
            "FastCGI requires files or fastcgi.root, because each request names the script to run",
            'add the directory of the application, as in files = "/var/www/html"',
        )
    yield from _check_fallback(route)
    if route.upgrade and non_default_keys(route, "upgrade"):
        yield no_effect_finding("upgrade", f"{_WITH_FASTCGI}, because a script cannot take over a connection")


def _check_fallback(route: Route) -> Iterator[ConfigFinding]:
    if route.fallback and (non_hidden_file_name(route.fallback.encode(), "") or "/").endswith("/"):
        message = f"{quote_value(route.fallback)} is not the path of a script"
        yield error_at_key(("fallback",), message, 'write "/index.php"')
    if route.files is None and not route.fallback_script():
        if route.fallback:
            message = "an HTML page can be the fallback only with files, because Accord serves it itself"
            yield error_at_key(("fallback",), message, "add files, or write fallback = false")
        elif not (route.fastcgi and route.fastcgi.scripts):
            message = "without files, fastcgi.scripts and a fallback, every request would get a 404 response"
            yield error_at_key(("fallback",), message, "list the scripts in fastcgi.scripts")


def _check_upstream(upstream: Upstream, defaults: Upstream) -> Iterator[ConfigFinding]:
    reasons = {
        "keepalive": "which uses one connection per request",
        "retries.non_idempotent": "because a script that has received a POST request may still be running",
        "tls": "which does not use TLS",
        "underscores_in_headers": "because a script could not tell such a header from one with a dash",
    }
    for key in overridden_keys(upstream, defaults, *reasons):
        yield no_effect_finding(key, f"{_WITH_FASTCGI}, {reasons[key]}")
    health = upstream.health
    uses_http = upstream.check_protocol != FASTCGI
    conflicts = {
        "proxy_protocol": upstream.proxy_protocol != "off",
        "health.protocol": health is not None and uses_http and health.port is None,
        "health.proxy_protocol": health is not None and health.proxy_protocol and not uses_http,
        "health.tls": health is not None and health.tls and not uses_http,
        "health.type": health is not None and health.type == "grpc",
    }
    for key in filter(conflicts.get, conflicts):
        message = f"this value of {key} cannot be used {_WITH_FASTCGI}"
        yield error_at_key(tuple(key.split(".")), message, "remove it")
    if not upstream.buffer.request:
        yield error_at_key(
            ("buffer", "request"),
            "FastCGI requires request buffering, because PHP would run a script with an incomplete body",
            "remove it",
        )
    for index, backend in enumerate(upstream.backends or ()):
        address = parse_backend_address(backend.address)
        if address.secure or (address.service and upstream.tls.discovered):
            hint = "remove https://" if address.secure else "set tls.discovered = false"
            yield error_at_key(("backends", index), "FastCGI does not use TLS", hint)
