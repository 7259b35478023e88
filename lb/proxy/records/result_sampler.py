"""
Samples the results of proxied requests, from which the controller detects outages and overload.

The controller takes the samples every few seconds. Only an upstream's first requests in each such period are
examined, and the others are merely counted. Failures have their own sample, so that a flood of either kind
cannot hide the other. The URLs and client addresses of samples leave the worker only as checksums.
"""

import re
from typing import Final
from zlib import crc32

from lb.balance.retry import Failure
from lb.http.long_lived import is_streaming
from lb.http.message import RequestHead, ResponseHead, header_values
from lb.http.request_kind import is_auxiliary_path
from lb.http1.client_timeout import is_useless_without_client
from lb.ipc.worker_reports import RequestResult, RequestSample, UpstreamSamples
from lb.net.ip import subscriber_network
from lb.telemetry.request_record import Record
from lb.telemetry.slow_paths import PATH_BYTES_MAX, page_pattern, path_pattern

# The size of each sample. With many busy upstreams, it shrinks to a share of `SHARED_SAMPLES`.
SAMPLES_MAX: Final = 32
SAMPLES_MIN: Final = 2
SHARED_SAMPLES: Final = 256
CLIENT_FAILURES_MAX: Final = 8  # One client must not fill the sample of failures.
HELD_KINDS_MAX: Final = 16

_FAILURES: Final[dict[str, RequestResult]] = {  # By outcome.
    Failure.REFUSED.value: "refused",
    Failure.CONNECT_TIMEOUT.value: "unreachable",
    Failure.TLS.value: "tls",
    Failure.TIMEOUT.value: "timeout",
    Failure.DEADLINE.value: "timeout",
    Failure.RESET.value: "broken",
    Failure.CLOSED.value: "broken",
    Failure.STREAM.value: "broken",
    Failure.UNPROCESSED.value: "broken",
    Failure.BAD_RESPONSE.value: "broken",
    Failure.LIMITED.value: "queue",
    "queue_timeout": "queue",
    Failure.DNS.value: "unusable",
    "no_backend": "unusable",
}
_ASSET_TYPE: Final = re.compile(rb"(?:image|font|audio|video)/|text/css|\w+/javascript", re.IGNORECASE)
_PARAMETER_NAME: Final = re.compile(rb"&([^&=]*)=")


class _Period:
    """An upstream's requests since the controller last took the samples. See `UpstreamSamples`."""

    def __init__(self) -> None:
        self.response_count = 0
        self.failure_count = 0
        self.failed_writes = 0
        self.responses: list[RequestSample] = []
        self.failures: list[RequestSample] = []
        self.failures_by_client: dict[str, int] = {}
        self.late: list[RequestSample] = []
        self.held: dict[bytes, int] = {}  # By `request_kind`.


class ResultSampler:
    """A worker's samples for all upstreams."""

    def __init__(self) -> None:
        self._periods: dict[str, _Period] = {}
        self._size = SAMPLES_MAX

    def add_finished(
        self, record: Record, head: RequestHead, response: ResponseHead | None, status: int, outcome: str
    ) -> None:
        """
        Add a request that needed a backend.

        Args:
            response: The backend's response headers, or None for a tunnel and if there was no response.
            status: The backend's status or its gRPC equivalent, or else the status that the client got.
            outcome: The outcome for the access log.
        """
        if status >= 500 or record.cache == "stale":  # Here, a stale response has replaced an error.
            if failure := "error" if outcome == "ok" else _FAILURES.get(outcome):
                self._add_failure(record, head, failure, record.seconds)
        elif outcome == "ok" or status == 101 or (response is not None and is_streaming(head, response)):
            period = self._period_of(record)
            period.response_count += 1
            if period.response_count <= self._size:
                result = _classify_response(head, response, status)
                period.responses.append(_sample(record, head, result, record.first_byte_s or 0.0))
        elif outcome.startswith("backend_"):  # The response body stalled or broke off.
            self._add_failure(record, head, _FAILURES.get(outcome, "broken"), record.seconds)

    def add_abandoned(
        self, record: Record, head: RequestHead, waited_s: float, *, is_queued: bool = False
    ) -> None:
        """Add a complete request whose client has left before the response."""
        self._add_failure(record, head, "queue" if is_queued else "timeout", waited_s)

    def add_late(self, record: Record, head: RequestHead, response: ResponseHead) -> None:
        """Add the response to a request that `add_abandoned` has counted."""
        period = self._period_of(record)
        if len(period.late) < self._size and response.effective_status < 500:
            result = _classify_response(head, response, response.effective_status)
            period.late.append(_sample(record, head, result, record.first_byte_s or 0.0))

    def add_held(self, record: Record, kind: bytes) -> None:
        """Count a request of this `request_kind`, which the automatic limit holds."""
        held = self._period_of(record).held
        if kind in held or len(held) < HELD_KINDS_MAX:
            held[kind] = held.get(kind, 0) + 1

    def take(self) -> list[UpstreamSamples]:
        """Return the samples, and start a new period."""
        periods, self._periods = self._periods, {}
        self._size = max(SAMPLES_MIN, min(SAMPLES_MAX, SHARED_SAMPLES // max(1, len(periods))))
        return [
            UpstreamSamples(
                upstream=name,
                response_count=each.response_count,
                failure_count=each.failure_count,
                responses=each.responses,
                failures=each.failures,
                late=each.late,
                failed_writes=each.failed_writes,
                held=_by_path(each.held),
            )
            for name, each in periods.items()
        ]

    def _period_of(self, record: Record) -> _Period:
        upstream = record.failover or record.upstream_name
        period = self._periods.get(upstream)
        if period is None:
            period = self._periods[upstream] = _Period()
        return period

    def _add_failure(self, record: Record, head: RequestHead, result: RequestResult, seconds: float) -> None:
        period = self._period_of(record)
        period.failure_count += 1
        period.failed_writes += not is_useless_without_client(head)
        if len(period.failures) >= self._size:
            return
        client = subscriber_network(record.client_address)
        earlier = period.failures_by_client.get(client, 0)
        if earlier < CLIENT_FAILURES_MAX:
            period.failures_by_client[client] = earlier + 1
            period.failures.append(_sample(record, head, result, seconds))


def _by_path(kinds: dict[bytes, int]) -> dict[str, int]:
    counts: dict[str, int] = {}
    for kind, count in kinds.items():
        path = path_pattern(kind.partition(b" ")[2])
        counts[path] = counts.get(path, 0) + count
    return counts


def _classify_response(head: RequestHead, response: ResponseHead | None, status: int) -> RequestResult:
    if status >= 400:
        return "rejected"
    if response is None or head.method == b"OPTIONS" or (status >= 300 and status != 304):
        return "auxiliary"
    types = header_values(response.fields.forwarded, b"content-type")
    return "auxiliary" if types and _ASSET_TYPE.match(types[0]) else "ok"


def _group(path: bytes) -> str:
    """Return a name that similar paths share, such as `/orders/*` or `/blog/`."""
    pattern = page_pattern(path)
    directory, _, name = pattern.rstrip("/").rpartition("/")
    # Scanners invent top-level paths, and a working `/api/version` says nothing about `/api/17`.
    return pattern if not directory or name == "*" else f"{directory}/"


def _sample(record: Record, head: RequestHead, result: RequestResult, seconds: float) -> RequestSample:
    path, _, query = head.target.partition(b"?")
    origin = crc32(head.method + b" " + record.host)
    names = b"&".join(_PARAMETER_NAME.findall(b"&" + query[:PATH_BYTES_MAX]))
    has_auxiliary_path = is_auxiliary_path(path)
    return RequestSample(
        url=crc32(b" url " + head.target, origin),
        page=crc32(b" page " + path + b"?" + names, origin),
        group=crc32((b" assets " if has_auxiliary_path else b" pages ") + _group(path).encode(), origin),
        client=crc32(subscriber_network(record.client_address).encode()),
        is_auxiliary=result == "auxiliary" or has_auxiliary_path,
        result=result,
        seconds=seconds,
    )
