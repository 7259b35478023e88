"""
The `?instance` parameter: the traffic figures of this instance, of another member, or of all members.

Members are asked only while a client asks, and clients that poll share the replies.
"""

import asyncio
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import Annotated, Any, Final

from aiohttp import web
from pydantic import Field

from lb.admin import api_types as api
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread, run_in_thread
from lb.admin.stats.figures import CounterSample, Figures, FiguresReport
from lb.admin.stats.recent_stats import PROBLEMS_MAX, RecentStats, TrafficStats
from lb.admin.stats.traffic_rates import HistoryReport, TrafficHistory, merge_histories
from lb.cluster.transport.rpc import Call, Replies
from lb.support.error_text import truncate_for_error
from lb.support.fast_dataclass import dataclass

ALL_INSTANCES: Final = "*"
# Computing the figures takes longer with more backends and routes, so they are refreshed less often.
REFRESH_MIN_S: Final = 0.9  # Clients poll once per second.
REFRESH_MAX_S: Final = 10.0
REFRESH_PER_OBJECT_S: Final = 0.01


@dataclass(frozen=True, slots=True)
class MemberFigures:
    """A member's figures, and the backends that fail or are slow for it: (upstream, key, reason)."""

    figures: FiguresReport
    problems: Annotated[list[tuple[str, str, str]], Field(max_length=PROBLEMS_MAX)]


class GetFigures(Call[MemberFigures], method="figures"):
    """Get a member's traffic figures. Unless `fresh` is set, they may be one refresh interval old."""

    fresh: bool


class GetHistory(Call[HistoryReport], method="traffic_history"):
    """Get a member's traffic history."""


class SharedResult[T]:
    """The result of a computation, which callers share while it is recent enough for them."""

    def __init__(self) -> None:
        self._task: asyncio.Task[T] | None = None
        self._started = 0.0

    async def get(self, age_max_s: float, compute: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """
        Return the latest result, or that of `compute` if it failed or is older than `age_max_s`.

        With an `age_max_s` of 0, a running computation is too old as well: it could lack a request that
        has just finished, or be built from results that it was allowed to reuse.
        """
        task = self._task
        if task is None or not age_max_s or (task.done() and (self._is_older(age_max_s) or task.exception())):
            self._started = monotonic()
            task = self._task = asyncio.get_running_loop().create_task(compute())
        return await asyncio.shield(task)

    def _is_older(self, seconds: float) -> bool:
        return monotonic() - self._started >= seconds


class ClusterFigures:
    """Collects the members' figures, and handles the peer calls with which they collect this one's."""

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self.recent = RecentStats(instance)
        self.traffic_history = TrafficHistory(instance)
        self._own = SharedResult[TrafficStats]()
        self._report = SharedResult[MemberFigures]()
        self._replies = SharedResult[Replies[MemberFigures]]()
        self._sum = SharedResult[TrafficStats]()
        self._histories = SharedResult[Replies[HistoryReport]]()
        self._history_sum = SharedResult[api.Traffic]()

    def selection(self, request: web.Request) -> str:
        """
        Return the member name or `ALL_INSTANCES` that a request selects. The default is this instance.

        Raises:
            ApiProblem: `not-found`, if no member has that name.
        """
        own = self._instance.name
        wanted = request.query.get("instance", own)
        if wanted == own:
            return own
        names = {own, *(each.name for each in self._instance.cluster.status().members)}
        if wanted == ALL_INSTANCES:
            return ALL_INSTANCES if len(names) > 1 else own
        if wanted not in names:
            hint = f"use one of these names: {', '.join(sorted(names))}"
            raise ApiProblem("not-found", f'there is no instance "{truncate_for_error(wanted)}"', hint)
        return wanted

    def refresh_interval(self) -> float:
        """Return the seconds for which clients that poll get the same figures."""
        upstreams = self._instance.store.registry.upstreams.values()
        objects = len(self._instance.config.route) + sum(len(each.backends) for each in upstreams)
        return min(max(objects * REFRESH_PER_OBJECT_S, REFRESH_MIN_S), REFRESH_MAX_S)

    async def stats(self, selection: str, *, fresh: bool) -> TrafficStats:
        """Return the statistics of a `selection`. Unless `fresh` is set, recent ones are reused."""
        if selection == self._instance.name:
            return await self._own_stats(fresh)
        if selection == ALL_INSTANCES:
            return await self._sum.get(self._age_max(fresh), lambda: self._combine(selection, fresh))
        return await self._combine(selection, fresh)

    async def fresh_stats(self, request: web.Request) -> TrafficStats:
        """Return the current statistics of the instances that a request selects."""
        return await self.stats(self.selection(request), fresh=True)

    async def with_upstream_stats[T](
        self, request: web.Request, upstream: str, work: Callable[[TrafficStats], T]
    ) -> T:
        """Run `work` in a thread on `fresh_stats`, which may cover only the backends of `upstream`."""
        if self.selection(request) == self._instance.name:
            return await self.recent.upstream_stats(upstream, work)
        stats = await self.fresh_stats(request)
        return await run_in_thread(lambda: work(stats))

    async def history(self, selection: str) -> api.Traffic:
        """Return the traffic history of a `selection`."""
        if selection == self._instance.name:
            return merge_histories(Replies({selection: await self.own_history(GetHistory())}, {}))
        if selection == ALL_INSTANCES:
            return await self._history_sum.get(self.refresh_interval(), lambda: self._merge(selection))
        return await self._merge(selection)

    async def own_figures(self, call: GetFigures) -> MemberFigures:
        """Peer call: return this instance's figures."""

        async def build() -> MemberFigures:
            stats = await self._own_stats(call.fresh)
            return await run_in_thread(lambda: MemberFigures(stats.figures.report(), stats.worst_backends()))

        return await self._report.get(self._age_max(call.fresh), build)

    async def own_history(self, _: GetHistory) -> HistoryReport:
        """Peer call: return this instance's history."""
        if not self.traffic_history.is_starting:
            return self.traffic_history.report(monotonic())
        return await compute_from_counters_in_thread(
            lambda reading: self.traffic_history.report_with_partial_point(
                CounterSample(monotonic(), reading)
            ),
            self._instance,
        )

    def _age_max(self, fresh: bool) -> float:
        return 0.0 if fresh else self.refresh_interval()

    async def _own_stats(self, fresh: bool) -> TrafficStats:
        def compute() -> Coroutine[Any, Any, TrafficStats]:
            return compute_from_counters_in_thread(self.recent.stats, self._instance)

        return await self._own.get(self._age_max(fresh), compute)

    async def _combine(self, selection: str, fresh: bool) -> TrafficStats:
        call = GetFigures(fresh)
        replies = await self._replies.get(
            self._age_max(fresh), lambda: self._instance.cluster.member.ask_all(call, self.own_figures(call))
        )
        selected = _select(replies, selection)
        reports = {name: each.figures for name, each in selected.received.items()}
        return TrafficStats(
            Figures.sum_of(list(reports.values())),
            (await self._own_stats(fresh)).own_reading,
            Replies({name: Figures.sum_of([each]) for name, each in reports.items()}, selected.errors),
            {name: each.problems for name, each in selected.received.items()},
            self._instance.store.registry,
        )

    async def _merge(self, selection: str) -> api.Traffic:
        call = GetHistory()
        replies = await self._histories.get(
            self.refresh_interval(),
            lambda: self._instance.cluster.member.ask_all(call, self.own_history(call)),
        )
        return await run_in_thread(lambda: merge_histories(_select(replies, selection)))


def _select[T](replies: Replies[T], selection: str) -> Replies[T]:
    if selection == ALL_INSTANCES:
        return replies
    if selection in replies.received:
        return Replies({selection: replies.received[selection]}, {})
    return Replies({}, {selection: replies.errors.get(selection, "not responding")})
