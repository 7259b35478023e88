"""Finds the upstreams that are down or overloaded, and describes the effect and the cause. It does no I/O."""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from math import inf
from typing import Final, NamedTuple

from lb.admin.stats.backend_status import DRAINED, BackendStatus
from lb.alarms.active import Finding
from lb.alarms.impact import NEVER_S, UpstreamState
from lb.alarms.outage import DOWN_AFTER_S, STALE_S, SUSPICION_S, Checks, OutageDetector
from lb.alarms.outbox import AT_RISK, DOWN, OVERLOADED
from lb.alarms.overload import PAUSE_S, OverloadDetector, RequestCounts
from lb.alarms.page_history import PageHistory
from lb.ipc.worker_reports import UpstreamSamples
from lb.model import Health, State
from lb.telemetry.alarm_kinds import ALARMS, PLANNED_WORK_S

REOPENING_S: Final = 15.0  # After maintenance mode, the backends get this long to pass their health checks.
# What one backend does, and what several do, by the result of a request or the cause in `CHECK_CAUSES`.
PREDICATES: Final = {
    "error": ("returns 5xx for requests that used to work", "return 5xx for requests that used to work"),
    "refused": ("refuses connections", "refuse connections"),
    "unreachable": ("is unreachable", "are unreachable"),
    "tls": ("fails the TLS handshake", "fail the TLS handshake"),
    "timeout": ("has stopped responding", "have stopped responding"),
    "broken": ("sends incomplete or invalid responses", "send incomplete or invalid responses"),
    "queue": ("is at its limit or unavailable", "are at their limit or unavailable"),
    "unusable": ("is out of service", "are out of service"),
    "ejected": ("is ejected, because its requests fail", "are ejected, because their requests fail"),
    "mixed": ("is unhealthy or ejected", "are unhealthy or ejected"),
    "overloaded": ("is overloaded", "are overloaded"),
    "check": ("fails its health check", "fail their health check"),
    "check-5xx": ("returns 5xx to its health check", "return 5xx to their health check"),
    "check-4xx": ("returns 4xx to its health check", "return 4xx to their health check"),
}
# By the start of a failed check's reason. The reason itself can quote the backend, so it is never sent.
CHECK_CAUSES: Final = {
    "connection refused": "refused",
    "no such socket": "refused",
    "no route to host": "unreachable",
    "network is unreachable": "unreachable",
    "no connection within": "unreachable",
    "no response within": "timeout",
    "TLS handshake failed": "tls",
    "certificate verification failed": "tls",
    "status 5": "check-5xx",
    "status 4": "check-4xx",
}
_WITHDRAWN: Final = (State.DRAINING, State.DISABLED, DRAINED)  # By the operator.
OVERLOAD_ADVICE: Final = "unless a dependency such as the database is slow, add backends"
WRITES_ADVICE: Final = (
    "the automatic limit spares requests that change something, such as POST, "
    "so against a flood of them, set limits.requests_per_backend"
)


class Symptoms(NamedTuple):
    """
    What an upstream's requests show. See `OutageDetector` and `OverloadDetector` for the other fields.

    Attributes:
        cause: A key of `PREDICATES`, or "".
        silent_s: For how much of the outage no backend has responded.
    """

    is_down: bool = False
    is_suspected: bool = False
    is_backlogged: bool = False
    is_rejecting: bool = False
    cause: str = ""
    silent_s: float = 0.0
    failing_s: float = 0.0
    worked_at: float = -inf
    failed_at: float = -inf
    responded_at: float = -inf
    down_since: float | None = None
    needs_page: bool = False
    is_severe: bool = False
    last_minute: RequestCounts = RequestCounts()
    fails_writes: bool = False
    held_paths: tuple[str, ...] = ()


class _Detectors:
    def __init__(self) -> None:
        history = PageHistory()
        self.outage = OutageDetector(history)
        self.overload = OverloadDetector(history)

    def update(self, rows: Sequence[UpstreamSamples], checks: Callable[[], Checks], now: float) -> Symptoms:
        outage, overload = self.outage, self.overload
        outage.update(rows, now)
        overload.update(rows, now)
        since = outage.down_since
        if since is not None:
            outage.note_checks(checks(), now)
        return Symptoms(
            is_down=since is not None,
            is_suspected=outage.is_suspected(now),
            is_backlogged=overload.is_backlogged,
            is_rejecting=overload.is_rejecting,
            cause="overloaded" if overload.is_backlogged else outage.cause or "",
            silent_s=0.0 if since is None else now - max(since, outage.responded_at),
            failing_s=outage.failing_s,
            worked_at=outage.worked_at,
            failed_at=outage.failed_at,
            responded_at=outage.responded_at,
            down_since=since,
            needs_page=outage.needs_page,
            is_severe=overload.is_severe,
            last_minute=overload.last_minute,
            fails_writes=overload.fails_writes,
            held_paths=overload.held_paths,
        )


def _no_checks(_upstream: str) -> Checks:
    return "none"


class UpstreamWatch:
    """
    Keeps the detectors of the upstreams that have had requests. Every `now` is monotonic time.

    Attributes:
        symptoms: By upstream. `update` may run in a thread, and replaces it.
        announced: The upstreams whose outage a previous controller has announced, for the next `update`.
        cluster_outages: The upstreams whose outage any member has announced, and when a page last worked on
            some member. Clients can move between members, so neither a start nor an end is seen by all.
        in_maintenance: The upstreams about which nothing is sent, with the last time that they were closed.
        with_unsampled_clients: See `upstreams_with_unsampled_clients`.
    """

    def __init__(self, checks: Callable[[str], Checks] = _no_checks) -> None:
        """`checks` returns the current state of an upstream's health checks."""
        self._checks = checks
        self.in_maintenance: Mapping[str, float] = {}
        self.symptoms: Mapping[str, Symptoms] = {}
        self.with_unsampled_clients: Container[str] = ()
        self.announced: list[str] = []
        self.cluster_outages: Mapping[str, float] = {}
        self._detectors: defaultdict[str, _Detectors] = defaultdict(_Detectors)
        self._in_outage_at: dict[str, float] = {}  # By the subject of an alarm that an outage explains.

    def update(self, rows: Iterable[UpstreamSamples], upstreams: Container[str], now: float) -> None:
        """Add the workers' samples, and forget all but these `upstreams`."""
        while self.announced:
            self._detectors[self.announced.pop()].outage.resume_outage(now)
        by_upstream: dict[str, list[UpstreamSamples]] = {name: [] for name in self._detectors}
        for row in rows:
            by_upstream.setdefault(row["upstream"], []).append(row)
        for name, worked_at in self.cluster_outages.items():
            self._detectors[name].outage.end_if_stale(worked_at, now)
            if now - worked_at >= STALE_S and any(row["failures"] for row in by_upstream.get(name, ())):
                self._detectors[name].outage.resume_outage(now)
        symptoms = {}
        for name, samples in by_upstream.items():
            if name in upstreams:
                symptoms[name] = self._detectors[name].update(samples, partial(self._checks, name), now)
            else:
                self._detectors.pop(name, None)
        self.symptoms = symptoms

    def note_maintenance(self, closed: Collection[str], now: float) -> None:
        """Record the upstreams that are now in maintenance mode."""
        for name in closed:
            # The failures of exempt clients are no evidence about the site after the work.
            if name in self._detectors and name not in self.cluster_outages:
                self._detectors[name].outage.forget_outage()
        reopening = {name: at for name, at in self.in_maintenance.items() if now - at < REOPENING_S}
        self.in_maintenance = reopening | dict.fromkeys(closed, now)

    def state(
        self, name: str, checks: Checks, now: float, *, has_checks: bool, expects_clients: bool
    ) -> UpstreamState:
        """Return what the other members need to know about a configured upstream."""
        symptoms = self.symptoms.get(name, Symptoms())
        is_working = not symptoms.is_down and not symptoms.is_suspected
        return UpstreamState(
            in_maintenance=name in self.in_maintenance,
            checks=checks,
            has_checks=has_checks,
            expects_clients=expects_clients,
            responded_s=min(NEVER_S, now - symptoms.responded_at),
            needs_page=symptoms.needs_page,
            down_s=0.0 if symptoms.down_since is None else now - symptoms.down_since,
            worked_s=min(NEVER_S, now - symptoms.worked_at) if is_working else NEVER_S,
            failed_s=min(NEVER_S, now - symptoms.failed_at),
            requests=symptoms.last_minute.requests,
            failed=symptoms.last_minute.failed,
        )

    def has_clients(self, name: str, now: float) -> bool:
        """Return whether this member's requests to an upstream are failing, or may be failing unseen."""
        unsampled = name in self.with_unsampled_clients
        state = self.state(name, "none", now, has_checks=False, expects_clients=unsampled)
        return state.has_affected_clients or state.down_s > 0

    def may_notify(self, finding: Finding, included: Container[str]) -> bool:
        """Return whether a lasting problem deserves a message. `included` is the setting `notify.include`."""
        if finding.upstream in self.in_maintenance:
            return False
        if finding.name == OVERLOADED and OVERLOADED not in included:
            return self.symptoms.get(finding.subject, Symptoms()).is_severe
        return True

    def postpone_backend_alarms(self, findings: Sequence[Finding], now: float) -> list[Finding]:
        """
        Return `findings`, but keep those about an outage's backends from being notified.

        A warning about one backend would suggest that the others work. After the outage, the backends get
        time to pass their health check, and more time to return from an ejection.
        """
        down = {each.subject for each in findings if each.name == DOWN}
        at_risk = {each.subject for each in findings if each.detail.startswith(AT_RISK)}
        before, self._in_outage_at = self._in_outage_at, {}
        result = []
        for each in findings:
            is_postponed = False
            if ALARMS[each.name].topic == "backend":
                upstream = each.subject.partition("/")[0]
                symptoms = self.symptoms.get(upstream, Symptoms())
                # A member with few requests may only suspect an outage that another has announced.
                is_lasting = symptoms.is_suspected and symptoms.failing_s >= DOWN_AFTER_S
                at = now if upstream in down or is_lasting else before.get(each.subject, -inf)
                self._in_outage_at[each.subject] = at
                grace_s = SUSPICION_S if each.name == "backend-down" else PLANNED_WORK_S
                is_postponed = now - at < grace_s or symptoms.is_suspected
            elif each.name == OVERLOADED:
                is_down = each.subject in down and each.subject not in at_risk
                at = self._in_outage_at[each.subject] = now if is_down else before.get(each.subject, -inf)
                is_postponed = now - at < PAUSE_S
            result.append(each._replace(delay_s=inf) if is_postponed else each)
        return result


def upstream_findings(
    name: str,
    backends: Sequence[BackendStatus],
    symptoms: Symptoms,
    *,
    is_panic: bool,
    limit: str = "",
    served_by: Sequence[str] = (),
    wall_offset: float = 0.0,
) -> Iterator[Finding]:
    """
    Yield the problems of an upstream as a whole. Requests and health checks raise the same alarm.

    Args:
        limit: The description of the upstream's automatic limit, while it has one.
        served_by: The later tiers that have taken its recent requests.
        wall_offset: Turns the monotonic times of `symptoms` into the Unix times of `backends`.
    """
    if detail := _describe_outage(backends, symptoms, wall_offset, is_panic=is_panic):
        delay_s = 0.0 if symptoms.is_down else delay_for_pending_checks(backends)
        if symptoms.is_down and not symptoms.cause and any(each.usable for each in backends):
            delay_s = inf  # This member has only resumed an outage, which may have ended.
        if served_by:
            detail += f"; its requests have failed over to {', '.join(served_by)}"
        yield Finding(DOWN, name, f"{name} {detail}", detail, delay_s)
    if effect := limit or _describe_overload(symptoms):
        # Wherever the text is shown, `full_queues` already gives the limit's figures, for all members.
        summary = _describe_held(symptoms.held_paths) if limit else effect
        text = f"the backends of {name} are overloaded: {summary}; {_overload_advice(symptoms)}"
        yield Finding(OVERLOADED, name, text, effect)


def _describe_held(paths: Sequence[str]) -> str:
    return "Accord holds back the excess requests" + (f", mainly for {', '.join(paths)}" if paths else "")


def _overload_advice(symptoms: Symptoms) -> str:
    needs_limit = symptoms.is_backlogged and symptoms.fails_writes
    return f"{WRITES_ADVICE}; {OVERLOAD_ADVICE}" if needs_limit else OVERLOAD_ADVICE


def _describe_overload(symptoms: Symptoms) -> str:
    """Return the effect of an overload without an automatic limit, which waits until clients give up."""
    if symptoms.is_backlogged and not symptoms.is_severe:
        return "most requests take several times as long as usual, or time out"
    is_rejecting = symptoms.is_rejecting or symptoms.is_severe
    return "many recent requests have failed in the queue" if is_rejecting else ""


def delay_for_pending_checks(backends: Iterable[BackendStatus]) -> float:
    """
    Return the seconds for which a message may wait, because all usable backends have failed their last check.

    The checks are staggered, so in an outage, the backends become unhealthy one after another.
    """
    checks = [each.last_check for each in backends if each.usable]
    return SUSPICION_S if checks and all(each and not each["ok"] for each in checks) else 0.0


def describe_unusable(backend: BackendStatus) -> str:
    """Return a fixed phrase for the reason that an active backend is unusable."""
    cause = _check_cause(backend)
    return f"it {PREDICATES[cause][0]}" if cause else "it has no usable address"


def _describe_outage(
    backends: Sequence[BackendStatus], symptoms: Symptoms, wall_offset: float, *, is_panic: bool
) -> str:
    """Return what follows the upstream's name in the message, or "" if there is no outage."""
    if not backends:
        return "is down: it has no backends"
    # The samples do not say which backend has failed. Backups without a problem of their own get no blame.
    regular = [each for each in backends if not each.backup]
    backups = [each for each in backends if each.backup and each.usable]
    is_blameless = bool(backups) and not any(each.reason for each in backups)
    if not (symptoms.is_down and regular and is_blameless):
        return _describe_pool(backends, symptoms, wall_offset, "backend", is_panic=is_panic)
    text = _describe_pool(regular, symptoms, wall_offset, "regular backend", is_panic=False)
    if any(each.usable for each in regular):
        return text
    if symptoms.worked_at >= symptoms.failed_at:  # The alarm ends once the recovery has lasted.
        return f"{text}; a backup has taken over"
    return f"{text}; no backup has served a page since the last failure"


def _describe_pool(
    backends: Sequence[BackendStatus], symptoms: Symptoms, wall_offset: float, noun: str, *, is_panic: bool
) -> str:
    """Like `_describe_outage`, for at least one backend. `noun` is what each of them is called."""
    usable = sum(each.usable for each in backends)
    # A drained backend is often stopped on purpose, so it must not get the blame.
    active = [each for each in backends if each.state not in _WITHDRAWN]
    causes = [cause for each in active if (cause := _check_cause(each))]
    overload_fails_checks = symptoms.is_backlogged and not usable and "timeout" in causes
    if (symptoms.is_down and usable) or overload_fails_checks:
        in_service = sum(each.usable or each.ejected or bool(_check_cause(each)) for each in backends)
        return f"is down: {_describe_failures(in_service, usable, symptoms, noun)}"
    if usable:
        return f"{AT_RISK}: it can use only {usable} of its {len(backends)} backends" if is_panic else ""
    ejected = sum(each.ejected and not _check_cause(each) for each in active)
    if ejected or not causes:
        return f"is down: {_describe_exclusions(len(backends), ejected, len(causes), noun)}"
    cause = causes[0] if len(set(causes)) == 1 else "check"
    has_worked_since = all(symptoms.worked_at + wall_offset > (each.since or 0.0) for each in backends)
    if is_panic and has_worked_since and not symptoms.is_down and not symptoms.is_suspected:
        return f"{AT_RISK}: {_all_backends(len(causes), cause, noun)}, although requests still succeed"
    return f"is down: {_all_backends(len(causes), cause, noun)}"


def _describe_exclusions(total: int, ejected: int, unhealthy: int, noun: str) -> str:
    """Describe an upstream without a usable backend, if its health checks do not explain all of that."""
    if not ejected:
        return _all_backends(total, "unusable", noun)
    return _all_backends(ejected + unhealthy, "mixed" if unhealthy else "ejected", noun)


def _describe_failures(in_service: int, usable: int, symptoms: Symptoms, noun: str) -> str:
    if symptoms.cause == "timeout":
        if symptoms.silent_s >= DOWN_AFTER_S:
            return f"no {noun} has responded for {symptoms.silent_s:.0f} s"
        return f"requests that used to work get no response from its {noun}s"
    if not symptoms.cause:
        return "no request has succeeded since Accord restarted"
    text = _all_backends(in_service, symptoms.cause, noun)
    if symptoms.cause in ("error", "broken") and usable < in_service:  # The others may fail in another way.
        text = f"{usable:,} of its {in_service:,} {noun}s {PREDICATES[symptoms.cause][usable != 1]}"
        text += ", and no other is usable"
    return f"{text}; {_overload_advice(symptoms)}" if symptoms.is_backlogged else text


def is_silent_to_checks(backend: BackendStatus) -> bool:
    """Return whether a backend is unhealthy because its health check gets no response at all."""
    return _check_cause(backend) in ("refused", "unreachable", "timeout")


def _check_cause(backend: BackendStatus) -> str:
    if backend.health != Health.UNHEALTHY:
        return ""
    reason = backend.last_check["reason"] if backend.last_check else ""
    return next((cause for start, cause in CHECK_CAUSES.items() if reason.startswith(start)), "check")


def _all_backends(count: int, cause: str, noun: str) -> str:
    subject = {1: f"its only {noun}", 2: f"both {noun}s"}.get(count, f"all {count:,} {noun}s")
    return f"{subject} {PREDICATES[cause][count != 1]}"
