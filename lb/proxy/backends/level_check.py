"""Runs a `LevelComparison`: sends its probes, holds the upstream's requests, and reports the verdict."""

# Not compiled: it runs only for a few requests.

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from lb.balance.load_figures import ACTIVE, LASTING, LEVEL_ANSWERED_AT, LEVEL_SERVED_AT
from lb.balance.standby.comparison import (
    MEMBERS_MAX,
    WITNESSES_MAX,
    LevelComparison,
    LevelFacts,
    LevelStage,
    ProbedPages,
    Question,
)
from lb.balance.standby.patience import Patience, record_stall
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.level_probe import Level, PageProbe, WatchedUpstream
from lb.proxy.backends.queue_mover import release_one, start_moving

LOOK_EVERY_S: Final = 0.025  # No event tells a worker that the level has answered another one.
EJECTION_WAIT_S: Final = 2.0  # The longest wait for the controller's ejections.

type _Target = tuple[WatchedUpstream, LiveEndpoint]


class LevelCheck:
    """
    One comparison of the first of `levels` with the others. It starts with the first call of `advance`.

    Args:
        has_failed: Returns `LevelFacts.has_failed` for a monotonic time.
        on_end: Is called once, when requests are no longer held.
    """

    def __init__(
        self,
        levels: Sequence[Level],
        pages: ProbedPages[PageProbe],
        patience: Patience,
        has_failed: Callable[[float], bool],
        on_end: Callable[[LevelCheck], None],
        *,
        is_stall: bool,
    ) -> None:
        self._upstream, self._endpoints = levels[0]
        self._members = self._sample(levels[0], MEMBERS_MAX)
        witnesses = [each for level in levels[1:] for each in self._sample(level, WITNESSES_MAX)]
        now = monotonic()
        self.comparison = LevelComparison(self._members, witnesses, pages, patience, now, is_stall=is_stall)
        self._timeout_s = patience.silence_s
        self._has_failed, self._on_end = has_failed, on_end
        self._reported_at = inf
        self._timer: asyncio.TimerHandle | None = None
        self._has_ended = False

    def _sample(self, level: Level, size: int) -> list[_Target]:
        chosen = self._upstream.worker.rng.sample(level.endpoints, min(size, len(level.endpoints)))
        return [(level.upstream, live) for live in chosen]

    def advance(self) -> None:
        """Act on whatever has happened since the last call."""
        if self._has_ended:
            return
        upstream, comparison, now = self._upstream, self.comparison, monotonic()
        facts, was_silent = self._facts(now), comparison.is_silent
        for question in comparison.advance(facts, now):
            tier, live = question.endpoint
            question.page.send(tier, live, self._timeout_s, partial(self._on_result, question))
        if comparison.is_silent and not was_silent:
            record_stall(upstream.load.words, now)
        if comparison.stage is LevelStage.LEAVE and self._reported_at == inf:
            self._reported_at = now
            addresses = [live.id for live in self._endpoints]
            upstream.reporter.report_level(upstream, addresses, comparison.cause)
        is_serving = any(upstream.is_in_service(live) for _, live in self._members)
        is_overdue = now > self._reported_at + EJECTION_WAIT_S  # The controller hangs, or has an override.
        if comparison.stage is LevelStage.KEEP or not is_serving or is_overdue:
            self._end()
            return
        self._set_holding(is_holding=comparison.holds_requests(facts, now))
        if comparison.wants_release(facts, now) and release_one(upstream.dispatcher, now):
            comparison.record_release(now)
        if self._timer is None:
            self._timer = upstream.worker.loop.call_later(LOOK_EVERY_S, self._on_timer)

    def _facts(self, now: float) -> LevelFacts:
        return LevelFacts(
            answered_at=self._upstream.load.words[LEVEL_ANSWERED_AT],
            served_at=self._upstream.load.words[LEVEL_SERVED_AT],
            has_failed=self._has_failed(now),
            is_busy=any(live.load.words[ACTIVE] + live.load.words[LASTING] > 0 for _, live in self._members),
        )

    def _on_result(self, question: Question[_Target, PageProbe], result: str) -> None:
        question.result = result
        self.advance()

    def _on_timer(self) -> None:
        self._timer = None
        self.advance()

    def _set_holding(self, *, is_holding: bool) -> None:
        dispatcher = self._upstream.dispatcher
        was_holding, dispatcher.is_holding = dispatcher.is_holding, is_holding
        if was_holding and not is_holding:
            start_moving(dispatcher, self._upstream.worker)

    def _end(self) -> None:
        self._has_ended = True
        if self._timer is not None:
            self._timer.cancel()
        self._set_holding(is_holding=False)
        self._on_end(self)
