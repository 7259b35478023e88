"""
The config schema: every key with its type, default and description.

Attribute names are the key names. `lb check`, `lb config doc`, the JSON Schema and the list of keys
that need a restart all derive from this schema. A planned key that this release does not support is
listed in its section's `later`, so that it gets a specific error.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Sequence
from typing import Annotated, Any, Literal

from pydantic import (
    Discriminator,
    Field,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    Tag,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)

from lb.config import static_files as served
from lb.config.acme import Acme, Certificate
from lb.config.admin import Admin, AdminTls, Token
from lb.config.cluster import Group, GroupTls
from lb.config.http_types import (
    ErrorStatus,
    HeaderName,
    HostPattern,
    Location,
    Method,
    Network,
    PathPattern,
    RequestKey,
    UpgradeToken,
    UrlPath,
)
from lb.config.kubernetes import Kubernetes
from lb.config.plugin_refs import Carrier, Plugins, Use
from lb.config.secrets import Expected, without_passwords
from lb.config.section import (
    Bytes,
    File,
    Named,
    Seconds,
    Section,
    Several,
    SomeSeconds,
    String,
    Switch,
    internal,
    restart,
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
    ByteRate,
    Choice,
    DnsServer,
    ListenAddress,
    LogFormat,
    Name,
    OrOne,
    Output,
    Served,
    Share,
    Size,
    Whole,
    Workers,
    shown,
    wrong,
)
from lb.support.linux import cores

__all__ = [
    "AccessLog",
    "Acme",
    "Admin",
    "AdminTls",
    "Backend",
    "Certificate",
    "Config",
    "Drain",
    "Group",
    "GroupTls",
    "Health",
    "Keepalive",
    "Listener",
    "ListenerLimits",
    "ListenerTimeouts",
    "Log",
    "Node",
    "Plugins",
    "Respond",
    "Retries",
    "Route",
    "Section",
    "Token",
    "Upstream",
    "UpstreamTimeouts",
    "UpstreamTls",
    "Use",
]

WORKERS_MAX = 256
CONNECTIONS_MAX = 1_000_000
REDIRECTS = {301, 302, 303, 307, 308}
BODILESS = {204, 205, 304}


def host_name() -> str:
    """Return the host name, sanitised to a valid name. This is the default of `node.name`."""
    name = re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname())[:NAME_MAX]
    return name if name.strip(".") else "lb"


class Node(Carrier):
    """Settings of this instance, which are never shared with other cluster members."""

    noun = "[node]"

    name: Named = restart(
        host_name,
        "Name of this instance. It must be unique within the cluster. Defaults to the host name.",
        "a",
    )
    data_dir: String = restart(
        "lb-data",
        "Directory for persistent state, such as the registry (the replicated record of backends)."
        " Defaults to $STATE_DIRECTORY if that is set. A relative path is relative to the config"
        " file.",
        "/var/lib/lb",
    )
    resolver: Several[Annotated[str, DnsServer()]] = setting(
        [],
        'DNS servers to query, as "IP" or "IP:PORT". If empty, the system\'s DNS servers are used.',
        ["127.0.0.1:5353"],
    )
    workers: Annotated[int | Literal["auto"], Workers(WORKERS_MAX)] = restart(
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
    drain_timeout: Seconds = setting(
        30.0, "On shutdown, how long to wait for in-flight requests to finish."
    )
    needs_backends: Switch = setting(
        False,
        "Fail readiness checks whenever this instance has no usable backend. If false, they fail"
        " in that case only if another cluster member still has a usable backend.",
    )
    watch: Switch = setting(False, "Reload automatically when a config file changes.")
    private: list[str] = internal([], "*private")  # See `with_private`.
    public_files: bool = internal(False, "*public_files")
    # configured path -> real path
    served_directories: dict[str, str] = internal({}, "*served_directories")

    def worker_count(self) -> int:
        """Return the number of workers to start on this machine."""
        if self.workers == "auto":
            return min(WORKERS_MAX, cores())
        return self.workers


class Log(Section):
    """The daemon log, which records events and errors. Requests go to the access log."""

    noun = "[log]"

    level: Annotated[str, Choice(("debug", "info", "warning", "error"))] = restart(
        "info", "Minimum severity of the messages to log."
    )
    output: Annotated[str, Output(options=("stderr", "stdout"))] = restart(
        "stderr",
        'Destination of the log: "stderr", "stdout" or a file. A relative path is relative to the'
        " config file.",
    )
    format: Annotated[str, Choice(("text", "json"))] = restart(
        "text",
        'Log format: "text" for human-readable lines, or "json" for one JSON object per line.',
    )


class AccessLog(Section):
    """The access log, which has one line per request."""

    noun = "[access_log]"

    output: Annotated[str, Output(options=("stdout", "off"))] = setting(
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
    redact: Several[String] = setting(
        [],
        'Data to omit from the access log: "query" for query strings, or the names of headers.',
        ["query", "referer"],
    )


class ListenerLimits(Section):
    """Limits on client connections and request sizes."""

    noun = "a listener's limits"

    connections: Annotated[int, Whole(1, CONNECTIONS_MAX)] = setting(
        10_000,
        "Maximum number of open client connections on this instance. The limit is divided among"
        " the workers.",
    )
    header_size: Annotated[int, Size(1024, 1 << 20)] = setting(
        32 * 1024, "Maximum total size of a request's headers. Larger requests get a 431 response."
    )
    headers: Annotated[int, Whole(1, 10_000)] = setting(
        100, "Maximum number of headers in a request. Requests with more get a 431 response."
    )
    request_line: Annotated[int, Size(64, 1 << 20)] = setting(
        8 * 1024, "Maximum length of the request line. Longer requests get a 414 response."
    )
    connections_per_client: Annotated[int, Whole(0, CONNECTIONS_MAX)] = setting(
        0,
        "Maximum number of open connections from one client IP address (for IPv6, from one /64"
        " network). The limit is divided among the workers. Further connections get a 429"
        " response. 0 means no limit.",
    )
    body_rate: Annotated[int, ByteRate()] = setting(
        0,
        "Minimum upload rate for a request body, with a grace period of 5 seconds. Slower requests"
        ' get a 408 response. "0" means no minimum.',
    )


class ListenerTimeouts(Section):
    """Timeouts for client connections."""

    noun = "a listener's timeouts"

    header: SomeSeconds = setting(
        10.0,
        "Time allowed for receiving a request's headers, counted from its first byte. Slower"
        " requests get a 408 response.",
    )
    stall: SomeSeconds = setting(
        30.0,
        "Maximum time without progress while reading a request body from the client or writing a"
        " response body to it.",
    )
    idle: SomeSeconds = setting(
        75.0, "How long an idle keep-alive connection stays open between requests."
    )


class Listener(Carrier):
    """A listener, which accepts client connections on one or more addresses."""

    noun = "a listener"

    address: Annotated[list[Annotated[str, ListenAddress()]], OrOne(), Field(min_length=1)] = (
        setting(..., "Address to listen on, or a list of addresses.", "0.0.0.0:8080")
    )
    upstream: Named | None = setting(
        None, "Default upstream, which receives the requests that match no route.", "app"
    )
    tls: Several[Certificate] = setting(
        [],
        "Enable TLS with these certificates. The certificate is selected by server name (SNI), and"
        " the first one is the default. Certificates are reloaded when their files change.",
        {"cert": "example.pem", "key": "example.key"},
        {"acme": ["example.com"]},
    )
    tls_min: Annotated[str, Choice(("1.2", "1.3"))] = setting("1.2", "Minimum TLS version.")
    client_auth: Annotated[str, Choice(("none", "request", "require"))] = setting(
        "none",
        'Client certificate authentication (mTLS): "none" disables it, "request" makes a'
        ' certificate optional, and "require" makes it mandatory. The certificate\'s subject is'
        " sent to backends in the X-Client-Cert-Subject header.",
    )
    client_ca: File | None = setting(
        None,
        "CA certificates (PEM file) for verifying client certificates.",
        "clients-ca.pem",
    )
    ready_path: Annotated[str, UrlPath()] | None = setting(
        None,
        "URL path of a readiness check that Accord answers itself on this listener. It returns 503"
        " once shutdown begins.",
        "/-/ready",
    )
    trusted_proxies: Several[Annotated[str, Network()]] = setting(
        [],
        "Proxies whose X-Forwarded-* and PROXY protocol headers are trusted: networks, IP"
        ' addresses, or "unix" for clients on a Unix socket.',
        ["10.0.0.0/8", "::1"],
    )
    proxy_protocol: Switch = setting(
        False,
        "Require a PROXY protocol header (version 1 or 2) at the start of each connection, before"
        " any TLS handshake. Only trusted_proxies can then connect.",
    )
    http2: Switch = setting(
        True,
        "Enable HTTP/2 for clients, negotiated by ALPN with TLS, or with prior knowledge (h2c)"
        " without TLS.",
    )
    limits: ListenerLimits = setting(
        ListenerLimits(), "Limits on client connections and request sizes."
    )
    timeouts: ListenerTimeouts = setting(ListenerTimeouts(), "Timeouts for client connections.")

    plugins: Several[Use] = setting(
        [], "Plugins that run, in this order, for every request on this listener.", ["request_id"]
    )
    error_pages: dict[Annotated[str, ErrorStatus()], File] = setting(
        {},
        "Custom HTML pages, by status code, for the errors that Accord generates itself. A page"
        " can use the placeholders {status}, {reason}, {id} (the request ID in the access log),"
        " {upstream} and {detail}.",
        {"502": "down.html", "503": "down.html", "504": "down.html"},
    )
    replace_errors: Several[Annotated[int, Whole(400, 599)]] = setting(
        [],
        "Status codes for which a backend's response is also replaced with the page from"
        " error_pages.",
        [502, 503],
    )
    pages: dict[str, dict[str, str]] = internal({}, "*pages")

    @model_validator(mode="after")
    def _errors_have_pages(self) -> Listener:
        for status in self.replace_errors:
            if str(status) not in self.error_pages:
                raise wrong(
                    f"error_pages has no page for {status}",
                    f'add {status} = "{status}.html" to error_pages',
                    at=("replace_errors",),
                )
        return self

    @model_validator(mode="after")
    def _somebody_is_believed(self) -> Listener:
        if self.proxy_protocol and not self.trusted_proxies:
            raise wrong(
                "proxy_protocol requires trusted_proxies; otherwise every connection is rejected",
                'add trusted_proxies = ["10.0.0.0/8"]',
                at=("proxy_protocol",),
            )
        return self

    @model_validator(mode="after")
    def _tls_fits(self) -> Listener:
        if not self.tls:
            for key in ("tls_min", "client_auth", "client_ca"):
                if key in self.model_fields_set and getattr(self, key) != (
                    type(self).model_fields[key].default
                ):
                    raise wrong(f"{key} has no effect without tls", "add tls", at=(key,))
        elif self.client_auth != "none" and self.client_ca is None:
            raise wrong(
                "client_auth requires client_ca to verify client certificates",
                'add client_ca = "clients-ca.pem"',
                at=("client_auth",),
            )
        elif self.client_auth == "none" and self.client_ca is not None:
            raise wrong(
                'client_ca has no effect while client_auth is "none"',
                'add client_auth = "require"',
                at=("client_ca",),
            )
        return self


class Cache(Section):
    """The HTTP response cache. Enable caching with the `cache` key of a route."""

    noun = "[cache]"

    memory: Bytes = setting(
        64 * 1024 * 1024,
        "Maximum memory for cached responses on this instance, divided among the workers. When the"
        " cache is full, older responses that have not been requested recently are evicted first.",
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
        "How long an expired response may still be served while it is being refreshed or while the"
        " backends are failing.",
        "1m",
    )
    body_max: Bytes = setting(
        1024 * 1024,
        "Maximum size of a response body to cache. Larger responses are forwarded but not cached.",
    )

    @model_validator(mode="before")
    @classmethod
    def _switch(cls, value: object) -> object:
        return {} if value is True else value


class Respond(Section):
    """A fixed response that Accord returns without contacting an upstream."""

    noun = "a fixed response"

    status: Annotated[int, Whole(200, 599)] = setting(..., "HTTP status code of the response.", 308)
    location: Annotated[str, Location()] | None = setting(
        None, "Redirect target, sent in the Location header.", "https://example.com/"
    )
    body: Annotated[str, Served(lines=True, empty=True)] = setting(
        "", "Response body, sent as plain text."
    )

    @model_validator(mode="after")
    def _status_fits(self) -> Respond:
        if self.status in REDIRECTS and self.location is None:
            raise wrong(
                f"a {self.status} response requires a location", 'add location = "https://..."'
            )
        if self.status in BODILESS and self.body:
            raise wrong(
                f"a {self.status} response must not have a body", "remove body", at=("body",)
            )
        return self


def _target_kind(value: object) -> str:
    return "<split>" if isinstance(value, dict) else "<name>"


Target = Annotated[
    Annotated[Annotated[str, Name()], Tag("<name>")]
    | Annotated[dict[Annotated[str, Name()], Annotated[float, Share()]], Tag("<split>")],
    Discriminator(_target_kind),
]


class Route(Section):
    """A route, which decides how matching requests are handled. By default, it matches all."""

    noun = "a route"

    listener: Several[Named] = setting(
        [],
        "Match only requests on these listeners. By default, the route applies to all listeners.",
        ["secure"],
    )
    host: Several[Annotated[str, HostPattern()]] = setting(
        [],
        'Match only requests for these host names. A name can start with the wildcard "*.".',
        ["api.example.com", "*.api.example.com"],
    )
    path: Several[Annotated[str, PathPattern()]] = setting(
        [],
        'Match only requests for these paths: "/v1" is a prefix of whole path segments, "=/x" is'
        ' an exact match, and "~^/x$" is a regular expression. The request path is normalised'
        " before matching.",
        "/v1/",
        ["/v1/", "/v2/"],
    )
    method: Several[Annotated[str, Method()]] = setting(
        [],
        "Match only these HTTP methods. Requests with other methods get a 405 response unless"
        " another route matches them.",
        ["GET", "POST"],
    )
    header: dict[Annotated[str, HeaderName()], Annotated[str, Expected()]] = setting(
        {},
        "Match only requests in which these headers have exactly these values.",
        {"x-canary": "1"},
    )
    upstream: Target | None = setting(
        None,
        "Upstream that receives the requests. For a traffic split (canary), use a table of"
        " upstreams and percentages that add up to 100%.",
        "api",
        {"api": "99%", "canary": "1%"},
    )
    split_by: Annotated[str, RequestKey(("client_ip",))] = setting(
        "client_ip",
        "Request attribute that keeps a client on the same upstream of a traffic split:"
        ' "client_ip", "cookie:NAME" or "header:NAME". If the cookie or header is missing, the'
        " client IP address is used.",
    )
    respond: Respond | None = setting(
        None,
        "Return a fixed response or redirect instead of forwarding the request to an upstream.",
        {"status": 308, "location": "https://example.com/"},
    )
    files: File | None = served.FILES
    fallback: Annotated[str, UrlPath()] | None = served.MISSING
    cache_control: Annotated[str, served.FieldValue()] | None = served.CACHE_CONTROL
    types: dict[Annotated[str, served.Ending()], Annotated[str, served.ContentType()]] = (
        served.TYPES
    )
    external_symlinks: Switch = served.LINKS
    body_max: Bytes | None = setting(
        None,
        "Maximum size of a request body. Larger requests get a 413 response. By default, there is"
        " no limit.",
        "10MiB",
    )
    timeout: Seconds = setting(
        0.0,
        'Timeout for the entire request and response, including retries. "0s" means no timeout.',
    )
    upgrade: Several[Annotated[str, UpgradeToken()]] = setting(
        ["websocket"],
        "Protocols that a request may upgrade to. An Upgrade header for any other protocol is"
        " removed.",
        ["websocket"],
    )
    cache: RouteCache | None = setting(
        None,
        "Cache the responses that backends mark as cacheable. Set it to true, or to a table of"
        " cache settings.",
        True,
        {"default_ttl": "1s", "stale": "1m"},
    )

    plugins: Several[Use] = setting(
        [],
        "Plugins that run, in this order, for requests on this route. They run after the"
        " listener's plugins.",
        [{"use": "rate_limit", "rate": "100/s"}],
    )

    @field_validator("cache", mode="before")
    @classmethod
    def _may_be_off(cls, value: object) -> object:
        return None if value is False else value

    @field_validator("header", mode="before")
    @classmethod
    def _headers_differ(cls, value: object) -> object:
        seen: set[str] = set()
        for name in value if isinstance(value, dict) else ():
            if str(name).lower() in seen:
                raise wrong(
                    f"{shown(name)} is listed twice",
                    "header names are case-insensitive",
                    at=(name,),
                )
            seen.add(str(name).lower())
        return value

    @model_validator(mode="after")
    def _fits(self) -> Route:
        if self.upstream is not None and self.respond is not None:
            raise wrong(
                "a route must not have both upstream and respond",
                "remove one of them",
                at=("respond",),
            )
        served.judge_files(self)
        if self.upstream is None and self.respond is None and self.files is None:
            hint = "add upstream, files or respond"
            if self.plugins:
                hint += ", such as { status = 404 } for requests that no plugin answers"
            raise wrong("this route has no destination", hint)
        if self.upstream is None and self.cache is not None:
            raise wrong("cache has no effect without an upstream", "remove it", at=("cache",))
        if isinstance(self.upstream, dict):
            total = sum(self.upstream.values())
            if abs(total - 1) > 1e-6:
                raise wrong(
                    f"the percentages add up to {Share().write(round(total, 6))}",
                    "they must add up to 100%",
                    at=("upstream",),
                )
        return self

    @field_serializer("path")
    def _path_as_written(self, paths: list[str]) -> Any:
        """Write a single path as a string: an older release, after a downgrade, expects that."""
        return paths[0] if len(paths) == 1 else paths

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
        }

    def targets(self) -> list[str]:
        """Return the names of the upstreams that this route can forward to."""
        if self.upstream is None:
            return []
        return [self.upstream] if isinstance(self.upstream, str) else list(self.upstream)


class Config(Section):
    """The Accord config file."""

    noun = "the config file"

    serial: Annotated[int, Whole(0, 2**53)] | None = setting(
        None,
        "Version number of this config file. Increase it to let the config file of a new cluster"
        " member change the backends that are already in the registry (the replicated record of"
        " backends).",
    )
    node: Node = setting(
        Node(), "Settings of this instance, which are never shared with other cluster members."
    )
    admin: Admin = setting(
        Admin(), "The admin API, which serves the CLI, the dashboard and the metrics."
    )
    log: Log = setting(Log(), "The daemon log, which records events and errors.")
    access_log: AccessLog = setting(AccessLog(), "The access log, which has one line per request.")
    cluster: Group | None = restart(
        None,
        "Clustering: replicate the backends and their state between instances. Without this"
        " section, the instance runs standalone.",
    )
    acme: Acme = setting(
        Acme(), "The ACME CA for automatic HTTPS certificates. The default is Let's Encrypt."
    )
    kubernetes: Kubernetes = setting(
        Kubernetes(), "Access to the Kubernetes API, for discovering kubernetes:// backends."
    )
    plugins: Plugins = setting(
        Plugins(), "Plugin sources, and the plugins that run for all requests."
    )
    cache: Cache = setting(
        Cache(), "The HTTP response cache. Enable caching with the `cache` key of a route."
    )
    listener: dict[Named, Listener] = setting({}, "Listeners, which accept client connections.")
    route: dict[Named, Route] = setting(
        {},
        "Routes, which match requests and decide how to handle them. The most specific route wins,"
        " regardless of the order in the file.",
    )
    upstream: dict[Named, Upstream] = setting(
        {}, "Upstreams, which are named pools of backend servers."
    )
    upstream_defaults: Upstream | None = setting(
        None,
        "Default settings for all upstreams. It accepts every key of [upstream.NAME] except"
        " backends, and an upstream can override each key.",
        {"balance": "least_requests", "health": {"path": "/healthz"}},
    )

    @model_serializer(mode="wrap")
    def _dump(self, handler: SerializerFunctionWrapHandler, info: SerializationInfo) -> Any:
        plain = handler(self)
        how = (info.context or {}).get("secrets")
        return plain if how == "plain" else without_passwords(plain, marked=how == "marked")

    @model_validator(mode="before")
    @classmethod
    def _share_defaults(cls, value: object) -> object:
        shared = value.get("upstream_defaults") if isinstance(value, dict) else None
        if not isinstance(value, dict) or not isinstance(shared, dict):
            return value
        upstreams = value.get("upstream")
        if not isinstance(upstreams, dict):
            return value
        merged = {name: _with_defaults(each, shared) for name, each in upstreams.items()}
        return {**value, "upstream": merged}

    @field_validator("upstream_defaults")
    @classmethod
    def _backends_are_not_shared(cls, value: Upstream | None) -> Upstream | None:
        if value is not None and value.backends is not None:
            raise wrong(
                "backends cannot be set in [upstream_defaults]",
                "move them to an [upstream.NAME] table",
                ("backends",),
            )
        return value


def _with_defaults(own: Any, shared: dict[str, Any]) -> Any:
    """Merge `shared` defaults into `own` recursively. A non-table is left for validation."""
    if not isinstance(own, dict):
        return own
    inner = {
        key: _with_defaults(own[key], value)
        for key, value in shared.items()
        if key in own and isinstance(value, dict)
    }
    return {**shared, **own, **inner}
