"""
The config schema: every key with its type, default and description.

Attribute names are the key names. `lb check`, `lb config doc`, the JSON Schema and the list of keys
that need a restart all derive from this schema. A planned key that this release does not support is
listed in its section's `planned_keys`, so that it gets a specific error.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import (
    Discriminator,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    Tag,
    field_validator,
    model_serializer,
    model_validator,
)

from lb.config import static_files
from lb.config.acme import Acme, AcmeDns, Certificate
from lb.config.admin import Admin, AdminTls, Token
from lb.config.cluster import Cluster, ClusterTls
from lb.config.http_types import (
    CookieOrQueryNamePattern,
    HeaderName,
    HostPattern,
    Location,
    Method,
    Network,
    PathPattern,
    RequestHashKey,
    UpgradeProtocolName,
    UrlPath,
)
from lb.config.kubernetes import Kubernetes
from lb.config.listeners import Listener, ListenerLimits, ListenerTimeouts
from lb.config.match_values import CookieName, MatchedHeaderName, ParameterName, ValueMatchPattern
from lb.config.plugin_sections import PluginEntry, Plugins, SectionWithInternalFields
from lb.config.secrets import redact_passwords
from lb.config.section import (
    Bool,
    Bytes,
    File,
    NameStr,
    OneOrMany,
    Seconds,
    Section,
    String,
    internal_field,
    restart_only_setting,
    setting,
)
from lb.config.upstreams import (
    Backend,
    Drain,
    Health,
    Keepalive,
    Retries,
    Upstream,
    UpstreamTimeouts,
    UpstreamTls,
)
from lb.config.value_types import (
    NAME_MAX,
    Choice,
    DnsServer,
    Integer,
    LogFormat,
    LogOutput,
    Name,
    Percentage,
    PublicText,
    WorkerCount,
    quote_value,
    value_error,
)
from lb.model import TCP
from lb.support.linux import available_cpus

__all__ = [
    "AccessLog",
    "Acme",
    "AcmeDns",
    "Admin",
    "AdminTls",
    "Backend",
    "Certificate",
    "Cluster",
    "ClusterTls",
    "Config",
    "Drain",
    "Health",
    "Keepalive",
    "Listener",
    "ListenerLimits",
    "ListenerTimeouts",
    "Log",
    "Node",
    "PluginEntry",
    "Plugins",
    "Respond",
    "Retries",
    "Route",
    "Section",
    "Token",
    "Upstream",
    "UpstreamTimeouts",
    "UpstreamTls",
]

WORKERS_MAX = 256
REDIRECTS = {301, 302, 303, 307, 308}
BODILESS = {204, 205, 304}


def default_node_name() -> str:
    """Return the host name, sanitised to a valid name. This is the default of `node.name`."""
    name = re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname())[:NAME_MAX]
    return name if name.strip(".") else "lb"


class Node(SectionWithInternalFields):
    """Settings of this instance, which are never shared with other cluster members."""

    noun = "[node]"

    name: NameStr = restart_only_setting(
        default_node_name,
        "Name of this instance. It must be unique within the cluster. Defaults to the host name.",
        "a",
    )
    data_dir: String = restart_only_setting(
        "lb-data",
        "Directory for persistent state, such as the registry (the replicated record of backends)."
        " Defaults to $STATE_DIRECTORY if that is set. A relative path is relative to the config"
        " file.",
        "/var/lib/lb",
    )
    resolver: OneOrMany[Annotated[str, DnsServer()]] = setting(
        [],
        'DNS servers to query, as "IP" or "IP:PORT". If empty, the system\'s DNS servers are used.',
        ["127.0.0.1:5353"],
    )
    workers: Annotated[int | Literal["auto"], WorkerCount(WORKERS_MAX)] = restart_only_setting(
        "auto",
        'Number of worker processes. "auto" starts one per CPU core, or fewer if a container or'
        " systemd unit has a CPU limit.",
        4,
    )
    shutdown_delay: Seconds = setting(
        5.0,
        "On shutdown, how long to keep accepting connections while readiness checks fail, so that"
        " load balancers in front can stop sending traffic. The delay is skipped if nothing polls"
        " readiness.",
    )
    drain_timeout: Seconds = setting(30.0, "On shutdown, how long to wait for in-flight requests to finish.")
    needs_backends: Bool = setting(
        False,
        "Fail readiness checks whenever this instance has no usable backend. If false, they fail"
        " in that case only if another cluster member still has a usable backend.",
    )
    watch: Bool = setting(False, "Reload automatically when a config file changes.")
    private: list[str] = internal_field([], "*private")  # See `with_never_served_paths`.
    protected: list[str] = internal_field([], "*protected")  # See `rollout_policy.protected_paths`.
    public_files: bool = internal_field(False, "*public_files")
    # configured path -> real path
    served_directories: dict[str, str] = internal_field({}, "*served_directories")

    def worker_count(self) -> int:
        """Return the number of workers to start on this machine."""
        if self.workers == "auto":
            return min(WORKERS_MAX, available_cpus())
        return self.workers


class Log(Section):
    """The daemon log, which records events and errors. Requests go to the access log."""

    noun = "[log]"

    level: Annotated[str, Choice(("debug", "info", "warning", "error"))] = restart_only_setting(
        "info", "Minimum severity of the messages to log."
    )
    output: Annotated[str, LogOutput(options=("stderr", "stdout"))] = restart_only_setting(
        "stderr",
        'Destination of the log: "stderr", "stdout" or a file. A relative path is relative to the'
        " config file.",
    )
    format: Annotated[str, Choice(("text", "json"))] = restart_only_setting(
        "text", 'Log format: "text" for human-readable lines, or "json" for one JSON object per line.'
    )


class AccessLog(Section):
    """The access log, which has one line per request."""

    noun = "[access_log]"

    output: Annotated[str, LogOutput(options=("stdout", "off"))] = setting(
        "stdout",
        'Destination of the access log: "stdout", a file, or "off" to disable it. A relative path'
        " is relative to the config file.",
        "/var/log/lb/access.log",
    )
    format: Annotated[str, LogFormat()] = setting(
        "json",
        'Access log format: "json", "combined" (the combined log format of nginx and Apache), or a'
        " custom template.",
        "combined",
        '{client} "{method} {path}" {status} {duration_ms} {header:user-agent}',
    )
    redact: OneOrMany[Annotated[str, HeaderName()]] = setting(
        [],
        'Data to omit from the access log: "query" for query strings, or the names of headers.',
        ["query", "referer"],
    )


class Cache(Section):
    """The HTTP response cache. Enable caching with the `cache` key of a route."""

    noun = "[cache]"

    memory: Bytes = setting(
        64 * 1024 * 1024,
        "Maximum memory for cached responses on this instance, which all workers share. When the"
        " cache is full, older responses that have not been requested recently are evicted first."
        " Changing it empties the cache. Responses in transit need additional memory.",
    )


class RouteCache(Section):
    """HTTP caching of a route's responses."""

    noun = "a route's cache"

    default_ttl: Seconds = setting(
        0.0,
        "How long to cache a 200 or 301 response that has no caching headers, if the request has"
        ' no cookie or credentials. With "0s", such responses are not cached.',
        "1s",
    )
    stale: Seconds = setting(
        0.0,
        "How long an expired response may still be served while it is refreshed in the background or"
        " while the backends are failing.",
        "1m",
    )
    stale_if_error: Seconds = setting(
        0.0,
        "How long an expired response may still be served if the backends are failing. Unlike"
        " `stale`, it does not apply while they work.",
        "1h",
    )
    ignore_cookies: OneOrMany[Annotated[str, CookieOrQueryNamePattern("cookie")]] = setting(
        list,
        "Cookies to remove from GET and HEAD requests, so that they do not prevent caching. A name"
        " that ends in `*` matches by prefix.",
        ["_ga*", "_gid", "_fbp"],
    )
    ignore_query: OneOrMany[Annotated[str, CookieOrQueryNamePattern("query parameter")]] = setting(
        list,
        "Query parameters to remove from GET and HEAD requests, so that URLs that differ only in"
        " them share a cached response. A name that ends in `*` matches by prefix.",
        ["utm_*", "gclid", "fbclid"],
    )
    body_max: Bytes = setting(
        1024 * 1024,
        "Maximum size of a response body to cache. Larger responses are forwarded but not cached.",
    )

    @model_validator(mode="before")
    @classmethod
    def _true_to_defaults(cls, value: object) -> object:
        return {} if value is True else value

    @model_validator(mode="after")
    def _check_stale_if_error(self) -> RouteCache:
        if 0 < self.stale_if_error <= self.stale:
            raise value_error(
                "stale_if_error has no effect, because stale already covers backend failures for as long",
                "remove it, or make it longer than stale",
                at=("stale_if_error",),
            )
        return self


class Respond(Section):
    """A fixed response that Accord returns without contacting an upstream."""

    noun = "a fixed response"

    status: Annotated[int, Integer(200, 599)] = setting(..., "HTTP status code of the response.", 308)
    location: Annotated[str, Location()] | None = setting(
        None, "Redirect target, sent in the Location header.", "https://example.com/"
    )
    body: Annotated[str, PublicText(multiline=True, allow_empty=True)] = setting(
        "", "Response body, sent as plain text."
    )

    @model_validator(mode="after")
    def _check_status(self) -> Respond:
        if self.status in REDIRECTS and self.location is None:
            raise value_error(f"a {self.status} response requires a location", 'add location = "https://..."')
        if self.status in BODILESS and self.body:
            raise value_error(f"a {self.status} response must not have a body", "remove body", at=("body",))
        return self


def _upstream_name_or_split_tag(value: object) -> str:
    return "<split>" if isinstance(value, dict) else "<name>"


Target = Annotated[
    Annotated[Annotated[str, Name()], Tag("<name>")]
    | Annotated[dict[Annotated[str, Name()], Annotated[float, Percentage()]], Tag("<split>")],
    Discriminator(_upstream_name_or_split_tag),
]


class Route(Section):
    """A route, which decides how matching requests are handled. By default, it matches all."""

    noun = "a route"

    listener: OneOrMany[NameStr] = setting(
        [],
        "Match only requests on these listeners. By default, the route applies to all HTTP listeners.",
        ["secure"],
    )
    host: OneOrMany[Annotated[str, HostPattern()]] = setting(
        [],
        'Match only requests for these host names. A name can start with the wildcard "*.". On a TCP'
        " listener or a passthrough route, this is the TLS server name (SNI).",
        ["api.example.com", "*.api.example.com"],
    )
    path: OneOrMany[Annotated[str, PathPattern()]] = setting(
        [],
        'Match only requests for these paths: "/v1" is a prefix of whole path segments, "=/x" is'
        ' an exact match, and "~^/x$" is a regular expression. The request path is normalised'
        " before matching.",
        "/v1/",
        ["/v1/", "/v2/"],
    )
    method: OneOrMany[Annotated[str, Method()]] = setting(
        [],
        "Match only these HTTP methods. Requests with other methods get a 405 response unless"
        " another route matches them.",
        ["GET", "POST"],
    )
    header: dict[Annotated[str, MatchedHeaderName()], Annotated[str, ValueMatchPattern()]] = setting(
        {},
        'Match only requests that have all of these headers. A value is exact, or a pattern: "a*" is a'
        ' prefix, "*a" a suffix, "*a*" a substring, "*" any value, and "~^a+$" a regular expression in'
        ' RE2 syntax. If an exact value looks like a pattern, put "=" in front of it.',
        {"x-canary": "1"},
        {"content-type": "application/grpc*"},
    )
    cookie: dict[Annotated[str, CookieName()], Annotated[str, ValueMatchPattern(source="cookie")]] = setting(
        {},
        "Match only requests that have all of these cookies. A value is exact, or a pattern as in header.",
        {"canary": "always"},
    )
    query: dict[Annotated[str, ParameterName()], Annotated[str, ValueMatchPattern(source="query")]] = setting(
        {},
        "Match only requests that have all of these query parameters. A value is exact, or a pattern as"
        " in header. Names and values are percent-decoded before matching.",
        {"version": "2"},
    )
    upstream: Target | None = setting(
        None,
        "Upstream that receives the requests. For a traffic split (canary), use a table of"
        " upstreams and percentages that add up to 100%.",
        "api",
        {"api": "99%", "canary": "1%"},
    )
    split_by: Annotated[str, RequestHashKey(("client_ip", "request"))] = setting(
        "client_ip",
        "Request attribute that keeps a client on the same upstream of a traffic split:"
        ' "client_ip", "cookie:NAME" or "header:NAME". If the cookie or header is missing, the'
        ' client IP address is used. With "request", each request is assigned at random instead.',
    )
    passthrough: Bool = setting(
        False,
        "Relay TLS connections to the upstream without decrypting them. The route is selected by the"
        " server name (SNI), so it can share a listener with routes whose TLS is terminated.",
    )
    allow: OneOrMany[Annotated[str, Network()]] = setting(
        [],
        "Clients that may use a passthrough route or a route of a TCP listener: networks, IP addresses,"
        ' or "unix". By default, all may.',
        ["10.0.0.0/8"],
    )
    respond: Respond | None = setting(
        None,
        "Return a fixed response or redirect instead of forwarding the request to an upstream.",
        {"status": 308, "location": "https://example.com/"},
    )
    files: File | None = static_files.FILES
    fallback: Annotated[str, UrlPath()] | None = static_files.FALLBACK
    cache_control: Annotated[str, static_files.HeaderValue()] | None = static_files.CACHE_CONTROL
    types: dict[Annotated[str, static_files.FileExtension()], Annotated[str, static_files.ContentType()]] = (
        static_files.TYPES
    )
    external_symlinks: Bool = static_files.EXTERNAL_SYMLINKS
    allow_dotfiles: OneOrMany[Annotated[str, static_files.DotfilePattern()]] = static_files.ALLOW_DOTFILES
    internal: Bool = static_files.INTERNAL
    x_accel_redirect: OneOrMany[NameStr] = static_files.X_ACCEL_REDIRECT
    body_max: Bytes | None = setting(
        None,
        "Maximum size of a request body. Larger requests get a 413 response. By default, there is no limit.",
        "10MiB",
    )
    timeout: Seconds = setting(
        0.0, 'Timeout for the entire request and response, including retries. "0s" means no timeout.'
    )
    upgrade: OneOrMany[Annotated[str, UpgradeProtocolName()]] = setting(
        ["websocket"],
        "Protocols that a request may upgrade to. An Upgrade header for any other protocol is removed.",
        ["websocket"],
    )
    access_log: Bool = setting(
        True, "Write this route's requests to the access log. If false, they still count in the metrics."
    )
    cache: RouteCache | None = setting(
        None,
        "Cache the responses that backends mark as cacheable. Set it to true, or to a table of"
        " cache settings.",
        True,
        {"default_ttl": "1s", "stale": "1m"},
    )

    plugins: OneOrMany[PluginEntry] = setting(
        [],
        "Plugins that run, in this order, for requests on this route. They run after the listener's plugins.",
        [{"use": "rate_limit", "rate": "100/s"}],
    )

    @field_validator("cache", mode="before")
    @classmethod
    def _false_to_none(cls, value: object) -> object:
        return None if value is False else value

    @field_validator("header", mode="before")
    @classmethod
    def _check_unique_headers(cls, value: object) -> object:
        seen: set[str] = set()
        for name in value if isinstance(value, dict) else ():
            if str(name).lower() in seen:
                raise value_error(
                    f"{quote_value(name)} is listed twice", "header names are case-insensitive", at=(name,)
                )
            seen.add(str(name).lower())
        return value

    @model_validator(mode="after")
    def _check_destination(self) -> Route:
        if self.upstream is not None and self.respond is not None:
            raise value_error(
                "a route must not have both upstream and respond", "remove one of them", at=("respond",)
            )
        static_files.validate_static_files(self)
        if self.upstream is None and self.respond is None and self.files is None:
            hint = "add upstream, files or respond"
            if self.plugins:
                hint += ", such as { status = 404 } for requests that no plugin answers"
            raise value_error("this route has no destination", hint)
        if self.upstream is None and self.cache is not None:
            raise value_error("cache has no effect without an upstream", "remove it", at=("cache",))
        if isinstance(self.upstream, dict):
            total = sum(self.upstream.values())
            if abs(total - 1) > 1e-6:
                raise value_error(
                    f"the percentages add up to {Percentage().serialize(round(total, 6))}",
                    "they must add up to 100%",
                    at=("upstream",),
                )
        return self

    def paths(self) -> Sequence[str | None]:
        """Return the path patterns. A single None matches all paths."""
        return self.path or (None,)

    def conditions(self) -> dict[str, Any]:
        """Return the match conditions other than the path, as arguments for `lb.model.Route`."""
        return {
            "listeners": tuple(self.listener),
            "hosts": tuple(host.lower() for host in self.host),
            "methods": tuple(self.method),
            "headers": tuple((header.lower(), value) for header, value in self.header.items()),
            "cookies": tuple(self.cookie.items()),
            "query": tuple(self.query.items()),
        }

    def upstream_names(self) -> list[str]:
        """Return the names of the upstreams that this route can forward to."""
        if self.upstream is None:
            return []
        return [self.upstream] if isinstance(self.upstream, str) else list(self.upstream)


class Config(Section):
    """The Accord config file."""

    noun = "the config file"

    serial: Annotated[int, Integer(0, 2**53)] | None = setting(
        None,
        "Version number of this config file. Increase it to let the config file of a new cluster"
        " member change the backends that are already in the registry (the replicated record of"
        " backends).",
    )
    node: Node = setting(
        Node(), "Settings of this instance, which are never shared with other cluster members."
    )
    admin: Admin = setting(Admin(), "The admin API, which serves the CLI, the dashboard and the metrics.")
    log: Log = setting(Log(), "The daemon log, which records events and errors.")
    access_log: AccessLog = setting(AccessLog(), "The access log, which has one line per request.")
    cluster: Cluster | None = restart_only_setting(
        None,
        "Clustering: replicate the backends and their state between instances. Without this"
        " section, the instance runs standalone.",
    )
    acme: Acme = setting(
        Acme(), "The ACME CA for automatic HTTPS certificates. The default is Let's Encrypt."
    )
    acme_dns: AcmeDns | None = setting(
        None,
        "The DNS provider for the ACME DNS-01 challenge, which wildcard certificates require. This"
        " section is not part of a rollout.",
    )
    kubernetes: Kubernetes = setting(
        Kubernetes(), "Access to the Kubernetes API, for discovering kubernetes:// backends."
    )
    plugins: Plugins = setting(Plugins(), "Plugin sources, and the plugins that run for all requests.")
    cache: Cache = setting(
        Cache(), "The HTTP response cache. Enable caching with the `cache` key of a route."
    )
    listener: dict[NameStr, Listener] = setting({}, "Listeners, which accept client connections.")
    route: dict[NameStr, Route] = setting(
        {},
        "Routes, which match requests and decide how to handle them. The most specific route wins,"
        " regardless of the order in the file.",
    )
    upstream: dict[NameStr, Upstream] = setting({}, "Upstreams, which are named pools of backend servers.")
    upstream_defaults: Upstream | None = setting(
        None,
        "Default settings for all upstreams. It accepts every key of [upstream.NAME] except"
        " backends, and an upstream can override each key.",
        {"balance": "least_requests", "health": {"path": "/healthz"}},
    )

    def relays_tcp(self, route: Route) -> bool:
        """Whether a route handles whole connections instead of HTTP requests."""
        listeners = (self.listener.get(name) for name in route.listener)
        return route.passthrough or any(each is not None and each.protocol == TCP for each in listeners)

    def implicit_upstream(self) -> str | None:
        """Return the upstream of listeners that name none: the only one, in a config without routes."""
        return next(iter(self.upstream)) if len(self.upstream) == 1 and not self.route else None

    def upstreams_by_use(self) -> tuple[set[str], set[str]]:
        """Return the names of the upstreams that get TCP connections, and of those that get requests."""
        tcp: set[str] = set()
        http: set[str] = set()
        for listener in self.listener.values():
            if name := listener.upstream or self.implicit_upstream():
                (tcp if listener.protocol == TCP else http).add(name)
        for route in self.route.values():
            (tcp if self.relays_tcp(route) else http).update(route.upstream_names())
        return tcp, http

    @model_serializer(mode="wrap")
    def _dump(self, handler: SerializerFunctionWrapHandler, info: SerializationInfo) -> Any:
        data = handler(self)
        mode = (info.context or {}).get("secrets")
        return data if mode == "plain" else redact_passwords(data, marked=mode == "marked")

    @model_validator(mode="before")
    @classmethod
    def _apply_upstream_defaults(cls, value: object) -> object:
        defaults = value.get("upstream_defaults") if isinstance(value, dict) else None
        if not isinstance(value, dict) or not isinstance(defaults, dict):
            return value
        upstreams = value.get("upstream")
        if not isinstance(upstreams, dict):
            return value
        merged = {name: _merge_defaults(each, defaults) for name, each in upstreams.items()}
        return {**value, "upstream": merged}

    @field_validator("upstream_defaults")
    @classmethod
    def _reject_default_backends(cls, value: Upstream | None) -> Upstream | None:
        if value is not None and value.backends is not None:
            raise value_error(
                "backends cannot be set in [upstream_defaults]",
                "move them to an [upstream.NAME] table",
                ("backends",),
            )
        return value


def _merge_defaults(table: Any, defaults: dict[str, Any]) -> Any:
    """Merge `defaults` into `table` recursively. A non-table is left for validation."""
    if not isinstance(table, dict):
        return table
    inner = {
        key: _merge_defaults(table[key], value)
        for key, value in defaults.items()
        if key in table and isinstance(value, dict)
    }
    return {**defaults, **table, **inner}
