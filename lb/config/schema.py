"""
The shape of the configuration: every key with its kind, default and meaning.

Attributes are named as the keys are. `lb check`, `lb config doc`, the JSON Schema and the list
of what needs a restart all come from here. A key that the design knows and this release does
not stands in its section's `later`, so that it is refused by name and never silently taken.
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

from lb.config import served
from lb.config.acme import Acme, Certificate
from lb.config.admin import Admin, AdminTls, Token
from lb.config.group import Group, GroupTls
from lb.config.kinds import (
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
from lb.config.kubernetes import Kubernetes
from lb.config.requests import (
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
from lb.config.uses import Carrier, Plugins, Use
from lb.linux import cores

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
    """Name this machine in letters that a name may have; the default of `node.name`."""
    name = re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname())[:NAME_MAX]
    return name if name.strip(".") else "lb"


class Node(Carrier):
    """This instance; never shared with others."""

    noun = "[node]"

    name: Named = restart(
        host_name,
        "What this instance is called. Unique in its group; default: the host's name.",
        "a",
    )
    data_dir: String = restart(
        "lb-data",
        "Where the registry is kept. Default: $STATE_DIRECTORY, else lb-data beside the file; a"
        " relative path is beside the file too.",
        "/var/lib/lb",
    )
    resolver: Several[Annotated[str, DnsServer()]] = setting(
        [], "DNS servers, ip or ip:port; none: the system's.", ["127.0.0.1:5353"]
    )
    workers: Annotated[int | Literal["auto"], Workers(WORKERS_MAX)] = restart(
        "auto",
        'How many worker processes; "auto" is one a core, or fewer where a container or a unit is'
        " given less time.",
        4,
    )
    shutdown_delay: Seconds = setting(
        5.0, "At a stop: how long to stay open, yet not ready, so that others notice."
    )
    drain_timeout: Seconds = setting(30.0, "At a stop: how long what runs may take to finish.")
    needs_backends: Switch = setting(
        False, "Not ready while no backend is usable, though no other member reaches any."
    )
    watch: Switch = setting(False, "Reload by ourselves when a file of the configuration changes.")
    private: list[str] = internal([], "*private")  # See `with_private`.
    public_files: bool = internal(False, "*public_files")
    served_directories: dict[str, str] = internal({}, "*served_directories")  # To real paths.

    def worker_count(self) -> int:
        """Say how many workers to start on this machine."""
        if self.workers == "auto":
            return min(WORKERS_MAX, cores())
        return self.workers


class Log(Section):
    """The daemon's own log: what happens to it, not what it serves."""

    noun = "[log]"

    level: Annotated[str, Choice(("debug", "info", "warning", "error"))] = restart(
        "info", "The least severe line to write."
    )
    output: Annotated[str, Output(options=("stderr", "stdout"))] = restart(
        "stderr", 'A path (beside the file, if relative), "stderr" or "stdout".'
    )
    format: Annotated[str, Choice(("text", "json"))] = restart(
        "text", "For people, or one JSON object a line."
    )


class AccessLog(Section):
    """One line for every exchange."""

    noun = "[access_log]"

    output: Annotated[str, Output(options=("stdout", "off"))] = setting(
        "stdout",
        'A path (beside the file, if relative), "stdout" or "off".',
        "/var/log/lb/access.log",
    )
    format: Annotated[str, LogFormat()] = setting(
        "json",
        '"json", "combined" (as web servers have it), or a template.',
        "combined",
        '{client} "{method} {path}" {status} {duration_ms} {header:user-agent}',
    )
    redact: Several[String] = setting(
        [], 'What to leave out: "query", and names of headers.', ["query", "referer"]
    )


class ListenerLimits(Section):
    """What a client may ask for at most."""

    noun = "a listener's limits"

    connections: Annotated[int, Whole(1, CONNECTIONS_MAX)] = setting(
        10_000, "Open connections of this instance; each worker has its share."
    )
    header_size: Annotated[int, Size(1024, 1 << 20)] = setting(
        32 * 1024, "All header lines of a request together; above: 431."
    )
    headers: Annotated[int, Whole(1, 10_000)] = setting(
        100, "Header lines of a request; above: 431."
    )
    request_line: Annotated[int, Size(64, 1 << 20)] = setting(
        8 * 1024, "The request line; above: 414."
    )
    connections_per_client: Annotated[int, Whole(0, CONNECTIONS_MAX)] = setting(
        0,
        "Open connections from one address (of IPv6: from one /64), dealt out to workers as well;"
        " above: 429. 0: no limit.",
    )
    body_rate: Annotated[int, ByteRate()] = setting(
        0, "How fast a body must come, given 5 s; slower: 408. 0: any."
    )


class ListenerTimeouts(Section):
    """How long a client may take."""

    noun = "a listener's timeouts"

    header: SomeSeconds = setting(
        10.0, "From the first byte of a request to the end of its head; then 408."
    )
    stall: SomeSeconds = setting(30.0, "How long a body may make no progress, either way.")
    idle: SomeSeconds = setting(75.0, "How long a connection is kept open between requests.")


class Listener(Carrier):
    """An address that we accept clients on."""

    noun = "a listener"

    address: Annotated[list[Annotated[str, ListenAddress()]], OrOne(), Field(min_length=1)] = (
        setting(..., "Where to accept; one address or several.", "0.0.0.0:8080")
    )
    upstream: Named | None = setting(None, "Where a request goes that no route matches.", "app")
    tls: Several[Certificate] = setting(
        [],
        "Speak TLS, by these certificates; the name that a client asks for decides, and who asks"
        " for none of them gets the first. Read again when the files change.",
        {"cert": "example.pem", "key": "example.key"},
        {"acme": ["example.com"]},
    )
    tls_min: Annotated[str, Choice(("1.2", "1.3"))] = setting(
        "1.2", "The oldest version of TLS to speak."
    )
    client_auth: Annotated[str, Choice(("none", "request", "require"))] = setting(
        "none",
        "Whether clients have to show a certificate; its subject goes to backends in"
        " X-Client-Cert-Subject.",
    )
    client_ca: File | None = setting(
        None,
        "A PEM file with the authorities that clients' certificates must come from.",
        "clients-ca.pem",
    )
    ready_path: Annotated[str, UrlPath()] | None = setting(
        None, "A path that the worker itself answers, with 503 once we stop.", "/-/ready"
    )
    trusted_proxies: Several[Annotated[str, Network()]] = setting(
        [],
        'Whose X-Forwarded-* are believed: networks, addresses, or "unix".',
        ["10.0.0.0/8", "::1"],
    )
    proxy_protocol: Switch = setting(
        False,
        "Connections begin with a PROXY header (version 1 or 2), before TLS too; only"
        " trusted_proxies get in.",
    )
    http2: Switch = setting(
        True,
        "Speak HTTP/2 with clients that offer it: in the TLS handshake, or from the first octet"
        " on.",
    )
    limits: ListenerLimits = setting(ListenerLimits(), "What a client may ask for at most.")
    timeouts: ListenerTimeouts = setting(ListenerTimeouts(), "How long a client may take.")

    plugins: Several[Use] = setting(
        [], "What every request that comes here passes, in this order.", ["request_id"]
    )
    error_pages: dict[Annotated[str, ErrorStatus()], File] = setting(
        {},
        "HTML files for errors that no backend answered, by status. In them {status}, {reason},"
        " {id} (the access log's), {upstream} and {detail} are filled in.",
        {"502": "down.html", "503": "down.html", "504": "down.html"},
    )
    replace_errors: Several[Annotated[int, Whole(400, 599)]] = setting(
        [],
        "Statuses at which a backend's own answer gives way to the page of error_pages.",
        [502, 503],
    )
    pages: dict[str, dict[str, str]] = internal({}, "*pages")

    @model_validator(mode="after")
    def _errors_have_pages(self) -> Listener:
        for status in self.replace_errors:
            if str(status) not in self.error_pages:
                raise wrong(
                    f"error_pages has no page for {status}",
                    f'add {status} = "{status}.html" there',
                    at=("replace_errors",),
                )
        return self

    @model_validator(mode="after")
    def _somebody_is_believed(self) -> Listener:
        if self.proxy_protocol and not self.trusted_proxies:
            raise wrong(
                "nobody's PROXY header would be believed, so nobody would get in",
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
                    raise wrong(f"{key} means nothing without tls", "add tls", at=(key,))
        elif self.client_auth != "none" and self.client_ca is None:
            raise wrong(
                "nobody's certificate could be checked",
                'add client_ca = "clients-ca.pem"',
                at=("client_auth",),
            )
        elif self.client_auth == "none" and self.client_ca is not None:
            raise wrong(
                'client_ca means nothing while client_auth is "none"',
                'add client_auth = "require"',
                at=("client_ca",),
            )
        return self


class Cache(Section):
    """Where answers are kept that backends allow to be kept: see a route's cache."""

    noun = "[cache]"

    memory: Bytes = setting(
        64 * 1024 * 1024,
        "How much this instance keeps; each worker has its share. What is asked for least leaves"
        " first.",
    )


class RouteCache(Section):
    """What a route keeps of its backends' answers, for all who ask the same."""

    noun = "a route's cache"

    default_ttl: Seconds = setting(
        0.0,
        "Of a 200 or 301 that says nothing of caching, to a request without a cookie or a login;"
        ' "0s": not kept.',
        "1s",
    )
    stale: Seconds = setting(
        0.0,
        "How long past its end an answer may stand in: while a new one is fetched, and while"
        " backends fail.",
        "1m",
    )
    body_max: Bytes = setting(1024 * 1024, "Larger bodies pass, and are not kept.")

    @model_validator(mode="before")
    @classmethod
    def _switch(cls, value: object) -> object:
        return {} if value is True else value


class Respond(Section):
    """An answer of our own, given instead of asking an upstream."""

    noun = "an answer"

    status: Annotated[int, Whole(200, 599)] = setting(..., "The status.", 308)
    location: Annotated[str, Location()] | None = setting(
        None, "Where a redirect leads.", "https://example.com/"
    )
    body: Annotated[str, Served(lines=True, empty=True)] = setting("", "The body, as plain text.")

    @model_validator(mode="after")
    def _status_fits(self) -> Respond:
        if self.status in REDIRECTS and self.location is None:
            raise wrong(f"a {self.status} needs a location", 'add location = "https://..."')
        if self.status in BODILESS and self.body:
            raise wrong(f"a {self.status} has no body", "leave body out", at=("body",))
        return self


def _target_kind(value: object) -> str:
    return "<split>" if isinstance(value, dict) else "<name>"


Target = Annotated[
    Annotated[Annotated[str, Name()], Tag("<name>")]
    | Annotated[dict[Annotated[str, Name()], Annotated[float, Share()]], Tag("<split>")],
    Discriminator(_target_kind),
]


class Route(Section):
    """Which requests go to which upstream. Without conditions: all."""

    noun = "a route"

    listener: Several[Named] = setting([], "Only on these listeners; default: all.", ["secure"])
    host: Several[Annotated[str, HostPattern()]] = setting(
        [], "Only for these hosts.", ["api.example.com", "*.api.example.com"]
    )
    path: Several[Annotated[str, PathPattern()]] = setting(
        [],
        'Only for these paths: "/v1" is a prefix of whole segments, "=/x" exact, "~^/x$" a'
        " regular expression. Compared with the normalised path.",
        "/v1/",
        ["/v1/", "/v2/"],
    )
    method: Several[Annotated[str, Method()]] = setting(
        [], "Only these methods; others get 405.", ["GET", "POST"]
    )
    header: dict[Annotated[str, HeaderName()], Annotated[str, Expected()]] = setting(
        {}, "Only where these headers have exactly these values.", {"x-canary": "1"}
    )
    upstream: Target | None = setting(
        None,
        "Where it goes: an upstream, or a table of upstreams and shares.",
        "api",
        {"api": "99%", "canary": "1%"},
    )
    split_by: Annotated[str, RequestKey(("client_ip",))] = setting(
        "client_ip",
        'What keeps a client on one side of a split: "client_ip", "cookie:NAME" or "header:NAME";'
        " who has no such one goes by address.",
    )
    respond: Respond | None = setting(
        None,
        "An answer of our own, instead of an upstream.",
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
        None, "The largest request body; above: 413. Default: none.", "10MiB"
    )
    timeout: Seconds = setting(0.0, 'For the whole exchange, retries included; "0s": none.')
    upgrade: Several[Annotated[str, UpgradeToken()]] = setting(
        ["websocket"],
        "What a request may ask to become; any other Upgrade is taken off it.",
        ["websocket"],
    )
    cache: RouteCache | None = setting(
        None,
        "Keep answers that backends mark as for all, and give them to who asks next; true, or a"
        " table.",
        True,
        {"default_ttl": "1s", "stale": "1m"},
    )

    plugins: Several[Use] = setting(
        [],
        "What its requests pass, in this order, after the listener's.",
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
                raise wrong(f"{shown(name)} is here twice", "case makes no difference", at=(name,))
            seen.add(str(name).lower())
        return value

    @model_validator(mode="after")
    def _fits(self) -> Route:
        if self.upstream is not None and self.respond is not None:
            raise wrong(
                "a route has an upstream or an answer, not both",
                "leave one out",
                at=("respond",),
            )
        served.judge_files(self)
        if self.upstream is None and self.respond is None and self.files is None:
            hint = "give it an upstream, files or respond"
            if self.plugins:
                hint += ", such as { status = 404 } for what no plugin answers"
            raise wrong("this route leads nowhere", hint)
        if self.upstream is None and self.cache is not None:
            raise wrong("cache means nothing without an upstream", "leave it out", at=("cache",))
        if isinstance(self.upstream, dict):
            total = sum(self.upstream.values())
            if abs(total - 1) > 1e-6:
                raise wrong(
                    f"these shares make {Share().write(round(total, 6))}",
                    "they must make 100%",
                    at=("upstream",),
                )
        return self

    @field_serializer("path")
    def _path_as_written(self, paths: list[str]) -> Any:
        """Write one as text: programs before ours, which may follow us, know no list of them."""
        return paths[0] if len(paths) == 1 else paths

    def paths(self) -> Sequence[str | None]:
        """Return its paths; None stands for all."""
        return self.path or (None,)

    def conditions(self) -> dict[str, Any]:
        """What requests are compared with, but for the path, as `lb.model.Route` has it."""
        return {
            "listeners": tuple(self.listener),
            "hosts": tuple(host.lower() for host in self.host),
            "methods": tuple(self.method),
            "headers": tuple((header.lower(), value) for header, value in self.header.items()),
        }

    def targets(self) -> list[str]:
        """Name the upstreams that it may lead to."""
        if self.upstream is None:
            return []
        return [self.upstream] if isinstance(self.upstream, str) else list(self.upstream)


class Config(Section):
    """All of it."""

    noun = "this file"

    serial: Annotated[int, Whole(0, 2**53)] | None = setting(
        None, "Raise it so that a new machine's file may change the registry."
    )
    node: Node = setting(Node(), "This instance.")
    admin: Admin = setting(Admin(), "Where operators talk to it.")
    log: Log = setting(Log(), "The daemon's own log.")
    access_log: AccessLog = setting(AccessLog(), "One line for every exchange.")
    cluster: Group | None = restart(
        None, "The instances that agree on backends. Left out: a group of one."
    )
    acme: Acme = setting(Acme(), "Who is asked for certificates by ACME.")
    kubernetes: Kubernetes = setting(Kubernetes(), "Whose services kubernetes:// addresses are.")
    plugins: Plugins = setting(Plugins(), "Where plugins come from.")
    cache: Cache = setting(Cache(), "Where answers are kept.")
    listener: dict[Named, Listener] = setting({}, "Addresses that we accept clients on.")
    route: dict[Named, Route] = setting({}, "Which requests go to which upstream.")
    upstream: dict[Named, Upstream] = setting({}, "Named sets of backends.")
    upstream_defaults: Upstream | None = setting(
        None,
        "What every [upstream.NAME] has that does not say otherwise, key by key.",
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
            raise wrong("backends belong to one upstream", "write [upstream.NAME]", ("backends",))
        return value


def _with_defaults(own: Any, shared: dict[str, Any]) -> Any:
    """Fill in, table by table, what is not written; what is no table is judged as it stands."""
    if not isinstance(own, dict):
        return own
    inner = {
        key: _with_defaults(own[key], value)
        for key, value in shared.items()
        if key in own and isinstance(value, dict)
    }
    return {**shared, **own, **inner}
