"""
Measures goodput at twice a proxy's capacity.

Requests are sent regardless of the responses, as by independent users, who give up after `PATIENCE_S`. A
CPU cgroup limits the proxy to a share of a core, so that one Python client can overload it. A shared
machine changes its speed from second to second, so a twin of the proxy shows the capacity at the same time.
"""

import contextlib
import re
import resource
import select
import socket
import ssl
import statistics
import sys
import time
from bisect import bisect
from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from proxying.compare import family
from proxying.edge_traffic import browser
from proxying.edge_traffic.browser import frame
from proxying.edge_traffic.client import CONTEXTS, close, connect, run_scripts
from proxying.edge_traffic.testbed import Samples, Server
from proxying.stress_rows.configs import Features
from proxying.stress_rows.cost import Results, Workload, cpu_per_operation
from proxying.stress_rows.http2_users import FIRST_BLOCK, LATER_BLOCK, Http2Users
from proxying.stress_rows.testbed import (
    NotMeasurableError,
    StressTestbed,
    encode_request,
    parse_response,
    process_cpu_seconds,
    send_requests,
    worker_pid,
)

PATIENCE_S = 2.0
LOAD_FACTOR = 2
_GOODPUT_MIN = 1.0  # Percent. This keeps the ratio finite if a proxy serves nobody.
_SATURATED_MIN = 0.7  # A proxy that uses less of its CPU share was not overloaded.
# The part of the client's file descriptors that waiting users may hold. Idle connections need the rest.
_FILES_FRACTION = 0.4
_BUSY_USERS = 32  # The requests in flight while the capacity is measured.
_WARM_UP_S = 2.0
_RATE_WINDOW_S = 1.0  # The load follows the twin's rate during this time.
_POLL_S = 0.002
_CPU_PERIOD_US = 20_000
_CPU_QUOTA_US_MIN = 1000  # The kernel accepts no smaller quota.
_NGINX_DEFAULT_BACKLOG = 511
_REQUEST = encode_request("/1k/")

_Visit = Generator[tuple[socket.socket, int], None, bool]


class Users(Protocol):
    """Sends numbered requests, and collects the numbers of those that get status 200."""

    served: list[int]

    def send(self, number: int) -> None:
        """Start a request."""

    def give_up(self, number: int) -> None:
        """Abandon a request, unless it has ended."""

    def on_ready(self, fd: int) -> None:
        """Handle an event of one socket."""

    def close(self) -> None:
        """Close all connections."""


class Http1Users:
    """With TLS, each user opens a connection. Otherwise, a user takes an idle connection if there is one."""

    def __init__(self, poll: select.epoll, port: int, *, tls: bool, sources: Sequence[str] = ()) -> None:
        """If there are `sources`, each user opens a connection from the next of these addresses."""
        self.served: list[int] = []
        self._poll = poll
        self._port = port
        self._tls = tls
        self._sources = sources
        self._idle: list[socket.socket] = []
        self._visits: dict[int, _Visit] = {}
        self._waiting: dict[int, int] = {}  # The request that waits for each file descriptor.

    def send(self, number: int) -> None:
        self._visits[number] = self._visit(number)
        self._advance(number)

    def give_up(self, number: int) -> None:
        if visit := self._visits.pop(number, None):
            visit.close()

    def on_ready(self, fd: int) -> None:
        self._advance(self._waiting.pop(fd))

    def close(self) -> None:
        for sock in self._idle:
            sock.close()

    def _advance(self, number: int) -> None:
        try:
            sock, event = next(self._visits[number])
        except StopIteration as end:
            del self._visits[number]
            if end.value:
                self.served.append(number)
            return
        self._waiting[sock.fileno()] = number
        try:
            self._poll.modify(sock, event | select.EPOLLONESHOT)
        except FileNotFoundError:
            self._poll.register(sock, event | select.EPOLLONESHOT)

    def _visit(self, number: int) -> _Visit:
        """Make one request, and yield each socket event to wait for. Return whether the status was 200."""
        is_new, reusable = not self._idle, False
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) if is_new else self._idle.pop()
        try:
            if is_new:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self._sources:
                    sock.bind((self._sources[number % len(self._sources)], 0))
                sock.connect_ex(("127.0.0.1", self._port))
                yield sock, select.EPOLLOUT
            if self._tls:
                sock = CONTEXTS["http/1.1"].wrap_socket(
                    sock, server_hostname=browser.HOST, do_handshake_on_connect=False
                )
                while not _handshake(sock):
                    yield sock, select.EPOLLIN
            sock.send(_REQUEST)
            data = b""
            while (response := parse_response(data)) is None:
                yield sock, select.EPOLLIN
                with contextlib.suppress(ssl.SSLWantReadError):
                    if not (piece := sock.recv(65536)):
                        return False
                    data += piece
            status, stays_open = response
            reusable = stays_open and not (self._tls or self._sources)
            return status == 200
        except OSError:
            return False
        finally:
            if reusable:
                self._idle.append(sock)
            else:
                sock.close()


def _handshake(sock: ssl.SSLSocket) -> bool:
    try:
        sock.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True


def offer_load(poll: select.epoll, users: Users, rate: float, total: int) -> None:
    """Send `total` requests at `rate` per second, and wait until the last user has given up."""
    start, sent = time.monotonic(), 0
    deadlines: deque[tuple[float, int]] = deque()
    while sent < total or deadlines:
        now = time.monotonic()
        while deadlines and deadlines[0][0] < now:  # First, to free their file descriptors.
            users.give_up(deadlines.popleft()[1])
        while sent < min(total, (now - start) * rate):
            users.send(sent)
            deadlines.append((start + sent / rate + PATIENCE_S, sent))
            sent += 1
        for fd, _ in poll.poll(_POLL_S):
            users.on_ready(fd)


class _CapacityMeter:
    """A fixed number of users who send one request after another, and so cannot overload a proxy."""

    def __init__(self, poll: select.epoll, users: Users) -> None:
        self._poll = poll
        self._users = users
        self._sent = 0
        self._times: list[float] = []  # The monotonic time of each response.

    def advance(self, timeout_s: float) -> None:
        """Handle the responses that arrive within `timeout_s`, and replace their requests."""
        for fd, _ in self._poll.poll(timeout_s):
            self._users.on_ready(fd)
        self._times += [time.monotonic()] * (len(self._users.served) - len(self._times))
        while self._sent < len(self._times) + _BUSY_USERS:
            self._users.send(self._sent)
            self._sent += 1

    def rate(self, start: float, end: float) -> float:
        """Return the responses per second between two monotonic times."""
        return (bisect(self._times, end) - bisect(self._times, start)) / (end - start)

    def stop(self) -> None:
        """Abandon the requests in flight."""
        for number in range(self._sent):
            self._users.give_up(number)


def _overload(poll: select.epoll, users: Users, meter: _CapacityMeter, seconds: float) -> tuple[float, float]:
    """Send `LOAD_FACTOR` times the meter's rate. Return the capacity and goodput in the second half."""
    start = time.monotonic() + _WARM_UP_S
    while time.monotonic() < start:
        meter.advance(_POLL_S)
    half, end = start + seconds / 2, start + seconds
    sent_at: list[float] = []
    before, due, abandoned = start, 0.0, 0
    # The load continues until the last counted user has given up. Otherwise, a long queue would earn a bonus.
    while (now := time.monotonic()) < end + PATIENCE_S:
        while abandoned < len(sent_at) and sent_at[abandoned] + PATIENCE_S < now:
            users.give_up(abandoned)
            abandoned += 1
        due += LOAD_FACTOR * meter.rate(now - _RATE_WINDOW_S, now) * (now - before)
        while len(sent_at) < int(due):
            users.send(len(sent_at))
            sent_at.append(now)
        before = now
        for fd, _ in poll.poll(_POLL_S):
            users.on_ready(fd)
        meter.advance(0)
    for number in range(abandoned, len(sent_at)):
        users.give_up(number)
    meter.stop()
    served = sum(half <= sent_at[number] < end for number in users.served)
    return meter.rate(half, end), served / (end - half)


@contextlib.contextmanager
def cpu_limit(server: Server, share: float) -> Iterator[None]:
    """Limit all processes of a proxy to a share of one core, with cgroups of either version."""
    quota = max(_CPU_QUOTA_US_MIN, int(_CPU_PERIOD_US * share))
    period = int(quota / share)
    if Path("/sys/fs/cgroup/cpu/cpu.cfs_quota_us").exists():
        root, controller = Path("/sys/fs/cgroup/cpu"), r"[:,]cpu[:,]"
        settings = {"cpu.cfs_period_us": str(period), "cpu.cfs_quota_us": str(quota)}
    else:
        root, controller = Path("/sys/fs/cgroup"), "^0::"
        settings = {"cpu.max": f"{quota} {period}"}
    group = root / f"accord-bench-{server.pid}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            for name, value in settings.items():
                (group / name).write_text(value)
            lines = Path(f"/proc/{server.pid}/cgroup").read_text().splitlines()
            previous = next(line for line in lines if re.search(controller, line)).rpartition(":/")[2]
            stack.callback(_move_processes, group, root / previous)
            for pid in family(server.pid):
                with contextlib.suppress(ProcessLookupError):
                    (group / "cgroup.procs").write_text(str(pid))
        except OSError as error:
            raise NotMeasurableError(f"it needs a writable CPU cgroup: {error.strerror}") from error
        yield


def _move_processes(source: Path, destination: Path) -> None:
    for pid in (source / "cgroup.procs").read_text().split():
        with contextlib.suppress(ProcessLookupError):
            (destination / "cgroup.procs").write_text(pid)


def _new_tls_clients(server: Server) -> int:
    for _ in range(15):
        clients = connect(server.ports.web, "http/1.1", 8)
        run_scripts(clients, [[_REQUEST]] * 8, 8)
        close(clients)
    return 15 * 8


def _http1_requests(server: Server) -> int:
    return send_requests(server.ports.plain, ["/1k/"] * 4000, 32)


def _http2_requests(server: Server) -> int:
    flags = browser.END_STREAM | browser.END_HEADERS
    script = [
        frame(browser.HEADERS, flags, 2 * turn + 1, LATER_BLOCK if turn else FIRST_BLOCK)
        for turn in range(125)
    ]
    clients = connect(server.ports.web, "h2", 32)
    count = run_scripts(clients, [script] * 32, 32, streams=(1, 1))
    close(clients)
    return count


@dataclass(frozen=True)
class _Traffic:
    """One kind of client."""

    peers: list[str]
    sample: Workload  # Its CPU time gives a first estimate of the capacity.
    users: Callable[[select.epoll, Server], Users]


_TRAFFIC = {
    "overload-tls": _Traffic(
        ["nginx"], _new_tls_clients, lambda poll, server: Http1Users(poll, server.ports.web, tls=True)
    ),
    "overload-h1": _Traffic(
        [], _http1_requests, lambda poll, server: Http1Users(poll, server.ports.plain, tls=False)
    ),
    "overload-h2": _Traffic([], _http2_requests, lambda poll, server: Http2Users(poll, server.ports.web)),
}


def _affordable_share(server: Server, traffic: _Traffic, share: float) -> float:
    """Return `share`, or less if the users of so fast a proxy would need too many sockets."""
    rate = share / statistics.median(cpu_per_operation([server], traffic.sample, 3, 1)[server.name])
    rate_max = _FILES_FRACTION * resource.getrlimit(resource.RLIMIT_NOFILE)[0] / LOAD_FACTOR / PATIENCE_S
    return share * min(1.0, rate_max / rate)


def _goodput_percent(server: Server, twin: Server, traffic: _Traffic, share: float, seconds: float) -> float:
    """Return the rate of timely responses, as a percentage of what `twin` serves at the same time."""
    share, worker = _affordable_share(server, traffic, share), worker_pid(server)
    with (
        _limited_users(twin, traffic, share) as twin_users,
        _limited_users(server, traffic, share) as (poll, users),
    ):
        before = process_cpu_seconds(worker)
        capacity, served = _overload(poll, users, _CapacityMeter(*twin_users), seconds)
        used = (process_cpu_seconds(worker) - before) / (seconds + PATIENCE_S)
    goodput = 100 * served / capacity
    details = f"capacity {capacity:.0f}/s, goodput {goodput:.0f} %, {used:.1%} of a core"
    print(f"  {server.name}: {details}", file=sys.stderr)
    if used < _SATURATED_MIN * share:
        raise NotMeasurableError(f"{server.name} was not overloaded; use a lower --cpu-share")
    return max(goodput, _GOODPUT_MIN)


@contextlib.contextmanager
def _limited_users(server: Server, traffic: _Traffic, share: float) -> Iterator[tuple[select.epoll, Users]]:
    """Connect new users to a proxy, and then limit it to `share` of a core."""
    with (
        select.epoll() as poll,
        contextlib.closing(traffic.users(poll, server)) as users,
        cpu_limit(server, share),
    ):
        yield poll, users


def measure_overload(testbed: StressTestbed, row: str) -> Results:
    """Overload each proxy in turn with the clients of `row`."""
    traffic, options = _TRAFFIC[row], testbed.options
    # A backlog that is scaled like the CPU gives the same wait as nginx's default on a whole core.
    backlog = max(8, int(_NGINX_DEFAULT_BACKLOG * options.cpu_share))
    samples: Samples = {}
    features = Features(health_checks=True, nginx_backlog=backlog)
    with (
        testbed.proxies(traffic.peers, features) as servers,
        testbed.proxies(traffic.peers, features) as twins,
    ):
        for server, twin in list(zip(servers, twins, strict=True)) * options.repeat:
            goodput = _goodput_percent(server, twin, traffic, options.cpu_share, options.seconds)
            samples.setdefault(server.name, []).append(goodput)
    return {row: samples}
