"""
A seeded simulation of deploys with the default steps, which the real `analyze` decides.

The clients' request rates, failure rates and latencies are log-normal, so a few clients dominate.
This command prints the table in `docs/design/decisions/0120-deploys.md`, and takes several minutes:

    PYTHONPATH=tests python -m balance.deploy_simulation
"""

import random
from dataclasses import dataclass
from math import erfc, exp, log, sqrt
from statistics import median_low
from typing import Final

from lb.balance.canary_analysis import (
    GROUPS,
    Analysis,
    StepCounts,
    Tally,
    analyze,
    groups_for_percentage,
    slow_threshold,
)
from lb.control.traffic.deploys import EXTRA_STEPS_MAX, RECONNECT_S

STEPS: Final = (10, 50, 100)
CHECK_S: Final = 5
CHECKS_PER_STEP: Final = 12
EXTRA_CHECKS: Final = EXTRA_STEPS_MAX * CHECKS_PER_STEP + int(RECONNECT_S / CHECK_S)
OUTAGE_CHECKS: Final = 6
HARMLESS_RUNS: Final = 500
OTHER_RUNS: Final = 200
CLIENTS_BY_RATE: Final = {1: 1, 0.2: 5, 2: 30, 20: 300, 500: 5_000}  # The keys are requests per second.
MEDIAN_S: Final = 0.050
# The logarithm of the latency has a variance of 1: 0.6² between clients, and 0.8² within each.
SLOW_S: Final = slow_threshold(MEDIAN_S * exp(1.2816))


@dataclass(frozen=True)
class Release:
    """
    A scenario. All rates are fractions of the requests.

    Attributes:
        failure_rate: The mean for both versions.
        added_failures, slowdown: How much worse the new version is.
        has_bad_client: One client starts to send failing requests, at 30% of the normal traffic.
        outage: The failure rate that both versions have for 30 seconds.
    """

    failure_rate: float = 0.002
    added_failures: float = 0.0
    slowdown: float = 1.0
    has_bad_client: bool = False
    outage: float = 0.0


HARMLESS: Final = {
    "Good release": Release(),
    "Good, with one bad client": Release(has_bad_client=True),
    "Good, but both versions fail 2%": Release(failure_rate=0.02),
    "Good, but both fail 30% for 30 s": Release(outage=0.3),
}
RELEASES: Final = HARMLESS | {
    "Good, but both fail completely for 30 s": Release(outage=1.0),
    "All requests fail": Release(added_failures=1.0),
    "10% of the requests fail": Release(added_failures=0.1),
    "2% of the requests fail": Release(added_failures=0.02),
    "Twice as slow": Release(slowdown=2.0),
}


@dataclass(slots=True)
class Group:
    """A group's expected requests per check, and how many of them fail or are slow on each version."""

    requests: float = 0.0
    failures: float = 0.0
    slow_on_old: float = 0.0
    slow_on_new: float = 0.0


def poisson(rng: random.Random, mean: float) -> int:
    if mean > 25:
        return max(0, round(rng.gauss(mean, sqrt(mean))))
    count, chance = 0, exp(-mean)
    rest = rng.random() - chance
    while rest > 0 and chance:
        count += 1
        chance *= mean / count
        rest -= chance
    return count


def make_clients(rng: random.Random, release: Release) -> list[Group]:
    """Return a population to draw from. Each client is a group of its own, with a relative volume."""
    clients = []
    for _ in range(4_096):
        volume = rng.lognormvariate(0, 1.5)
        failure_rate = min(0.9, release.failure_rate * rng.lognormvariate(-1.125, 1.5))
        median_s = MEDIAN_S * rng.lognormvariate(0, 0.6)
        old, new = (erfc(log(SLOW_S / median_s / each) / 0.8 / sqrt(2)) / 2 for each in (1, release.slowdown))
        clients.append(Group(volume, volume * failure_rate, volume * old, volume * new))
    return clients


def make_groups(rng: random.Random, population: list[Group], rate: float, count: int) -> dict[int, Group]:
    """Return the groups that have clients."""
    clients = rng.choices(population, k=count)
    scale = rate * CHECK_S / sum(each.requests for each in clients)
    groups: dict[int, Group] = {}
    for number, client in zip(rng.randbytes(len(clients)), clients, strict=True):
        group = groups.get(number) or groups.setdefault(number, Group())
        group.requests += scale * client.requests
        group.failures += scale * client.failures
        group.slow_on_old += scale * client.slow_on_old
        group.slow_on_new += scale * client.slow_on_new
    return groups


def send(
    rng: random.Random,
    counts: StepCounts,
    groups: dict[int, Group],
    new_groups: int,
    added: tuple[float, float],
    *,
    is_timed: bool,
) -> None:
    """Count the requests between two checks. `added` has the extra failure rates of old and new."""
    for number, group in groups.items():
        is_new = number < new_groups
        failing = min(group.requests, group.failures + added[is_new] * group.requests)
        failures, succeeding = poisson(rng, failing), group.requests - failing
        if is_timed:
            slow_rate = (group.slow_on_new if is_new else group.slow_on_old) / group.requests
            slow = poisson(rng, succeeding * slow_rate)
            successes = slow + poisson(rng, succeeding * (1 - slow_rate))
            counts.slow[number] += slow
            counts.timed[number] += successes
        else:
            successes = poisson(rng, succeeding)
        counts.requests[number] += successes + failures
        counts.failures[number] += failures


def deploy(rng: random.Random, release: Release, groups: dict[int, Group], rate: float) -> int | None:
    """Return the seconds from the first step to the rollback, or None if the release is kept."""
    # The bad client is an established one in half of the runs. It is never the only one, whose
    # failures could not be told from those of a broken release.
    is_established = rng.random() < 0.5 and len(groups) > 1
    bad_group = rng.choice(list(groups)) if is_established else rng.randrange(GROUPS)
    bad_from, outage_from = rng.randrange(CHECKS_PER_STEP), rng.randrange(30)
    counts, new_groups, old = StepCounts(), 0, Tally()
    for _ in range(CHECKS_PER_STEP // 2):
        send(rng, counts, groups, 0, (0.0, 0.0), is_timed=False)
    checks = len(STEPS) * CHECKS_PER_STEP
    for check in range(checks + EXTRA_CHECKS):
        step = min(check // CHECKS_PER_STEP, len(STEPS) - 1)
        at = check - step * CHECKS_PER_STEP
        if at == 0:
            requests, failures = sum(counts.requests[new_groups:]), sum(counts.failures[new_groups:])
            old = Tally(old.requests + requests, old.failures + failures, old.successes + requests - failures)
            counts, new_groups = counts.for_next_step(new_groups), groups_for_percentage(STEPS[step])
        outage = release.outage if 0 <= check - outage_from < OUTAGE_CHECKS else 0.0
        added = outage, outage + release.added_failures
        send(rng, counts, groups, new_groups, added, is_timed=at >= CHECKS_PER_STEP // 2)
        if release.has_bad_client and check >= bad_from:
            failures = poisson(rng, max(1, 0.3 * rate) * CHECK_S)
            counts.requests[bad_group] += failures
            counts.failures[bad_group] += failures
        is_over, is_final = at >= CHECKS_PER_STEP - 1, check == checks + EXTRA_CHECKS - 1
        analysis = analyze(counts, new_groups, is_step_over=is_over, is_final=is_final, old=old)
        if analysis.requires_rollback:
            return (check + 1) * CHECK_S
        if check >= checks - 1 and analysis is not Analysis.UNVERIFIED:
            break
    return None


def rollback_times(name: str, rate: float, runs: int, clients: int = 0) -> list[int]:
    """Simulate one of `RELEASES`, and return the time of each rollback in seconds."""
    rng, release = random.Random(f"{name} {rate}"), RELEASES[name]
    population, count = make_clients(rng, release), clients or CLIENTS_BY_RATE[rate]
    times = (deploy(rng, release, make_groups(rng, population, rate, count), rate) for _ in range(runs))
    return [each for each in times if each is not None]


def table_row(name: str) -> str:
    cells, runs = [name], HARMLESS_RUNS if name in HARMLESS else OTHER_RUNS
    for rate in CLIENTS_BY_RATE:
        times = rollback_times(name, rate, runs)
        when = f" ({median_low(times)} s)" if 2 * len(times) > runs else ""
        cells.append(f"{100 * len(times) / runs:g}%{when}")
    return f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    for each in RELEASES:
        print(table_row(each), flush=True)
