"""The data that workers and plugin dry runs report. Most of it is passed on by the admin API."""

from typing import Final, Literal, NotRequired, TypedDict

SLOW_S: Final = 0.1  # A request that takes at least this long is slow.
SLOW_WINDOW_S: Final = 300.0  # The lists of slow requests and paths cover this time.
PATHS_MAX: Final = 50  # The length of a list of paths.
LOCKOUTS_MAX: Final = 1000  # The length of a list of locked-out clients.
TAILS_MAX: Final = 8  # Concurrent tails on a worker.
TAIL_REQUESTS_MAX: Final = 200  # Buffered for a tail between two polls, and returned by one poll.
TAIL_LEASE_S: Final = 5.0  # A worker ends a tail that has not been polled for this long.
# The logarithmic histograms of a deploy, which cover 0.25 ms to 4 minutes.
LATENCY_MIN_S: Final = 0.00025
LATENCY_BUCKETS_PER_DOUBLING: Final = 8
LATENCY_BUCKETS: Final = 160


class Attempt(TypedDict):
    """One attempt to send a request to a backend."""

    backend: str
    endpoint: NotRequired[str]
    duration_ms: float
    outcome: str


class AccessRecord(TypedDict):
    """A line of the JSON access log."""

    ts: str
    id: str
    instance: str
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
    site: NotRequired[str]
    failover: NotRequired[str]
    backend_error: NotRequired[str]
    grpc_status: NotRequired[int]
    closed_by: NotRequired[str]


class Timing(TypedDict):
    """
    The phases of a request, which add up to its duration.

    `client_ms` is the wait for the request's headers and body, and `sending_ms` lasts from the
    response headers to the end. `slowest_plugin` accounts for the largest part of `plugins_ms`.
    """

    client_ms: float
    plugins_ms: float
    queue_ms: float
    connect_ms: float
    backend_ms: float
    sending_ms: float
    slowest_plugin: str | None


class TimedRecord(AccessRecord):
    """
    A request's access log record and its timing. A TCP connection has no timing.

    In a list of requests, `failed` marks those that count in `lb_failures_total`.
    """

    timing: NotRequired[Timing]
    failed: NotRequired[bool]


class PathTime(TypedDict):
    """The estimated total duration and number of the requests for a path. `*` replaces identifiers."""

    route: str
    path: str
    total_s: float
    requests: float


class RequestList(TypedDict):
    """
    Finished requests, newest first.

    `paths` accompanies the slow requests. For a tail, `matched` counts all matching requests in each
    buffer since its start, and `refused` is true if there are too many other tails.
    """

    requests: list[TimedRecord]
    paths: list[PathTime]
    matched: dict[str, int]
    refused: bool


class ClientTraffic(TypedDict):
    """The traffic of a client IP address or network."""

    client: str
    requests_per_s: float
    failures_per_s: float
    connections: int


class ClientLockout(TypedDict):
    """A client or network whose passwords the `login_limit` at `config_path` refuses for `remaining_s`."""

    client: str
    config_path: str
    remaining_s: float


class CachedEntry(TypedDict):
    """A cached response, which stays fresh for `ttl_s` more seconds."""

    status: int
    age_s: int
    ttl_s: int
    bytes: int


class CacheLookup(TypedDict):
    """What a cache would do with a request."""

    result: str
    detail: str
    entry: CachedEntry | None
    reason: str


class WorkerCacheState(CacheLookup):
    """What one worker's cache would do. `reason` is why the last response was not cached."""

    worker: int
    upstream: str


class RequestChanges(TypedDict):
    """How plugins changed a request in a dry run. See `apply_dry_run_changes`."""

    headers: dict[str, list[str]]
    target: str
    host: str


class DeployCounters(TypedDict):
    """One worker's view of a deploy. `in_flight` counts the requests to the backends that it replaced."""

    upstream: str
    step: list[int]  # The ID of the deploy and the number of the step, or empty if nothing is counted.
    counters: list[int]  # The fields of `StepCounts` but the last, then the old and the new latencies.
    in_flight: int
    earlier_successes: NotRequired[list[int]]  # The last field of `StepCounts`.
    has_lost_results: NotRequired[bool]  # The worker started during the deploy.
    stayed: NotRequired[int]  # The requests that the old version has served in the 100% step.
    open_on_old: NotRequired[int]  # The old version's open requests and tunnels, and those a move closed.


RequestResult = Literal[
    "ok",
    "auxiliary",  # A success that needs little of the application, such as an image or a redirect.
    "rejected",  # A 4xx status.
    "error",  # A 5xx status. This result and the following ones are failures.
    "refused",
    "unreachable",
    "tls",
    "timeout",  # Accord or the client gave up waiting.
    "broken",  # An invalid or incomplete response.
    "queue",
    "unusable",  # The upstream had no usable backend.
]


class RequestSample(TypedDict):
    """
    A proxied request, which waited `seconds` for its result. The integers are checksums.

    `url` covers the method, host, path and query. `page` leaves out the query's values, and `group` also the
    path's identifiers and last segment. `is_auxiliary` means that the response or the path suggests an
    asset, a redirect or a health endpoint.
    """

    url: int
    page: int
    group: int
    client: int
    is_auxiliary: bool
    result: RequestResult
    seconds: float


class UpstreamSamples(TypedDict):
    """
    The numbers of a worker's responses below 500 and of its failed requests, and a sample of each.

    `late` is a sample of the responses that arrived after their clients had given up. Of the failures,
    `failed_writes` are those that the automatic limit may not hold. `held` counts the requests that it has
    held, by the pattern of their paths.
    """

    upstream: str
    response_count: int
    failure_count: int
    responses: list[RequestSample]
    failures: list[RequestSample]
    late: list[RequestSample]
    failed_writes: int
    held: dict[str, int]
