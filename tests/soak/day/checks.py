"""Pure functions that evaluate a day from its records. Each `check_` function returns the problems."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from soak.day.journal import DATABASE_ERROR, TRUNCATED, Request

ROLES = ("supervisor", "controller", "worker")  # The processes that run for as long as their instance.
DATABASE_KINDS = ("order", "receipt")
SILENCE_MAX_S = 60.0  # Every kind of client must succeed through every instance this often.
MEMORY_SPAN_MIN_S = 1500.0  # In a shorter time, caches that are filling cannot be told from a leak.
GROWTH_MIB_PER_MINUTE_MAX = 0.1
GROWTH_DESCRIPTORS_MAX = 16
FLOODED_GROWTH_FACTOR_MAX = 1.5  # From the first half of the day to its last quarter.


@dataclass(frozen=True)
class BrokenRelease:
    """A release that returns 500, from the start of its deploy until the rollback was reported."""

    began: float
    ended: float
    release: str


@dataclass(frozen=True)
class DatabaseOutage:
    """The time from a failover's start until a write has succeeded through every instance."""

    began: float
    ended: float


@dataclass(frozen=True)
class KilledBackend:
    """The time from the signal until the backend's processes had exited."""

    began: float
    ended: float
    address: str


# No other event explains a failure. In particular, a member that is cut off must keep serving, and an
# overloaded one must keep serving every client except the address that overloads it.
Fault = BrokenRelease | DatabaseOutage | KilledBackend


def explains(fault: Fault, request: Request, backend: str) -> bool:
    """Return whether a fault explains a failed request, which the access log attributes to `backend`."""
    if request.began > fault.ended or request.ended < fault.began:
        return False
    match fault:
        case BrokenRelease():
            return (request.error, request.release) == ("500", fault.release)
        case DatabaseOutage():
            return request.error == DATABASE_ERROR and request.kind in DATABASE_KINDS
        case KilledBackend():
            # Accord must retry every request except a POST, unless the response has begun.
            cannot_retry = request.error == TRUNCATED or (request.kind, request.error) == ("order", "502")
            return cannot_retry and backend == fault.address


def attribute(
    requests: Iterable[Request], faults: Sequence[Fault], backends: Mapping[str, str]
) -> tuple[Counter[str], list[Request]]:
    """Return the number of failures by kind of fault, and the unexplained ones. `backends` is by ID."""
    explained: Counter[str] = Counter()
    unexplained = []
    for request in (each for each in requests if each.error):
        backend = backends.get(request.id, "")
        if fault := next((each for each in faults if explains(each, request, backend)), None):
            explained[type(fault).__name__] += 1
        else:
            unexplained.append(request)
    return explained, unexplained


def check_load(
    requests: Iterable[Request], expected: Iterable[tuple[str, str]], began: float, ended: float
) -> list[str]:
    """Check that each expected (kind, instance) kept succeeding, because a silent client proves nothing."""
    times = defaultdict(list)
    for each in requests:
        if not each.error and began < each.ended < ended:
            times[each.kind, each.instance].append(each.ended)
    problems = []
    for kind, instance in expected:
        gap = max(b - a for a, b in pairwise([began, *sorted(times[kind, instance]), ended]))
        # The longest outage of the database adds to the silence of the requests that need it.
        if gap > SILENCE_MAX_S * (2 if kind in DATABASE_KINDS else 1) or not times[kind, instance]:
            problems.append(f"no {kind} succeeded through {instance} for {gap:.0f} s")
    return problems


def check_orders(requests: Iterable[Request], stored: Iterable[str]) -> list[str]:
    """Check that the database has every acknowledged order, and no order twice."""
    acknowledged = {each.id for each in requests if each.kind == "order" and not each.error}
    counts = Counter(stored)
    problems = [f"order {each} was acknowledged, and is lost" for each in sorted(acknowledged - set(counts))]
    problems += [f"order {each} is stored {count} times" for each, count in counts.items() if count > 1]
    return problems if acknowledged else ["no order was acknowledged"]


def check_releases(requests: Iterable[Request], retired: Mapping[str, float]) -> list[str]:
    """Check that no request that began after the end of a deploy got a response of the retired release."""
    late = Counter(each.release for each in requests if each.began > retired.get(each.release, each.began))
    return [f"{count} responses came from {release} after its retirement" for release, count in late.items()]


def check_renewals(
    requests: Iterable[Request], domains: Iterable[str], instances: Collection[str]
) -> list[str]:
    """Check that clients got more than one valid certificate for each domain from every instance."""
    serials = defaultdict(set)
    for each in requests:
        if each.certificate:
            serials[each.domain, each.instance].add(each.certificate)
    return [
        f"{instance} presented no renewed certificate for {domain}"
        for domain in domains
        for instance in instances
        if len(serials[domain, instance]) < 2
    ]


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of a process. `role` is one of `ROLES`, or "helper"."""

    at: float
    instance: str
    role: str
    pid: int
    anonymous_kib: int
    resident_kib: int
    descriptors: int


def check_processes(samples: Sequence[Sample], upgrades: Mapping[str, tuple[float, float]]) -> list[str]:
    """Check that one process had each role until its instance's upgrade began, and another from its end."""
    problems = []
    for instance, (began, ended) in upgrades.items():
        for role in ROLES:
            own = [each for each in samples if (each.instance, each.role) == (instance, role)]
            before = {each.pid for each in own if each.at < began}
            after = {each.pid for each in own if each.at > ended}
            if len(before) != 1 or len(after) != 1 or before == after:
                problems.append(
                    f"{instance} {role}: {sorted(before)} before the upgrade, {sorted(after)} after"
                )
            elif own[-1].at < samples[-1].at:
                problems.append(f"{instance} {role} had exited by the end")
    return problems


@dataclass(frozen=True)
class Trend:
    """The medians of a process's measurements in each quarter of a time span. They ignore brief peaks."""

    name: str
    span_s: float
    mib: Sequence[float]
    descriptors: Sequence[float] = (0, 0, 0, 0)

    @property
    def mib_per_minute(self) -> float:
        """The growth from the third quarter to the last. The first half is the warm-up."""
        return (self.mib[3] - self.mib[2]) / (self.span_s / 4 / 60)


def trends(samples: Iterable[Sample]) -> list[Trend]:
    """Return the trend of each long-lived process. The samples are evenly spaced, and in order."""
    series = defaultdict(list)
    for each in samples:
        if each.role in ROLES:
            series[f"{each.instance} {each.role}"].append(each)
    found = []
    for name, own in sorted(series.items()):
        if mib := _quarter_medians([each.anonymous_kib / 1024 for each in own]):
            descriptors = _quarter_medians([each.descriptors for each in own])
            found.append(Trend(name, own[-1].at - own[0].at, mib, descriptors))
    return found


def allocation_trends(allocated: Mapping[str, Mapping[float, float]]) -> list[Trend]:
    """Return the trend of each worker's allocated MiB, which are given by instance and then by time."""
    return [
        Trend(f"{instance} worker (allocated)", max(series) - min(series), mib)
        for instance, series in allocated.items()
        if (mib := _quarter_medians(list(series.values())))
    ]


def _quarter_medians(values: Sequence[float]) -> list[float]:
    """Return the median of each quarter of the values, or nothing if there are fewer than four."""
    quarters = [values[len(values) * number // 4 : len(values) * (number + 1) // 4] for number in range(4)]
    return [statistics.median(each) for each in quarters] if all(quarters) else []


def check_memory(measured: Sequence[Trend], flooded: str = "") -> list[str] | None:
    """
    Check that memory and descriptors have levelled off. Return None if the time is too short to tell.

    `flooded` names the trend of a flooded worker's resident memory, which has a wider limit. Each flood
    leaves another amount of free memory in the allocators, and that can both imitate a leak and hide one.
    A leak in that worker shows in its entry of `allocation_trends`.
    """
    if max((each.span_s for each in measured), default=0) < MEMORY_SPAN_MIN_S:
        return None
    problems = []
    for each in measured:
        if each.name == flooded:
            if each.mib[3] > FLOODED_GROWTH_FACTOR_MAX * (earlier := max(each.mib[:2])):
                problems.append(f"{each.name} has grown from {earlier:.0f} to {each.mib[3]:.0f} MiB")
        elif each.mib_per_minute > GROWTH_MIB_PER_MINUTE_MAX:
            problems.append(f"{each.name} still grows by {each.mib_per_minute:.2f} MiB per minute")
        if (opened := each.descriptors[3] - each.descriptors[1]) > GROWTH_DESCRIPTORS_MAX:
            problems.append(f"{each.name} has {opened:.0f} more descriptors than in the second quarter")
    return problems
