"""
The plugins that a request passes, one after the other, and what becomes of one that fails.

A chain is worked out once for a listener and a route; a request only walks through it. Nothing
that a plugin raises gets past here: it becomes an answer ("closed") or is passed over ("open"),
and is counted, logged with the request's id, and at some point enough.
"""

from __future__ import annotations

import traceback
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from inspect import isawaitable
from time import monotonic
from typing import Any, Final

from lb.http1.ip import network_of
from lb.http1.replies import Reply
from lb.plugin.api import Plugin, Request, RequestHook, Response, ResponseHook, Result
from lb.plugin.code import FAILURES, described, line_in
from lb.plugin.state import RequestState
from lb.telemetry.metrics import BOUNDS, SUM, Meters

SLOW_S: Final = 0.005  # Of one call, in which nobody else is served.
SLOW_AGAIN_S: Final = 10.0
SLOW_LOGGED_EVERY_S: Final = 10.0
ERRORS_MAX = 5  # Within the next, and no success: then it is off. Not Final, as tests set it.
ERRORS_WITHIN_S: Final = 10.0
OFF_S = 30.0  # Until it is tried again. Not Final, likewise.

Outcome = Reply | Awaitable[Reply | None] | None


class LivePlugin:
    """One use of a plugin in this worker: the plugin, and how it has done so far."""

    __slots__ = (
        "_errors",
        "_log",
        "_meters",
        "_said_at",
        "_seconds",
        "_slow_at",
        "_slow_logged_at",
        "digest",
        "file",
        "name",
        "off_until",
        "on_off",
        "open",
        "place",
        "plugin",
        "well_at",
    )

    def __init__(
        self,
        plugin: Plugin[Any],
        place: str,
        file: str,
        meters: Meters,
        on_off: Callable[[LivePlugin, str], None],
        *,
        passes_over: bool,
    ) -> None:
        self.plugin = plugin
        self.name = type(plugin).name
        self.place = place
        self.file = file
        self.digest = ""  # of its code
        self.open = passes_over
        self.off_until = 0.0
        self.on_off = on_off
        self._log = plugin.ctx.log
        self._meters = meters
        self.well_at = -ERRORS_WITHIN_S  # when a hook was last asked that did not fail
        self._errors: deque[tuple[float, str]] = deque(maxlen=ERRORS_MAX)  # when, and at whose
        self._said_at = 0.0
        self._slow_at = -SLOW_AGAIN_S
        self._slow_logged_at = -SLOW_LOGGED_EVERY_S
        self._seconds = {
            hook: meters.histogram("lb_plugin_seconds", plugin=self.name, hook=hook)
            for hook in ("on_request", "on_response", "on_finish")
            if hasattr(plugin, hook)
        }

    def failed(self, hook: str, error: BaseException, req: Request) -> Reply | None:
        """Count, log and bound a failure; return the answer that it is to the client, if any."""
        now = monotonic()
        view = self._meters.view
        view[self._meters.counter("lb_plugin_errors_total", plugin=self.name, hook=hook)] += 1
        self._errors.append((now, network_of(req.client)))
        often = len(self._errors) == ERRORS_MAX and now - self._errors[0][0] <= ERRORS_WITHIN_S
        if not often or now - self._said_at >= ERRORS_WITHIN_S:
            self._said_at = now
            self._say(hook, error, req.request_id)
        if often and not self._is_due_to_some(error, now):
            self._errors.clear()
            self.off_until = now + OFF_S
            self.on_off(self, described(error))
        return None if self.open else self.refusal()

    def _is_due_to_some(self, error: BaseException, now: float) -> bool:
        """Whether it may fail at what some clients send, or one: then it is to serve the others."""
        if now - self.well_at < ERRORS_WITHIN_S:
            return True
        # A route may have had no other client of late. Who hangs makes each of them wait.
        one = len({client for _, client in self._errors}) == 1
        return one and self.well_at > -ERRORS_WITHIN_S and not isinstance(error, TimeoutError)

    def _say(self, hook: str, error: BaseException, request_id: str) -> None:
        line = line_in(error, self.file)
        place = f"{self.file}:{line}" if line else self.file
        self._log.error(
            "plugin %s (%s) failed in %s at %s, request %s: %s",
            *(self.name, self.place, hook, place, request_id, described(error)),
        )
        self._log.debug("%s", "".join(traceback.format_exception(error)))

    def checked(self, hook: str, outcome: Any, req: Request) -> Outcome:
        """Return what a hook gave if it can be an answer; else it has failed."""
        if outcome is None or isinstance(outcome, Reply) or isawaitable(outcome):
            return outcome
        what = type(outcome).__name__
        return self.failed(hook, TypeError(f"the hook returned {what} instead of reply(...)"), req)

    def refusal(self) -> Reply:
        """The answer where it ought to have been asked, and could not be."""
        return Reply(500, "plugin_error", f"plugin {self.name} failed")

    def timed(self, hook: str, seconds: float, req: Request) -> None:
        """Look at how long a call took: it was slow, or is of the sample."""
        if req.sampled and (base := self._seconds.get(hook)) is not None:
            view = self._meters.view
            view[base + bisect_left(BOUNDS, seconds)] += 1
            view[base + SUM] += int(seconds * 1e6)
        if seconds > SLOW_S:
            self._log_slow(hook, seconds, req.request_id)

    def _log_slow(self, hook: str, seconds: float, request_id: str) -> None:
        """Say that it keeps everybody waiting."""
        now = monotonic()
        again, self._slow_at = now - self._slow_at <= SLOW_AGAIN_S, now
        # Once may be the machine's doing, which gave the processor to somebody else.
        if again and now - self._slow_logged_at >= SLOW_LOGGED_EVERY_S:
            self._slow_logged_at = now
            self._log.warning(
                "plugin %s (%s) took %.1f ms in %s, request %s: the worker was blocked for that "
                "time",
                *(self.name, self.place, seconds * 1000, hook, request_id),
            )


class Chain:
    """What the requests of one listener and route pass, in order."""

    __slots__ = (
        "_asking",
        "_finishing",
        "_responding",
        "cookies",
        "finishes",
        "lives",
        "replaced",
        "responds",
        "running",
        "sampling",
        "tells",
        "withheld",
    )

    def __init__(
        self,
        lives: Sequence[LivePlugin],
        withheld: Iterable[str] = (),
        replaced: Iterable[int] = (),
        cookies: Iterable[str] = (),
    ) -> None:
        self.lives = tuple(lives)
        self.replaced = frozenset(replaced)  # Errors of backends that get a page of the operator's.
        self.withheld = tuple(withheld)  # Headers that no client may write.
        self.cookies = frozenset(each.encode() for each in cookies)  # That are others' alone.
        self.running = 0  # Exchanges that are under way.
        self.sampling = False  # The next one is measured, for the metrics.
        self._asking: tuple[tuple[RequestHook, LivePlugin, int], ...] = ()
        self._responding: tuple[tuple[ResponseHook, LivePlugin, int], ...] = ()
        self._finishing: tuple[tuple[Callable[[Request, Result], None], LivePlugin, int], ...] = ()
        self.arrange(monotonic())

    def arrange(self, now: float) -> None:
        """Work out whom to ask: who is off is not asked, and if it must be, answers for it."""
        asking, responding, finishing = [], [], []
        for at, live in enumerate(self.lives):
            plugin: Any = live.plugin
            if live.off_until > now:
                if not live.open:
                    asking.append((_refuse(live), live, at))
                if hasattr(plugin, "on_finish"):
                    finishing.append((_tell_late(live), live, at))
                continue
            if hasattr(plugin, "on_request"):
                asking.append((plugin.on_request, live, at))
            if hasattr(plugin, "on_response"):
                responding.append((plugin.on_response, live, at))
            if hasattr(plugin, "on_finish"):
                finishing.append((plugin.on_finish, live, at))
        self._asking = tuple(asking)
        self._responding = tuple(reversed(responding))
        self._finishing = tuple(reversed(finishing))
        self.responds = bool(responding or self.replaced)  # Whether anybody looks at responses,
        self.finishes = bool(finishing)  # or wants to know of the end,
        self.tells = self.responds or self.finishes  # or one of the two.

    def ask(self, req: Request, after: int = -1) -> Outcome:
        """
        Ask those that come after a place; None once all have been.

        An awaitable is whoever stands at `req.asked` waiting: go on after that place.
        """
        state: RequestState = req  # the same, and quicker to ask
        asking = self._asking
        if after >= 0:
            asking = tuple(each for each in asking if each[2] > after)
        if self.sampling:
            self.sampling = False
            state.sampled = True
        sampled = state.sampled
        before = monotonic() if asking else 0.0
        for hook, live, at in asking:
            try:
                outcome = hook(req)
                if outcome is None or outcome.__class__ is Reply:
                    live.well_at = before
            except FAILURES as error:
                outcome = live.failed("on_request", error, req)
            now = monotonic()
            if now - before > SLOW_S or sampled:
                live.timed("on_request", now - before, req)
            if outcome is not None:
                state.asked = at
                if outcome.__class__ is not Reply:
                    outcome = live.checked("on_request", outcome, req)
                if outcome is not None:
                    return outcome
            before = now
        state.asked = len(self.lives)
        return None

    def respond(self, req: Request, res: Response, after: int | None = None) -> Outcome:
        """Show a response to those that were asked of its request, the last one first."""
        state: RequestState = req
        before = monotonic()
        last = state.asked if after is None else after - 1
        for hook, live, at in self._responding:
            if at > last:
                continue
            state.answering = at
            try:
                outcome = hook(req, res)
                if outcome is None or outcome.__class__ is Reply:
                    live.well_at = before
            except FAILURES as error:
                outcome = live.failed("on_response", error, req)
            now = monotonic()
            if now - before > SLOW_S or state.sampled:
                live.timed("on_response", now - before, req)
            if outcome is not None and outcome.__class__ is not Reply:
                outcome = live.checked("on_response", outcome, req)
            if outcome is not None:
                return outcome
            before = now
        return None

    def finish(self, req: Request, end: Result) -> None:
        """Tell those that were asked how it went."""
        before = monotonic()
        for hook, live, at in self._finishing:
            if at > req.asked:
                continue
            try:
                hook(req, end)
            except FAILURES as error:
                live.failed("on_finish", error, req)
            now = monotonic()
            if now - before > SLOW_S or req.sampled:
                live.timed("on_finish", now - before, req)
            before = now


def _refuse(live: LivePlugin) -> RequestHook:
    def refuse(_: Request) -> Reply:
        return live.refusal()

    return refuse


def _tell_late(live: LivePlugin) -> Callable[[Request, Result], None]:
    """Return what tells one that is off of those alone that it was asked about before."""
    plugin: Any = live.plugin
    since = live.off_until - OFF_S

    def tell(req: Request, end: Result) -> None:
        if monotonic() - end.seconds < since:
            plugin.on_finish(req, end)

    return tell
