"""The words that everything else is written in: plain, immutable values.

Configuration (with units, positions, documentation) lives in `lb.config`; what is here is
what a worker needs in order to serve, with every unit resolved: seconds, bytes, shares of 1.
An edition carries these values as JSON, by the names of their fields (`lb.ipc.edition`).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Literal

from lb import frozen

ElectionRule = Literal["raft", "paxos"]  # By which a group finds its leader.

HTTPS = "https://"  # What the address of a backend that speaks TLS begins with.
PURGES_MAX: Final = 1_000  # Remembered; what was kept before the oldest of so many is void.
BY_HOST = "host"  # For a name: the one that each request's Host says.
_SITE = re.compile(rb"(?=.{1,253}(?::|\Z))([\w-]{1,63}(?:\.[\w-]{1,63})*)\.?(?::\d*)?")


class State(StrEnum):
    """What the registry says of a backend: a person's intent."""

    ACTIVE = "active"
    DRAINING = "draining"
    DISABLED = "disabled"


class Health(StrEnum):
    """Whether this instance can use an endpoint now: what its probes showed."""

    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    CHECKING = "checking"
    UNCHECKED = "unchecked"
    # Unhealthy, and has not been healthy since it entered service. Only panic mode tells the two
    # apart, so operators see it as `unhealthy`.
    STARTING = "starting"


FAILING: Final = frozenset({Health.UNHEALTHY, Health.STARTING})
REPORTED_HEALTHS: Final = tuple(each for each in Health if each is not Health.STARTING)


@frozen.dataclass(frozen=True, slots=True)
class Endpoint:
    """
    One address that a worker connects to, of one backend.

    `key` is the backend's identity in URLs, metrics and hashing; `address` is `ip:port`,
    `[ip6]:port` or `unix:/path`, after `https://` where TLS is spoken; `host` is the name that
    led to it, "" where the backend is given by its address. Where a backend has several
    endpoints each has its own `address` under the same `key`; where its name leads nowhere it has
    one without `address` or `weight`. `weight` is this endpoint's own share.
    """

    key: str
    address: str
    weight: int = 1
    state: State = State.ACTIVE
    backup: bool = False
    host: str = ""

    @property
    def id(self) -> str:
        """What verdicts and ejections are kept by."""
        return endpoint_id(self.address, self.host)


def endpoint_id(address: str, host: str) -> str:
    """Name an endpoint: two sites may share an address, and be well or not each for itself."""
    return f"{address} ({host})" if host else address


def authority_of(address: str, host: str) -> str:
    """Return what Host says to an endpoint that is to hear its own name (RFC 9110 7.2)."""
    if address.startswith("unix:"):
        return "localhost"
    where = address.removeprefix(HTTPS)
    if host:
        where = f"{host}:{where.rpartition(':')[2]}"
    if "%" in where and "]" in where:  # The zone of fe80::1%eth0 is valid on this machine only.
        where = where[: where.find("%")] + where[where.rfind("]") :]
    return where.removesuffix(":443" if address.startswith(HTTPS) else ":80")


def server_name_of(address: str, host: str) -> str:
    """Return whom an endpoint's certificate is to be for, unless the config says otherwise."""
    return host or address.removeprefix(HTTPS).rpartition(":")[0].strip("[]").partition("%")[0]


def site_in(host: bytes) -> str:
    """Return the name in a Host that TLS can ask for, "" if it has none."""
    match = _SITE.fullmatch(host)
    return match[1].decode().lower() if match is not None else ""


@dataclass(frozen=True, slots=True)
class CertificateRef:
    """A certificate with its key, by the digest that its part of the edition is named after."""

    digest: str
    names: tuple[str, ...] = ()  # lower case, `*.` for a wildcard: which SNI gets it


@dataclass(frozen=True, slots=True)
class ListenerTls:
    """
    TLS with clients. The first certificate is for those who name nothing that we have.

    `minimum`: `1.2` or `1.3`; `client_auth`: `none`, `request` or `require`; `client_ca`: the
    digest of the certificates that clients' own are checked by, "" for none.
    """

    certificates: tuple[CertificateRef, ...]
    minimum: str = "1.2"
    client_auth: str = "none"
    client_ca: str = ""


@dataclass(frozen=True, slots=True)
class UpstreamTls:
    """
    TLS with backends whose address is `https://`.

    `name` replaces the address's own in SNI and in the check, BY_HOST by what Host says; `ca` and
    `certificate` are digests, "" for the system's authorities and for no certificate of ours.
    """

    verify: bool = True
    name: str = ""
    ca: str = ""
    certificate: str = ""


@dataclass(frozen=True, slots=True)
class ListenerLimits:
    """Bounds of heads (octets, fields), of clients, and of how slow a body may come."""

    connections: int = 10_000  # per instance; a worker is dealt its share
    header_size: int = 32 * 1024
    headers: int = 100
    request_line: int = 8 * 1024
    connections_per_client: int = 0  # connections from one address, dealt out as well; 0: no limit
    body_rate: int = 0  # octets a second that a body must bring; 0: any


@dataclass(frozen=True, slots=True)
class ListenerTimeouts:
    """Seconds. `header`: first byte to end of head; `stall`: no progress of a body either way."""

    header: float = 10.0
    stall: float = 30.0
    idle: float = 75.0  # over a minute: many a client asks once in one


@dataclass(frozen=True, slots=True)
class PluginUse:
    """
    One use of a plugin. `place` is where the file has it, `settings` what its Config is made
    of: plain values as JSON, secrets included.
    """

    plugin: str
    place: str
    on_error: str
    settings: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Listener:
    """Addresses that we accept clients on, and how."""

    name: str
    addresses: tuple[str, ...]
    upstream: str | None = None
    ready_path: str | None = None
    trusted_proxies: tuple[str, ...] = ()
    limits: ListenerLimits = field(default_factory=ListenerLimits)
    timeouts: ListenerTimeouts = field(default_factory=ListenerTimeouts)
    tls: ListenerTls | None = None
    proxy_protocol: bool = False  # connections begin with who they are from
    http2: bool = True
    plugins: tuple[PluginUse, ...] = ()
    error_pages: tuple[tuple[int, str], ...] = ()  # status, and the digest of a page
    replace_errors: tuple[int, ...] = ()  # where backends' own answers get that page too


@dataclass(frozen=True, slots=True)
class Respond:
    """An answer of our own, given instead of asking an upstream."""

    status: int
    location: str | None = None
    body: str = ""


@dataclass(frozen=True, slots=True)
class Files:
    """
    A folder whose files a route serves.

    `missing` is the page that answers for all that are not there, "" for none; `types` are ours
    and more, by a name's ending; `links`: they may lead out of the folder. `public`: only what
    everybody on this machine may read. `resolved` is the real path of `folder` when the config
    was loaded, which shows whether two routes serve the same files.
    """

    folder: str
    missing: str = ""
    cache_control: str = ""
    types: tuple[tuple[str, str], ...] = ()
    links: bool = False
    public: bool = False
    resolved: str = ""


UPGRADE: Final = ("websocket",)  # what a request may become, where no route says otherwise


@dataclass(frozen=True, slots=True)
class RouteCache:
    """
    What a route keeps beyond what backends say. `default_ttl`: of answers that say nothing of it;
    `stale`: how long past its end one may stand in for a new one, both in seconds.
    """

    default_ttl: float = 0.0
    stale: float = 0.0
    body_max: int = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Route:
    """
    Which requests go to which upstream.

    `listeners` empty: all. `hosts`: exact names or `*.suffix`, lower case. `path`: `/v1`
    (a prefix of whole segments), `=/x` (exact), `~^/x$` (regular expression), None: any.
    `headers`: lower-case name and exact value. One of `upstream`, `split`, `respond` and `files`
    is set, or `files` and the upstream that has what is not there; `split` holds upstream and
    share (shares of 1, summing to 1) in the file's order.
    """

    name: str
    listeners: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    path: str | None = None
    methods: tuple[str, ...] = ()
    headers: tuple[tuple[str, str], ...] = ()
    upstream: str | None = None
    split: tuple[tuple[str, float], ...] = ()
    split_by: str = "client_ip"
    respond: Respond | None = None
    body_max: int | None = None
    timeout: float = 0.0
    upgrade: tuple[str, ...] = UPGRADE
    plugins: tuple[PluginUse, ...] = ()
    files: Files | None = None
    cache: RouteCache | None = None


@dataclass(frozen=True, slots=True)
class Retries:
    """
    `attempts` counts all tries, the first included; `budget` is a share of active requests.
    `statuses` are answers to take elsewhere; `non_idempotent`: repeat any method.
    """

    attempts: int = 2
    budget: float = 0.2
    statuses: tuple[int, ...] = ()
    non_idempotent: bool = False


@dataclass(frozen=True, slots=True)
class UpstreamTimeouts:
    """
    Seconds. `connect`; `response_header`: to the end of the response head; `stall`: between reads;
    `tunnel`: of silence after an upgrade.
    """

    connect: float = 3.0
    response_header: float = 60.0
    stall: float = 60.0
    tunnel: float = 3600.0


@dataclass(frozen=True, slots=True)
class Keepalive:
    """Of connections to backends, per endpoint and worker."""

    idle_max: int = 128
    idle: float = 4.0


@dataclass(frozen=True, slots=True)
class UpstreamLimits:
    """
    Per instance, dealt out to its workers; 0: none. `requests_per_backend` bounds the requests
    that an endpoint works on; `queue` those that wait for one, `queue_timeout` seconds at most.
    """

    requests_per_backend: int = 0
    queue: int = 100
    queue_timeout: float = 1.0


@dataclass(frozen=True, slots=True)
class Buffer:
    """
    Octets held of each exchange for a slow client, so that it keeps no backend busy: in memory,
    of its request and of its response, and of either as many more on disk.
    """

    request: int = 0
    response: int = 0
    disk: int = 0


@dataclass(frozen=True, slots=True)
class Drain:
    """Seconds that running exchanges keep a backend that is leaving: asked to end, then cut."""

    soft: float = 30.0
    force: float = 300.0


@dataclass(frozen=True, slots=True)
class Outlier:
    """
    Ejection by what real traffic shows: `errors` failures in a row `within` seconds take an
    endpoint out for `eject` seconds, `ejected_max` of an upstream's at most. `errors` 0: never.
    """

    errors: int = 5
    within: float = 10.0
    eject: float = 10.0
    ejected_max: float = 0.5


@dataclass(frozen=True, slots=True)
class Upstream:
    """How one upstream is used; which backends it has comes from the registry, apart."""

    name: str
    balance: str = "round_robin"
    hash_key: str = "client_ip"
    checked: bool = False  # an active check exists: without a verdict an endpoint is `checking`
    panic_threshold: float = 0.3
    retries: Retries = field(default_factory=Retries)
    timeouts: UpstreamTimeouts = field(default_factory=UpstreamTimeouts)
    keepalive: Keepalive = field(default_factory=Keepalive)
    drain: Drain = field(default_factory=Drain)
    host_header: str = "preserve"
    limits: UpstreamLimits = field(default_factory=UpstreamLimits)
    tls: UpstreamTls = field(default_factory=UpstreamTls)
    outlier: Outlier = field(default_factory=Outlier)
    slow_start: float = 0.0  # seconds from the least to the whole of its weight
    proxy_protocol: str = "off"  # or `v1`, `v2`: what a connection to a backend begins with
    via: bool = True  # whether requests name us
    underscores_in_headers: bool = False  # whether fields with `_` in their names pass
    protocol: str = "http/1.1"  # or `h2`
    buffer: Buffer | None = None  # for slow clients


@dataclass(frozen=True, slots=True)
class PluginCode:
    """
    Where the code of a plugin is: in the material, by its digest, or in an installed package.

    `name` is `NAME`, or `balancer:NAME`, `health_check:NAME`.
    """

    name: str
    digest: str
    file: str
    stem: str = ""
    entry: str = ""


@dataclass(frozen=True, slots=True)
class AccessLog:
    """`output`: a path, `stdout` or `off`; `format`: `json`, `combined` or a template."""

    output: str = "stdout"
    format: str = "json"
    redact: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """The `config` part of an edition: all that a worker needs besides backends and verdicts."""

    node: str
    via: str  # our pseudonym in Via, `lb-` and eight hex digits
    listeners: tuple[Listener, ...]
    routes: tuple[Route, ...]
    upstreams: tuple[Upstream, ...]
    access_log: AccessLog = field(default_factory=AccessLog)
    plugins: tuple[PluginUse, ...] = ()  # Of every request.
    code: tuple[PluginCode, ...] = ()
    instances: int = 1  # Of the group, that live: limits may be shared among them.
    acme_hosts: tuple[str, ...] = ()  # Whose authority's questions we answer,
    acme_thumbprint: str = ""  # by the account that orders.
    isolated: bool = False  # Nobody is to come here: others reach backends, and we none.
    private: tuple[str, ...] = ()  # Where no file is served from, whatever a route says.
    public_only: tuple[str, ...] = ()  # Files that a rollout has plugins serve.
    cache_memory: int = 0  # octets of answers that all workers together keep
    generation: int = 0  # For programs before ours, which may follow us.
