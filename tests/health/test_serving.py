"""Which pool serves an upstream that has a standby, and the events when that changes."""

from dataclasses import replace
from pathlib import Path

import pytest

from harness.registries import new_registry
from lb.balance.outlier import Ejection
from lb.config.load import load
from lb.control.history.failover_events import BURST_MAX, INTERVAL_S, FailoverEvents, describe_event
from lb.health.ejections import CAUSES
from lb.health.serving import Serving, ServingPools, assess_tier, find_serving
from lb.ipc.snapshots.config_snapshot import SnapshotBuilder, SnapshotInputs
from lb.model import Endpoint, Health, State
from lb.registry.splits import Split
from lb.registry.values import Actor, ChangeStamp

A, B = Endpoint("a", "10.0.0.1:80"), Endpoint("b", "10.0.0.2:80")
SPARE = Endpoint("c", "10.0.0.3:80", backup=True)
TIMED_OUT = Ejection(0.0, 10.0, 1, "timeout", 0)


@pytest.mark.parametrize(
    ("endpoints", "failing", "ejected", "reason"),
    [
        ([A, B], [A], [], ""),
        ([], [], [], "app has no backends"),
        ([A, B], [A, B], [], "2 backends of app fail their health check"),
        ([A, replace(A, address="10.0.0.9:80")], [], [A], ""),
        ([A], [], [A], "1 backend of app is ejected because its responses time out"),
        ([replace(A, weight=0)], [], [], "1 backend of app has weight 0"),
        ([replace(A, address="", weight=0)], [], [], "1 backend of app has no usable address"),
        (
            [replace(A, state=State.DRAINING), SPARE],
            [A, SPARE],
            [],
            "1 backend of app is drained and 1 backup of app fails its health check",
        ),
    ],
)
def test_reason(
    endpoints: list[Endpoint], failing: list[Endpoint], ejected: list[Endpoint], reason: str
) -> None:
    health = {each.id: Health.UNHEALTHY for each in failing}

    assert assess_tier("app", endpoints, health, {each.id: TIMED_OUT for each in ejected}).reason == reason


def test_each_cause_of_an_ejection_is_worded_for_a_pool() -> None:
    def reason(cause: str) -> str:
        ejection = Ejection(cause=cause, count=1, since=0.0, until=10.0, slot=0)
        return assess_tier("app", [A, B], {}, {A.id: ejection, B.id: ejection}).reason

    assert reason("status") == "2 backends of app are ejected because they return errors"
    assert len({reason(each) for each in (*CAUSES, "unknown")}) == len(CAUSES) + 1


def serving_with(regular: Health, backup: Health, standby: Health) -> Serving:
    first = assess_tier("app", [A, SPARE], {A.id: regular, SPARE.id: backup}, {})
    return find_serving([first, assess_tier("sorry", [B], {B.id: standby}, {})])


UP, DOWN, PENDING = Health.HEALTHY, Health.UNHEALTHY, Health.CHECKING
HOME, ON_BACKUPS = serving_with(UP, UP, UP), serving_with(DOWN, UP, UP)
ON_SORRY, NOWHERE = serving_with(DOWN, DOWN, UP), serving_with(DOWN, DOWN, DOWN)


def texts(events: FailoverEvents, serving: Serving, now: float = 0.0) -> list[str]:
    due = events.observe({"app": serving}, now)
    return [describe_event(name, serving, unlisted) for name, unlisted in due]


def test_each_change_of_the_serving_pool_is_one_event() -> None:
    events = FailoverEvents({})
    both = "1 backend of app fails its health check and 1 backup of app fails its health check"

    course = (HOME, ON_BACKUPS, ON_BACKUPS, ON_SORRY, NOWHERE, HOME, HOME)

    assert [text for each in course for text in texts(events, each)] == [
        "app is now served by the backups of upstream app: 1 regular backend of app fails its health check",
        f"app is now served by upstream sorry: {both}",
        f"app has no usable backend or standby: {both}; 1 backend of sorry fails its health check",
        "app has returned to its regular backends: 1 is usable",
    ]


def test_pending_checks_cause_no_event() -> None:
    events = FailoverEvents({})

    assert not texts(events, serving_with(PENDING, PENDING, PENDING))
    assert not texts(events, serving_with(DOWN, PENDING, UP))
    assert len(texts(events, ON_SORRY)) == 1


def test_a_known_state_is_not_repeated() -> None:
    assert not texts(FailoverEvents({"app": ON_SORRY}), ON_SORRY)


def test_a_flapping_pool_has_few_events_and_the_last_one_is_true() -> None:
    events, seconds = FailoverEvents({}), 600
    listed = [text for now in range(seconds) for text in texts(events, HOME if now % 2 else ON_SORRY, now)]
    assert len(listed) <= BURST_MAX + seconds / INTERVAL_S

    (last,) = texts(events, HOME, seconds + INTERVAL_S)

    assert last.startswith("app has returned")
    assert "it is flapping" in last
    assert not texts(events, HOME, seconds + 10 * INTERVAL_S)


def test_only_upstreams_with_a_standby_are_examined(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text("""
        [upstream]
        plain.backends = "10.0.0.1:80"
        east = { backends = "10.0.0.2:80", failover = "west" }
        west = { backends = "10.0.0.3:80", failover = "east" }
        spared.backends = ["10.0.0.4:80", { address = "10.0.0.5:80", backup = true }]
    """)
    ejections = {"west": {"10.0.0.3:80": TIMED_OUT}}
    sources = SnapshotInputs(load(str(path), {}).config, new_registry(), ejections=ejections)

    found = ServingPools().of(SnapshotBuilder("a", "lb").build(sources, 1))

    assert {name: each.pool for name, each in found.items()} == {
        "east": "upstream east",
        "west": "upstream east",
        "spared": "upstream spared",
    }


LOGIN = """
[listener.web]
address = "127.0.0.1:8080"
[route.wiki]
upstream = "wiki"
plugins = { use = "forward_auth", upstream = "auth", path = "/verify" }
[upstream]
wiki.backends = "10.0.0.9:80"
spare.backends = "10.0.0.2:80"
auth.failover = "spare"
"""
ONE_BACKEND = 'auth.backends = "10.0.0.1:80"\n'
FOR_VISITORS = "upstream spare (except for login checks)"


def failed_login_service(tmp_path: Path, settings: str) -> SnapshotInputs:
    path = tmp_path / "lb.toml"
    path.write_text(LOGIN + settings)
    ejections = {"auth": {"10.0.0.1:80": TIMED_OUT}}
    return SnapshotInputs(load(str(path), {}).config, new_registry(), ejections=ejections)


@pytest.mark.parametrize(
    ("settings", "pool"),
    [
        (ONE_BACKEND, None),
        (
            'auth.backends = ["10.0.0.1:80", { address = "10.0.0.3:80", backup = true }]',
            "the backups of upstream auth",
        ),
        (
            f'{ONE_BACKEND}[route.login]\npath = "/login/"\nupstream = "auth"\nskip = "forward_auth"',
            FOR_VISITORS,
        ),
        (f'{ONE_BACKEND}wiki.failover = "auth"', FOR_VISITORS),
    ],
    ids=["only checks", "backups", "visitors", "visitors that fail over"],
)
def test_no_later_tier_is_said_to_serve_login_checks(tmp_path: Path, settings: str, pool: str | None) -> None:
    snapshot = SnapshotBuilder("a", "lb").build(failed_login_service(tmp_path, settings), 1)

    serving = ServingPools().of(snapshot).get("auth")

    assert (serving and serving.pool) == pool


def test_a_runtime_split_gives_a_login_service_visitors(tmp_path: Path) -> None:
    builder, sources = SnapshotBuilder("a", "lb"), failed_login_service(tmp_path, ONE_BACKEND)
    builder.build(sources, 1)
    split = Split(shares=(("auth", 1.0),), changed=ChangeStamp(revision=1, by=Actor(member="a"), at=1.0))
    registry = replace(sources.registry, splits={"wiki": split})

    serving = ServingPools().of(builder.build(replace(sources, registry=registry), 2))["auth"]

    assert describe_event("auth", serving, 0).startswith(f"auth is now served by {FOR_VISITORS}: ")
