"""Responses that explain the routing of a hypothetical or a recent request."""

from typing import NotRequired, TypedDict

from lb.admin.api_types.registry import BackendHealth, BackendRole, BackendState, TrafficShare
from lb.ipc.worker_reports import PathTime, TimedRecord, WorkerCacheState
from lb.support.json_types import JsonDict


class RouteMatch(TypedDict):
    """Whether a route matches the request, and why."""

    name: str
    matches: bool
    reason: str


class Candidate(TypedDict):
    """Whether an endpoint may receive the request. `outcome` is that of an attempt on it."""

    backend: str
    address: str
    weight: int
    state: BackendState
    backup: bool
    health: BackendHealth
    role: NotRequired[BackendRole]
    eligible: bool
    reason: str
    outcome: NotRequired[str | None]
    share: NotRequired[TrafficShare | None]


class PluginResult(TypedDict):
    """The result of a plugin's dry run. `status` is set if the plugin responds itself."""

    name: str
    config_path: str
    message: str
    status: int | None


class SkippedTier(TypedDict):
    """An upstream that leaves the request to its `failover`."""

    upstream: str
    reason: str


class Routing(TypedDict, total=False):
    """
    The reasons for a routing decision, and the state of the selected upstream.

    If no backend is usable and requests wait for one, `wait_s` is the longest wait. Otherwise it is 0.
    If `own_backends` is true, `candidates` and `panic` concern only the backends of the request's host.
    If the request fails over, the state is that of the upstream `failover`, which follows `skipped_tiers`.
    If backups serve it, `backups_reason` says why no regular backend is usable.
    """

    reason: str
    routes: list[RouteMatch]
    own_backends: bool
    failover: str
    skipped_tiers: list[SkippedTier]
    backups_reason: str
    candidates: list[Candidate]
    balance: str
    protocol: str
    hash_by: str | None
    revision: int
    panic: bool
    wait_s: float


class Explanation(Routing):
    """
    How a request would be handled. `action` is `forward`, `respond` or `refuse`.

    For a nested route, `inherited` has the settings that come from its `site`, and `skipped` its `skip`.
    """

    method: str
    host: str
    path: str
    listener: str
    site: str | None
    inherited: NotRequired[JsonDict]
    skipped: NotRequired[list[str]]
    route: str | None
    upstream: str | None
    split: dict[str, float] | None
    plugins: list[PluginResult]
    action: str
    status: int | None
    cache: NotRequired[list[WorkerCacheState]]


class Request(Routing, TimedRecord):
    """A request's access log record. Only a lookup by ID adds the routing fields."""


class Requests(TypedDict):
    """
    Recent requests, newest first.

    `paths` accompanies the slow requests. For a tail, `matched` counts the matching requests in each
    worker's buffer since its start, so any increase beyond the returned requests was dropped.
    `refused` names the members that already serve too many tails, and `warnings` reports filters
    that name an unknown site or route.
    """

    requests: list[Request]
    paths: list[PathTime]
    matched: dict[str, int]
    refused: list[str]
    unreachable: list[str]
    warnings: list[str]
