"""The rows of the overload benchmark: their backends, requests and targets. Times are in seconds."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

START_S = 10.0  # The disturbance begins at this time.
LONG_LIVED_S = 15.0  # The length of a stream, and of a poll that has no news.

Kind = Literal["page", "important", "batch", "asset", "poll", "stream"]
PAGES: tuple[Kind, ...] = ("page", "important", "batch")  # Only these need a slot of a modelled backend.
PATHS: dict[Kind, str] = {
    "page": "/index.php",
    "important": "/checkout",
    "batch": "/index.php",
    "asset": "/logo.png",
    "poll": "/updates",
    "stream": "/stream",
}
Curve = Callable[[float], float]  # A value at each time.


class Request(NamedTuple):
    """A planned request."""

    at: float
    demand: float  # The time that a backend needs for it.
    kind: Kind = "page"


def constant(value: float) -> Curve:
    """Return a curve that never changes."""
    return lambda _: value


def step(before: float, after: float, length: float = math.inf) -> Curve:
    """Return a curve that jumps at `START_S`, and jumps back after `length`."""
    return lambda now: after if START_S <= now < START_S + length else before


def ramp(before: float, after: float, length: float) -> Curve:
    """Return a curve that changes evenly for `length`, from `START_S` onwards."""
    return lambda now: before + (after - before) * min(1, max(0, (now - START_S) / length))


OVERLOAD = step(0.7, 1.5)
NO_SLOWDOWN = constant(1)


@dataclass(frozen=True)
class Overloaded:
    """The targets of an overloaded site. In addition, no asset may fail."""

    goodput: float = 70  # In percent of the capacity, over the whole overload.
    late_goodput: float = 85  # This target and the following ones apply to the second half.
    p50_s: float = 2.5
    important: float = 95  # The percentage of the important requests that succeed.


@dataclass(frozen=True)
class Healthy:
    """The targets of a site that can serve all of its clients."""

    failed: float = 0.5  # In percent.
    p99_factor: float = 1.25  # Relative to one ideal queue.
    p99_margin_s: float = 0.5


@dataclass(frozen=True)
class Row:
    """A site with a disturbance."""

    about: str
    # "closing" is a model that closes the connection when its client leaves, but finishes the work.
    server: Literal["model", "closing", "gunicorn", "php-fpm"] = "model"
    backends: int = 2
    slots: int = 2  # For each backend. They define the capacity.
    spare: int = 1  # A model really has this many times the slots, as an asynchronous server does.
    mean: float = 0.4  # The demands of pages are log-normal, with this mean.
    sigma: float = 0.5
    load: Curve = OVERLOAD  # As a fraction of the capacity.
    slowdown: Curve = NO_SLOWDOWN  # A factor for the demands.
    patience: float = 5.0
    seconds: float = 80.0
    resets: bool = False  # Clients leave with a reset, which ends the request immediately, as in HTTP/2.
    retries: int = 0
    instances: int = 1  # They do not form a cluster.
    important: float = 0.0  # The share of the pages that are important.
    assets: float = 0.0  # The number for each page, like `polls` and `streams`.
    polls: float = 0.0
    streams: float = 0.0
    burst: float = 0.0  # Seconds of work that arrive together.
    batch: int = 0  # The connections of a patient client, which sends one request after another on each.
    targets: Overloaded | Healthy = Overloaded()

    @property
    def real_slots(self) -> int:
        """The number of pages on which one backend can work concurrently."""
        return self.slots * self.spare


_HEALTHY = Row("", load=constant(0.7), patience=10, seconds=60, targets=Healthy())
ROWS = {
    "gunicorn150": Row("gunicorn gets 1.5 times its capacity", "gunicorn"),
    "php200": Row("PHP-FPM gets twice its capacity", "php-fpm", load=step(0.7, 2), resets=True),
    "gunicorn400": Row(
        "gunicorn with one worker per backend gets four times its capacity",
        "gunicorn",
        slots=1,
        load=step(0.7, 4),
        resets=True,
        seconds=100,
        targets=Overloaded(goodput=55),
    ),
    "phpslowdb": Row(
        "the database behind PHP-FPM becomes three times slower",
        "php-fpm",
        mean=0.3,
        load=constant(0.6),
        slowdown=step(1, 3),
        patience=8,
        seconds=100,
        targets=Overloaded(goodput=65, p50_s=4),
    ),
    "assets": Row("an overloaded site also serves assets, which need no slot", assets=0.5),
    "retries": Row(
        "an overloaded site has streams, and clients that retry once",
        "closing",
        retries=1,
        streams=0.1,
        targets=Overloaded(p50_s=7),
    ),
    "three": Row(
        "three instances share an overloaded gunicorn",
        "gunicorn",
        slots=4,
        instances=3,
        targets=Overloaded(goodput=65, p50_s=3),
    ),
    "important": Row(
        "gunicorn gets 2.5 times its capacity, and a tenth of the requests are important",
        "gunicorn",
        load=step(0.7, 2.5),
        important=0.1,
        targets=Overloaded(goodput=55),
    ),
    "depstep": replace(
        _HEALTHY,
        about="a dependency of an asynchronous server suddenly becomes seven times slower",
        spare=1000,
        slowdown=step(1, 7),
        patience=15,
    ),
    "depramp": replace(
        _HEALTHY,
        about="that dependency slows down over 15 seconds",
        spare=1000,
        slowdown=ramp(1, 7, 15),
        patience=15,
    ),
    "polls": replace(
        _HEALTHY,
        about="each page starts a long poll",
        polls=1,
        targets=Healthy(p99_factor=1.6),  # Polls blur the balancer's counts.
    ),
    "burst": replace(_HEALTHY, about="six seconds of work arrive together", server="gunicorn", burst=6),
    "surge": replace(
        _HEALTHY,
        about="PHP-FPM gets twice its capacity for five seconds",
        server="php-fpm",
        load=step(0.6, 2, 5),
    ),
    "batch": replace(
        _HEALTHY,
        about="a patient client keeps 100 requests in flight",
        server="gunicorn",
        load=constant(0),
        batch=100,
    ),
}


def workload(row: Row, seed: int) -> list[Request]:
    """Return a row's requests in the order of arrival. For a batch, only the first ones are planned."""
    rng = random.Random(seed)
    capacity = row.backends * row.slots / row.mean
    peak = max(0.01, *(row.load(now) for now in range(int(row.seconds))))

    def page(now: float) -> Request:
        demand = row.mean * row.slowdown(now) * math.exp(rng.gauss(-(row.sigma**2) / 2, row.sigma))
        return Request(now, demand, "important" if row.important and rng.random() < row.important else "page")

    def count(mean: float) -> int:
        return int(mean + rng.random())

    requests = [page(START_S + rng.random() / 2) for _ in range(int(row.burst * capacity))]
    now = 0.0
    while (now := now + rng.expovariate(peak * capacity)) < row.seconds:
        if rng.random() * peak >= row.load(now):  # This thins the arrivals from the peak to the current load.
            continue
        requests.append(page(now))
        requests += [Request(now + 0.05, 0, "asset")] * count(row.assets)
        requests += [Request(now, LONG_LIVED_S, "stream")] * count(row.streams)
        if now > START_S:
            poll = Request(now, min(LONG_LIVED_S, rng.uniform(0, 2 * LONG_LIVED_S)), "poll")
            requests += [poll] * count(row.polls)
    requests += [Request(START_S + 3 * rng.random(), row.mean, "batch") for _ in range(row.batch)]
    return sorted(requests)
