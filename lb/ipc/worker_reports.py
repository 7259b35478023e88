"""The data that workers and plugin dry runs report. Most of it is passed on by the admin API."""

from typing import NotRequired

from typing_extensions import TypedDict  # Before Python 3.12, pydantic cannot validate the standard one.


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


class ClientTraffic(TypedDict):
    """The traffic of a client IP address or network."""

    client: str
    requests_per_s: float
    failures_per_s: float
    connections: int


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
