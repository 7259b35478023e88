"""When the leader releases the old version of a deploy, and what it then reports."""

import asyncio
from dataclasses import astuple, replace
from math import inf
from types import SimpleNamespace
from typing import Any

import pytest

from lb.admin.peers.deploy_reports import COUNTERS, DeployReport, DeployView
from lb.balance.canary_analysis import GROUPS, StepCounts, Tally
from lb.control.traffic.deploys import DeployRunner, decide_stage_change, limit_old_transfers
from lb.registry.deploys import Deploy, DeploySettings, DeployStage, StepResult, VersionFigures
from lb.registry.values import Actor, ChangeStamp

STEP_S, EXTENDED_S = 60, 190
IDLE = Deploy(
    1,
    DeploySettings(1, ("10.0.0.2:80",), steps=(100,)),
    DeployStage.SHIFTING,
    step=1,
    changed=ChangeStamp(Actor(), 1, 0.0),
)
BUSY = replace(IDLE, results=(StepResult(0, VersionFigures(50), VersionFigures(), "inconclusive"),))
STRICT = replace(IDLE, require_traffic=True)


def view(deploy: Deploy, requests: int = 0, failures: int = 0, **fields: Any) -> DeployView:
    """Return a deploy with one member, on which one client has sent `requests` to the new version."""
    counters = [0] * COUNTERS
    counters[0], counters[GROUPS] = requests, failures
    report = DeployReport(
        revision=1,
        is_complete=True,
        is_configured=True,
        has_healthy_old=True,
        healthy_new=1,
        problems=(),
        in_flight=0,
        counters=counters,
        has_old_workers=False,
    )
    return DeployView(deploy, {"a": replace(report, **fields)}, [])


def crowd(first: Tally, others: Tally, stayed: int = 0) -> DeployView:
    """Return a deploy with the results of one client, and of each of three others. All succeeded earlier."""
    counts = StepCounts()
    for group, (requests, failures, successes) in enumerate((first, others, others, others)):
        counts.requests[group], counts.failures[group] = requests, failures
        counts.rejected[group] = requests - failures - successes
        counts.earlier_requests[group] = counts.earlier_successes[group] = 10
    *columns, successes_before = astuple(counts)
    counters = [count for column in columns for count in column]
    counters += [0] * (COUNTERS - len(counters))
    return view(BUSY, counters=counters, earlier_successes=successes_before, stayed=stayed)


WORKS, REJECTED = Tally(500, 0, 500), Tally(20, 0, 0)
CASES = {
    "one busy client hides the sticky ones": (crowd(WORKS, Tally(), stayed=30), None, "draining"),
    "one client fails before the sticky ones move": (crowd(REJECTED, Tally(), 30), None, "rolled-back"),
    "one client fails after the sticky ones move": (crowd(REJECTED, WORKS, 30), "draining", "draining"),
    "all but one client are rejected": (crowd(WORKS, REJECTED), "rolled-back", "rolled-back"),
    "an idle site": (view(IDLE), "draining", "draining"),
    "a client succeeds": (view(BUSY, 1), "draining", "draining"),
    "the traffic has not arrived": (view(BUSY), None, "draining"),
    "only a tunnel is open": (view(IDLE, open_on_old=1), None, "draining"),
    "most clients stay on the old version": (view(BUSY, 5, stayed=50), None, "draining"),
    "a few requests fail": (view(BUSY, 6, 6), None, "rolled-back"),
    "many requests fail": (view(BUSY, 380, 380), "rolled-back", "rolled-back"),
    "required traffic is missing": (view(STRICT), "aborted", "aborted"),
    "required traffic is there": (view(STRICT, 1), "draining", "draining"),
}


@pytest.mark.parametrize(("seen", "after_step", "after_extension"), CASES.values(), ids=CASES.keys())
def test_the_end_of_the_last_step(seen: DeployView, after_step: str | None, after_extension: str) -> None:
    changes = [decide_stage_change(seen, elapsed_s) for elapsed_s in (STEP_S, EXTENDED_S)]

    assert [each and each.to for each in changes] == [after_step, after_extension]


def test_an_unseen_member_matters_only_if_no_client_has_succeeded() -> None:
    def decide(seen: DeployView, elapsed_s: float) -> tuple[str, bool] | None:
        change = decide_stage_change(seen, elapsed_s, unseen=["birch"])
        return None if change is None else (change.to, "birch may have had traffic" in change.reason)

    assert decide(view(BUSY, 1), STEP_S) == ("draining", False)
    assert decide(view(IDLE), STEP_S) is None
    assert decide(view(IDLE), EXTENDED_S) == ("draining", True)
    assert decide(view(STRICT), EXTENDED_S) == ("aborted", False)


@pytest.mark.parametrize(
    ("seen", "problem"),
    [
        (view(BUSY, 380, 380, has_healthy_old=False), "fail on the new one"),
        (view(STRICT, has_healthy_old=False), "requires traffic"),
    ],
)
def test_a_version_that_takes_over_only_because_the_old_one_is_down_has_a_problem(
    seen: DeployView, problem: str
) -> None:
    takeover = decide_stage_change(seen, STEP_S)
    assert takeover is not None
    end = decide_stage_change(view(replace(seen.deploy, stage=takeover.to, reason=takeover.reason)), 0)

    assert end is not None
    assert (takeover.to, end.to, problem in end.reason) == ("draining", "succeeded", True)


@pytest.mark.parametrize(("healthy", "reason"), [(1, ""), (0, "no new backend is healthy any more")])
def test_a_version_that_stops_during_the_drain_has_a_problem(healthy: int, reason: str) -> None:
    end = decide_stage_change(view(replace(BUSY, stage=DeployStage.DRAINING), healthy_new=healthy), 0)

    assert end is not None
    assert end.reason == reason


def test_required_traffic_is_awaited_even_if_no_old_backend_is_healthy() -> None:
    waiting = replace(STRICT, stage=DeployStage.WAITING, step=0)

    change = decide_stage_change(view(waiting, has_healthy_old=False), STEP_S)

    assert change is not None
    assert change.to is DeployStage.SHIFTING


@pytest.mark.parametrize(
    ("unhealthy_at", "aborted_at"), [({0, 100, 200}, 200), ({400}, None), ({200, 400, 500}, 500)]
)
async def test_the_health_timeout_counts_from_the_start_of_a_problem(
    monkeypatch: pytest.MonkeyPatch, unhealthy_at: set[int], aborted_at: int | None
) -> None:
    settings = replace(IDLE.settings, step_time_s=1800, health_timeout_s=120)
    waiting = replace(IDLE, settings=settings, stage=DeployStage.WAITING, step=0)
    proposed = []

    async def view_deploys(*_: object) -> dict[str, DeployView]:
        return {"app": view(waiting, healthy_new=int(clock.now not in unhealthy_at))}

    async def propose(command: Any, _term: int) -> None:
        proposed.append((clock.now, command.to))

    clock, registry = SimpleNamespace(now=0), SimpleNamespace(deploys={"app": waiting})
    replica = SimpleNamespace(is_ready_leader=True, term=1, registry=registry, propose=propose)
    parts: Any = SimpleNamespace(name="a"), SimpleNamespace(replica=replica)
    runner = DeployRunner(*parts)
    monkeypatch.setattr("lb.control.traffic.deploys.view_deploys", view_deploys)
    monkeypatch.setattr("lb.control.traffic.deploys.monotonic", lambda: clock.now)
    for clock.now in range(0, 700, 100):
        await runner._check_deploys()

    assert proposed == ([(aborted_at, DeployStage.ABORTED)] if aborted_at else [])


@pytest.mark.parametrize(
    ("has_old_workers", "problems", "members"),
    [(True, (), ["a"]), (False, ("unhealthy",), [])],
)
def test_drain_waits_only_for_members_with_old_workers(
    has_old_workers: bool, problems: tuple[str, ...], members: list[str]
) -> None:
    draining = replace(BUSY, stage=DeployStage.DRAINING)

    assert (
        view(draining, has_old_workers=has_old_workers, problems=problems).members_with_old_workers == members
    )


@pytest.mark.parametrize(("has_lost_results", "analysis"), [(False, "unverified"), (True, "broken")])
def test_one_success_after_an_upgrade_does_not_hide_that_results_were_lost(
    has_lost_results: bool, analysis: str
) -> None:
    deploy = replace(IDLE, results=(StepResult(0, VersionFigures(8), VersionFigures(), "inconclusive"),))
    counters = [0] * COUNTERS
    counters[0] = counters[2 * GROUPS] = 20  # The first group gets only 4xx responses.
    successes = [0, 1, *[0] * (GROUPS - 2)]
    seen = view(deploy, counters=counters, earlier_successes=successes, has_lost_results=has_lost_results)

    assert seen.step_result(is_step_over=True, is_final=True).analysis == analysis


@pytest.mark.parametrize(
    ("stage", "at", "timeouts"),
    [
        (DeployStage.SHIFTING, inf, []),
        (DeployStage.SUCCEEDED, 0.0, []),
        (DeployStage.DRAINING, 0.0, [300.0]),
        (DeployStage.ROLLED_BACK, inf, [300.0]),
    ],
)
async def test_a_deploy_that_waits_for_old_workers_limits_their_transfers(
    stage: DeployStage, at: float, timeouts: list[float]
) -> None:
    deploys = {"app": replace(IDLE, stage=stage, changed=ChangeStamp(Actor(), 1, at))}
    upstreams = {"app": SimpleNamespace(drain=SimpleNamespace(timeout=300.0))}
    instance: Any = SimpleNamespace(config=SimpleNamespace(upstream=upstreams))
    member: Any = SimpleNamespace(registry=SimpleNamespace(deploys=deploys))
    sent = list[float]()
    supervisor: Any = SimpleNamespace(has_old_workers=True, end_transfers=sent.append)
    asyncio.get_running_loop().call_soon(setattr, supervisor, "has_old_workers", False)

    await limit_old_transfers(instance, member, supervisor)

    assert sent == timeouts
