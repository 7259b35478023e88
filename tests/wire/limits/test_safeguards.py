"""Every safeguard against clients holds over each HTTP version, also on a busy connection."""

import re
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, fields, replace
from functools import partial
from math import inf
from time import monotonic
from typing import Any, cast

import pytest

from harness.daemons.daemon import ROOT
from harness.wire.proxy import DEADLINE_S, LISTENER, Connection, Origin, Proxy, response
from harness.wire.tls import PEM_FILES, TLS
from lb.http2.flow_control import NEAR_WINDOW
from lb.http2.token_bucket import TokenBucket
from lb.model import ListenerLimits, ListenerTimeouts, Route
from lb.proxy.clients import client as client_module
from lb.proxy.clients import http1, http2, http3
from lb.proxy.worker_state import BUFFERED_BYTES_MAX
from quic.harness import Server
from quic.peer import Field, request
from wire.limits.any_version import ABORTED, AnyClient, Http1Client, Http2Client, Http3Client

KIB, MIB = 1024, 1024 * 1024
ALL, MULTIPLEXED = (1, 2, 3), (2, 3)
SHORT_S = 0.2
BUSY_INTERVAL_S = 0.05
PATIENT = ListenerTimeouts(header=600.0, stall=600.0, idle=600.0)
ROUTES = Route("small", path="/small", upstream="app", body_max=KIB), Route("all", upstream="app")


def post(path: bytes = b"/", length: int | None = None) -> list[Field]:
    return request(path, *([] if length is None else [(b"content-length", b"%d" % length)]), method=b"POST")


class Trial:
    """
    A proxy and one client, whose connection has already served requests.

    A busy client also has an open upload, and keeps sending other requests for as long as it waits.
    """

    def __init__(self, stack: ExitStack, version: int, limits: ListenerLimits) -> None:
        self.version, self._stack = version, stack
        self.download_ended = threading.Event()
        self._has_ended = threading.Event()
        stack.callback(self._has_ended.set)
        self.origin = stack.enter_context(Origin(self._respond))
        # With small segments, the kernel buffers little of an upload that the backend does not read.
        self.origin._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
        listener = replace(LISTENER, limits=limits, timeouts=PATIENT)
        if version == 3:
            listener = replace(listener, tls=TLS, http3=True)
        self.proxy = Proxy([self.origin], listener=listener, routes=ROUTES, material=PEM_FILES)
        stack.enter_context(self.proxy)
        self._udp = Server(self.proxy, self.origin, stack) if version == 3 else None
        self.open_upload: int | None = None
        self._other: int | None = None
        self._other_due = 0.0
        self.client = self.connect()
        for _ in range(2):  # With the second request, the proxy has measured the round-trip time.
            assert self.ask(request()) == 200

    def _respond(self, connection: Connection, _: int) -> None:
        while True:
            if connection.sock.recv(64, socket.MSG_PEEK).startswith(b"POST /unread"):
                self._has_ended.wait()
                return
            if not (received := connection.request()):
                return
            if received.startswith(b"GET /endless"):
                try:
                    connection.send(b"HTTP/1.1 200 OK\r\n\r\n")
                    while True:
                        connection.send(bytes(64 * KIB))
                except ConnectionError:
                    self.download_ended.set()
            elif not received.startswith(b"GET /unanswered"):
                connection.send(response(bytes(8 * KIB) if received.startswith(b"GET /other") else b"ok"))

    def connect(self) -> AnyClient:
        """Return a new client."""
        if self._udp is not None:
            return Http3Client(self._udp.client(max_stream_data=64 * KIB))
        sock = self._stack.enter_context(self.proxy.connect())
        return Http1Client(sock) if self.version == 1 else Http2Client(sock)

    def become_busy(self) -> None:
        """Open the upload. Its timeouts are those from before any call of `shorten`."""
        self.open_upload = self.client.send(post(), end=False)
        self.wait(lambda: self.proxy.running)

    def stop_other_requests(self) -> None:
        """Leave a busy client with only its open upload."""
        self._other_due = inf

    def shorten(self, timeout: str) -> None:
        """Reload with a short timeout, which a slow machine could have exceeded while connecting."""
        listener = replace(self.proxy.listener, timeouts=replace(PATIENT, **{timeout: SHORT_S}))
        self.proxy.install(replace(self.proxy._plans, listeners=(listener,)))

    def wait(self, condition: Callable[[], object], meanwhile: Callable[[], object] = bool) -> None:
        """Run the client until `condition` holds."""
        client, deadline = self.client, monotonic() + DEADLINE_S
        while not condition():
            assert monotonic() < deadline, "the safeguard did not act"
            meanwhile()
            is_due = monotonic() > self._other_due and (self._other is None or client.outcome(self._other))
            if self.open_upload is not None and is_due and not client.is_closed:
                self._other, self._other_due = client.send(request(b"/other")), monotonic() + BUSY_INTERVAL_S
            client.poll()

    def outcome(self, number: int, meanwhile: Callable[[], object] = bool) -> int:
        """Wait for a request's status, or `ABORTED`."""
        self.wait(lambda: self.client.outcome(number), meanwhile)
        return self.client.outcome(number)

    def ask(self, head: Sequence[Field], body: bytes | None = None) -> int:
        """Send a request, and return its outcome."""
        number = self.client.send(head, end=body is None)
        if body is not None:
            self.client.send_body(number, body, end=True)
        return self.outcome(number)

    def check_others_continue(self) -> None:
        """Check that the open upload of a busy client has survived."""
        if self.open_upload is not None:
            self.client.send_body(self.open_upload, b"x", end=True)
            assert self.outcome(self.open_upload) == 200

    def forwarded(self, text: bytes) -> bool:
        """Whether the backend has received a whole request that contains `text`."""
        return any(text in each for each in self.origin.requests)

    def count(self, metric: str, label: str, value: str) -> float:
        """Return the sum of the series of a counter that have this label."""
        return self.proxy.reading.refresh().sum_by(metric, label).get((value,), 0)

    @property
    def connection(self) -> http2.Http2Connection:
        """The proxy's side of a multiplexed connection."""
        return cast("http2.Http2Connection", self.proxy.call(lambda: self.proxy.http_clients[0]))

    def wait_for_backend(self, number: int) -> None:
        """Wait until a stream's request is connected to the backend."""
        streams = self.connection.streams
        self.wait(lambda: number in streams and streams[number].is_forwarding_request_body)


# The checks. Each raises AssertionError unless its safeguard acts.

Check = Callable[[Trial, pytest.MonkeyPatch], None]


def rejects(statuses: Sequence[int], head: Sequence[Field], body: bytes | None = None) -> Check:
    def check(trial: Trial, _: pytest.MonkeyPatch) -> None:
        assert trial.ask([*head, (b"x-mark", b"1")], body) in statuses
        trial.check_others_continue()
        assert not trial.forwarded(b"x-mark")

    return check


def huge_header_block(trial: Trial, _: pytest.MonkeyPatch) -> None:
    trial.client.send(request(b"/", *[(b"x", b"x" * 10_000)] * 27))
    trial.wait(lambda: trial.client.is_closed)


def outer_whitespace(trial: Trial, _: pytest.MonkeyPatch) -> None:
    for value in (b" 1", b"2 ", b"\t3\t"):
        assert trial.ask(request(b"/", (b"if-match", value), method=b"DELETE")) == 200
        assert re.search(rb"\r\nif-match:\s*%b\s*\r\n" % value.strip(), b"".join(trial.origin.requests))


def many_trailers(trial: Trial, _: pytest.MonkeyPatch) -> None:
    number = trial.client.send(post(), end=False)
    trial.client.send_body(number, b"x")
    trial.client.send_trailers(number, [(b"x-mark", b"1")] * 300)
    assert trial.outcome(number) in (400, ABORTED)
    trial.check_others_continue()
    assert not trial.forwarded(b"x-mark")


def incomplete_headers(trial: Trial, _: pytest.MonkeyPatch) -> None:
    def skip_wait_for_ping() -> None:
        """A busy HTTP/2 connection gets a PING first, which it cannot answer within a frame."""
        if connection is not None and connection._ping_pending:
            connection.deadline = 0.0

    connection = trial.connection if trial.version == 2 else None
    trial.shorten("header")
    assert trial.outcome(trial.client.send_incomplete(request()), skip_wait_for_ping) in (408, ABORTED)
    if trial.version == 3:
        trial.check_others_continue()


def stalled_upload(trial: Trial, _: pytest.MonkeyPatch) -> None:
    trial.shorten("stall")
    number = trial.client.send(post(length=100), end=False)
    trial.client.send_body(number, b"x")
    assert trial.outcome(number) in (408, ABORTED)
    trial.check_others_continue()


def slow_upload(trial: Trial, patch: pytest.MonkeyPatch) -> None:
    patch.setattr(client_module, "RATE_GRACE_S", SHORT_S)
    number = trial.client.send(post(length=MIB), end=False)
    assert trial.outcome(number, lambda: trial.client.send_body(number, b"x")) == 408


def unread_download(trial: Trial, _: pytest.MonkeyPatch) -> None:
    trial.shorten("stall")
    if isinstance(trial.client, Http1Client):
        trial.client.reads = False
    trial.client.send(request(b"/endless"))
    trial.wait(trial.download_ended.is_set)
    assert trial.count("lb_limit_rejections_total", "limit", "http2_memory") == 0
    trial.check_others_continue()


def idle_connection(trial: Trial, _: pytest.MonkeyPatch) -> None:
    trial.shorten("idle")
    assert trial.ask(request()) == 200
    if trial.open_upload is not None:
        trial.proxy.await_ticks(2)
        trial.check_others_continue()
        trial.open_upload = None
    trial.wait(lambda: trial.client.is_closed)


def second_connection(*outcomes: int) -> Check:
    def check(trial: Trial, _: pytest.MonkeyPatch) -> None:
        if trial.open_upload is None:  # An idle connection would make way for the new one.
            trial.client.send(request(b"/unanswered"))
            trial.wait(partial(trial.forwarded, b"/unanswered"))
        second = trial.connect()
        number = second.send(request())
        trial.wait(lambda: second.outcome(number), second.poll)
        assert second.outcome(number) in outcomes
        trial.check_others_continue()

    return check


def many_streams(trial: Trial, _: pytest.MonkeyPatch) -> None:
    """HTTP/2 refuses the excess, and QUIC keeps the client from sending it."""
    streams = trial.connection.streams
    trial.stop_other_requests()
    trial.wait(lambda: len(streams) == (trial.open_upload is not None))
    for _count in range(6):
        trial.client.send(request(b"/unanswered"))
    trial.wait(lambda: trial.proxy.running >= 4)
    trial.proxy.await_ticks(1)
    assert trial.proxy.running == 4


def filler(trial: Trial, _: pytest.MonkeyPatch) -> None:
    for _count in range(3):  # Requests in between make up for a few.
        trial.client.send_filler(3 if trial.version == 1 else 400)
        assert trial.ask(request()) == 200
    trial.client.send_filler(20_000)
    trial.wait(lambda: trial.client.is_closed)
    if trial.version > 1:
        trial.wait(partial(trial.count, "lb_http2_goaways_total", "reason", "enhance_your_calm"))


def repeats(head: Sequence[Field], count: int) -> Check:
    def check(trial: Trial, _: pytest.MonkeyPatch) -> None:
        trial.connection._control_frames = TokenBucket((25, 0), monotonic())
        trial.stop_other_requests()  # A valid request would make up for the rejected ones.
        for _request in range(count):
            trial.client.send(head)
        trial.wait(lambda: trial.client.is_closed)
        trial.wait(partial(trial.count, "lb_http2_goaways_total", "reason", "enhance_your_calm"))

    return check


def rapid_resets(trial: Trial, _: pytest.MonkeyPatch) -> None:
    trial.connection._resets = TokenBucket((3, 0), monotonic())
    streams = trial.connection.streams
    for _request in range(3 + 1):
        number = trial.client.send(post(), end=False)
        trial.wait_for_backend(number)
        exchange = streams[number].exchange
        assert exchange is not None
        exchange.started += DEADLINE_S  # The cancellation is then rapid, however slow this machine is.
        trial.client.cancel(number)
        trial.wait(lambda: number not in streams)  # noqa: B023
    trial.wait(partial(trial.count, "lb_http2_goaways_total", "reason", "enhance_your_calm"))
    trial.check_others_continue()


def held_memory(trial: Trial, _: pytest.MonkeyPatch) -> None:
    budget = trial.proxy.server.worker.budget
    budget.limit, budget.stalled_limit = MIB // 2, MIB // 4
    numbers = [trial.client.send(request(b"/unanswered", (b"x", b"x" * 20_000))) for _ in range(8)]
    trial.wait(lambda: ABORTED in map(trial.client.outcome, numbers))
    trial.wait(partial(trial.count, "lb_limit_rejections_total", "limit", "http2_memory"))


def waiting_uploads(*, are_buffers_full: bool) -> Check:
    def check(trial: Trial, _: pytest.MonkeyPatch) -> None:
        def is_credit_used_up() -> bool:
            engine = connection.engine
            credit = min(engine.recv_window, max(engine.streams[each].recv_window for each in numbers))
            return engine.unread > MIB // 2 and credit <= 32 * KIB  # ngtcp2 withholds up to this much.

        connection = trial.connection
        connection.engine.bdp = NEAR_WINDOW + 1  # As for a distant client, windows grow at once.
        trial.proxy.server.worker.buffer_budget -= BUFFERED_BYTES_MAX * are_buffers_full
        numbers = [trial.client.send(post(b"/unread", 16 * MIB), end=False) for _ in range(2)]
        for number in numbers:
            trial.wait_for_backend(number)
            trial.proxy.call(partial(connection.engine.grow_windows, number))
            trial.client.send_body(number, bytes(8 * MIB))
        trial.wait(lambda: trial.proxy.call(is_credit_used_up) and all(map(trial.client.is_blocked, numbers)))
        assert trial.ask(request()) == 200
        assert trial.proxy.call(lambda: connection.engine.unread) < 3 * MIB

    return check


def endless_rejected_upload(trial: Trial, patch: pytest.MonkeyPatch) -> None:
    for module, names in (
        (http1, ("LINGER_MAX_S",)),
        (http2, ("RESET_DELAY_S", "RESET_DELAY_MAX_S")),
        (http3, ("DISCARD_PAUSE_S", "DISCARD_MAX_S")),
    ):
        for name in names:
            patch.setattr(module, name, SHORT_S)
    number = trial.client.send(post(b"/small", length=1 << 40), end=False)
    assert trial.outcome(number) == 413
    trial.wait(lambda: trial.client.is_stopped(number), lambda: trial.client.send_body(number, b"x"))
    trial.check_others_continue()


@dataclass
class Row:
    """A safeguard. `covers` names its config keys and constants, and `limits` configures the listener."""

    covers: str
    check: Check
    versions: Sequence[int] = ALL
    limits: ListenerLimits = ListenerLimits()  # noqa: RUF009  # It is frozen.


MANY_FIELDS = request(b"/", *[(b"x", b"1")] * 300)
SAFEGUARDS = {
    "large headers": Row("limits.header_size", rejects([431], request(b"/", (b"x", b"x" * 33_000)))),
    "a huge header": Row("HEAD_BYTES_MAX", rejects([431], request(b"/", (b"x", b"x" * 70_000)))),
    "a huge header block": Row("CLIENT_BLOCK_MAX", huge_header_block),
    "many headers": Row("limits.header_count", rejects([431], request(b"/", *[(b"x", b"1")] * 101))),
    "very many headers": Row("HEAD_FIELDS_MAX", rejects([431], MANY_FIELDS)),
    "a long target": Row("limits.request_line_size", rejects([414], request(b"/" + b"x" * 9000))),
    "a control character": Row("", rejects([400], request(b"/", (b"if-match", b"1\x01")))),
    "an invalid name": Row("", rejects([400, ABORTED], request(b"/", (b"if match", b"1")))),
    "outer whitespace": Row("", outer_whitespace),
    "a huge length": Row("LENGTH_DIGITS_MAX", rejects([400, ABORTED], post(length=10**19), b"x")),
    "a wrong length": Row("", rejects([ABORTED], post(length=9), b"x"), MULTIPLEXED),
    "a large declared body": Row("body_max", rejects([413], post(b"/small", 2 * KIB), bytes(2 * KIB))),
    "a large streamed body": Row("body_max", rejects([413], post(b"/small"), bytes(2 * KIB))),
    "many trailers": Row("TRAILER_FIELDS_MAX TRAILERS_BYTES_MAX", many_trailers),
    "incomplete headers": Row("timeouts.header", incomplete_headers),
    "a stalled upload": Row("timeouts.stall", stalled_upload),
    "a slow upload": Row("limits.body_rate_min", slow_upload, limits=ListenerLimits(body_rate_min=MIB)),
    "an unread download": Row("timeouts.stall QUEUED_MAX", unread_download),
    "an idle connection": Row("timeouts.idle", idle_connection),
    "a full listener": Row(
        "limits.connections", second_connection(503, ABORTED), limits=ListenerLimits(connections=1)
    ),
    "a client's connections": Row(
        "limits.connections_per_client",
        second_connection(429, ABORTED),
        limits=ListenerLimits(connections_per_client=1),
    ),
    "many streams": Row(
        "limits.concurrent_streams", many_streams, MULTIPLEXED, ListenerLimits(concurrent_streams=4)
    ),
    "empty frames": Row("OVERHEAD_FRAMES_MAX EMPTY_LINE_BYTES_MAX", filler),
    "repeated malformed requests": Row("OVERHEAD_FRAMES_MAX", repeats([(b"x", b"1")], 1500), MULTIPLEXED),
    "repeated large headers": Row("CONTROL_RATE_LIMIT", repeats(MANY_FIELDS, 3), MULTIPLEXED),
    "rapid resets": Row("RESET_RATE_LIMIT", rapid_resets, MULTIPLEXED),
    "held memory": Row("BUDGET_BYTES_MAX STALLED_BYTES_MAX", held_memory, MULTIPLEXED),
    "waiting uploads": Row(
        "STREAM_WINDOW_MAX WINDOW_GROWTH_MAX",
        waiting_uploads(are_buffers_full=False),
        MULTIPLEXED,
        ListenerLimits(concurrent_streams=6),
    ),
    "waiting uploads and full buffers": Row("", waiting_uploads(are_buffers_full=True), MULTIPLEXED),
    "an endless rejected upload": Row(
        "LINGER_MAX_S RESET_DELAY_MAX_S DISCARD_MAX_S", endless_rejected_upload
    ),
}
# The limits that need no row, by the reason.
NOT_SHARED = {
    "It sizes a cache, a batch or a fast path, and rejects nothing.": """
        AHEAD_MAX AUTHORITY_BYTES_MAX HEAD_CACHED_MAX JOIN_BYTES_MAX LOOKAHEAD_CHUNKS_MAX
        REMEMBERED_BYTES_MAX RESETS_PER_TURN_MAX REUSED_LINES_BYTES_MAX SHARE_BYTES_MAX
        UNCOUNTED_BYTES_MAX""",
    "It belongs to overload, which test_shedding.py and tests/quic/test_overload.py cover.": """
        GOAWAY_POSTPONED_MAX_S PROBE_AGE_MAX_S PROBE_BYTES_MAX RESETS_PER_REJECTION_MAX""",
    "It applies to upgrades, and test_upgrade_transfers.py covers each version.": "PAUSE_MAX_S",
    "It only selects a parser, and test_parsing_cost.py covers both fast paths.": "PLAIN_FIELDS_MAX",
    "It applies to backends.": """
        BACKEND_STREAMS_MAX RESETS_MAX RESPONSE_FIELDS_MAX RESPONSE_HEAD_BYTES_MAX""",
    "It applies to shared connections, which tests/http2/test_trusted_proxies.py covers.": """
        SHARED_BLOCK_MAX SHARED_EMPTY_DATA_MAX WORK_MAX""",
    "The code that enforces it does not know the version.": "REJECTED_MAX UNIDENTIFIED_MAX",
    "Only HTTP/1.1 has chunks, a Connection header, and a limit on the requests of a connection.": """
        CHUNK_LINE_MAX CHUNK_OVERHEAD_MAX CONNECTION_OPTIONS_MAX REQUESTS_MAX""",
    "HTTP/3 has no dynamic table here, so it skips the rest of a section that is too large.": """
        CLIENT_ENTRIES_MAX TABLE_BYTES_MAX""",
    "It concerns frames that QUIC replaces, and ngtcp2 limits their state.": """
        ACKNOWLEDGEMENTS_MAX CLOSED_STREAMS_MAX FRAME_BYTES_MAX UNWRITTEN_MAX WINDOW_MAX""",
    "tests/quic/test_streams.py tests its form in HTTP/3.": "RESERVED_BYTES_MAX SETTINGS_MAX",
}
CLIENT_MODULES = (
    *("lb/http1/*.py", "lb/http2/*.py", "lb/http3/*.py", "lb/proxy/clients/*.py"),
    *("lb/proxy/limits/client_connections.py", "lb/proxy/listeners/transfers.py"),
    "lb/proxy/serving/proxy_header.py",
)


def cases() -> Iterator[Any]:
    for name, row in SAFEGUARDS.items():
        for version in row.versions:
            for is_busy in (False, True) if version in MULTIPLEXED else (False,):
                label = f"{name}, HTTP/{version}{', busy' if is_busy else ''}"
                yield pytest.param(
                    row, version, is_busy, id=label, marks=[pytest.mark.http3] * (version == 3)
                )


@pytest.mark.heavy
@pytest.mark.parametrize(("row", "version", "is_busy"), list(cases()))
def test_safeguard_holds(row: Row, version: int, is_busy: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "RATE_GRACE_S", 600.0)
    with ExitStack() as stack:
        trial = Trial(stack, version, row.limits)
        if is_busy:
            trial.become_busy()
        row.check(trial, monkeypatch)


def test_every_limit_has_a_row() -> None:
    """If this fails, add a row to `SAFEGUARDS`, or give the reason in `NOT_SHARED`."""
    source = "".join(path.read_text() for each in CLIENT_MODULES for path in ROOT.glob(each))
    limits = {
        *re.findall(r"(?m)^([A-Z]\w*_(?:MAX|MAX_S|LIMIT))\b", source),
        *(f"limits.{each.name}" for each in fields(ListenerLimits)),
        *(f"timeouts.{each.name}" for each in fields(ListenerTimeouts)),
        *(each.name for each in fields(Route) if each.name.endswith("_max")),
    }
    assert limits == set(
        " ".join([*(row.covers for row in SAFEGUARDS.values()), *NOT_SHARED.values()]).split()
    )
