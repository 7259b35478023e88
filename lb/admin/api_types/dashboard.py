"""Responses for the dashboard and `lb top`. The compatibility guarantee does not cover them."""

from collections.abc import Sequence
from typing import Literal, NotRequired, TypedDict

from lb.admin.api_types.cluster import ClusterDetails
from lb.admin.api_types.instance import ActiveProblem, Certificate, InstanceSummary, TrafficProblems
from lb.admin.api_types.registry import (
    BackendSummary,
    CheckOutcome,
    Coverage,
    DeploySummary,
    Revision,
    Standby,
    UnixTime,
    UpstreamSummary,
)

# Responses per second, by status class.
StatusRates = TypedDict("StatusRates", {"2xx": float, "3xx": float, "4xx": float, "5xx": float})


class Percentiles(TypedDict):
    """Recent latency percentiles. They are null without recent requests."""

    p50_ms: float | None
    p99_ms: float | None


class ClientRates(StatusRates):
    """Rates per second, and the number of open client connections."""

    http2: float
    http3: float
    connections: int
    bytes_in: int
    bytes_out: int


class TrafficRates(ClientRates):
    """An instance's rates per second, and its numbers of connections and queued requests."""

    queue: int


class OverviewTraffic(TrafficRates, Percentiles, TrafficProblems):
    """An instance's rates per second, latency and recent problems."""


class ListenerRow(ClientRates):
    """A listener and its traffic. Rates are per second. `plugins` includes the global plugins."""

    name: str
    addresses: list[str]
    protocol: str
    tls: bool
    plugins: list[str]
    connections_max: int | None
    refused: int
    limited: int


class ActiveSplit(TypedDict):
    """The traffic split that a route uses now. `by` is the route's `split_by` setting."""

    shares: dict[str, str]
    by: str
    source: Literal["api", "file"]


class RouteRow(StatusRates, Percentiles):
    """
    A route and its traffic.

    `to` lists the upstreams that receive its requests now, and `match` describes its conditions.
    `in_maintenance` is true if the maintenance mode of its `site` applies to it now.
    `served_by` has the standby of each upstream in `to` that is now served by one.
    """

    name: str
    site: str | None
    in_maintenance: bool
    to: list[str]
    served_by: NotRequired[dict[str, Standby]]
    match: list[str]
    plugins: list[str]
    split: ActiveSplit | None
    cache_hits_per_s: float


class CacheRow(TypedDict):
    """A route's use of the cache. `results` and `hit_ratio` (0 to 1) cover the instance's uptime."""

    name: str
    results: dict[str, int]
    hit_ratio: float | None
    hits_per_s: float


class CacheOverview(TypedDict):
    """The cache's size, its number of evicted responses, and the routes that use it."""

    bytes: int
    bytes_max: int
    evicted: int
    routes: list[CacheRow]


class BackendRow(BackendSummary, Percentiles):
    """
    A backend and its traffic.

    `anomalies` describes, by field, how it differs from the others. `responses` counts its responses
    by status class, and is empty for a TCP backend. `since` is the time at which its health last changed.
    """

    key: str
    check: CheckOutcome | None
    since: UnixTime | None
    down_s: float
    anomalies: dict[str, str]
    responses: dict[str, int]
    requests_per_s: float
    failures_per_s: float
    retries: int
    ejections: int


class UpstreamRow(UpstreamSummary, StatusRates):
    """An upstream and its traffic. `usable`, `total` and `matching` (the filter) count backends."""

    protocol: str | None
    usable: int
    total: int
    matching: int
    queue: int
    active: int
    errors: int
    retries: int
    ejections: int
    backends: list[BackendRow]


class ProcessUsage(TypedDict):
    """A worker's CPU time since its start, and its resident memory."""

    pid: int
    cpu_s: float
    memory_bytes: int


class Overview(InstanceSummary, Revision):
    """The state of this instance, and the traffic of the instances in `coverage`."""

    cluster: ClusterDetails
    coverage: Coverage
    traffic: OverviewTraffic
    problems: list[ActiveProblem]
    usage: list[ProcessUsage]
    listeners: list[ListenerRow]
    routes: list[RouteRow]
    cache: CacheOverview
    upstreams: list[UpstreamRow]
    deploys: list[DeploySummary]


class SiteRow(StatusRates, Percentiles):
    """
    A site and the traffic of all its routes. `usable` and `total` count the backends of its `upstreams`.

    `runtime_hosts` has the patterns of the names that can be added, and `uncovered` the hosts that lack a
    certificate. `handler` describes the site's own files or fixed response, if it has any. `served_by` is as
    for a route.
    """

    name: str
    hosts: list[str]
    redirect_from: list[str]
    runtime_hosts: list[str]
    listeners: list[str]
    tls: bool
    certificates: list[Certificate]
    uncovered: list[str]
    routes: int
    protection: list[str]
    handler: str
    upstreams: list[str]
    served_by: NotRequired[dict[str, Standby]]
    usable: int
    total: int
    in_maintenance: bool
    problems: list[str]


class SiteRouteRow(RouteRow):
    """A site's route. `match` omits the site's hosts. `protection` names what may refuse a client."""

    handler: str
    protection: list[str]
    cached: bool


class Sites(TypedDict):
    """The first of the `matching` sites. `routes` and `upstreams` are empty unless `?site` selects one."""

    sites: list[SiteRow]
    matching: int
    total: int
    routes: list[SiteRouteRow]
    upstreams: list[UpstreamRow]


class MemberSummary(TrafficRates, Percentiles):
    """A member's key figures. `unusable` has a reason for each unusable `upstream/backend`."""

    ready: bool
    not_ready_reason: str | None
    started: UnixTime
    generation: int
    workers: int
    usable: int
    backends: int
    unusable: dict[str, str]


class MemberError(TypedDict):
    """The reason that a member did not respond."""

    error: str


class ClusterOverview(TypedDict):
    """The response to `?view=cluster`: each member's key figures, by member name."""

    members: dict[str, MemberSummary | MemberError]


class Traffic(TypedDict):
    """
    The traffic history, oldest first. Each point has one value for each of `columns`.

    A restart erases an instance's history. `missing_until` has the instances whose traffic is missing from
    the older points, each with the Unix time at which its history starts.
    """

    interval_s: float
    columns: Sequence[str]
    points: Sequence[Sequence[float | None]]
    missing_until: dict[str, float]
    unresponsive: list[str]


class Session(TypedDict):
    """The caller's token name and role. A new session also has a `ttl` in seconds, and a `key`."""

    name: str
    role: str
    ttl: int | None
    key: NotRequired[str]


class LoginLink(TypedDict):
    """
    The parts of the link `URL#login=CODE`, which can be used once within `ttl` seconds.

    `url` is null if the admin API is on a Unix socket. `code` and `ttl` are null if no login is needed.
    """

    url: str | None
    code: str | None
    ttl: int | None


class ClosedSession(TypedDict):
    """The result of logging out."""

    closed: bool
