"""Plays the traffic of one site."""

from math import exp, inf
from random import Random
from statistics import fmean
from typing import NamedTuple

from balance.overload_simulation.backends import Cores, Renderer, Request, Slots, Timeline
from balance.overload_simulation.families import PATIENCE_S_MAX
from balance.overload_simulation.instance import TIMEOUT_S, Instance, World
from balance.overload_simulation.site import ONSET_S, Site

END_S = 40.0  # The end of an overload is its last so many seconds.
ASSET_S = 0.003
SLOWEST_FACTOR = 30  # No request takes more than this many times the mean.
PAGES = ("page", "wanted", "batch")


class Result(NamedTuple):
    """A request after its last try. `work_s` is the time for which it has needed a slot."""

    kind: str
    born: float
    ended: float
    work_s: float
    is_served: bool


class Figures(NamedTuple):
    """
    The figures of a run.

    Attributes:
        failed: The percentage of the requests that has failed.
        goodput: The percentage of the capacity that has reached clients in an overload, or of the demand if
            that is lower. `final_goodput` is that of its end.
    """

    failed: float
    p99_s: float
    held: float
    goodput: float = 0.0
    final_goodput: float = 0.0


class Run:
    """Runs with the same `seed` have the same traffic, with or without the limit."""

    def __init__(self, site: Site, seed: int, *, is_enabled: bool) -> None:
        self.site, self.timeline = site, Timeline()
        self.results: list[Result] = []
        self._rng, self._traffic = Random(f"proxy {seed}"), Random(f"traffic {seed}")
        servers = [self._make_server(slots * site.spare) for slots in site.slots]
        world = World(site, self.timeline, self._rng, servers, self._end)
        self.instances = [Instance(world, is_enabled=is_enabled) for _ in range(site.instances)]
        self._workers = [worker for instance in self.instances for worker in instance.workers]
        self._plan()

    def _make_server(self, slots: int) -> Slots | Cores | Renderer:
        if self.site.thrash is not None:
            return Cores(self.timeline, self.site, slots)
        server = Slots(self.timeline, self.site, slots)
        return Renderer(self.timeline, server, self._send) if self.site.is_nested else server

    def play(self) -> Figures:
        self.timeline.run(until=self.site.seconds + TIMEOUT_S + 1)
        counted = [each for each in self.results if self.site.counted in ("", each.kind)]
        latencies = sorted(
            each.ended - each.born for each in counted if each.is_served and each.kind in PAGES
        )
        figures = Figures(
            failed=100 * fmean([not each.is_served for each in counted] or [0]),
            p99_s=latencies[int(0.99 * len(latencies))] if latencies else 0.0,
            held=sum(each.held for each in self.instances),
        )
        start, stop = self.site.overloaded_from, self.site.seconds
        if start is None:
            return figures
        return figures._replace(goodput=self._goodput(start), final_goodput=self._goodput(stop - END_S))

    def _goodput(self, since: float) -> float:
        site, stop = self.site, self.site.seconds
        work_s = sum(each.work_s for each in self.results if each.is_served and since <= each.ended < stop)
        demand = min(1, site.load(stop) * site.slowdown(stop))
        return 100 * work_s / sum(site.slots) / (stop - since) / demand

    # The traffic.

    def _plan(self) -> None:
        site, rng = self.site, self._traffic
        peak = max(site.load(now) for now in range(int(site.seconds)))
        shares = {
            "page": 1,
            "asset": site.assets,
            "call": site.calls,
            "poll": site.polls,
            "upload": site.uploads,
            "report": site.reports,
        }
        for kind, share in shares.items():
            now = site.polls_from if kind == "poll" else 0.0
            while share and (now := now + rng.expovariate(peak * site.capacity * share)) < site.seconds:
                if rng.random() * peak < site.load(now):
                    self._plan_request(kind, now)
        burst_at, burst_s = site.burst
        for _ in range(int(burst_s * site.capacity)):
            self._plan_request("page", burst_at + rng.random() / 2)
        for _ in range(site.batch):
            self._plan_request("batch", ONSET_S + 5 * rng.random())

    def _plan_request(self, kind: str, now: float) -> None:
        site, rng = self.site, self._traffic
        path = self._path(kind)
        if kind == "page" and rng.random() < site.patient:
            kind = "wanted"
        request = Request(kind, path, now, self._demand_s(kind, now), self._patience_s(kind))
        self.timeline.at(now, self._send, request)

    def _path(self, kind: str) -> bytes:
        site, rng = self.site, self._traffic
        if kind == "upload" or (kind == "page" and rng.random() < site.writes):
            return b""
        if site.has_one_url:
            return b"GET /"
        if kind == "page":
            return b"GET /page-%d" % (rng.random() * site.paths)
        return b"GET /*.png" if kind == "asset" else b"GET /" + kind.encode()

    def _demand_s(self, kind: str, now: float) -> float:
        site, rng = self.site, self._traffic
        if kind == "poll":  # Half of the polls get an event.
            return site.poll_s * min(1, rng.uniform(0, 2))
        if kind == "upload":
            return rng.uniform(1, 20)
        if kind == "page" and site.events:
            return min(rng.uniform(0, site.patience_s / site.events), 2 * site.patience_s)
        if (hanging := site.hanging(now)) and rng.random() < hanging:
            return 2 * TIMEOUT_S
        if kind == "asset":
            return self._draw(ASSET_S, 0.5)
        means = {"call": site.mean_s / 10, "report": site.report_s(now)}
        return self._draw(means.get(kind, site.mean_s), site.sigma)

    def _draw(self, mean: float, sigma: float) -> float:
        return mean * min(SLOWEST_FACTOR, exp(self._traffic.gauss(-sigma * sigma / 2, sigma)))

    def _patience_s(self, kind: str) -> float:
        site, rng = self.site, self._traffic
        fixed = {
            "batch": inf,
            "poll": site.poll_s + 20,
            "upload": PATIENCE_S_MAX,
            "report": site.report_patience_s,
        }
        if patience_s := fixed.get(kind):
            return patience_s
        if kind == "wanted":
            return rng.uniform(*site.patient_s)
        if site.patient:
            factors = {"fixed": 1, "uniform": rng.uniform(0.5, 1.5), "exponential": rng.expovariate(1)}
            return min(site.patient_s[1] - 1, site.patience_s * factors[site.leaving])
        return max(1.0, min(PATIENCE_S_MAX, site.patience_s * exp(rng.gauss(0, site.spread))))

    def _send(self, request: Request) -> None:
        self._workers[int(self._rng.random() * len(self._workers))].arrive(request)

    def _end(self, request: Request, is_served: bool) -> None:
        site, now = self.site, self.timeline.now
        request.is_done = True
        if request.kind == "call" and request.related is not None:
            if is_served:
                request.related.worker.on_response(request.related)
        elif not is_served and request.tries < site.retries:
            again = Request(
                request.kind,
                request.path,
                request.born,
                request.demand_s,
                request.patience_s,
                request.tries + 1,
            )
            self.timeline.after(self._rng.uniform(0.2, 1), self._send, again)
        else:
            work_s = request.demand_s * site.slowdown(now) if request.kind in ("page", "call") else 0.0
            self.results.append(Result(request.kind, request.born, now, work_s, is_served))
            if request.kind == "batch" and now < site.seconds:
                self._plan_request("batch", now if is_served else now + 1)
