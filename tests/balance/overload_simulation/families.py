"""Generates sites. The docstring of each function in `OVERLOADS` and `OTHERS` describes a family."""

from collections.abc import Callable
from dataclasses import replace
from math import exp
from random import Random

from balance.overload_simulation.site import ONSET_S, Site, constant, ramp, step

ASYNCHRONOUS = 1000  # As `Site.spare`.
PATIENCE_S_MAX = 59  # Just below `timeouts.response_header`.


def sometimes(rng: Random, chance: float, *values: float) -> float:
    return rng.choice(values) if rng.random() < chance else 0


def plain_site(rng: Random) -> Site:
    """Return a site with nothing but pages, whose clients are patient enough while it is well."""
    backends, slots = rng.choice([1, 2, 2, 3, 4, 8]), rng.choice([1, 2, 4, 8, 16, 60])
    mean_s = min(2.0, max(0.05, backends * slots / rng.choice([5, 10, 20, 40])))
    backends = max(1, min(backends, int(40 * mean_s / slots)))
    sigma = rng.choice([0.2, 0.5, 0.5, 1.0])
    slowest_s = mean_s * exp(2.5 * sigma)
    return Site(
        slots=(slots,) * backends,
        mean_s=mean_s,
        sigma=sigma,
        patience_s=min(PATIENCE_S_MAX, max(rng.choice([2, 3, 5, 10, 10, 30, 59]), 2 * slowest_s)),
        spread=sometimes(rng, 0.3, 0.5),
        server=rng.choice(["finishes", "finishes", "unseen", "cancels"]),
        instances=rng.choice([1, 1, 3]),
        workers=rng.choice([1, 2, 4]),
    )


def varied_site(rng: Random) -> Site:
    """Return a `plain_site`, perhaps with retries, assets and API calls."""
    return replace(
        plain_site(rng),
        retries=int(sometimes(rng, 0.2, 1, 2)),
        assets=sometimes(rng, 0.3, 0.5, 2),
        calls=sometimes(rng, 0.2, 1),
    )


def mixed_site(rng: Random) -> Site:
    """Return a `varied_site`, perhaps with long polls and uploads."""
    return replace(varied_site(rng), polls=sometimes(rng, 0.15, 0.05, 0.3), uploads=sometimes(rng, 0.1, 0.1))


def impatient(site: Site, seconds: float) -> Site:
    """Shorten the clients' patience to about `seconds`, unless the pages need longer."""
    return replace(site, patience_s=min(site.patience_s, max(seconds, 6 * site.mean_s)))


def overload(rng: Random) -> Site:
    """The load exceeds the capacity suddenly, gradually, from the start, or because pages become slower."""
    site, usual = mixed_site(rng), rng.choice([0.3, 0.5, 0.7])
    load = rng.choice([1.1, 1.25, 1.5, 1.5, 2, 4])
    if site.server != "cancels" and rng.random() < 0.2:
        site = replace(site, thrash=0.02)
    match rng.choice(["step", "step", "ramp", "start", "slower"]):
        case "step":
            site = replace(site, load=step(usual, load), overloaded_from=ONSET_S)
        case "ramp":
            site = replace(site, load=ramp(usual, load, 0, 40), overloaded_from=40)
        case "start":
            site = replace(site, load=constant(load), overloaded_from=0)
        case _:
            patience_s = min(PATIENCE_S_MAX, site.patience_s * load / usual)
            site = replace(site, load=constant(usual), slowdown=step(1, load / usual))
            site = replace(site, patience_s=patience_s, overloaded_from=ONSET_S)
    # The backlog needs time to grow until the clients give up, and then to drain.
    return replace(site, seconds=120 + site.patience_s * (1 / (load - 1) + 1 + 1.5 * load))


def stall(rng: Random) -> Site:
    """An overload begins with a stall, or outlasts one because the clients retry."""
    site = impatient(varied_site(rng), 10)
    length_s = site.patience_s * rng.choice([1.5, 2, 3])
    if rng.random() < 0.5:
        site = replace(site, retries=2, load=constant(0.7))
    else:
        site = replace(site, retries=0, load=step(0.7, rng.choice([1.25, 1.5, 2])))
    return replace(
        site,
        server=rng.choice(["finishes", "unseen"]),
        pauses=((ONSET_S, ONSET_S + length_s),),
        seconds=150 + 4 * length_s,
        overloaded_from=ONSET_S,
    )


def small_overload(rng: Random) -> Site:
    """Return a pool for about twelve pages per second, which gets up to twice as many."""
    slots = rng.choice([1, 4, 4])
    return Site(
        slots=(slots,),
        mean_s=slots * rng.uniform(0.075, 0.1),
        sigma=0.3,
        patience_s=rng.choice([3, 5, 10]),
        workers=rng.choice([1, 2, 4]),
        load=step(0.7, rng.uniform(1.5, 2)),
        seconds=150,
        overloaded_from=ONSET_S,
    )


def shared(rng: Random) -> Site:
    """Several sites or instances overload one pool, and each decides alone."""
    return replace(small_overload(rng), instances=rng.choice([2, 5, 5, 10]))


def paths(rng: Random) -> Site:
    """An overload is spread over many paths, and some of its requests change something."""
    return replace(
        small_overload(rng), paths=rng.choice([5, 30, 200, 100_000]), writes=rng.choice([0, 0.1, 0.3])
    )


def errors(rng: Random) -> Site:
    """Overloaded backends return 502 at once, or 503 at a deadline of their own."""
    site = small_overload(rng)
    if rng.random() < 0.5:
        return replace(site, listen_queue=1.5 * site.patience_s / site.mean_s)
    return replace(site, deadline_s=site.patience_s, patience_s=3 * site.patience_s)


def relapse(rng: Random) -> Site:
    """Under the limit, the backends stall, or a dependency makes each page slower."""
    site = replace(small_overload(rng), server=rng.choice(["finishes", "unseen"]), seconds=240)
    if rng.random() < 0.5:
        return replace(site, pauses=((100, 100 + rng.choice([10, 30])),))
    return replace(site, patience_s=10, slowdown=step(1, rng.choice([3, 6]), 100))


def healthy(rng: Random) -> Site:
    """A disturbance uses up a part of the clients' patience, but they wait for it."""
    usual, length_s = rng.choice([0.3, 0.5, 0.7]), rng.choice([5, 15, 40])
    site = replace(mixed_site(rng), load=constant(usual))
    wait_s = min(12, rng.choice([0.2, 0.4, 0.6]) * site.patience_s)
    factor = max(1, wait_s / site.mean_s / exp(site.sigma))
    roomy, end = replace(site, spare=ASYNCHRONOUS), ONSET_S + length_s
    polls = replace(site, polls=rng.choice([0.3, 1, 3]), polls_from=ONSET_S, poll_s=length_s)
    disturbed = [
        replace(roomy, slowdown=step(1, factor, ONSET_S, end + length_s)),
        replace(roomy, slowdown=ramp(1, factor, ONSET_S, end)),
        replace(roomy, slowdown=lambda now: 1 + (factor - 1) * abs(now / length_s % 2 - 1)),
        replace(roomy, load=ramp(usual / 4, usual * 2, ONSET_S, end), slowdown=constant(factor)),
        replace(site, reports=0.2, report_s=ramp(site.mean_s, factor * site.mean_s, ONSET_S, end)),
        replace(polls, has_one_url=rng.random() < 0.5),
        replace(site, slowdown=ramp(4, 1, 0, wait_s)),
        replace(site, pauses=((20, 20 + wait_s), (60, 60 + wait_s))),
        replace(site, burst=(ONSET_S, wait_s)),
        replace(site, load=step(usual, 2, ONSET_S, ONSET_S + wait_s)),
        replace(site, batch=int(wait_s * sum(site.slots) / site.mean_s * (1 - usual))),
    ]
    return rng.choice(disturbed)


def hang(rng: Random) -> Site:
    """The backends or a dependency stall for 10 to 60 s, and then recover by themselves."""
    site = replace(varied_site(rng), load=constant(rng.choice([0.3, 0.5, 0.7])), seconds=120)
    end = ONSET_S + rng.choice([10, 20, 40, 60])
    stalled = [
        replace(site, pauses=((ONSET_S, end),)),
        replace(site, pauses=((ONSET_S, end),), spare=ASYNCHRONOUS),
        replace(site, slowdown=step(1, 1000, ONSET_S, end), spare=ASYNCHRONOUS),
    ]
    return rng.choice(stalled)


def cancel(rng: Random) -> Site:
    """Most clients cancel, the backends stop their work, and a patient minority fits the capacity."""
    site = plain_site(rng)
    return replace(
        site,
        server="cancels",
        load=step(0.6, rng.choice([1.5, 2, 3]), ONSET_S, 90),
        patient=rng.choice([0.05, 0.15, 0.25]),
        leaving=rng.choice(["uniform", "exponential", "fixed"]),
        patience_s=max(rng.choice([2, 3, 5]), 4 * site.mean_s),
        counted="wanted",
    )


def crawler(rng: Random) -> Site:
    """Pages become slow without a backlog, and most requests come from a client that does not wait."""
    site, patience_s = plain_site(rng), rng.choice([1.5, 2, 5])
    factor = patience_s / site.mean_s
    return replace(
        site,
        spare=ASYNCHRONOUS,
        sigma=rng.choice([0.1, 0.3]),
        load=constant(rng.choice([0.3, 0.6])),
        slowdown=ramp(0.4 * factor, 1.5 * factor, 10, rng.choice([11, 30])),
        patience_s=patience_s,
        patient=rng.choice([0.1, 0.2, 0.3, 0.4]),
        patient_s=(2.5 * patience_s, 7.5 * patience_s),
        counted="wanted",
        seconds=120,
    )


def polls(rng: Random) -> Site:
    """Long polls are not recognised, and their clients hang up unless an event comes."""
    return replace(
        plain_site(rng),
        spare=10 * ASYNCHRONOUS,
        spread=0,
        load=constant(rng.choice([0.1, 0.3])),
        patience_s=rng.choice([10, 25]),
        events=rng.choice([0.05, 0.15, 0.35]),
        seconds=200,
    )


def nested(rng: Random) -> Site:
    """Pages call their own API through the proxy, and a surge ends."""
    load = step(0.6, rng.choice([1.5, 2, 3]), ONSET_S, rng.choice([35, 45, 60]))
    return replace(impatient(plain_site(rng), 5), is_nested=True, server="cancels", load=load)


def neighbour(rng: Random) -> Site:
    """One path is flooded, and another is slow for reasons of its own."""
    report_s = rng.choice([0.5, 1, 2, 5])
    return replace(
        small_overload(rng),
        overloaded_from=None,
        reports=rng.choice([0.01, 0.05, 0.2]),
        report_s=constant(report_s),
        report_patience_s=report_s * rng.choice([2.5, 5, 10]),
        counted="report",
        seconds=100,
    )


def broken(rng: Random) -> Site:
    """A dependency hangs for a while, so that the backends return 503 at a deadline of their own."""
    site = replace(impatient(plain_site(rng), 10), spare=ASYNCHRONOUS, load=constant(0.5), seconds=120)
    slowdown = step(1, 1000, ONSET_S, ONSET_S + rng.choice([10, 30, 60]))
    return replace(site, slowdown=slowdown, deadline_s=site.patience_s, patience_s=1.5 * site.patience_s)


def shard(rng: Random) -> Site:
    """Most requests hang, because their shard of the data is down, and the others still work."""
    site = replace(impatient(plain_site(rng), 10), spare=ASYNCHRONOUS, load=constant(0.5), seconds=200)
    return replace(site, hanging=step(0, rng.choice([0.5, 0.67, 0.8, 0.9]), ONSET_S, rng.choice([80, 180])))


def flap(rng: Random) -> Site:
    """A dependency stalls again and again, for a few times as long as the clients wait."""
    site = replace(impatient(plain_site(rng), 2), spare=ASYNCHRONOUS, load=constant(0.5), seconds=120)
    length_s = site.patience_s * rng.choice([2, 3.5])
    starts = [ONSET_S + 2 * length_s * number for number in range(5)]
    return replace(site, pauses=tuple((start, start + length_s) for start in starts))


type Family = Callable[[Random], Site]

OVERLOADS: dict[str, Family] = {
    each.__name__: each for each in (overload, stall, shared, paths, errors, relapse)
}
OTHERS: dict[str, Family] = {
    each.__name__: each
    for each in (healthy, hang, cancel, crawler, polls, nested, neighbour, broken, shard, flap)
}


def generate(family: str, number: int) -> Site:
    return (OVERLOADS | OTHERS)[family](Random(f"{family} {number}"))
