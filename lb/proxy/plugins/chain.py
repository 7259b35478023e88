"""
Plugin chains: calling each plugin's hooks in order, and handling their failures.

A chain is built once per listener and route, so a request only iterates over it. Exceptions from
hooks never propagate. With `on_error = "closed"` the client gets a 500, and with "open" the plugin
is skipped. Each failure is counted and is logged with the request ID. A circuit breaker temporarily
disables a plugin that fails repeatedly.
"""

from __future__ import annotations

import traceback
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from inspect import isawaitable
from time import monotonic
from typing import Any, Final

from lb.http.local_reply import Reply
from lb.net.ip import network_of
from lb.plugin.api import Plugin, Request, RequestHook, Response, ResponseHook, Result
from lb.plugin.loader import FAILURES, described, line_in
from lb.plugin.message_state import RequestState
from lb.telemetry.metrics import BOUNDS, SUM, Meters

SLOW_S: Final = 0.005  # A hook call that blocks the event loop for longer than this is slow.
SLOW_AGAIN_S: Final = 10.0
SLOW_LOGGED_EVERY_S: Final = 10.0
# This many errors within ERRORS_WITHIN_S, with no success, disable a plugin. Not Final: tests patch
# it.
ERRORS_MAX = 5
ERRORS_WITHIN_S: Final = 10.0
OFF_S = 30.0  # How long a plugin stays disabled. Not Final: tests patch it.

Outcome = Reply | Awaitable[Reply | None] | None


class LivePlugin:
    """
    One configured plugin instance in this worker, with its circuit breaker and timing metrics.
    """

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
        self.digest = ""  # hash of its source code
        self.open = passes_over
        self.off_until = 0.0
        self.on_off = on_off
        self._log = plugin.ctx.log
        self._meters = meters
        self.well_at = -ERRORS_WITHIN_S  # time of the last successful hook call
        self._errors: deque[tuple[float, str]] = deque(maxlen=ERRORS_MAX)  # time and client
        self._said_at = 0.0
        self._slow_at = -SLOW_AGAIN_S
        self._slow_logged_at = -SLOW_LOGGED_EVERY_S
        self._seconds = {
            hook: meters.histogram("lb_plugin_seconds", plugin=self.name, hook=hook)
            for hook in ("on_request", "on_response", "on_finish")
            if hasattr(plugin, hook)
        }

    def failed(self, hook: str, error: BaseException, req: Request) -> Reply | None:
        """
        Count and log a failure, and trip the circuit breaker if necessary.

        Return the 500 reply for the client, or None if the plugin fails open.
        """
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
        """
        Whether only some clients seem to cause the failures, so the plugin should stay enabled.
        """
        if now - self.well_at < ERRORS_WITHIN_S:
            return True
        # The route may have had only one client recently. A timeout is never excused in this way,
        # because a plugin that hangs delays every client.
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
        """Return a hook's result if its type is valid, and otherwise treat it as a failure."""
        if outcome is None or isinstance(outcome, Reply) or isawaitable(outcome):
            return outcome
        what = type(outcome).__name__
        return self.failed(hook, TypeError(f"the hook returned {what} instead of reply(...)"), req)

    def refusal(self) -> Reply:
        """Return the 500 reply for a plugin that fails closed."""
        return Reply(500, "plugin_error", f"plugin {self.name} failed")

    def timed(self, hook: str, seconds: float, req: Request) -> None:
        """Record the duration of a hook call that was slow or was sampled for metrics."""
        if req.sampled and (base := self._seconds.get(hook)) is not None:
            view = self._meters.view
            view[base + bisect_left(BOUNDS, seconds)] += 1
            view[base + SUM] += int(seconds * 1e6)
        if seconds > SLOW_S:
            self._log_slow(hook, seconds, req.request_id)

    def _log_slow(self, hook: str, seconds: float, request_id: str) -> None:
        """Warn that a hook is repeatedly blocking the event loop."""
        now = monotonic()
        again, self._slow_at = now - self._slow_at <= SLOW_AGAIN_S, now
        # A single slow call may only mean that the process was preempted.
        if again and now - self._slow_logged_at >= SLOW_LOGGED_EVERY_S:
            self._slow_logged_at = now
            self._log.warning(
                "plugin %s (%s) took %.1f ms in %s, request %s: the worker was blocked for that "
                "time",
                *(self.name, self.place, seconds * 1000, hook, request_id),
            )


class Chain:
    """The ordered plugins for the requests of one listener and route."""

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
        self.replaced = frozenset(replaced)  # Backend statuses that get a custom error page.
        self.withheld = tuple(withheld)  # Identity headers to strip from client requests.
        # Other plugins' private cookies.
        self.cookies = frozenset(each.encode() for each in cookies)
        self.running = 0  # In-flight requests that use this chain.
        self.sampling = False  # Time the next request's hooks for the metrics.
        self._asking: tuple[tuple[RequestHook, LivePlugin, int], ...] = ()
        self._responding: tuple[tuple[ResponseHook, LivePlugin, int], ...] = ()
        self._finishing: tuple[tuple[Callable[[Request, Result], None], LivePlugin, int], ...] = ()
        self.arrange(monotonic())

    def arrange(self, now: float) -> None:
        """
        Rebuild the hook lists. A disabled plugin is skipped, or returns 500 if it fails closed.
        """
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
        self.responds = bool(responding or self.replaced)  # The chain needs to see responses.
        self.finishes = bool(finishing)  # The chain has `on_finish` hooks.
        self.tells = self.responds or self.finishes

    def ask(self, req: Request, after: int = -1) -> Outcome:
        """
        Run the `on_request` hooks of the plugins after index `after`.

        Return None if all of them pass, or else the first reply or awaitable. An awaitable belongs
        to the plugin at index `req.asked`. To continue once it finishes, pass that index as
        `after`.
        """
        state: RequestState = req  # The same object, typed for faster attribute access.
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
        """Run `on_response` in reverse order, for the plugins that saw the request."""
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
        """Run `on_finish` in reverse order, for the plugins that saw the request."""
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
    """Wrap `on_finish` so that it runs only for requests begun before the plugin was disabled."""
    plugin: Any = live.plugin
    since = live.off_until - OFF_S

    def tell(req: Request, end: Result) -> None:
        if monotonic() - end.seconds < since:
            plugin.on_finish(req, end)

    return tell
