"""Responses that explain the routing of a hypothetical or a recent request."""

from typing import NotRequired

from typing_extensions import TypedDict

from lb.admin.api_types.registry import BackendHealth, BackendState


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
    eligible: bool
    reason: str
    outcome: NotRequired[str | None]


class PluginResult(TypedDict):
    """The result of a plugin's dry run. `status` is set if the plugin responds itself."""

    name: str
    config_path: str
    message: str
    status: int | None


class CachedEntry(TypedDict):
    """A cached response, which stays fresh for `ttl_s` more seconds."""

    status: int
    age_s: int
    ttl_s: int
    bytes: int


class WorkerCacheState(TypedDict):
    """What one worker's cache would do. `reason` is why the last response was not cached."""

    worker: int
    upstream: str
    result: str
    detail: str
    entry: CachedEntry | None
    reason: str


class Routing(TypedDict, total=False):
    """The reasons for a routing decision, and the state of the selected upstream."""

    reason: str
    routes: list[RouteMatch]
    candidates: list[Candidate]
    balance: str
    protocol: str
    hash_key: str | None
    revision: int
    panic: bool


class Explanation(Routing):
    """How a request would be handled. `action` is `forward`, `respond` or `refuse`."""

    method: str
    host: str
    path: str
    listener: str
    route: str | None
    upstream: str | None
    split: dict[str, float] | None
    plugins: list[PluginResult]
    action: str
    status: int | None
    cache: NotRequired[list[WorkerCacheState]]


class Attempt(TypedDict):
    """One attempt to send a request to a backend."""

    backend: str
    endpoint: NotRequired[str]
    duration_ms: float
    outcome: str


class Request(Routing):
    """A request's access log record. Only a lookup by ID adds the routing fields."""

    ts: str
    id: str
    node: str
    worker: int
    listener: str
    client: str
    method: str
    scheme: str
    host: str
    path: str
    query: str
    proto: str
    status: int
    duration_ms: float
    connect_ms: float | None
    first_byte_ms: float | None
    bytes_in: int
    bytes_out: int
    route: str
    upstream: str
    backend: str
    tries: list[Attempt]
    reused: bool
    outcome: str
    plugin: NotRequired[str]
    cache: NotRequired[str]
    closed_by: NotRequired[str]


class Requests(TypedDict):
    """Recent failed requests, newest first."""

    requests: list[Request]
