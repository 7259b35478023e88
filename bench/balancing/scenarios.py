"""The rows of the balancing benchmark: their backends, faults and requests. Times are in seconds."""

import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

FOREVER = 1e6
INSTANT = 0.001
PATIENCE_S = 10.0  # By default, a client gives up after this long.
WRONG_PAGE = 203  # This status marks a response that looks good to a proxy, but not to the client.
KEYS = 200  # The number of distinct values by which a row can hash.
POST_SHARE = 0.2
DEMAND_FACTOR_MAX = 30  # No demand exceeds this multiple of the mean.


class Request(NamedTuple):
    """A planned request. Only the kind "work" needs a slot of a backend, and is measured."""

    at: float
    demand: float  # The time that a healthy backend needs for it.
    kind: Literal["work", "poison", "poll", "stream", "asset", "socket"]
    key: int = 0
    method: str = "GET"
    status: int = 200  # The status that a healthy backend returns for an asset.
    reading_s: float = 0.0  # How long a slow client takes to read the response. Only simulations use it.
    patience: float = 0.0  # If set, it replaces that of the row. Only simulations use it.


class Outcome(NamedTuple):
    """How a request ends. The status is 0 if the client gave up, and -1 if the connection was lost."""

    seconds: float
    status: int = 200


class Moment(NamedTuple):
    """The time at which a backend starts to work on a request."""

    now: float  # Since the start of the run.
    progress: float  # The same as a fraction of the run.
    in_use: float  # Since the backend's first request.
    backend: int = 0  # Its index.


Fault = Callable[[Moment, float], Outcome]  # The second argument is the demand.
SideFault = Callable[[Moment, Request], Outcome | None]  # For assets and WebSockets. None means no fault.
Traffic = Callable[[random.Random, float], list[Request]]  # The second argument is the length of the run.


def healthy(_: Moment, demand: float) -> Outcome:
    """Work normally."""
    return Outcome(demand)


def slows_down(moment: Moment, demand: float) -> Outcome:
    """Work ten times slower for a third of the run."""
    return Outcome(10 * demand if 0.2 <= moment.progress < 0.53 else demand)


def stalls(moment: Moment, demand: float) -> Outcome:
    """Freeze for the last two seconds of every ten."""
    phase = (moment.now + 4) % 10
    return Outcome(demand + min(2, 10 - phase) if phase + demand > 8 else demand)


def warms_up(moment: Moment, demand: float) -> Outcome:
    """Work eight times slower at first, and reach the normal speed after ten seconds of use."""
    return Outcome(demand * max(1, 8 - 0.7 * moment.in_use))


def breaks(status: int, seconds: float = INSTANT, start: float = 0.2) -> Fault:
    """Return a fault that gives every request the same outcome, from a fraction of the run onwards."""
    return lambda moment, demand: Outcome(seconds, status) if moment.progress >= start else Outcome(demand)


def fails_some(share: float) -> Fault:
    """Return 500 for a share of the pages, which are chosen by the last digits of their demand."""
    return lambda moment, demand: breaks(500)(moment, demand) if demand * 1e6 % 1 < share else Outcome(demand)


def fails_by_chance(moment: Moment, demand: float) -> Outcome:
    """Do the work, and then return 500 half of the time."""
    return Outcome(demand, 500 if moment.now * 1e6 % 1 < 0.5 else 200)


def fails_except_home_page(moment: Moment, demand: float) -> Outcome:
    """Return 500 for everything but an outlier probe, whose demand is exactly the default mean."""
    return Outcome(demand) if demand == Row.mean else breaks(500)(moment, demand)


def lacks_pages_for_a_while(moment: Moment, demand: float) -> Outcome:
    """Return 404 for a fifth of the run."""
    return breaks(404)(moment, demand) if moment.progress < 0.4 else Outcome(demand)


def overlaps(moment: Moment, demand: float) -> Outcome:
    """Return 500 from 4 to 14 seconds on the first backend, and from 8 seconds onwards on the others."""
    is_failing = moment.now > 8 if moment.backend else 4 < moment.now < 14
    return Outcome(INSTANT, 500) if is_failing else Outcome(demand)


def fails_for_a_while(moment: Moment, demand: float) -> Outcome:
    """Return 500 for a quarter of the run."""
    return Outcome(INSTANT, 500) if 0.2 <= moment.progress < 0.45 else Outcome(demand)


def restarts_in_turn(moment: Moment, demand: float) -> Outcome:
    """Return 502 for a second, two seconds after the previous backend."""
    return Outcome(INSTANT, 502) if 0 < moment.now - 2 - 2 * moment.backend < 1 else Outcome(demand)


def recovers_in_turn(moment: Moment, demand: float) -> Outcome:
    """Start to return 500 together with the other backends, and recover a second after the previous one."""
    return Outcome(INSTANT, 500) if 3 < moment.now < 7 + moment.backend else Outcome(demand)


def only_first_has_assets(moment: Moment, request: Request) -> Outcome | None:
    """Return 404 on all backends but the first, as at the start of a rolling release."""
    return Outcome(request.demand, 404) if moment.backend and moment.progress >= 0.2 else None


def first_accepts_everything(moment: Moment, _: Request) -> Outcome | None:
    """Return a default page on the first backend, even for a file that does not exist."""
    return Outcome(INSTANT, WRONG_PAGE) if not moment.backend and moment.progress >= 0.2 else None


def arrivals(rng: random.Random, rate: float, seconds: float) -> Iterator[float]:
    """Yield the times of a Poisson process with `rate` events per second."""
    now = 0.0
    while (now := now + rng.expovariate(rate)) < seconds:
        yield now


def assets(rate: float, mean: float = 0.002, status: int = 200) -> Traffic:
    """Return `rate` requests per second that need no slot."""
    return lambda rng, seconds: [
        Request(at, mean * rng.uniform(0.2, 1.8), "asset", status=status)
        for at in arrivals(rng, rate, seconds)
    ]


def many_long_polls(rng: random.Random, seconds: float) -> list[Request]:
    """Return so many long polls that about 400 are open."""
    return [Request(at, rng.uniform(2, 18), "poll") for at in arrivals(rng, 40, seconds)]


def regular_long_polls(rng: random.Random, seconds: float) -> list[Request]:
    """Return long polls of about 16 seconds, of which about 400 are open."""
    return [Request(at, rng.uniform(14.4, 17.6), "poll") for at in arrivals(rng, 25, seconds)]


def endless_calls(_rng: random.Random, _seconds: float) -> list[Request]:
    """Return requests that start in the first two seconds, and never get a response."""
    return [Request(number / 100, FOREVER, "poll") for number in range(150)]


def idle_sockets(_rng: random.Random, _seconds: float) -> list[Request]:
    """Return WebSockets that open in the first second, and survive any fault."""
    return [Request(number / 100, FOREVER, "socket", status=101) for number in range(60)]


def poison_bursts(rng: random.Random, seconds: float) -> list[Request]:
    """Return bursts of requests that fail on every backend."""
    starts = arrivals(rng, 0.25, seconds)
    return [Request(start + number / 200, INSTANT, "poison") for start in starts for number in range(30)]


def long_polls(rng: random.Random, seconds: float) -> list[Request]:
    """Return requests that wait for seconds without occupying a slot."""
    return [Request(at, rng.uniform(1, 9), "poll") for at in arrivals(rng, 10, seconds)]


def idle_streams(_: random.Random, seconds: float) -> list[Request]:
    """Return event streams that open in the first four seconds."""
    return [Request(number / 40, FOREVER, "stream") for number in range(160) if number / 40 < seconds]


@dataclass(frozen=True)
class Row:
    """One scenario."""

    about: str
    fault: Fault = healthy  # It applies to the work of the first `faulty` backends.
    slots: tuple[int, ...] = (4, 4, 4, 4)  # How many requests each backend can work on at once.
    load: float = 0.6  # The fraction of all slots that would be busy without a fault.
    mean: float = 0.2  # The demands are log-normal, with this mean.
    sigma: float = 0.5
    weighted: bool = False  # The config has weights in proportion to the slots.
    limit: int = 0  # The config limits the requests per backend, if the proxy has a queue.
    hot: float = 0.0  # The config hashes a key, and one key has this share of the requests.
    checked: bool = False  # The config has an active health check.
    joins: float = 0.0  # The first backend refuses connections for this fraction of the run.
    extra: Traffic | None = None  # Requests that are not measured.
    server: Literal["model", "gunicorn", "php-fpm"] = "model"
    link_delay: float = 0.0  # The delay between the instances, in each direction.
    skew: float = 0.0  # The first instance's share of the connections, if they are not spread evenly.
    faulty: int = 1
    side_fault: SideFault | None = None  # It applies to all backends.
    patience: float = PATIENCE_S
    queue_timeout: float = PATIENCE_S  # Accord's setting, if there is a `limit`.
    sheds: bool = False  # A backend without a free slot returns 503, instead of queueing the request.

    @property
    def rate(self) -> float:
        """The measured requests per second."""
        return self.load * sum(self.slots) / self.mean


def starved(factor: int) -> Row:
    """Return a row in which the first backend's assets slow down together with its pages."""

    def page(moment: Moment, demand: float) -> Outcome:
        return Outcome(demand * factor if moment.progress > 0.2 else demand)

    def asset(moment: Moment, _: Request) -> Outcome | None:
        return Outcome(0.01 * factor) if moment.progress > 0.2 and not moment.backend else None

    about = f"one backend becomes {factor} times slower, and its assets slow down too"
    return Row(about, page, load=0.5, extra=assets(40), side_fault=asset)


SINGLE = Row("12 backends with one slot each, 80 % load", slots=(1,) * 12, load=0.8, mean=0.3, sigma=0.8)
SLOW = Row("one backend is 10 times slower for a third of the run", slows_down)
ROWS = {
    "equal": Row("equal backends, 80 % load, heavy-tailed demand", slots=(2,) * 8, load=0.8, sigma=1.2),
    "sizes": Row("2, 2, 4 and 8 slots, without weights", slots=(2, 2, 4, 8)),
    "weights": Row("the same slots with weights, 80 % load", slots=(2, 2, 4, 8), load=0.8, weighted=True),
    "slow": SLOW,
    "500": Row("one backend starts to return 500 at once", breaks(500)),
    "404": Row("one backend starts to return 404 at once", breaks(404)),
    "wrong": Row("one backend returns a wrong page at once, with a good status", breaks(WRONG_PAGE)),
    "stall": Row("one backend freezes for 2 s in every 10 s", stalls),
    "hang": Row("one backend hangs, but passes its check", breaks(200, FOREVER), checked=True),
    "cold": Row("one backend joins, and warms up in 10 s", warms_up, checked=True, joins=0.2),
    "single": SINGLE,
    "limit": replace(SINGLE, about="`single` with a limit of one request per backend", limit=1),
    "limit500": replace(SINGLE, about="`limit`, and one backend returns 500", limit=1, fault=breaks(500)),
    "hot": Row("hashing, and one key has 30 % of the requests", hot=0.3),
    "quiet": Row("6 requests a second for 4 single slots", slots=(1,) * 4, load=0.45, mean=0.3),
    "quiet503": Row("4 requests a second, and one backend returns 503", breaks(503, start=0), load=0.05),
    "poison": Row("80 % load, and bursts for a URL that fails everywhere", load=0.8, extra=poison_bursts),
    "polls": Row("about 50 long polls, which look like any other request", extra=long_polls),
    "streams": Row("160 idle event streams, and one backend drops its share", extra=idle_streams),
}
ASSET = Row(
    "only one backend has a popular file", load=0.7, extra=assets(30), side_fault=only_first_has_assets
)
OVERLAP = Row("both backends fail, and only the ejected one recovers", overlaps, (8, 8), load=0.25, faulty=2)
# In these rows, a balancer that adapts can do worse than round robin.
HARM_ROWS = {
    "asset": ASSET,
    "assetlimit": replace(ASSET, about="`asset` with a limit and a queue of 1 s", limit=4, queue_timeout=1),
    "restarts": Row(
        "each backend in turn returns 502 for 1 s", restarts_in_turn, load=0.7, faulty=4, patience=3
    ),
    "stagger": Row("all return 500, and recover 1 s apart", recovers_in_turn, load=0.8, faulty=4, patience=3),
    "outage": Row("all backends return 500, and recover together", fails_for_a_while, faulty=4),
    "tenth500": Row("one backend fails a tenth of its pages", fails_some(0.1)),
    "pages500few": Row(
        "one backend fails its pages, but 95 % of the requests are for assets",
        breaks(500),
        load=0.5,
        mean=1.0,
        extra=assets(150),
    ),
    "wrongassets": Row(
        "`wrong`, but 80 % of the requests are for assets", breaks(WRONG_PAGE), mean=0.4, extra=assets(96)
    ),
    "wrong4xx": Row(
        "one of two returns a wrong page, even for the requests that deserve 404",
        breaks(WRONG_PAGE),
        slots=(8, 8),
        extra=assets(16, 0.1, 404),
        side_fault=first_accepts_everything,
    ),
    "wrongstart": Row("one of two always returns a wrong page", breaks(WRONG_PAGE, start=0), slots=(8, 8)),
    "pollsjoin": Row(
        "mostly long polls, and one backend joins",
        load=0.5,
        mean=0.3,
        checked=True,
        joins=0.5,
        extra=many_long_polls,
    ),
    "pollpile": Row(
        "400 long polls, and 3 single slots",
        slots=(1,) * 3,
        load=0.5,
        mean=0.15,
        sigma=0.01,
        extra=regular_long_polls,
    ),
    "overlap": OVERLAP,
    "overlapws": replace(OVERLAP, about="`overlap` with open WebSockets", extra=idle_sockets),
    "starved3": starved(3),
    "starved10": starved(10),
}
# These rows show the effect of rules of `auto` and of outlier detection that the other rows hardly need.
RULE_ROWS = {
    "deep500": Row("one backend fails everything but the outlier probe", fails_except_home_page),
    "fastslow": Row("5 ms, but 300 ms on one of two", breaks(200, 0.3), (8, 8), load=0.01, mean=0.005),
    "quietslow": Row("50 ms, but 800 ms on one of two", breaks(200, 0.8), (8, 8), load=0.01, mean=0.05),
    "oldjoin": Row(
        "150 endless calls, and one backend joins", load=0.5, checked=True, joins=0.6, extra=endless_calls
    ),
    "wrong30ms": Row("a wrong page takes 30 ms, and a right one 300 ms", breaks(WRONG_PAGE, 0.03), mean=0.3),
    "wrongquick": Row("`wrong` with pages of 30 ms", breaks(WRONG_PAGE), (2, 2), load=0.4, mean=0.03),
    "wrongstart4": Row("`wrongstart` with four backends", breaks(WRONG_PAGE, start=0)),
    "half500": Row("one backend fails half of its pages", fails_some(0.5)),
    "halfidle": Row("`half500` at 5 % load", fails_some(0.5), load=0.05, mean=0.05),
    "pagesidle": Row(
        "`500` at 5 % load, but assets work", breaks(500), load=0.05, mean=0.05, extra=assets(16)
    ),
    "poison500": Row("`poison` and `500` together", breaks(500), load=0.5, extra=poison_bursts),
    "noisy500": Row("`500`, and a third of all requests fail", breaks(500), extra=assets(24, status=500)),
    "flaky": Row("all backends fail half of their requests by chance", fails_by_chance, load=0.8, faulty=4),
    "shed90": Row("90 % load, and a full backend returns 503", load=0.9, sheds=True),
    "shed150": Row("150 % load, and a full backend returns 503", load=1.5, sheds=True),
    "pages404two": Row(
        "one of two lacks only its pages", breaks(404), (16, 16), load=0.4, mean=0.5, extra=assets(25)
    ),
    "slow4xx": replace(SLOW, about="`slow`, and many 404s everywhere", extra=assets(20, status=404)),
    "assetslow": replace(ASSET, about="`asset` and `slow` together", fault=slows_down, load=0.5),
    "back404": Row("one backend returns 404 for a while", lacks_pages_for_a_while, load=0.72),
}
CLUSTER_ROWS = {
    "short": Row("requests of 5 ms for 4 single slots", slots=(1,) * 4, mean=0.005, sigma=0.8),
    "distant": replace(SINGLE, about="`single` with 50 ms between the instances", link_delay=0.05),
    "skewed": replace(SINGLE, about="`single` with 90 % of the traffic on one instance", skew=0.9),
}
SERVER_ROWS = {
    "single-gunicorn": replace(SINGLE, about="`single` with gunicorn", server="gunicorn"),
    "slow-gunicorn": replace(SLOW, about="`slow` with gunicorn", server="gunicorn"),
    "single-php": replace(SINGLE, about="`single` with PHP-FPM", server="php-fpm"),
    "slow-php": replace(SLOW, about="`slow` with PHP-FPM", server="php-fpm"),
}
ALL_ROWS = ROWS | HARM_ROWS | RULE_ROWS | CLUSTER_ROWS | SERVER_ROWS


def workload(row: Row, seconds: float, seed: int) -> list[Request]:
    """Return the requests of one run, in the order of their arrival."""
    rng = random.Random(seed)
    requests = []
    for at in arrivals(rng, row.rate, seconds):
        factor = rng.lognormvariate(-math.pow(row.sigma, 2) / 2, row.sigma)
        key = 0 if rng.random() < row.hot else rng.randrange(1, KEYS)
        method = "POST" if rng.random() < POST_SHARE else "GET"
        requests.append(Request(at, row.mean * min(DEMAND_FACTOR_MAX, factor), "work", key, method))
    if row.extra is not None:
        requests += row.extra(rng, seconds)
    return sorted(requests)
