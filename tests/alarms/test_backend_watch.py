"""Failing and slow backends are found from few responses, and a client's choice of requests finds none."""

import random
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from harness.admin_api import FakeInstance
from lb.admin.stats.figures import BACKEND, CounterSample
from lb.alarms.backend_watch import SHARED_STREAKS_MAX, BackendWatch
from lb.alarms.streaks import IDLE_MAX_S, PoolStreaks, Tally
from lb.config.load import load
from lb.registry.deploys import Deploy, DeploySettings, DeployStage
from lb.registry.values import Actor, ChangeStamp
from lb.telemetry.metrics import BOUNDS

CONFIG = """
[listener.web]
address = "127.0.0.1:8080"
[route.all]
upstream = "app"
{route}
[upstream.app]
backends = ["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]
{upstream}
"""
STICKY = 'plugins = { use = "sticky", secret = "0123456789abcdef0123456789abcdef" }'
OK, IDLE, SLOW = "2xx", "", "slow"
SECONDS = {SLOW: 2.0, "sluggish": 0.4}


class Site:
    """Three backends, whose counters a test sets."""

    def __init__(self, instance: FakeInstance) -> None:
        self._instance = instance
        self.watch = BackendWatch(instance)
        self.now = 0.0
        self.elsewhere: dict[str, dict[str, int]] = {}
        self.configure()
        self.run(1)

    def configure(self, route: str = "", upstream: str = "") -> None:
        self._instance.path.write_text(CONFIG.format(route=route, upstream=upstream))
        self._instance.config = load(str(self._instance.path), {}).config

    def run(self, periods: int, *outcomes: str, count: int = 1) -> list[str]:
        """Give each backend `count` requests with its outcome in each period. Return the alarms."""
        meters = self._instance.meters
        for _ in range(periods):
            for port, outcome in enumerate(outcomes, 1):
                labels = {"upstream": "app", "backend": f"127.0.0.1:{port}"}
                if outcome == "connect":
                    meters.view[meters.counter("lb_backend_errors_total", **labels, kind=outcome)] += count
                elif outcome:
                    code, seconds = (OK, SECONDS[outcome]) if outcome in SECONDS else (outcome, 0.02)
                    meters.view[meters.counter("lb_backend_requests_total", **labels, code=code)] += count
                    meters.view[meters.histogram(BACKEND, **labels) + bisect_left(BOUNDS, seconds)] += count
            self.now += 2
            self.watch.update(CounterSample(self.now, self._instance.read_counters()), self.elsewhere)
        return [each.alarm for each in self.watch.faults.values()]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with closing(FakeInstance(tmp_path)) as instance:
        yield Site(instance)


@pytest.mark.parametrize(("outcome", "alarm"), [("5xx", "backend-failing"), (SLOW, "backend-slow")])
def test_avoided_backend_keeps_its_alarm_until_it_responds_well(site: Site, outcome: str, alarm: str) -> None:
    site.run(10, OK, OK, OK)
    assert site.run(2, outcome, OK, OK) == []
    assert site.run(20, IDLE, OK, OK) == []
    assert site.run(1, outcome, OK, OK) == [alarm]
    assert site.run(40, IDLE, OK, OK) == [alarm]
    assert site.run(1, OK, OK, OK) == [alarm]
    assert site.run(1, OK, OK, OK) == []


def test_members_add_up_their_evidence(site: Site) -> None:
    site.run(10, OK, OK, OK)
    site.run(1, "5xx", OK)
    assert site.run(3) == []
    assert site.watch.for_peers["failing"] == {"app/127.0.0.1:1": 1}

    site.elsewhere = {"failing": {"app/127.0.0.1:1": 2}}

    assert site.run(1) == ["backend-failing"]


@pytest.mark.parametrize(("third", "alarms"), [(OK, ["backend-slow"]), (IDLE, [])])
def test_members_agree_on_a_backend_that_was_always_slow(site: Site, third: str, alarms: list[str]) -> None:
    site.elsewhere = {"slow": {"app/127.0.0.1:1": 3}}

    assert site.run(20, SLOW, OK, third) == alarms


def test_alarm_expires_on_an_instance_without_traffic(site: Site) -> None:
    site.run(10, OK, OK, OK)
    assert site.run(20, "5xx", "5xx", OK) == ["backend-failing"] * 2
    site.now += IDLE_MAX_S

    assert site.run(1) == []


def test_very_slow_backend_is_found_where_slow_responses_are_common(site: Site) -> None:
    site.run(10, OK, OK, OK)
    for _ in range(3):
        site.run(1, IDLE, OK, OK)
        site.run(1, IDLE, "sluggish", OK)
        site.run(1, SLOW, OK, OK)

    assert site.run(1) == ["backend-slow"]


@pytest.mark.parametrize("outcome", ["5xx", "4xx", SLOW])
def test_only_client_of_a_new_version_blames_nobody(site: Site, outcome: str) -> None:
    store, settings = site._instance.memory_store, DeploySettings(expect=1, addresses=("127.0.0.1:1",))
    deploy = Deploy(changed=ChangeStamp(Actor(), 9, 0.0), id=7, settings=settings, stage=DeployStage.SHIFTING)
    store.registry = replace(store.registry, deploys={"app": deploy})

    assert site.run(10, outcome, OK, OK) == []
    site.run(2, OK, outcome, OK)
    site.run(1, IDLE, IDLE, OK, count=100)
    assert len(site.run(1, OK, outcome, OK, count=3)) == 1


def test_one_upstream_cannot_crowd_out_the_shared_streaks_of_another(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    flood = [(f"tenants/{number}", 1) for number in range(SHARED_STREAKS_MAX)]
    monkeypatch.setattr(site.watch, "_streak_lengths", lambda symptom: [*flood, ("app/one", 1)])

    site.run(1)

    assert "app/one" in site.watch.for_peers["failing"]


def test_one_stall_is_no_alarm(site: Site) -> None:
    site.run(1, SLOW, OK, OK, count=50)

    assert site.run(10, IDLE, OK, OK) == []


@pytest.mark.parametrize("outcome", ["5xx", "4xx", SLOW])
def test_page_that_is_bad_everywhere_blames_nobody(site: Site, outcome: str) -> None:
    site.run(5, OK, OK, OK)

    assert site.run(10, outcome, outcome, outcome) == []


@pytest.mark.parametrize("affinity", [{"route": STICKY}, {"upstream": 'balance = "hash"'}])
@pytest.mark.parametrize("outcome", ["5xx", "4xx", SLOW])
def test_client_that_chooses_its_backend_blames_nobody(
    site: Site, affinity: dict[str, str], outcome: str
) -> None:
    site.configure(**affinity)
    site.run(10, OK, OK, OK)

    assert site.run(10, outcome, OK, OK) == []


@pytest.mark.parametrize("outcome", ["5xx", "4xx", "sluggish"])
def test_bad_page_in_a_strict_rotation_blames_nobody(site: Site, outcome: str) -> None:
    site.configure(upstream='balance = "round_robin"')
    site.run(10, OK, OK, OK)

    assert site.run(30, outcome, OK, OK) == []


@pytest.mark.parametrize("outcome", ["5xx", "4xx", "sluggish", SLOW])
@pytest.mark.parametrize("third", [OK, IDLE])
def test_pattern_that_fits_the_turns_blames_nobody(site: Site, outcome: str, third: str) -> None:
    assert site.run(50, outcome, OK, third) == []


@pytest.mark.parametrize("outcome", ["5xx", "4xx", "sluggish", SLOW])
def test_new_pairs_of_requests_on_two_backends_blame_nobody(site: Site, outcome: str) -> None:
    site.run(20, OK, OK)

    assert site.run(9, outcome, OK) == []


@pytest.mark.parametrize(("outcome", "alarm"), [("4xx", "backend-failing"), ("sluggish", "backend-slow")])
def test_backend_is_blamed_if_it_stays_bad_while_it_is_avoided(site: Site, outcome: str, alarm: str) -> None:
    site.run(3, outcome, OK, OK)

    for expected in ([], [], [alarm]):
        site.run(1, IDLE, OK, OK, count=10)
        assert site.run(1, outcome, OK, OK) == expected


def test_one_burst_does_not_turn_a_pattern_into_evidence(site: Site) -> None:
    site.run(3, "4xx", OK, OK)
    site.run(1, IDLE, OK, OK, count=30)

    assert site.run(20, "4xx", OK, OK) == []


def test_backend_that_becomes_sluggish_is_blamed_after_many_responses(site: Site) -> None:
    site.run(10, OK, OK, OK)

    assert site.run(10, "sluggish", OK, OK) == []
    assert site.run(10, "sluggish", OK, OK) == ["backend-slow"]


def test_no_pattern_fits_random_turns(site: Site) -> None:
    site.configure(upstream='balance = "random"')

    assert site.run(10, "4xx", OK, OK) == ["backend-failing"]


def test_refused_connections_need_no_comparison(site: Site) -> None:
    assert site.run(3, "connect", "connect", "connect") == ["backend-failing"] * 3


@pytest.mark.parametrize("rate", [0.01, 0.03, 0.1, 0.3, 0.6])
def test_usual_errors_of_a_quiet_site_blame_nobody(rate: float) -> None:
    pool, rng = PoolStreaks(), random.Random(1)
    for period in range(10_000):
        pool.add_period(
            {name: Tally(rng.random() < rate, 1) for name in "abc"},
            dict.fromkeys("abc", 1 / 3),
            {},
            2.0 * period,
        )

        assert not any(each.is_confirmed for each in pool.streaks.values()), period
