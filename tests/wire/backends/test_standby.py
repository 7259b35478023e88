"""A pool that serves nothing is left for its backup or its `failover`, and one that works is kept."""

import re
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import cycle
from select import select
from time import monotonic
from typing import Any

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import RequestReceived

from harness.wire.automatic_limit import impose_limit
from harness.wire.cache import ROUTE, ask, body, install_builtin
from harness.wire.peers import ProtocolPair, ReceivedRequest
from harness.wire.proxy import DEADLINE_S, Connection, Origin, read_response, response, until
from harness.wire.tcp import TCP, greeting, logged, receive
from harness.wire.tls import PEM_FILES, tls_origin
from lb.balance.canary_analysis import GROUPS
from lb.balance.failover import MOVES_PER_ENDPOINT
from lb.balance.load_figures import BUSY_S
from lb.balance.outlier import Ejection
from lb.http2.grpc import HEALTH_CHECK
from lb.ipc.snapshots.deploy_plans import DeployPlan
from lb.model import Endpoint, Outlier, Retries, Upstream, UpstreamLimits, UpstreamTls
from lb.proxy.backends.upstream import LiveUpstream
from wire.backends.test_failover import Chain, chain, named, refusing

POOL = Upstream("app")
PAGES = ("/cart", "/news", "/user")
PROBE = b"lb-outlier-probe"
FROZEN, CLOSED = -1, 0  # In place of a status.

both_kinds = pytest.mark.parametrize("kind", ["failover", "backup"])


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


class App:
    """A pool's application. It responds with its name, and with the status that `status_of` gives."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.fields: tuple[bytes, ...] = ()  # Further headers of its errors.
        self.content_type = b"text/html"
        self.visits: list[bytes] = []  # The clients' requests.
        self.probes: list[bytes] = []
        self._status_of: Callable[[bytes], int] = lambda _: 200
        self._changed = threading.Condition()

    def answer(self, status: int | Callable[[bytes], int]) -> None:
        """Change the status, also for the requests that have found the application frozen."""
        with self._changed:
            self._status_of = status if callable(status) else lambda _: status
            self._changed.notify_all()

    def script(self, connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            (self.probes if PROBE in request else self.visits).append(request)
            with self._changed:
                self._changed.wait_for(lambda: self._status_of(request) != FROZEN, DEADLINE_S)
                status = self._status_of(request)
            if status in (FROZEN, CLOSED):
                return
            fields = self.fields if status >= 500 else (b"Content-Type: " + self.content_type,)
            connection.send(response(self.name.encode(), *fields, status=b"%d X" % status))


class Site:
    """A worker with the backends a and b of `pool`, and the backend s of `standby`."""

    def __init__(self, tiers: Chain, pool: App, standby: App) -> None:
        self.tiers, self.proxy, self.pool, self.standby = tiers, tiers.proxy, pool, standby

    @property
    def upstream(self) -> LiveUpstream:
        return self.proxy.server.config.upstreams["app"]

    def ask(self, path: str, method: str = "GET", *fields: str, host: str = "a") -> str:
        """Return the status and the name of whoever has responded."""
        reply = ask(self.proxy, path, *fields, method=method, host=host)
        return f"{reply[9:12].decode()} {body(reply).decode()}"

    def send(self, stack: ExitStack, path: str, method: str = "POST") -> socket.socket:
        return self.tiers.send(stack, f"{method} {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())

    def warm_up(self, paths: Sequence[str] = PAGES, *fields: str, host: str = "a") -> None:
        """Let each page work until the worker, which takes only samples, has seen it twice."""
        for path in paths:
            for _ in range(2):
                until(lambda: monotonic() > self.upstream.watch._next_sample_at, "the next sample")
                assert self.ask(path, "GET", *fields, host=host) == "200 pool"

    def has_left(self) -> bool:
        return bool(self.proxy.call(lambda: self.upstream.is_left))

    def visit_until_left(self, method: str = "GET") -> Counter[str]:
        answers: Counter[str] = Counter()
        pages = cycle(PAGES)
        until(lambda: answers.update([self.ask(next(pages), method)]) or self.has_left(), "the move")
        return answers

    def visit_for_probes(self, paths: Sequence[str], comparisons: int = 2, **options: Any) -> None:
        """Ask for `paths` until that many comparisons have ended, and check that the pool was kept."""
        pages, ends = cycle(paths), set()

        def has_compared() -> bool:
            self.ask(next(pages), **options)
            ends.add(self.proxy.call(lambda: self.upstream.watch._next_check_at))
            return len(ends - {0.0}) >= comparisons or self.has_left()

        until(has_compared, "the comparisons")
        assert (self.has_left(), self.standby.visits) == (False, [])

    def await_hold(self) -> None:
        until(lambda: self.upstream.dispatcher.is_holding, "the hold")

    def freeze(self, stack: ExitStack) -> list[socket.socket]:
        """Freeze the pool, and send requests into it until new ones are held."""
        self.pool.answer(FROZEN)
        stuck, pages = [], cycle(PAGES)

        def is_holding() -> bool:
            if self.upstream.watch._check is None:
                stuck.append(self.send(stack, next(pages)))
                until(lambda: self.upstream.active >= len(stuck), "the request")
                self.proxy.await_ticks(1)
            return self.upstream.dispatcher.is_holding

        until(is_holding, "the hold")
        return stuck


@contextmanager
def site_with(
    kind: str,
    policy: Upstream = POOL,
    spare: Upstream = POOL,
    serve: Callable[..., Origin] = Origin,
    **options: Any,
) -> Iterator[Site]:
    pool, standby = App("pool"), App("standby")
    with ExitStack() as stack:
        origins = [stack.enter_context(serve(each.script)) for each in (pool, pool, standby)]
        make = Endpoint if serve is Origin else lambda key, address: Endpoint(key, f"https://{address}")
        a, b, s = (make(key, each.address) for key, each in zip("abs", origins, strict=True))
        tiers = [(policy, [a, b, replace(s, backup=True)])]
        if kind == "failover":
            tiers = [(policy, [a, b]), (replace(spare, name="standby"), [s])]
        made = stack.enter_context(chain(*tiers, **options))
        stack.callback(pool.answer, CLOSED)
        yield Site(made, pool, standby)


def answer_of(sock: socket.socket) -> str:
    head, text = read_response(sock)
    return f"{head[9:12].decode()} {text.decode()}"


def path_of(request: bytes) -> str:
    return request.split()[1].decode()


# --- Leaving and returning ---


@both_kinds
@pytest.mark.parametrize("status", [500, 503, CLOSED])
def test_a_pool_that_fails_everything_is_left_and_returns_without_a_request(kind: str, status: int) -> None:
    with site_with(kind) as site:
        site.warm_up()
        site.pool.answer(status)

        site.visit_until_left("POST")

        assert [site.ask(path, "POST") for path in PAGES] == ["200 standby"] * 3
        site.pool.answer(200)
        until(lambda: not site.has_left(), "the return")
        assert site.ask("/cart", "POST") == "200 pool"


@both_kinds
def test_requests_wait_in_the_queue_for_the_verdict(stack: ExitStack, kind: str) -> None:
    with site_with(kind) as site:
        site.warm_up()
        stuck = site.freeze(stack)
        seen = len(site.pool.visits)

        held = [site.send(stack, "/order", method) for method in ("POST", "GET")]
        until(lambda: site.tiers.queued("app") >= 2, "the held requests")

        assert [answer_of(each) for each in held] == ["200 standby"] * 2
        assert [path_of(each) for each in site.pool.visits[seen:]].count("/order") == 0
        site.pool.answer(200)
        assert answer_of(stuck[0]) == "200 pool"


@both_kinds
def test_a_get_that_fails_during_the_comparison_is_saved(stack: ExitStack, kind: str) -> None:
    with site_with(kind) as site:
        site.warm_up()
        site.pool.answer(FROZEN)
        seen = len(site.pool.visits)
        clients = [site.send(stack, path, "GET") for path in PAGES[:2]]
        until(lambda: len(site.pool.visits) == seen + 2, "both requests")
        site.await_hold()

        site.pool.answer(503)

        assert [answer_of(each) for each in clients] == ["200 standby"] * 2


@pytest.mark.parametrize("path", ["/", "/cart"])
def test_a_pool_is_left_although_clients_ask_for_only_one_of_its_pages(path: str) -> None:
    with site_with("failover") as site:
        site.warm_up(["/", *PAGES])
        site.pool.answer(503)

        until(lambda: site.ask(path, "POST") == "200 standby", "the move")


def test_a_frozen_pool_is_left_although_its_only_client_sends_one_request_at_a_time(stack: ExitStack) -> None:
    with site_with("failover") as site:
        site.warm_up()
        site.pool.answer(FROZEN)
        pages = cycle(PAGES)

        def has_stalled() -> bool:
            with site.send(stack, next(pages)) as client:
                until(lambda: site.upstream.active, "the request")
                site.proxy.await_ticks(1)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            until(lambda: not site.upstream.active or site.pool.probes, "the client's departure")
            return bool(site.pool.probes)

        until(has_stalled, "a probe")
        until(site.has_left, "the move")


def test_a_frozen_pool_is_left_although_no_further_request_reaches_it(stack: ExitStack) -> None:
    with site_with("failover") as site:
        site.warm_up()
        site.pool.answer(FROZEN)

        for path in PAGES:
            site.send(stack, path)

        until(site.has_left, "the move")


@pytest.mark.parametrize("is_refused", [True, False], ids=["refused stream", "closed connection"])
def test_an_http2_pool_that_takes_no_request_leaves_it_to_the_standby(
    stack: ExitStack, is_refused: bool
) -> None:
    def refuse(connection: Connection, _: int) -> None:
        engine = H2Connection(H2Configuration(client_side=False))
        engine.initiate_connection()
        while data := connection.sock.recv(65536):
            for event in engine.receive_data(data):
                if isinstance(event, RequestReceived) and not is_refused:
                    connection.send(engine.data_to_send())
                    return
                if isinstance(event, RequestReceived):
                    engine.reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)
            connection.send(engine.data_to_send())

    first = replace(POOL, protocol="h2"), [Endpoint("a", stack.enter_context(Origin(refuse)).address)]
    with chain(first, (replace(POOL, name="standby"), [named(stack, "s")])) as tiers:
        assert tiers.get("/cart") == "s"
        until(lambda: body(ask(tiers.proxy, "/cart", method="POST")) == b"s", "the move")


def test_no_request_waits_for_a_cache_fetch_that_is_stuck_in_the_pool(stack: ExitStack) -> None:
    with site_with("failover", routes=[ROUTE]) as site:
        site.pool.answer(FROZEN)
        site.send(stack, "/cart", "GET")
        until(lambda: site.pool.visits, "the fetch")

        site.tiers.set_down("a", "b", ejection=Ejection(monotonic(), monotonic() + 600, 1, "timeout", 0))

        assert site.ask("/cart") == "200 standby"
        assert "collapsed" not in [each.get("cache") for each in logged(site.proxy, 1)]


def test_a_page_of_an_api_is_not_repeated_while_the_pool_may_work(stack: ExitStack) -> None:
    with site_with("failover") as site:
        site.pool.content_type = b"application/json"
        site.warm_up()
        site.freeze(stack)
        until(lambda: len(site.pool.probes) >= 3, "the first round of probes")

        assert {path_of(each) for each in site.pool.probes} == {"/"}


def test_a_pool_that_proves_to_be_only_busy_keeps_its_held_requests(stack: ExitStack) -> None:
    with site_with("failover") as site:
        site.warm_up()
        stuck = site.freeze(stack)
        held = site.send(stack, "/order")
        until(lambda: site.tiers.queued("app"), "the held request")

        site.pool.answer(lambda request: FROZEN if PROBE in request else 200)

        assert {answer_of(each) for each in (*stuck, held)} == {"200 pool"}
        assert site.upstream.load.words[BUSY_S] > 0


def test_a_full_queue_sends_further_requests_to_the_pool(stack: ExitStack) -> None:
    with site_with("failover", replace(POOL, limits=UpstreamLimits(100, queue=1))) as site:
        site.warm_up()
        site.freeze(stack)

        for _ in range(3):
            site.send(stack, "/order")

        until(lambda: [path_of(each) for each in site.pool.visits].count("/order") >= 2, "the excess")
        assert site.tiers.queued("app") <= 1


@both_kinds
@pytest.mark.parametrize("before_trial_s", [0, 60], ids=["limit", "trial"])
def test_a_frozen_pool_is_left_under_the_automatic_limit(
    stack: ExitStack, kind: str, before_trial_s: float
) -> None:
    with site_with(kind) as site:
        site.warm_up()
        impose_limit(site.proxy, 1, before_trial_s=before_trial_s)
        site.pool.answer(FROZEN)
        held = [site.send(stack, path, "GET") for path in PAGES]
        until(lambda: site.tiers.queued("app"), "a held request")
        site.freeze(stack)

        assert answer_of(site.send(stack, "/order")) == "200 standby"
        assert "200 standby" in (answer_of(each) for each in select(held, [], [], DEADLINE_S)[0])


@both_kinds
def test_a_failing_pool_is_left_during_a_trial_of_the_automatic_limit(kind: str) -> None:
    with site_with(kind) as site:
        site.warm_up()
        impose_limit(site.proxy, 1, before_trial_s=60)
        site.pool.answer(503)

        site.visit_until_left()

        assert site.ask("/cart") == "200 standby"


def test_a_pool_with_tls_is_left() -> None:
    policy = replace(POOL, tls=UpstreamTls(ca="ca", server_name="127.0.0.1"))
    with site_with("failover", policy, policy, tls_origin, material=PEM_FILES) as site:
        site.warm_up()
        site.pool.answer(503)

        site.visit_until_left()

        assert site.ask("/cart", "POST") == "200 standby"


@both_kinds
def test_an_api_without_a_home_page_is_left_and_returns_by_a_page_that_has_worked(kind: str) -> None:
    def api(status: int) -> Callable[[bytes], int]:
        return lambda request: status if path_of(request) in PAGES else 404

    with site_with(kind) as site:
        site.pool.content_type = b"application/json"
        site.pool.answer(api(200))
        site.warm_up()
        site.pool.answer(api(503))
        site.visit_until_left()
        seen = len(site.pool.probes)

        until(lambda: site.ask("/wp-admin") == "404 pool", "a scanner's trial")
        until(lambda: len(site.pool.probes) > seen + 4, "further probes")

        assert site.has_left()
        site.pool.answer(api(200))
        until(lambda: not site.has_left(), "the return")


@pytest.mark.parametrize(
    ("path", "field"),
    [
        ("/cart?id=1", "Accept: */*"),
        ("/confirm/1234", "Accept: */*"),
        ("/cart", "Cookie: a=b"),
        ("/cart", "Authorization: Bearer a"),
        ("/cart", "X-Api-Key: a"),
    ],
)
def test_a_probe_repeats_no_request_with_a_query_an_identifier_or_credentials(path: str, field: str) -> None:
    with site_with("failover") as site:
        site.warm_up([path], field)
        site.pool.answer(503)

        until(lambda: site.ask(path, "GET", field) == "200 standby", "the move")

        assert {path_of(each) for each in site.pool.probes + site.standby.probes} == {"/"}


def test_a_probe_repeats_no_request_that_an_access_rule_has_admitted() -> None:
    with site_with("failover") as site:
        install_builtin(site.proxy, "ip_filter", {"allow": ["127.0.0.1/32"]})
        site.warm_up()
        site.pool.answer(503)

        site.visit_until_left()

        assert {path_of(each) for each in site.pool.probes} == {"/"}


def test_a_pool_whose_home_page_stays_broken_returns_by_a_trial() -> None:
    with site_with("failover") as site:
        site.warm_up()
        site.pool.answer(503)
        site.visit_until_left()
        seen = len(site.pool.visits)
        until(lambda: site.ask("/cart") != "200 standby" or len(site.pool.visits) > seen + 1, "two trials")
        assert {each.count for each in site.upstream.ejections.values()} == {1}

        site.pool.answer(lambda request: 500 if path_of(request) == "/" else 200)

        until(lambda: site.ask("/cart") == "200 pool" and not site.has_left(), "the return")


@pytest.mark.parametrize("health", [b"status 14", b"not serving", b"serving"])
def test_a_grpc_pool_is_judged_by_its_health_call(stack: ExitStack, health: bytes) -> None:
    grpc = (b"content-type", b"application/grpc")
    is_broken = threading.Event()

    def serve(call: ReceivedRequest, *, may_fail: bool = False) -> None:
        fails, is_check = may_fail and is_broken.is_set(), call.path == HEALTH_CHECK
        call.begin(200, grpc)
        if fails and (not is_check or health == b"status 14"):
            call.finish((b"grpc-status", b"14"))
            return
        call.write(b"\0\0\0\0\2\x08" + (b"\2" if fails and health == b"not serving" else b"\1"))
        call.finish((b"grpc-status", b"0"))

    ends = ProtocolPair("h2", "h2")
    asked: list[ReceivedRequest] = []
    pool = stack.enter_context(ends.origin(lambda call: serve(call, may_fail=True), asked))
    standby = stack.enter_context(ends.origin(serve))
    first, later = ends.upstream(POOL), ends.upstream(replace(POOL, name="standby"))
    with chain((first, [Endpoint("a", pool.address)]), (later, [Endpoint("s", standby.address)])) as tiers:
        site, client = Site(tiers, App("pool"), App("standby")), ends.connect_client(tiers.proxy)
        stack.enter_context(client.sock)

        def call() -> bool:
            client.ask(b"/shop.Cart/Add", grpc, (b"te", b"trailers"), method=b"POST", body=b"\0\0\0\0\0")
            checks = [each for each in asked if each.path == HEALTH_CHECK]
            return site.has_left() or (health == b"serving" and len(checks) > 1)

        call()
        is_broken.set()
        until(call, "the verdict")

        assert site.has_left() is (health != b"serving")
        is_broken.clear()
        until(lambda: not site.has_left(), "the return")


# --- Pools that are kept ---


@both_kinds
def test_a_broken_home_page_and_broken_pages_beside_a_working_one(kind: str) -> None:
    with site_with(kind) as site:
        site.warm_up(["/", *PAGES])
        site.pool.answer(lambda request: 200 if path_of(request) == "/user" else 500)

        site.visit_for_probes(["/", "/cart", "/news", "/never"])


def test_pages_that_never_worked_cause_no_probe() -> None:
    with site_with("failover") as site:
        site.warm_up(PAGES, "X-Key: a")
        site.pool.answer(500)

        assert {site.ask(path) for path in ("/", "/bad", "/worse") * 9} == {"500 pool"}
        assert site.standby.probes == []


def test_a_page_that_only_a_backup_has_served_is_no_evidence() -> None:
    with site_with("backup", replace(POOL, retries=Retries(statuses=(500,)))) as site:
        site.warm_up(PAGES, "X-Key: a")
        site.pool.answer(500)

        for path in ("/bad", "/worse") * 3:
            until(lambda: monotonic() > site.upstream.watch._next_sample_at, "the next sample")
            assert site.ask(path) == "200 standby"
        assert site.pool.probes == []


@pytest.mark.parametrize("home_status", [200, 404])
def test_one_broken_host_beside_a_quiet_one(home_status: int) -> None:
    with site_with("failover") as site:
        site.warm_up(["/inbox"], "X-Key: a", host="quiet")
        site.warm_up()
        site.pool.answer(lambda request: home_status if re.search(rb"(?i)host: quiet", request) else 500)

        site.visit_for_probes(PAGES)


def test_a_pool_that_sheds_load_beside_slow_requests(stack: ExitStack) -> None:
    with site_with("failover", replace(POOL, balance="round_robin")) as site:
        site.pool.answer(503)
        assert site.ask("/cart", "POST") == "503 pool"
        site.pool.answer(200)
        site.warm_up()
        site.pool.answer(lambda request: FROZEN if path_of(request) == "/slow" else 200)
        slow = [site.send(stack, "/slow") for _ in range(4)]
        site.proxy.await_ticks(8)
        first = next(each for each in site.pool.visits if path_of(each) == "/slow")
        site.pool.answer(lambda each: 200 if each is first else FROZEN if path_of(each) == "/slow" else 503)
        until(lambda: site.upstream.active == 3, "the end of one slow request")

        assert {site.ask(path) for path in PAGES * 3} == {"503 pool"}
        assert site.standby.probes == []
        site.pool.answer(200)
        assert {answer_of(each) for each in slow} == {"200 pool"}


@both_kinds
def test_a_failure_that_the_standby_shares(kind: str) -> None:
    with site_with(kind) as site:
        site.warm_up()
        site.pool.answer(503)
        site.standby.answer(503)

        site.visit_for_probes(PAGES)


def test_maintenance_with_retry_after() -> None:
    with site_with("failover") as site:
        site.warm_up()
        site.pool.fields = (b"Retry-After: 600",)
        site.pool.answer(503)

        assert {site.ask(path) for path in PAGES * 9} == {"503 pool"}
        assert site.standby.probes == []


@pytest.mark.parametrize("outlier", [Outlier(errors=0), Outlier(ejected_max=0.0), Outlier(statuses=(502,))])
def test_the_settings_of_outlier_detection_apply(outlier: Outlier) -> None:
    with site_with("failover", replace(POOL, outlier=outlier)) as site:
        site.pool.answer(503)

        assert {site.ask(path, "POST") for path in PAGES * 9} == {"503 pool"}
        assert site.standby.probes == []


def test_an_upstream_without_a_standby_is_not_watched(stack: ExitStack) -> None:
    with chain((POOL, [named(stack, "a"), named(stack, "b")])) as tiers:
        assert tiers.get()
        assert tiers.proxy.server.config.upstreams["app"].watch is None


# --- Deploys ---


def test_no_pool_is_left_during_its_deploy() -> None:
    plan = DeployPlan(7, 1, GROUPS, ("b",), "client_ip", 60.0, 0.0)
    with site_with("failover", replace(POOL, retries=Retries(1))) as site:
        site.warm_up()
        site.proxy.call(lambda: site.proxy.server.set_deploys({"app": plan}, {}))
        site.pool.answer(503)

        assert {site.ask(path) for path in PAGES * 9} == {"503 pool"}
        assert (site.standby.probes, sum(site.upstream.deploy.counts.failures)) == ([], 27)


def test_a_deploy_repairs_a_pool_that_was_left(stack: ExitStack) -> None:
    baseline = DeployPlan(7, 0, 0, ("new",), "client_ip", 60.0, 0.0)
    main = [named(stack, "old", status=b"503 X"), named(stack, "new")]
    with chain((POOL, main), (replace(POOL, name="standby"), [named(stack, "s")])) as tiers:
        tiers.set_down("old", ejection=Ejection(monotonic(), monotonic() + 600, 1, "status", 0))
        tiers.proxy.call(lambda: tiers.proxy.server.set_deploys({"app": baseline}, {}))

        assert body(ask(tiers.proxy, method="POST")) == b"new"


# --- Unreachable backends, retries and the queue ---


@both_kinds
def test_every_backend_that_accepts_no_connection_is_ejected(stack: ExitStack, kind: str) -> None:
    (a, listening), (b, _), spare = refusing(stack, "a"), refusing(stack, "b"), greeting(b"s")
    standby = Endpoint("s", stack.enter_context(spare).address, backup=kind == "backup")
    tiers = [(POOL, [a, b, standby])]
    if kind == "failover":
        tiers = [(POOL, [a, b]), (replace(POOL, name="standby"), [standby])]
    with chain(*tiers, listener=TCP) as made:
        upstream = made.proxy.server.config.upstreams["app"]

        def connect() -> bool:
            with made.proxy.connect() as sock:
                assert receive(sock, 1) == b"s"
            return len(upstream.ejections) == 2

        until(connect, "both ejections")
        listening.listen()
        until(lambda: a.key in [each.key for each in upstream.trials], "the end of the pause")
        until(lambda: stack.enter_context(made.proxy.connect()) and not upstream.is_left, "the return")
        made.proxy.call(lambda: [live.cut_relays("shutdown") for live in upstream.endpoints_named("abs")])
        stack.close()


def test_an_ejected_pool_is_tried_if_its_standby_refuses(stack: ExitStack) -> None:
    later = replace(POOL, name="standby"), [refusing(stack, "s")[0]]
    with chain((POOL, [named(stack, "a")]), later) as tiers:
        tiers.set_down("a", ejection=Ejection(monotonic(), monotonic() + 600, 1, "connect", 0))

        assert body(ask(tiers.proxy, method="POST")) == b"a"


@both_kinds
def test_a_listed_status_gets_one_attempt_on_the_standby(kind: str) -> None:
    policy = replace(POOL, retries=Retries(statuses=(503,)), outlier=Outlier(errors=0))
    with site_with(kind, policy) as site:
        site.pool.answer(503)

        assert [site.ask("/cart"), site.ask("/cart", "POST")] == ["200 standby", "503 pool"]
        assert len(site.pool.visits) == 3


@pytest.mark.parametrize(("status", "fields"), [(404, ()), (503, (b"Retry-After: 600",))])
def test_a_listed_status_that_is_no_outage_gets_none(status: int, fields: tuple[bytes, ...]) -> None:
    with site_with("failover", replace(POOL, retries=Retries(statuses=(status,)))) as site:
        site.pool.fields = fields
        site.pool.answer(status)

        assert site.ask("/cart", "PUT") == f"{status} pool"


def test_a_restarted_backend_returns_although_its_home_page_always_fails(stack: ExitStack) -> None:
    with site_with("failover") as site:
        site.pool.answer(lambda request: CLOSED if path_of(request) == "/" else 200)
        site.tiers.set_down("a", "b", ejection=Ejection(monotonic(), monotonic(), 1, "connect", 0))
        until(lambda: site.upstream.trials, "the end of the pause")

        assert site.ask("/cart", "POST") == "200 standby"
        until(lambda: not site.has_left(), "the return")


def test_a_page_that_has_not_failed_tries_the_pool_before_the_standby() -> None:
    with site_with("failover") as site:
        site.warm_up([*PAGES, "/inbox"], "X-Key: a")
        site.pool.answer(lambda request: 200 if path_of(request) == "/inbox" else 500)
        site.visit_until_left()
        seen = len(site.pool.visits)
        until(lambda: site.ask("/never") and len(site.pool.visits) > seen, "a failed trial")
        until(lambda: site.upstream.trials, "the next tick")

        assert site.ask("/inbox") == "200 pool"

        until(lambda: not site.has_left(), "the return")
        site.standby.probes.clear()
        assert {site.ask("/cart"), site.ask("/news")} == {"500 pool"}


def test_a_queue_moves_in_portions_and_only_while_the_standby_has_room(stack: ExitStack) -> None:
    count = 3 * MOVES_PER_ENDPOINT
    first = replace(POOL, checked=True, limits=UpstreamLimits(1, count, DEADLINE_S))
    with site_with("failover", first, replace(POOL, limits=UpstreamLimits(1, 2, DEADLINE_S))) as site:
        site.pool.answer(FROZEN)
        site.standby.answer(FROZEN)
        clients = [site.send(stack, "/order") for _ in range(count + 2)]
        until(lambda: site.tiers.queued("app") == count, "the queue")

        site.tiers.set_down("a", "b")
        until(lambda: site.tiers.queued("standby") >= 2, "the standby's queue")
        site.proxy.await_ticks(2)
        assert site.tiers.queued("app") > count - 9
        site.standby.answer(200)
        until(lambda: len(site.standby.visits) == count, "the moved requests")
        site.pool.answer(200)

        assert Counter(map(answer_of, clients)) == {"200 standby": count, "200 pool": 2}


def test_a_large_queue_reaches_a_standby_without_a_limit_in_portions(stack: ExitStack) -> None:
    count = 4 * MOVES_PER_ENDPOINT
    first = replace(POOL, checked=True, limits=UpstreamLimits(1, count, DEADLINE_S))
    with site_with("failover", first) as site:
        site.pool.answer(FROZEN)
        clients = [site.send(stack, "/order") for _ in range(count + 2)]
        until(lambda: site.tiers.queued("app") == count, "the queue")
        lengths = set()

        def watch_queue() -> None:
            lengths.add(site.tiers.queued("app"))
            if 0 not in lengths:
                site.upstream.worker.loop.call_soon(watch_queue)

        site.proxy.call(watch_queue)
        site.tiers.set_down("a", "b")
        until(lambda: len(site.standby.visits) == count, "the moved requests")
        site.pool.answer(200)

        assert {answer_of(each)[:3] for each in clients} == {"200"}
        assert len(lengths) >= 5


def test_a_redirect_that_names_the_standbys_host_is_corrected(stack: ExitStack) -> None:
    standby = named(stack, "s", b"Location: http://standby.internal/login", status=b"302 Found")
    later = replace(POOL, name="standby", host_header="standby.internal"), [standby]
    with chain((replace(POOL, host_header="main.internal"), []), later) as tiers:
        install_builtin(tiers.proxy, "rewrite", {"strip_prefix": "/shop", "redirects": True})

        assert b"Location: /shop/login" in ask(tiers.proxy, "/shop/account")
