"""The leader's task that advances deploys. It keeps only timers, which a new leader restarts."""

import asyncio
import logging
from collections.abc import Sequence
from dataclasses import replace
from time import monotonic
from typing import Final

from lb.admin.controller_api import ControllerApi
from lb.admin.peers.deploy_reports import DeployView, view_deploys
from lb.balance.canary_analysis import Analysis
from lb.cluster.log.registry_store import PROPOSAL_ERRORS
from lb.cluster.member import ClusterMember
from lb.control.workers.supervisor_client import SupervisorClient
from lb.registry.deploys import AdvanceDeploy, Deploy, DeployStage, StepResult
from lb.registry.values import Actor
from lb.support.fast_dataclass import dataclass
from lb.support.wall_clock import wall_time

log = logging.getLogger(__name__)

TICK_S: Final = 0.5
CHECK_INTERVAL_MAX_S: Final = 5.0  # More frequent checks would cause more false rollbacks.
CHECKS_PER_STEP: Final = 12
# The last step waits for traffic for up to this many further step times, plus the time in which
# workers close the old version's streams and their clients reconnect.
EXTRA_STEPS_MAX: Final = 2
RECONNECT_S: Final = 10.0
IDLE_WAIT_S: Final = 3_600.0
REASON_LENGTH_MAX: Final = 1_000
REASONS: Final = {
    Analysis.BROKEN: "clients that did not fail on the old version fail on the new one",
    Analysis.FAILING: "the new version fails more requests than the old one",
    Analysis.REJECTING: "the new version responds to most requests with a 4xx status, unlike the old one",
    Analysis.SLOW: "the new version is slower than the old one",
}
NO_TRAFFIC: Final = "no client succeeded on the new version, and the deploy requires traffic"
UNSEEN_TRAFFIC: Final = (
    "it was not verified by client requests, and {} may have had traffic while out of contact; "
    "test the new version before you stop the old one"
)


@dataclass(frozen=True, slots=True)
class StageChange:
    """The next stage of a deploy, with the result of the step that ends."""

    to: DeployStage
    result: StepResult | None = None
    reason: str = ""


def decide_stage_change(
    view: DeployView, elapsed_s: float, unseen: Sequence[str] = (), unhealthy_s: float = 0.0
) -> StageChange | None:
    """
    Return what happens to a deploy that has been in its stage or step for `elapsed_s`, if anything.

    `unseen` are the members that have not reported for long enough to show whether they have traffic.
    `unhealthy_s` is the time for which the view has had problems without a break.
    """
    if len(view.reports) <= len(view.missing):
        return None
    if view.shared:  # During the drain, it is too late to abort, so the deploy waits.
        reason = f"the old backends could not be stopped afterwards, because {'; '.join(view.shared)}"
        return StageChange(DeployStage.ABORTED, reason=reason) if view.deploy.is_undecided else None
    if view.deploy.stage is DeployStage.DRAINING:
        has_requests = any(each.in_flight for each in view.reports.values())
        is_drained = not (has_requests or view.missing or view.members_with_old_workers)
        return StageChange(DeployStage.SUCCEEDED, reason=_problem_after_drain(view)) if is_drained else None
    if not any(each.is_configured for each in view.reports.values()):
        reason = "the config no longer has the upstream, or gives it primary or own_backends"
        return StageChange(DeployStage.ABORTED, reason=reason)
    if view.deploy.stage is DeployStage.WAITING:
        return _decide_while_waiting(view, elapsed_s, unhealthy_s)
    return _decide_while_shifting(view, elapsed_s, unseen)


def _decide_while_waiting(view: DeployView, elapsed_s: float, unhealthy_s: float) -> StageChange | None:
    settings = view.deploy.settings
    if view.problems:
        if unhealthy_s < settings.health_timeout_s:
            return None
        reason = f"the new backends did not become healthy in time: {'; '.join(view.problems)}"
        return StageChange(DeployStage.ABORTED, reason=reason)
    can_return = any(each.has_healthy_old for each in view.reports.values())
    if not settings.steps or not (can_return or view.deploy.require_traffic):
        return StageChange(DeployStage.DRAINING)
    has_baseline = elapsed_s >= settings.step_time_s / 2
    return StageChange(DeployStage.SHIFTING, view.step_result()) if has_baseline else None


def _decide_while_shifting(view: DeployView, elapsed_s: float, unseen: Sequence[str]) -> StageChange | None:
    deploy, reports = view.deploy, [each for each in view.reports.values() if each.is_configured]
    is_step_over = elapsed_s >= deploy.settings.step_time_s
    is_final = elapsed_s >= (1 + EXTRA_STEPS_MAX) * deploy.settings.step_time_s + RECONNECT_S
    result = view.step_result(is_step_over=is_step_over, is_final=is_final)
    can_return = any(each.has_healthy_old for each in reports)
    mostly_unhealthy = sum(2 * each.healthy_new < each.awaited(deploy.settings.expect) for each in reports)
    if 2 * mostly_unhealthy > len(reports) and (can_return or not any(each.healthy_new for each in reports)):
        reason = f"most new backends are unhealthy or gone: {'; '.join(view.problems)}"
        return StageChange(DeployStage.ROLLED_BACK, result, reason)
    if can_return and Analysis(result.analysis).requires_rollback:
        return StageChange(DeployStage.ROLLED_BACK, result, REASONS[Analysis(result.analysis)])
    if not is_step_over:
        return None
    if deploy.step < len(deploy.settings.steps):
        return StageChange(DeployStage.SHIFTING, result)
    deploy = replace(deploy, results=(*deploy.results, result))
    if not is_final and (view.awaits_traffic(result) or (unseen and not deploy.is_verified)):
        return None
    return _end_last_step(deploy, unseen, can_return=can_return)


def _end_last_step(deploy: Deploy, unseen: Sequence[str], *, can_return: bool) -> StageChange:
    """
    Release the old version. If it is down, even a faulty new version takes over, with a reason.

    So does an unverified version if members are `unseen`: a quorum is enough for a change, but not to
    show that the upstream has no traffic.
    """
    result = deploy.results[-1]
    analyses = (Analysis(each.analysis) for each in deploy.results)
    reason = next((REASONS[each] for each in analyses if each.requires_rollback), "")
    if not reason and deploy.require_traffic and not deploy.is_verified:
        reason = NO_TRAFFIC
    if not reason:
        doubt = UNSEEN_TRAFFIC.format(", ".join(unseen)) if unseen and not deploy.is_verified else ""
        return StageChange(DeployStage.DRAINING, result, doubt)
    if can_return:
        return StageChange(
            DeployStage.ABORTED if reason == NO_TRAFFIC else DeployStage.ROLLED_BACK, result, reason
        )
    return StageChange(DeployStage.DRAINING, result, f"{reason}; no old backend was healthy to return to")


def _problem_after_drain(view: DeployView) -> str:
    """Return the evidence against new backends that have taken over, or ""."""
    reports = [each for each in view.reports.values() if each.is_configured]
    is_down = 2 * sum(not each.healthy_new for each in reports) > len(reports)
    return view.deploy.reason or ("no new backend is healthy any more" if is_down else "")


async def limit_old_transfers(
    instance: ControllerApi, member: ClusterMember, supervisor: SupervisorClient
) -> None:
    """
    Apply `drain.timeout` to the workers from before an upgrade, once a deploy waits for them to exit.

    They do not learn of the deploy, so a transfer from any backend would otherwise delay it for hours.
    """
    started = wall_time()
    while supervisor.has_old_workers:
        timeouts = [
            upstream.drain.timeout
            for name, each in member.registry.deploys.items()
            if (upstream := instance.config.upstream.get(name)) is not None
            and not each.is_undecided
            and (each.is_running or each.changed.at >= started)
        ]
        if timeouts:
            supervisor.end_transfers(min(timeouts))
            return
        await asyncio.sleep(TICK_S)


@dataclass(slots=True)
class _StageTimers:
    """The monotonic times of a deploy's current stage or step."""

    started_at: float
    check_at: float
    healthy_at: float  # The last check without problems, or else the start.


class DeployRunner:
    """Runs on every member, but acts only on the leader."""

    def __init__(self, instance: ControllerApi, member: ClusterMember) -> None:
        self._instance = instance
        self._member = member
        self._rows: object = None  # The table in which `_has_running` last looked.
        self._was_running = False
        self._timers: dict[tuple[int, str, int], _StageTimers] = {}  # By term, upstream and deploy revision.
        self._missed_at: dict[str, dict[str, float]] = {}  # The last missing report, by upstream and member.

    async def run(self) -> None:
        """Check the running deploys until cancelled."""
        while True:
            await self._member.wait_until(self._has_running, IDLE_WAIT_S)
            await asyncio.sleep(TICK_S)
            try:
                await self._check_deploys()
            except PROPOSAL_ERRORS as error:
                log.debug("deploy step postponed: %s", error.message)

    def _has_running(self) -> bool:
        rows = self._member.registry.deploys
        if rows is not self._rows:
            self._rows, self._was_running = rows, any(each.is_running for each in rows.values())
        return self._was_running

    async def _check_deploys(self) -> None:
        replica = self._member.replica
        if replica is None or not replica.is_ready_leader:
            return
        term, now = replica.term, monotonic()
        running = {name: each for name, each in replica.registry.deploys.items() if each.is_running}
        keys = {name: (term, name, each.changed.revision) for name, each in running.items()}
        self._timers = {key: self._timers.get(key, _StageTimers(now, now, now)) for key in keys.values()}
        self._missed_at = {name: self._missed_at.get(name, {}) for name in running}
        due = {name: each for name, each in running.items() if self._timers[keys[name]].check_at <= now}
        if not due:
            return
        for name, view in (await view_deploys(self._instance, due)).items():
            deploy, timers = view.deploy, self._timers[keys[name]]
            if deploy.stage is DeployStage.SHIFTING:
                interval = min(CHECK_INTERVAL_MAX_S, deploy.settings.step_time_s / CHECKS_PER_STEP)
                timers.check_at = max(timers.check_at + interval, now)
            if not view.problems:
                timers.healthy_at = now
            missed_at = self._missed_at[name]
            missed_at.update(dict.fromkeys((*view.unconfirmed.behind, *view.unconfirmed.unreachable), now))
            # A member that returns needs one step time before it moves its sticky clients, and one after.
            unseen = sorted(
                each for each, at in missed_at.items() if now - at < 2 * deploy.settings.step_time_s
            )
            change = decide_stage_change(view, now - timers.started_at, unseen, now - timers.healthy_at)
            if change is not None:
                command = AdvanceDeploy(
                    upstream=name,
                    by=Actor(member=self._instance.name, source="deploy"),
                    at=wall_time(),
                    term=term,
                    revision=deploy.changed.revision,
                    to=change.to,
                    result=change.result,
                    reason=change.reason[:REASON_LENGTH_MAX],
                )
                await replica.propose(command, term)
