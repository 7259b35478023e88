"""
The life cycle of plugins in one worker: starting, keeping them across reloads, and stopping.

A plugin whose code and settings are unchanged keeps its instance, and therefore its state. A
removed plugin is stopped after the last request that uses it has finished.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import random
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from lb.model import Listener, PluginCode, PluginUse, Route, WorkerConfig
from lb.plugin.api import Count, Plugin, Table
from lb.plugin.loader import (
    FAILURES,
    PREFIX,
    PluginError,
    class_of,
    configure,
    described,
    forget,
    guarded,
    module_of,
    registered_in,
)
from lb.proxy.plugins.chain import ERRORS_MAX, ERRORS_WITHIN_S, OFF_S, Chain, LivePlugin
from lb.proxy.sockets.deadlines import NEVER
from lb.support.safe_open import require_public
from lb.telemetry.local_counters import Slots
from lb.telemetry.metrics import Meters

EVENTS_MAX: Final = 100  # Counters per plugin.
TASKS_MAX: Final = 1000  # Background tasks per plugin.
PERIOD_MIN: Final = 0.05
START_AGAIN_S = 1.0  # Initial backoff after a failed start; it doubles each time. Tests patch it.
START_AGAIN_S_MAX: Final = 60.0
START_SHARE_MAX: Final = 0.01  # Fraction of a worker's time for retries, since a start blocks it.
# A slower failed start is not retried, because a worker that hangs for 10 s is replaced.
START_S_MAX: Final = 5.0
# A start that failed faster than this is retried with every config snapshot. Slower ones are not,
# because some snapshots arrive without any operator action.
QUICK_START_S: Final = 0.1

log = logging.getLogger(__name__)


class LiveContext:
    """The worker's implementation of the plugin context, for one configured plugin instance."""

    def __init__(
        self,
        name: str,
        place: str,
        host: PluginHost,
        rng: random.Random,
    ) -> None:
        self.log = logging.getLogger(f"lb.plugin.{name}")
        self.config_path = place
        self.rng = rng
        self._name = name
        self._host = host
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: set[asyncio.TimerHandle] = set()
        self._counts: Slots[str] = Slots(
            lambda event: host.meters.counter("lb_plugin_events_total", plugin=name, event=event)
        )
        self._stopped = False

    @property
    def node(self) -> str:
        return self._host.node

    @property
    def instances(self) -> int:
        """The number of running Accord instances."""
        return self._host.instances

    def now(self) -> float:
        """Return monotonic time in seconds. All processes on a machine share this clock."""
        return monotonic()

    def count(self, event: str) -> Count:
        """Return a function that increments a counter. Raise ValueError beyond `EVENTS_MAX`."""
        if event not in self._counts and len(self._counts) >= EVENTS_MAX:
            raise ValueError(f"a plugin can have at most {EVENTS_MAX} counters")
        slot, view = self._counts[event], self._host.meters.view

        def add(by: int = 1) -> None:
            view[slot] += by

        return add

    def table(self, name: str) -> Table:
        """Return a table of numbers that the workers of this instance share."""
        return self._host.table(f"{self._name}/{name}")

    def every(self, seconds: float, call: Callable[[], None]) -> None:
        """Call `call` periodically. The period is at least `PERIOD_MIN` seconds."""
        self._schedule(max(seconds, PERIOD_MIN), call)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the background. Raise RuntimeError beyond `TASKS_MAX` tasks."""
        if self._stopped or len(self._tasks) >= TASKS_MAX:
            work.close()
            if not self._stopped:
                raise RuntimeError(
                    f"this plugin already has the maximum of {TASKS_MAX} running tasks"
                )
            return
        task = self._host.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)

    def stop(self) -> None:
        """Cancel all timers and background tasks."""
        self._stopped = True
        for timer in self._timers:
            timer.cancel()
        for task in self._tasks:
            task.cancel()

    def _schedule(self, period: float, call: Callable[[], None]) -> None:
        timer: asyncio.TimerHandle

        def run() -> None:
            self._timers.discard(timer)
            if not self._stopped:
                self._schedule(period, call)
                self._guard("a timer", call)

        timer = self._host.loop.call_later(period, run)
        self._timers.add(timer)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.log.error("plugin %s failed in a task: %s", self._name, described(error))

    def _guard(self, what: str, call: Callable[[], object]) -> None:
        try:
            given = call()
            if isinstance(given, Coroutine):  # Otherwise an `async def` callback would never run.
                self.spawn(given)
        except FAILURES as error:
            self.log.error("plugin %s failed in %s: %s", self._name, what, described(error))


class PluginHost:
    """Owns a worker's plugin instances, and builds their chains from the active config."""

    _plans: WorkerConfig  # set by `install`

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        meters: Meters,
        rng: random.Random,
        table: Callable[[str], Table],
    ) -> None:
        self.loop = loop
        self.meters = meters
        self.table = table
        self.node = ""
        self.instances = 1
        self.balancers: dict[str, type[Any]] = {}
        self._rng = rng
        self._lives: dict[PluginUse, LivePlugin] = {}
        self._contexts: dict[LivePlugin, LiveContext] = {}
        self._code: dict[str, PluginCode] = {}
        self._sources: Mapping[str, bytes] = {}
        self._everywhere: tuple[PluginUse, ...] = ()
        self._chains: dict[tuple[str, str, str], Chain | None] = {}
        self._told: dict[str, frozenset[str]] = {}  # Identity headers, by upstream.
        self._retired: list[Chain] = []
        self._off: set[LivePlugin] = set()
        self._broken: dict[PluginUse, _Broken] = {}
        self._collects = False  # Plugin code was unloaded, so a garbage collection is due.

    def install(
        self,
        plans: WorkerConfig,
        sources: Mapping[str, bytes],
        listeners: Iterable[Listener],
    ) -> None:
        """
        Apply the plugin config in `plans` to all new requests.

        Any of `listeners` that is no longer in `plans` keeps its existing plugins. The config has
        already been validated. If a plugin still fails to start, each of its requests is handled
        according to `on_error` until a retry succeeds.
        """
        self._plans = plans
        require_public(plans.public_only)
        self.node = plans.node
        self.instances = plans.instances
        self._code = {each.name: each for each in plans.code}
        self._sources = sources
        self._everywhere = plans.plugins
        wanted: dict[PluginUse, LivePlugin] = {}
        sections = [
            plans.plugins,
            *(listener.plugins for listener in plans.listeners),
            *(route.plugins for route in plans.routes),
        ]
        # A route appears once per path, so remove duplicates.
        for use in dict.fromkeys(use for uses in sections for use in uses):
            live = self._lives.get(use)
            if live is None or live.digest != self._code[use.plugin].digest:
                live = self._make(use)
            elif use in self._broken and self._broken[use].took < QUICK_START_S:
                live = self._again(use, live)
            wanted[use] = live
        for use in (use for listener in listeners for use in listener.plugins):
            if use in self._lives:
                wanted.setdefault(use, self._lives[use])
        self._serve_by(wanted)
        self.balancers = dict(self._registered("balancer"))
        modules = {f"{PREFIX}{each.stem}_{each.digest}" for each in plans.code}
        self.let_go()
        self._collects |= forget(modules)

    def _serve_by(self, lives: dict[PluginUse, LivePlugin]) -> None:
        """Use `lives` for new requests, and retire the existing chains."""
        self._retired += [chain for chain in self._chains.values() if chain is not None]
        self._chains = {}
        self._lives = lives
        self._broken = {
            use: live.plugin
            for use, live in lives.items()
            # A removed listener may have a plugin whose code is no longer available.
            if isinstance(live.plugin, _Broken) and use.plugin in self._code
        }
        self._told = self._told_by(self._plans)

    @property
    def names(self) -> set[str]:
        """The names of all loaded plugins, including those that only in-flight requests use."""
        return {live.name for live in self._contexts}

    def chain(self, listener: Listener, route: Route | None, upstream: str) -> Chain | None:
        """Return the chain for a listener, route and upstream, or None if it would do nothing."""
        key = (listener.name, route.name if route is not None else "", upstream)
        if key not in self._chains:
            lives = self._lives_on(listener, route)
            withheld = sorted(self._told.get(upstream, ()))
            replaced = listener.replace_errors if upstream else ()
            cookies = _cookies_of(self._lives.values()) - _cookies_of(lives) if upstream else ()
            wanted = lives or withheld or replaced or cookies
            self._chains[key] = Chain(lives, withheld, replaced, cookies) if wanted else None
        return self._chains[key]

    def _lives_on(self, listener: Listener, route: Route | None) -> list[LivePlugin]:
        own = route.plugins if route is not None else ()
        return [self._lives[use] for use in (*self._everywhere, *listener.plugins, *own)]

    def _told_by(self, plans: WorkerConfig) -> dict[str, frozenset[str]]:
        """Map each upstream to the identity headers that plugins set on any route to it."""
        if not any(live.plugin.identity_headers for live in self._lives.values()):
            return {}
        told: dict[str, frozenset[str]] = {}
        names = [each.name for each in plans.upstreams]
        for listener in plans.listeners:
            for route in (None, *plans.routes):
                if route is None:
                    upstreams = [listener.upstream] if listener.upstream else names[:1]
                elif route.listeners and listener.name not in route.listeners:
                    continue
                else:
                    upstreams = [route.upstream] if route.upstream else [s for s, _ in route.split]
                lives = self._lives_on(listener, route)
                tells = frozenset(
                    name.lower() for live in lives for name in live.plugin.identity_headers
                )
                for upstream in upstreams if tells else ():
                    told[upstream] = told.get(upstream, frozenset()) | tells
        return told

    def on_tick(self, now: float) -> bool:
        """
        Stop unused plugins, re-enable disabled ones, and sample each chain's next request.

        Return True if a plugin has started after earlier failures. The caller must then discard any
        chains that it has cached.
        """
        started = bool(self._broken) and self._start_again(now)
        if self._collects:
            # Classes and modules form reference cycles, and a worker rarely collects garbage.
            self._collects = False
            gc.collect()
        if self._retired:
            self.let_go()
        due = {live for live in self._off if live.off_until <= now}
        for chain in self._chains.values():
            if chain is not None:
                chain.sampling = True
                if due:
                    chain.arrange(now)
        for live in due:
            live.well_at = -ERRORS_WITHIN_S  # Ignore successes recorded for its placeholder hook.
            live.plugin.ctx.log.warning("plugin %s (%s) is enabled again", live.name, live.place)
        self._off -= due
        for name in {live.name for live in due}:
            self._show_off(name)
        return started

    def _start_again(self, now: float) -> bool:
        """Retry the failed starts that are due. Return True if any of them succeeded."""
        due = [use for use, broken in self._broken.items() if broken.due <= now]
        lives = self._lives | {use: self._again(use, self._lives[use]) for use in due}
        if lives == self._lives:
            return False
        self._serve_by(lives)
        return True

    def _again(self, use: PluginUse, live: LivePlugin) -> LivePlugin:
        """
        Retry starting a plugin. Return the new instance, or the placeholder `live` on failure.
        """
        plugin = self._start(use, self._broken[use])
        return live if plugin is live.plugin else self._live(use, plugin)

    def let_go(self) -> None:
        """Stop the plugins that are neither configured nor used by an in-flight request."""
        self._retired = [chain for chain in self._retired if chain.running]
        used = {live for chain in self._retired for live in chain.lives}
        used.update(self._lives.values())
        for live in [live for live in self._contexts if live not in used]:
            self._stop(live)

    def close(self) -> None:
        for live in list(self._contexts):
            self._stop(live)

    def _stop(self, live: LivePlugin) -> None:
        context = self._contexts.pop(live)
        context.stop()
        self._collects = True
        if live in self._off:
            self._off.discard(live)
            self._show_off(live.name)
        try:
            guarded(live.plugin.stop, f"plugin {live.name}", live.file)
        except PluginError as error:
            log.error("stop() of %s", error.message)

    def _make(self, use: PluginUse) -> LivePlugin:
        plugin = self._start(use)
        if isinstance(plugin, _Broken):
            again = "retrying with a backoff of up to one minute"
            if plugin.due == NEVER:
                again = (
                    f"starting took more than {START_S_MAX:g} s, so it is retried only when its "
                    "settings change"
                )
            log.error(
                "plugin %s (%s) cannot be started: %s; %s",
                *(use.plugin, use.place, plugin.reason, again),
            )
        return self._live(use, plugin)

    def _start(self, use: PluginUse, before: _Broken | None = None) -> Plugin[Any]:
        """Create and start a plugin. On failure, return `before` or a new `_Broken` placeholder."""
        code = self._code[use.plugin]
        context = LiveContext(use.plugin, use.place, self, self._rng)
        plugin: Plugin[Any] | None = None
        began = monotonic()
        try:
            cls = class_of(self._carried(code), use.plugin)
            plugin = cls(configure(cls, json.loads(use.settings)), context)
            guarded(plugin.start, f"plugin {use.plugin}", code.file)
        except (PluginError, *FAILURES) as error:
            context.stop()  # Cancel any timers and tasks that it has started.
            broken = before or _Broken(None, context)
            broken.reason = error.message if isinstance(error, PluginError) else described(error)
            broken.put_off(began, monotonic())
            if plugin is not None:  # Keep protecting its headers and cookies while it is broken.
                broken.identity_headers, broken.private_cookies = (
                    plugin.identity_headers,
                    plugin.private_cookies,
                )
                broken.session_headers = plugin.session_headers
                with suppress(PluginError):  # `stop` may fail after an incomplete start.
                    guarded(plugin.stop, f"plugin {use.plugin}", code.file)
            return broken
        if before is not None:
            log.warning("plugin %s (%s) started after a retry", use.plugin, use.place)
        return plugin

    def _live(self, use: PluginUse, plugin: Plugin[Any]) -> LivePlugin:
        code = self._code[use.plugin]
        for each in ("identity_headers", "private_cookies", "session_headers"):
            # Accept ("x-user") without a comma as one name.
            if isinstance(getattr(plugin, each), str):
                setattr(plugin, each, (getattr(plugin, each),))
        live = LivePlugin(
            plugin,
            use.place,
            code.file,
            self.meters,
            self._switch_off,
            passes_over=use.on_error == "open",
        )
        live.name, live.digest = use.plugin, code.digest
        assert isinstance(plugin.ctx, LiveContext), "internal error: the plugin was not started"
        self._contexts[live] = plugin.ctx
        return live

    def _switch_off(self, live: LivePlugin, reason: str) -> None:
        self._off.add(live)
        self._show_off(live.name)
        now = monotonic()
        for chain in self._chains.values():
            if chain is not None and live in chain.lives:
                chain.arrange(now)
        meanwhile = "processed without the plugin" if live.open else "rejected with status 500"
        live.plugin.ctx.log.error(
            "plugin %s (%s) is disabled for %g s: it failed %d times within %g s, most recently "
            "with %s; until then, requests are %s",
            *(live.name, live.place, OFF_S, ERRORS_MAX, ERRORS_WITHIN_S, reason, meanwhile),
        )

    def _show_off(self, name: str) -> None:
        slot = self.meters.gauge("lb_plugin_off", plugin=name)
        self.meters.view[slot] = sum(live.name == name for live in self._off)

    def _carried(self, code: PluginCode) -> dict[str, str]:
        carried = {"file": code.file, "digest": code.digest, "stem": code.stem}
        if code.entry:
            return {**carried, "entry": code.entry}
        return {**carried, "source": self._sources[code.digest].decode()}

    def _registered(self, sort: str) -> list[tuple[str, Any]]:
        found = []
        for name, code in self._code.items():
            kind, _, own = name.partition(":")
            if kind != sort or not own:
                continue
            try:
                found.append((own, registered_in(module_of(self._carried(code)), sort)[own]))
            except (PluginError, KeyError) as error:
                log.error("%s %s cannot be loaded: %s", sort.replace("_", " "), own, error)
        return found


class _Broken(Plugin[None]):
    """A placeholder for a plugin that passed validation but failed to start in this worker."""

    name = "broken"
    reason = ""
    took = 0.0  # seconds for which the last start attempt blocked the worker
    due = 0.0  # monotonic time of the next attempt
    _pause = 0.0

    def put_off(self, began: float, now: float) -> None:
        """Schedule the next attempt with exponential backoff, or later if this one was slow."""
        self._pause = min(self._pause * 2 or START_AGAIN_S, START_AGAIN_S_MAX)
        self.took = took = now - began
        self.due = NEVER if took > START_S_MAX else now + max(self._pause, took / START_SHARE_MAX)

    def on_request(self, req: object) -> None:
        raise RuntimeError(f"the plugin could not be started: {self.reason}")


def _cookies_of(lives: Iterable[LivePlugin]) -> frozenset[str]:
    return frozenset(name for live in lives for name in live.plugin.private_cookies)
