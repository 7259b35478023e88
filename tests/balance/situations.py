"""Generates situations for `harm` and `recovery`: backends, traffic and faults. Times are in seconds."""

import random
from dataclasses import dataclass
from typing import Literal, get_args

from balancing.scenarios import (
    FOREVER,
    INSTANT,
    WRONG_PAGE,
    Moment,
    Outcome,
    Request,
    Row,
    arrivals,
    assets,
    workload,
)

from balance.simulated_proxy import RESET

PAGES = 600  # The approximate number in one run.
Symptom = Literal["none", "500", "404", "reset", "wrong", "slow", "hang", "asset404", "asset500", "drop"]
Timing = Literal["lasting", "brief", "staggered", "periodic"]
Pattern = Literal["random", "regular", "bursts"]
Aftermath = Literal["none", "429", "clients leave", "endless calls"]
FAULT_AT = 4.0  # When an `Outage` begins.
AFTERMATH_S = 5.0
RECOVERY_S = 80.0  # How long the traffic continues after an `Outage`.
SHARE_WITHOUT_FAULT = 0.15
BURST_PAGES = 20
PAGE_OUTCOMES = {
    "500": Outcome(INSTANT, 500),
    "404": Outcome(INSTANT, 404),
    "reset": Outcome(INSTANT, RESET),
    "wrong": Outcome(INSTANT, WRONG_PAGE),
    "hang": Outcome(FOREVER),
}
SIDE_OUTCOMES = {
    ("asset404", "asset"): Outcome(INSTANT, 404),
    ("asset500", "asset"): Outcome(INSTANT, 500),
    ("drop", "socket"): Outcome(0.01, RESET),
}


@dataclass(frozen=True)
class Situation:
    """A site and its fault. The fields up to `patience` are those of `Row`."""

    slots: tuple[int, ...] = (4, 4, 4)
    weighted: bool = False
    load: float = 0.6
    mean: float = 0.2
    sigma: float = 0.5
    limit: int = 0
    patience: float = 10.0
    workers: int = 4
    pattern: Pattern = "random"
    # The other requests for each page.
    assets: float = 0.0
    polls: float = 0.0
    sockets: float = 0.0
    streams: float = 0.0
    follower: int = 0  # The status of a request that follows each page, as for a missing icon, or 0.
    slow_clients: float = 0.0  # The fraction of the pages that are read slowly.
    symptom: Symptom = "none"
    timing: Timing = "lasting"
    faulty: int = 1  # The number of backends that have the symptom.
    share: float = 1.0  # The fraction of their requests that show it.

    @property
    def seconds(self) -> float:
        """The length of a run."""
        return PAGES / self.row.rate

    @property
    def row(self) -> Row:
        return Row(
            "generated",
            self._page_outcome,
            self.slots,
            self.load,
            self.mean,
            self.sigma,
            self.weighted,
            self.limit,
            faulty=self.faulty,
            side_fault=self._side_outcome,
            patience=self.patience,
            queue_timeout=1.0,
        )

    def requests(self, seed: int) -> list[Request]:
        """Return the requests of one run, in the order of their arrival."""
        rng, rate, seconds = random.Random(f"requests {seed}"), self.row.rate, self.seconds
        pages = workload(self.row, seconds, seed)
        for number, page in enumerate(pages):
            place = number - 0.95 * (number % BURST_PAGES) if self.pattern == "bursts" else number
            pages[number] = page._replace(
                at=page.at if self.pattern == "random" else place / rate,
                reading_s=rng.uniform(0.5, 5) if rng.random() < self.slow_clients else 0.0,
            )

        def times(per_page: float) -> list[float]:
            return list(arrivals(rng, per_page * rate, seconds)) if per_page else []

        others = assets(self.assets * rate)(rng, seconds) if self.assets else []
        others += [Request(at, rng.uniform(1, 9), "poll") for at in times(self.polls)]
        others += [Request(at, rng.uniform(1, 120), "socket", status=101) for at in times(self.sockets)]
        others += [Request(at, FOREVER, "stream") for at in times(self.streams)]
        if self.follower:
            others += [
                Request(each.at + INSTANT, each.demand / 100, "asset", status=self.follower) for each in pages
            ]
        return sorted(pages + others)

    def _is_affected(self, moment: Moment, demand: float) -> bool:
        # The last digits of the demand stand for the URL, so a retry meets the same fault.
        if moment.backend >= self.faulty or moment.progress < 0.2 or demand * 1e7 % 1 >= self.share:
            return False
        elapsed = moment.now * (1 - 0.2 / moment.progress)
        match self.timing:
            case "lasting":
                return True
            case "brief":
                return elapsed < 2
            case "staggered":
                return 0 <= elapsed - 2 * moment.backend < 1.5
            case "periodic":
                return elapsed % 5 < 1

    def _page_outcome(self, moment: Moment, demand: float) -> Outcome:
        if not self._is_affected(moment, demand):
            return Outcome(demand)
        return PAGE_OUTCOMES.get(self.symptom, Outcome(5 * demand if self.symptom == "slow" else demand))

    def _side_outcome(self, moment: Moment, request: Request) -> Outcome | None:
        outcome = SIDE_OUTCOMES.get((self.symptom, request.kind))
        return outcome if outcome and self._is_affected(moment, request.demand) else None


def generate(number: int) -> Situation:
    """Return the situation with this number. Without its fault, the pool can carry its load."""
    rng = random.Random(number)
    count, size = rng.choice([2, 2, 3, 3, 4, 4, 6, 8, 12]), rng.choice([1, 2, 4, 8, 16])
    is_uneven = rng.random() < 0.25
    slots = tuple(size * (rng.choice([1, 2]) if is_uneven else 1) for _ in range(count))
    load = rng.choice([0.1, 0.3, 0.5, 0.6, 0.7, 0.8])
    # A page takes at most a second, and a run at least ten seconds.
    rate = min(60.0, max(rng.choice([5.0, 15.0, 30.0, 50.0]), load * sum(slots)))
    mean = min(1.0, load * sum(slots) / rate)
    symptom: Symptom = "none" if rng.random() < SHARE_WITHOUT_FAULT else rng.choice(get_args(Symptom)[1:])

    def sometimes(chance: float, *values: float) -> float:
        return rng.choice(values) if rng.random() < chance else 0.0

    return Situation(
        slots=slots,
        weighted=is_uneven and rng.random() < 0.5,
        load=round(rate * mean / sum(slots), 2),
        mean=round(mean, 3),
        sigma=rng.choice([0.2, 0.5, 0.5, 1.0]),
        patience=rng.choice([3.0, 10.0]) if mean < 0.4 else 10.0,
        workers=rng.choice([1, 2, 4, 8]),
        pattern=rng.choice(["random", "random", "random", "regular", "bursts"]),
        assets=sometimes(1 if symptom.startswith("asset") else 0.4, 0.2, 0.5, 1, 4),
        polls=(polls := sometimes(0.15, 0.05, 0.2, 1)),
        sockets=(sockets := sometimes(1 if symptom == "drop" else 0.1, 0.1, 0.5)),
        streams=(streams := sometimes(0.1, 0.1, 0.5)),
        follower=int(sometimes(0.15, 200, 401, 404, 500)),
        slow_clients=(slow_clients := sometimes(0.15, 0.02, 0.2)),
        # Long-lived requests would fill a tight limit, whatever the algorithm.
        limit=0 if polls or sockets or streams or slow_clients else int(sometimes(0.4, max(slots))),
        symptom=symptom,
        timing=rng.choice(["lasting", *get_args(Timing)]),
        faulty=rng.choice([1, 1, 1, count // 2, count - 1, count]),
        share=rng.choice([1, 1, 1, 0.5, 0.1]),
    )


@dataclass(frozen=True)
class Outage(Situation):
    """The first backend has the `symptom` for a while, and the faults of the others may overlap with it."""

    ends: float = 14.0
    aftermath: Aftermath = "none"  # Why its trials decide nothing for `AFTERMATH_S` after that.
    other_symptom: Symptom = "none"
    other_period: tuple[float, float] = (8.0, FOREVER)
    survivors: int = 0  # The WebSockets that open before the faults, and stay open.
    others_restart: bool = False  # The other backends lose those WebSockets when their fault begins.

    @property
    def seconds(self) -> float:
        return self.recovers + RECOVERY_S

    @property
    def recovers(self) -> float:
        """When the first backend works again, and its clients behave normally."""
        return self.ends + (0.0 if self.aftermath == "none" else AFTERMATH_S)

    def requests(self, seed: int) -> list[Request]:
        sockets = [Request(number / 100, FOREVER, "socket", status=101) for number in range(self.survivors)]
        return sorted([*sockets, *map(self._with_aftermath, super().requests(seed))])

    def _with_aftermath(self, request: Request) -> Request:
        if self.ends <= request.at < self.recovers:
            if self.aftermath == "clients leave":
                return request._replace(patience=INSTANT / 2)
            if self.aftermath == "endless calls":
                return request._replace(kind="poll", demand=FOREVER)
        return request

    def _page_outcome(self, moment: Moment, demand: float) -> Outcome:
        if not moment.backend and self.aftermath == "429" and self.ends <= moment.now < self.recovers:
            return Outcome(INSTANT, 429)
        symptom = self.other_symptom if moment.backend else self.symptom
        start, end = self.other_period if moment.backend else (FAULT_AT, self.ends)
        if not start <= moment.now < end:
            return Outcome(demand)
        if symptom == "hang":
            return Outcome(end - moment.now + demand)
        return PAGE_OUTCOMES.get(symptom, Outcome(20 * demand if symptom == "slow" else demand))

    def _side_outcome(self, moment: Moment, request: Request) -> Outcome | None:
        if moment.backend and self.others_restart:
            return Outcome(self.other_period[0] - moment.now, request.status)
        return None


def generate_outage(number: int) -> Outage:
    """Return the outage with this number. Any one backend can carry the whole load."""
    rng = random.Random(f"outage {number}")
    count, mean, rate = rng.choice([2, 2, 2, 3, 4]), rng.choice([0.01, 0.05, 0.2]), 8
    slots, ends = (64,) * count, rng.choice([10.0, 14.0, 20.0, 80.0])
    symptoms: list[Symptom] = ["500", "500", "500", "reset", "404", "hang", "slow"]
    return Outage(
        slots=slots,
        load=rate * mean / sum(slots),
        mean=mean,
        patience=4.0,
        workers=rng.choice([1, 2, 4, 8]),
        symptom=rng.choice(symptoms),
        faulty=rng.choice([1, 2, count, count]),
        ends=ends,
        aftermath=rng.choice(get_args(Aftermath)),
        other_symptom=rng.choice(symptoms),
        other_period=(rng.choice([2.0, FAULT_AT, 8.0, 8.0]), rng.choice([ends - 1, FOREVER, FOREVER])),
        survivors=rng.choice([0, 5, 20]) * count,
        others_restart=rng.random() < 0.3,
    )
