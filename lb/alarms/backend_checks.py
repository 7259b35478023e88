"""Finds the problems of upstreams and their backends."""

from collections.abc import Iterator, Mapping
from time import monotonic
from typing import Final

from lb.admin.controller_api import ControllerApi, PrimaryState
from lb.admin.stats.backend_comparison import BackendKey, BackendTraffic
from lb.admin.stats.backend_status import BackendStatus, StatusReader, unanswered_former_primary
from lb.admin.stats.recent_stats import TrafficStats
from lb.admin.stats.slowdowns import automatic_limits
from lb.admin.stats.tiers import TierCover
from lb.admin.views import upstream_entry
from lb.alarms.active import Finding
from lb.alarms.backend_watch import Diagnosis
from lb.alarms.upstream_watch import (
    Symptoms,
    delay_for_pending_checks,
    describe_unusable,
    upstream_findings,
)
from lb.config.sections.schema import Upstream
from lb.health.ejections import CAUSES
from lb.health.overrides import DOWN
from lb.model import FOLLOW, STOP, Health, State
from lb.registry.deploys import DeployStage
from lb.support.wall_clock import wall_time
from lb.telemetry.alarm_kinds import PLANNED_WORK_S

SUSPECTS_NAMED_MAX: Final = 10


def backend_findings(
    instance: ControllerApi,
    stats: TrafficStats,
    faults: Mapping[BackendKey, Diagnosis],
    symptoms: Mapping[str, Symptoms],
) -> Iterator[Finding]:
    """Yield the problems of the configured upstreams. This reads the status of every backend."""
    problems = stats.problem_backends()
    panics = stats.figures.totals.sum_by("lb_upstream_panic", "upstream")
    limits = automatic_limits(stats.figures)
    served_by = _serving_tiers(stats)
    cover = TierCover(instance)
    wall_offset = wall_time() - monotonic()
    for name, upstream in instance.config.upstream.items():
        reader = StatusReader(instance, name)
        backends = upstream_entry(instance, name).backends
        forced = instance.forced().get(name, {})
        deploy = instance.store.registry.deploys.get(name)
        starting: set[str] = set()
        if deploy and deploy.stage is DeployStage.WAITING:
            starting = {each.key for each in deploy.settings.select(backends.values())}
        statuses = {key: reader.status(each, problems.get((name, key), "")) for key, each in backends.items()}
        checks_s = delay_for_pending_checks(statuses.values())
        for key, backend in backends.items():
            subject = f"{name}/{key}"
            status = statuses[key]
            if key in forced and (forced[key] == DOWN or (name, key) not in problems):
                continue
            if status.reason and backend.state is State.ACTIVE and backend.weight:
                alarm, detail = _classify(status, faults.get((name, key)))
                if alarm == "backend-failing":
                    detail += _count_failures(stats.traffic().get(name, {}).get(key))
                delay_s = PLANNED_WORK_S if key in starting else checks_s
                yield Finding(alarm, subject, f"backend {subject}: {status.reason}", detail, delay_s)
        is_drained = bool(backends) and not any(
            each.is_active or statuses[key].usable for key, each in backends.items()
        )
        is_planned_move = is_drained and cover.is_covered(name)
        if _is_watched(instance, name, upstream) and not is_planned_move:
            current = [each for each in statuses.values() if not each.replaced]
            yield from upstream_findings(
                name,
                current,
                symptoms.get(name, Symptoms()),
                is_panic=(name,) in panics,
                limit=limits.get(name, ""),
                served_by=served_by.get(name, ()),
                wall_offset=wall_offset,
            )


def registry_findings(instance: ControllerApi) -> Iterator[Finding]:
    """Yield the overrides and the expired leases, which are cheap enough to find for every query."""
    for name, forced in instance.forced().items():
        for key, to in forced.items():
            text = f"backend {name}/{key} is forced {to} on this instance only"
            yield Finding("backend-forced", f"{name}/{key}", text)
    for name, entry in instance.store.registry.upstreams.items():
        expired = [key for key, each in entry.backends.items() if each.suspect]
        if expired and name in instance.config.upstream:
            text = f"upstream {name} still uses backends whose lease has expired: {len(expired)}"
            note = (
                f"{', '.join(expired[:SUSPECTS_NAMED_MAX])}: too many leases expired together, so these"
                " backends are removed one at a time while other leases are being renewed"
            )
            yield Finding("leases-expired", name, text, notes=(note,))


def _serving_tiers(stats: TrafficStats) -> dict[str, list[str]]:
    """Return the later tiers that have taken an upstream's recent requests, by upstream."""
    tiers: dict[str, list[str]] = {}
    for name, tier in sorted(stats.figures.rates("lb_failovers_total", "upstream", "failover")):
        tiers.setdefault(name, []).append(tier)
    return tiers


def watched_upstreams(instance: ControllerApi) -> set[str]:
    """Return the upstreams that can be down or overloaded as a whole."""
    return {name for name, each in instance.config.upstream.items() if _is_watched(instance, name, each)}


def _is_watched(instance: ControllerApi, name: str, upstream: Upstream) -> bool:
    """Upstreams with a primary, or with backends for each host name, have alarms of their own."""
    return not upstream.primary and name not in instance.snapshot.host_rules.divided


def _classify(status: BackendStatus, fault: Diagnosis | None) -> Diagnosis:
    if status.usable:
        return fault or Diagnosis("backend-degraded", "")
    if status.ejected and status.health != Health.UNHEALTHY:
        cause = next((f", because {each}" for each in CAUSES.values() if each in status.reason), "")
        return Diagnosis("backend-failing", f"Accord has ejected it{cause}")
    return Diagnosis("backend-down", describe_unusable(status))


def _count_failures(traffic: BackendTraffic | None) -> str:
    if traffic is None or not traffic.failures.total():
        return ""
    return f"; {traffic.failures.total():,} of {traffic.requests:,} requests failed on it, before any retry"


def primary_findings(instance: ControllerApi) -> Iterator[Finding]:
    """Yield the problems of the upstreams that have `primary`."""
    upstreams = instance.config.upstream
    for name, state in instance.primaries().items():
        if name in upstreams:
            is_vacant = not state.endpoint and not state.candidates
            unanswered = unanswered_former_primary(instance, name) if is_vacant else ""
            for alarm, text in _primary_problems(name, upstreams[name], state, unanswered):
                yield Finding(alarm, name, text)


def _primary_problems(
    name: str, upstream: Upstream, state: PrimaryState, unanswered: str
) -> Iterator[tuple[str, str]]:
    """
    Yield the name and the text of each alarm for an upstream with `primary`.

    Args:
        unanswered: The backend of the last primary, if its check gets no answer. It may still work.
    """
    show = f"see `lb backend list {name} --per-instance`"
    is_stopped = upstream.without_quorum == STOP and not state.has_lease
    if is_stopped:
        text = 'it has without_quorum = "stop" and this instance has no quorum; see `lb cluster status`'
        yield "no-primary", f"{name} HAS NO PRIMARY, because {text}"
    elif not state.endpoint:
        text = f"{name} HAS NO PRIMARY, so it cannot take connections; {show}"
        if unanswered:
            text += (
                f"; if {unanswered} is still the primary and only its health check is broken, run"
                f" `lb backend override {name} {unanswered} up` on every instance, which prevents a failover"
                " until you repeat it with `auto`"
            )
        yield "no-primary", text
    if upstream.primary == FOLLOW and len(state.candidates) > 1:
        yield (
            "two-primaries",
            f"{name}: {' and '.join(state.candidates)} claim to be the primary; demote all but one, or"
            f" choose one with `lb upstream switch {name} ADDRESS`",
        )
    if state.alone and not state.has_lease:
        yield (
            "primary-disputed",
            f"{name}: this instance has no quorum and chooses the primary alone, so other instances may"
            " write to another backend; see `lb cluster status`",
        )
    elif state.failing and not is_stopped:
        text = f"the agreed primary {state.endpoint} does not pass the health check on this instance"
        yield "primary-disputed", f"{name}: {text}, so connections may fail; {show}"
    if state.mixed:
        yield (
            "primary-disputed",
            f"{name}: the members differ in primary or without_quorum, so they may write to different"
            " backends; give them the same config",
        )
