"""Which traffic counts as an outage or an overload, and how it is described, on a simulated clock."""

import pickle
from collections.abc import Callable
from itertools import groupby
from math import inf

import pytest

from alarms.simulated_site import (
    ABANDONED,
    ERROR,
    MISSING,
    OK,
    REFUSED,
    TIMED_OUT,
    HealthySite,
    Request,
    Result,
    simulate,
    steady,
)
from lb.admin.stats.backend_status import BackendStatus
from lb.alarms.active import Finding
from lb.alarms.upstream_watch import (
    Symptoms,
    UpstreamWatch,
    delay_for_pending_checks,
    upstream_findings,
)

PAGES = ("/", "/cart", "/about")
DELIVERY_S = 10  # From the alarm to the message.
USABLE = BackendStatus(True, "", "unchecked", False, None, 0, 0, None, 0.0)
AUDIENCES: dict[str, Callable[[int], tuple[str, str]]] = {
    "visitors": lambda n: (f"visitor {n}", PAGES[n % 3]),
    "readers of new articles": lambda n: (f"visitor {n}", f"/blog/title-{n}/"),
    "one service": lambda n: ("service", "/rpc"),
    "one service with identifiers": lambda n: ("service", f"/orders/{n}/items"),
    "one service with queries": lambda n: ("service", f"/lookup?key={n}"),
    "one service with prefixed numbers": lambda n: ("service", f"/orders/ORD-{n}/items"),
    "users of short links": lambda n: (f"visitor {n}", f"/aB{n}x{chr(97 + n % 26)}"),
    "two services": lambda n: (f"service {n % 2}", "/rpc"),
}


def visits(
    start: float, end: float, rate: float, result: Result = OK, audience: str = "visitors"
) -> list[Request]:
    return steady(start, end, rate, lambda n: (*AUDIENCES[audience](n), result))


def changes(timeline: dict[float, Symptoms]) -> list[float]:
    """Return the times at which outages start and end."""
    states = {-inf: False} | {at: each.is_down for at, each in timeline.items()}
    return [next(times) for _, times in groupby(states, states.get)][1:]


@pytest.mark.parametrize("audience", AUDIENCES)
@pytest.mark.parametrize("fault", [ERROR, REFUSED, TIMED_OUT, ABANDONED], ids=lambda each: str(each.status))
@pytest.mark.parametrize(("rate", "promised_s"), [(5, 90), (0.1, 180), (0.1 / 3, 180)])
def test_outage_is_one_alarm_in_time(audience: str, fault: Result, rate: float, promised_s: int) -> None:
    phases = ((0, 91, OK), (91, 271, fault), (271, 400, OK))
    timeline = simulate(
        each for start, end, result in phases for each in visits(start, end, rate, result, audience)
    )

    started, ended = changes(timeline)

    assert 91 + 30 <= started <= 91 + promised_s - DELIVERY_S
    assert 271 < ended <= 271 + 15 + 3 / rate
    assert not any(each.is_backlogged for each in timeline.values())


@pytest.mark.parametrize("rate", [5, 0.1])
@pytest.mark.parametrize("fault", [ERROR, TIMED_OUT])
@pytest.mark.parametrize(
    ("target", "result"),
    [
        ("/{}.png", OK),
        ("/healthz", OK),
        ("/login", OK),
        ("/old/{}", Result(301)),
        ("/", MISSING),
        ("/x{}", ERROR),
    ],
)
def test_other_traffic_does_not_hide_an_outage(
    rate: float, fault: Result, target: str, result: Result
) -> None:
    other = steady(0, 200, 4 * rate, lambda n: ("other", target.format(n), result))

    [started] = changes(simulate(visits(0, 30, rate) + visits(30, 200, rate, fault) + other, workers=1))

    assert started <= 30 + (90 if rate == 5 else 180) - DELIVERY_S


@pytest.mark.parametrize("clients", [1, 9])
@pytest.mark.parametrize(
    "target", ["/report", "/report/{}", "/item/13", "/item/13?try={}", "/?crash={}", "/?q=bad"]
)
def test_page_that_has_always_failed_is_no_outage_of_an_idle_site(clients: int, target: str) -> None:
    before = [Request(0, "0", each) for each in ("/", "/item/12", "/?q=good")]
    repeats = steady(10, 900, 0.5, lambda n: (str(n % clients), target.format(n), ERROR))

    assert changes(simulate(before + repeats)) == []


@pytest.mark.parametrize("others_rate", [2, 0.1, 1 / 90])
@pytest.mark.parametrize("fault", [ERROR, ABANDONED])
def test_failures_of_one_client_are_no_outage(others_rate: float, fault: Result) -> None:
    unlucky = steady(300, 900, 2, lambda n: ("unlucky", PAGES[n % 3], OK if n < 700 else fault))

    assert changes(simulate(visits(0, 900, others_rate) + unlucky)) == []


@pytest.mark.parametrize("target", ["/?name{}=1", "/calendar/{}"])
@pytest.mark.parametrize(
    ("addresses", "others_rate"),
    [
        (["192.0.2.1"], 2),
        (["192.0.2.1"], 1 / 90),
        (["192.0.2.1", "192.0.2.2"], 2),
        ([f"2001:db8::{each}" for each in range(9)], 2),
    ],
)
def test_pages_of_one_client_do_not_outnumber_the_visitors(
    target: str, addresses: list[str], others_rate: float
) -> None:
    def make(n: int) -> tuple[str, str, Result]:
        return addresses[n % len(addresses)], target.format(n % 20), OK if n < 1020 else ERROR

    assert changes(simulate(visits(0, 300, others_rate) + steady(200, 300, 5, make))) == []


def test_invented_working_pages_of_one_client_do_not_hide_an_outage() -> None:
    invented = steady(0, 100, 4, lambda n: ("other", f"/login?name{n}=1", OK))

    assert len(changes(simulate(visits(0, 20, 5) + visits(20, 100, 5, ERROR) + invented))) == 1


@pytest.mark.parametrize(("audience", "rate"), [("one service", 4), ("two services", 4), ("visitors", 50)])
def test_invented_working_pages_of_one_client_do_not_end_an_outage(audience: str, rate: float) -> None:
    phases = ((0, 20, OK), (20, 120, ERROR), (120, 150, OK))
    real = [each for start, end, result in phases for each in visits(start, end, 1, result, audience)]
    invented = steady(70, 150, rate, lambda n: ("other", f"/login?name{n}=1", OK))

    _, ended = changes(simulate(real + invented, workers=1))

    assert ended > 120


@pytest.mark.parametrize(("clients", "fails_until"), [(3, 300), (1, 100)])
def test_other_pages_end_the_outage_of_one_page_on_an_idle_site(clients: int, fails_until: int) -> None:
    broken = steady(0, fails_until, 1, lambda n: ("other", "/report", OK if n < 20 else ERROR))
    working = steady(100, 300, 2, lambda n: (str(n % clients), PAGES[n % 3], OK))

    _, ended = changes(simulate(broken + working))

    assert ended < 180


def test_page_that_stays_broken_does_not_prolong_the_outage_of_a_service() -> None:
    broken = steady(0, 200, 0.2, lambda n: ("service", "/report", OK if n < 4 else ERROR))
    others = steady(0, 200, 3, lambda n: ("service", PAGES[n % 3], ERROR if 60 < n < 300 else OK))

    _, ended = changes(simulate(broken + others))

    assert ended < 130


def test_monitor_does_not_hide_the_outage_of_a_service() -> None:
    service = steady(0, 100, 5, lambda n: ("service", f"/api/{n}", OK if n < 100 else ERROR))
    monitor = steady(0, 100, 0.2, lambda n: ("monitor", "/api/version", OK))

    assert len(changes(simulate(service + monitor))) == 1


def test_one_page_that_breaks_is_no_outage() -> None:
    checkout = steady(0, 300, 5, lambda n: (str(n), "/checkout", OK if n < 100 else ERROR))

    assert changes(simulate(visits(0, 300, 0.5) + checkout)) == []


def test_stray_errors_are_no_outage_although_they_dominate_the_samples() -> None:
    def make(n: int) -> tuple[str, str, Result]:
        return (str(n), "/logo.png", OK) if n % 23 else (str(n), f"/page{n % 151}", OK if n % 7 else ERROR)

    known = steady(0, 20, 10, lambda n: (str(n), f"/page{n % 151}", OK))

    assert changes(simulate(known + steady(20, 70, 400, make), workers=1)) == []


def test_restart_after_a_stray_error_is_no_outage() -> None:
    service = steady(0, 200, 5, lambda n: ("service", "/rpc", REFUSED if 500 < n < 600 else OK))
    stray = [Request(0, "service", "/rare"), Request(20, "service", "/rare", ERROR)]

    assert changes(simulate(service + stray)) == []


@pytest.mark.parametrize(("fault", "is_reported"), [(REFUSED, True), (ERROR, False)])
def test_site_that_has_never_worked(fault: Result, is_reported: bool) -> None:
    assert bool(changes(simulate(visits(0, 100, 1, fault)))) is is_reported


@pytest.mark.parametrize("login_rate", [0, 0.2])
def test_announced_outage_outlasts_a_restart_of_accord(login_rate: float) -> None:
    watch = UpstreamWatch()
    watch.announced.append("shop")
    login = steady(0, 400, login_rate, lambda n: (str(n), "/login", OK))

    assert changes(simulate(visits(0, 300, 1, ERROR) + visits(300, 400, 1) + login, watch=watch)) == [2, 312]


@pytest.mark.parametrize(("worked_elsewhere_at", "expected"), [(-inf, [2, 312]), (400, [])])
def test_outage_follows_the_clients_to_another_member(
    worked_elsewhere_at: float, expected: list[int]
) -> None:
    watch = UpstreamWatch()
    watch.cluster_outages = {"shop": worked_elsewhere_at}

    assert changes(simulate(visits(0, 300, 1, ERROR) + visits(300, 400, 1), watch=watch)) == expected


@pytest.mark.parametrize(
    ("worked_elsewhere_at", "now", "is_down"), [(110, 130, False), (110, 120, True), (90, 900, True)]
)
def test_member_without_clients_learns_of_the_repair(
    worked_elsewhere_at: int, now: int, is_down: bool
) -> None:
    watch = UpstreamWatch()
    simulate(visits(0, 30, 1) + visits(30, 100, 1, ERROR), watch=watch)
    watch.cluster_outages = {"shop": worked_elsewhere_at}

    watch.update([], {"shop"}, now)

    assert watch.symptoms["shop"].is_down is is_down


def test_invented_urls_take_a_fixed_amount_of_memory() -> None:
    watch = UpstreamWatch()
    invented = steady(
        0, 100, 80, lambda n: (str(n), f"/d{n // 4}/p{n}{'.js' * (n % 2)}", OK if n % 3 else ERROR)
    )

    simulate(invented, watch=watch)

    assert len(pickle.dumps(watch)) < 80_000


@pytest.mark.parametrize("healthy_s", [0, 60])
@pytest.mark.parametrize("load", [1.2, 1.5, 2.0])
def test_collapse_under_load_names_the_remedy(healthy_s: int, load: float) -> None:
    requests = []
    for each in visits(0, healthy_s + 70, 30):
        wait_s = 0.2 + (load - 1) * max(0, each.at - healthy_s)
        result = Result(seconds=wait_s) if wait_s < 3 else ABANDONED._replace(seconds=3)
        requests.append(each._replace(result=result))

    symptoms = simulate(requests)[healthy_s + 70]
    down, overloaded = upstream_findings("shop", [USABLE] * 3, symptoms, is_panic=False)

    assert down.detail.startswith("is down: all 3 backends are overloaded; unless a dependency")
    assert (overloaded.name, "add backends" in overloaded.text) == ("upstream-overloaded", True)


def test_automatic_limit_raises_the_alarm_with_its_figures() -> None:
    [finding] = upstream_findings("shop", [USABLE], Symptoms(), is_panic=False, limit="it holds 7")

    assert (finding.name, finding.detail) == ("upstream-overloaded", "it holds 7")
    assert "requests_per_backend" not in finding.text
    assert "it holds 7" not in finding.text  # The status and the dashboard would show it twice.


@pytest.mark.parametrize(
    ("late_s", "cause"), [(0, "no backend has responded"), (9, "all 3 backends are overloaded")]
)
def test_backends_that_respond_after_their_clients_have_left_are_overloaded(
    late_s: float, cause: str
) -> None:
    symptoms = simulate(visits(0, 60, 10) + visits(60, 130, 10, ABANDONED._replace(late_s=late_s)))[130]

    down, *_ = upstream_findings("shop", [USABLE] * 3, symptoms, is_panic=False)

    assert down.detail.startswith(f"is down: {cause}")


def test_the_end_of_a_stall_is_no_overload() -> None:
    stalled = visits(60, 85, 10, ABANDONED)
    stalled[-20:] = [each._replace(result=ABANDONED._replace(late_s=9)) for each in stalled[-20:]]

    timeline = simulate(visits(0, 60, 10) + stalled + visits(88, 120, 10))

    assert not any(each.is_backlogged for each in timeline.values())


def test_jobs_that_no_client_has_ever_waited_for_are_no_overload() -> None:
    timeline = simulate(visits(0, 90, 10, ABANDONED._replace(late_s=9)))

    assert not any(each.is_backlogged for each in timeline.values())


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_flood_of_writes_names_the_setting_that_it_needs(method: str) -> None:
    requests = visits(0, 60, 10) + visits(60, 130, 10, ABANDONED._replace(late_s=9))
    symptoms = simulate(each._replace(method=method) for each in requests)[130]

    findings = upstream_findings("shop", [USABLE], symptoms, is_panic=False)

    assert ["set limits.requests_per_backend" in each.text for each in findings] == [method == "POST"] * 2


def test_the_alarm_names_the_paths_that_are_held_but_its_notification_does_not() -> None:
    held = Result(503, "queue_timeout", 1)
    paths = ["/search?q=a", "/api/v1/orders/17", "/search?q=b"]
    requests = [*steady(0, 10, 9, lambda n: (str(n), paths[n % 3], held)), Request(8, "a", "/secret", held)]

    [finding] = upstream_findings(
        "shop", [USABLE], simulate(requests)[10], is_panic=False, limit="it holds 7"
    )

    assert "holds back the excess requests, mainly for /api/v1/orders, /search;" in finding.text
    assert finding.detail == "it holds 7"


def test_overload_within_the_limit_is_no_outage_and_ends() -> None:
    timeline = simulate(visits(0, 120, 20) + visits(0, 60, 10, Result(503, "queue_timeout", 1)))

    assert (changes(timeline), timeline[60].is_rejecting, timeline[120].is_rejecting) == ([], True, False)


def test_overload_within_the_limit_is_no_outage_if_one_page_has_many_urls() -> None:
    rejected = Result(503, "queue_timeout", 1)
    served = steady(0, 120, 10, lambda n: (f"visitor {n}", f"/item?id={n}", OK))
    waiting = steady(10, 120, 10, lambda n: (f"latecomer {n}", f"/item?id={n}", rejected))

    assert changes(simulate(served + waiting)) == []


def unhealthy(reason: str) -> BackendStatus:
    check = {"ok": False, "reason": reason}
    return USABLE._replace(usable=False, health="unhealthy", last_check=check)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("backends", "symptoms", "expected"),
    [
        ([unhealthy("connection refused")] * 3, Symptoms(), "down: all 3 backends refuse connections"),
        ([unhealthy("PRIVATE")], Symptoms(), "down: its only backend fails its health check"),
        (
            [unhealthy("status 404, expected 200")] * 2,
            Symptoms(worked_at=1),
            "at risk: both backends return 4xx to their health check, although requests still succeed",
        ),
        ([USABLE, *[unhealthy("")] * 3], Symptoms(), "at risk: it can use only 1 of its 4 backends"),
        (
            [USABLE, USABLE._replace(usable=False, ejected=True), USABLE._replace(usable=False)],
            Symptoms(is_down=True, cause="refused"),
            "down: both backends refuse connections",
        ),
        (
            [USABLE],
            Symptoms(is_down=True, cause="timeout", silent_s=100),
            "down: no backend has responded for 100 s",
        ),
        (
            [USABLE, unhealthy("connection refused")],
            Symptoms(is_down=True, cause="error"),
            "down: 1 of its 2 backends returns 5xx for requests that used to work, and no other is usable",
        ),
        ([], Symptoms(), "down: it has no backends"),
    ],
)
def test_effect_precedes_the_cause(backends: list[BackendStatus], symptoms: Symptoms, expected: str) -> None:
    [finding] = upstream_findings("shop", backends, symptoms, is_panic=True)

    assert finding.text == f"shop is {expected}"


BACKUP, EJECTED = USABLE._replace(backup=True), USABLE._replace(usable=False, ejected=True)


@pytest.mark.parametrize(
    ("backends", "expected"),
    [
        ([USABLE, BACKUP], "its only regular backend returns 5xx for requests that used to work"),
        (
            [EJECTED, BACKUP],
            "its only regular backend is ejected, because its requests fail;"
            " no backup has served a page since the last failure",
        ),
        (
            [USABLE, BACKUP._replace(reason="7 of its last 9 requests failed")],
            "both backends return 5xx for requests that used to work",
        ),
        ([BACKUP], "its only backend returns 5xx for requests that used to work"),
    ],
)
def test_a_backup_is_blamed_only_for_its_own_failures(backends: list[BackendStatus], expected: str) -> None:
    symptoms = Symptoms(is_down=True, cause="error", worked_at=1, failed_at=40)

    [finding] = upstream_findings("blog", backends, symptoms, is_panic=False)

    assert finding.text == f"blog is down: {expected}"


def test_an_outage_ends_once_the_backup_serves() -> None:
    timeline = simulate(visits(0, 30, 5) + visits(30, 90, 5, ERROR) + visits(90, 120, 5))

    def texts(at: float) -> list[str]:
        findings = upstream_findings("blog", [EJECTED, BACKUP], timeline[at], is_panic=False)
        return [each.text.rpartition("; ")[2] for each in findings]

    assert (texts(100), texts(120)) == (["a backup has taken over"], [])


def test_message_waits_only_if_the_remaining_backends_are_failing_their_checks() -> None:
    down = unhealthy("")
    falling = down._replace(usable=True, health="healthy")
    cases = ([down, falling], [down, falling, USABLE], [down, down])

    assert [delay_for_pending_checks(each) for each in cases] == [60, 0, 0]


@pytest.mark.parametrize(("failures", "later_delay_s"), [(1, 0), (3, inf)])
def test_suspected_outage_postpones_the_alarms_of_backends(failures: int, later_delay_s: float) -> None:
    watch = UpstreamWatch()
    alarms = [Finding("backend-failing", "shop/a", "")]
    simulate([Request(30 * each, "visitor", "/", REFUSED) for each in range(failures)], watch=watch)
    assert watch.postpone_backend_alarms(alarms, 62)[0].delay_s == inf

    simulate([Request(90, "visitor", "/")], watch=watch)

    assert watch.postpone_backend_alarms(alarms, 92)[0].delay_s == later_delay_s


def test_backend_is_notified_only_if_it_outlasts_the_outage() -> None:
    watch = UpstreamWatch()
    own, later, other = (Finding("backend-down", each, "") for each in ("shop/a", "shop/b", "blog/a"))
    outage = Finding("upstream-down", "shop", "")

    def delays(now: float, *findings: Finding) -> list[float]:
        return [each.delay_s for each in watch.postpone_backend_alarms(findings, now)]

    assert delays(0, own, other, outage) == [inf, 0, 0]
    assert delays(30, own, later) == [inf, 0]
    assert delays(61, own) == [0]


@pytest.mark.parametrize(
    "seed",
    [*range(4), *(pytest.param(each, marks=pytest.mark.long("simulates a day")) for each in range(4, 200))],
)
def test_healthy_site_raises_no_alarm_in_a_day(seed: int) -> None:
    site = HealthySite(seed)

    timeline = simulate(site.day(), site.workers)

    assert [at for at, each in timeline.items() if each.is_down or each.is_backlogged] == []
