"""
Schedules active health checks: one prober per instance, regardless of the number of workers.

Each checked endpoint has a task that probes it, records the result and sleeps. Probes of the same
address run one at a time as long as it responds promptly, and at most `PROBES_MAX` probes run in
total. Workers receive only the health status (`verdict`); the last result and its reason are for
operators. Both survive a reload if the check is unchanged, and survive a controller restart through
the config snapshot.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from operator import is_not
from typing import Any
from weakref import WeakValueDictionary

from lb.balance.health import Checkup
from lb.config.schema import Config
from lb.errors import OurError
from lb.health.probe import ELSEWHERE, UNCONNECTED, ProbeResult, Subject
from lb.health.probe_timeout import Limit
from lb.ipc.config_snapshot import Sources, Verdicts
from lb.ipc.endpoints import backends_of, dialled, found_by
from lb.model import BY_HOST, HTTPS, Health, State, authority_of, server_name_of, site_in
from lb.net.proxy_protocol import write_proxy_header
from lb.net.tls import HTTP2
from lb.registry import UpstreamEntry

log = logging.getLogger(__name__)

PROBES_MAX = 256  # Maximum concurrent probes, over all upstreams.
TURN_SECONDS = 0.1  # How long an unresponsive address delays other upstreams' probes of it.
RESTORED_WITHIN = 1.0  # Endpoints with a known status are probed again within this many seconds.
AFTER_A_BUG = 5.0  # Seconds until a crashed probe task is restarted.
TOLD_MAX = 20  # Maximum recoveries logged individually per `TOLD_WITHIN`.
TOLD_WITHIN = 1.0  # Seconds. Further recoveries in this time are logged as a count.
LACKING_AGAIN = 60.0  # Minimum seconds between warnings about exhausted local resources.
FIRST_VERDICTS_WITHIN = 10.0  # Maximum seconds that readiness waits for the first results.

Key = tuple[str, str]  # Upstream, `Endpoint.id`.


@dataclass(frozen=True, slots=True)
class Check:
    """
    The health check state of one endpoint.

    Attributes:
        last_check: `{"at", "ok", "reason", "ms"}`, or None before the first probe.
        passed: Successful probes since the prober started checking the endpoint.
        failed: Failed probes in the same period.
        since: When the health status last changed, in Unix time.
        down_s: The seconds that the endpoint was unhealthy before that change.
    """

    verdict: Health
    last_check: Mapping[str, Any] | None = None
    passed: int = 0
    failed: int = 0
    since: float | None = None
    down_s: float = 0.0


@dataclass(slots=True)
class _Watch:
    """The prober's mutable state for one endpoint."""

    subject: Subject
    checkup: Checkup
    turn: asyncio.Lock  # Shared by all watches of this address.
    last: dict[str, Any] | None = None
    passed: int = 0
    failed: int = 0
    in_service: bool = True
    task: asyncio.Task[None] | None = field(default=None, repr=False)
    plain: dict[str, Any] | None = field(default=None, repr=False)  # Cached until the next probe.

    def note_service(self, in_service: bool) -> None:
        self.in_service = in_service
        if not in_service:
            self.checkup.note_out_of_service()
            self.plain = None

    def to_plain(self) -> dict[str, Any]:
        if self.plain is None:  # Needed for thousands of endpoints in every config snapshot.
            self.plain = {
                "checkup": self.checkup.to_plain(),
                "last": self.last,
                "target": self.subject.target,
            }
        return self.plain


Context = Callable[[Config, str], ssl.SSLContext]


class Subjects:
    """
    Lists the endpoints to probe: those of every upstream with an active health check.

    The result is cached per upstream, because a write typically changes one upstream of thousands.
    """

    def __init__(self, context: Context | None = None) -> None:
        self._context = context  # Returns the TLS context for an upstream's https:// backends.
        self._made_of: tuple[object, ...] = ()
        self._known: dict[str, tuple[UpstreamEntry | None, list[Subject]]] = {}

    def of(self, sources: Sources) -> list[Subject]:
        """Return all subjects. `sources.certificates` must change whenever TLS contexts do."""
        config, registry = sources.config, sources.registry
        made_of = (config, sources.resolved, sources.certificates, sources.admins)
        if len(self._made_of) != len(made_of) or any(map(is_not, self._made_of, made_of)):
            self._made_of, self._known = made_of, {}
        found: list[Subject] = []
        for name in config.upstream:
            entry = registry.upstreams.get(name)
            known = self._known.get(name)
            if known is None or known[0] is not entry:
                some = list(_subjects_in(name, sources, entry, self._context))
                known = self._known[name] = entry, some
            found += known[1]
        return found


def _subjects_in(
    name: str,
    sources: Sources,
    entry: UpstreamEntry | None,
    context: Context | None,
) -> Collection[Subject]:
    """Return the subjects of one upstream."""
    found: dict[str, Subject] = {}
    config = sources.config
    upstream = config.upstream[name]
    check = upstream.health
    if check is None or not check.active:
        return ()
    code = config.plugins.code.get(f"health_check:{check.type}")
    http2 = upstream.protocol == HTTP2
    way = upstream.proxy_protocol
    greeting = b"" if way == "off" else write_proxy_header(way, None)
    for row in backends_of(name, upstream, entry):
        # Include draining and disabled backends, so their health is known when they are re-enabled.
        host = found_by(row.address)
        in_service = row.state == State.ACTIVE and row.weight > 0
        tls = None
        if context is not None and check.tls and row.address.startswith(HTTPS):
            tls = context(config, name)
        for address in dialled(row, sources.resolved, sources.admins):
            asked = upstream.host_header  # The same Host header as for proxied requests.
            if asked in ("preserve", "backend"):
                asked = authority_of(address, host)
            expected = ""
            if tls is not None:
                expected = upstream.tls.server_name
                if expected == BY_HOST:
                    expected = site_in((check.host or asked).encode())
                expected = expected or server_name_of(address, host)
            subject = Subject(
                name, address, asked, check, tls, expected, greeting, code, host, http2, in_service
            )
            if in_service or subject.endpoint not in found:
                found[subject.endpoint] = subject
    return found.values()


def _passed_itself(last: Mapping[str, Any] | None) -> bool:
    """Return whether the last probe passed with a response that was not a redirect."""
    return last is not None and last["ok"] and ELSEWHERE not in last["reason"]


def _silence(error: TimeoutError, seconds: float) -> str:
    """Describe a timeout, distinguishing a missing connection from a missing response."""
    # `__cause__` would be the same exception, but Debian 12's Python does not set it.
    if UNCONNECTED in getattr(error.__context__, "__notes__", ()):
        return f"no connection within {seconds:g}s: check for a firewall or an overloaded backend"
    return f"no response within {seconds:g}s"


class Prober:
    """
    Maintains the health status of every subject passed to `update`.

    Args:
        ask: Runs one probe.
        on_verdict: Called when `verdicts` has changed.
        wall: Returns Unix time, for timestamps shown to operators.
    """

    def __init__(
        self,
        ask: Callable[[Subject], Awaitable[ProbeResult]],
        on_verdict: Callable[[], None],
        wall: Callable[[], float],
        rng: random.Random,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._ask = ask
        self._on_verdict = on_verdict
        self._wall = wall
        self._rng = rng
        self._loop = loop or asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(PROBES_MAX)
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._watches: dict[Key, _Watch] = {}
        self._leaving: set[asyncio.Task[None]] = set()
        self._restored: dict[Key, dict[str, Any]] = {}
        self._verdicts: dict[str, dict[str, Health]] = {}
        self._newer: dict[str, dict[str, Health]] = {}  # Updates not yet merged into `_verdicts`.
        self._ready_by = self._loop.time() + FIRST_VERDICTS_WITHIN
        self._recovered = 0  # Recoveries in the current `TOLD_WITHIN` window.
        self._lacking_at = float("-inf")  # When `_tell_lacking` last logged.

    # Queries

    @property
    def verdicts(self) -> Verdicts:
        """The health status of every checked endpoint. A new object after each change."""
        if self._newer:
            # Merge pending updates in one pass: thousands arrive when an instance starts.
            changed = {
                upstream: {**self._verdicts.get(upstream, {}), **newer}
                for upstream, newer in self._newer.items()
            }
            self._verdicts = {**self._verdicts, **changed}
            self._newer = {}
        return self._verdicts

    def check(self, upstream: str, endpoint: str) -> Check | None:
        """Return the state of an endpoint, given its ID, or None if it is not checked."""
        watch = self._watches.get((upstream, endpoint))
        if watch is None:
            return None
        checkup = watch.checkup
        counts = watch.passed, watch.failed
        return Check(checkup.state, watch.last, *counts, checkup.changed_at, checkup.down_s)

    def undecided(self) -> int:
        """Count the endpoints without a first status; 0 after `FIRST_VERDICTS_WITHIN`."""
        if self._loop.time() >= self._ready_by:
            return 0
        # Iterate over a copy, because admin API threads also call this.
        return sum(not watch.checkup.decided for watch in tuple(self._watches.values()))

    def to_plain(self) -> dict[str, Any]:
        """Return the state for the next controller, as JSON data."""
        plain: dict[str, dict[str, Any]] = {}
        for (upstream, address), watch in self._watches.items():
            plain.setdefault(upstream, {})[address] = watch.to_plain()
        return plain

    # Updates

    def restore(self, plain: Mapping[str, Mapping[str, Any]]) -> None:
        """Restore the previous prober's state, for endpoints that `update` adds soon after."""
        self._restored = {
            (upstream, address): dict(each)
            for upstream, endpoints in plain.items()
            for address, each in endpoints.items()
        }

    def update(self, subjects: Iterable[Subject]) -> None:
        """Check exactly these subjects. An endpoint with an unchanged check retains its status."""
        wanted = {(each.upstream, each.endpoint): each for each in subjects}
        for key in self._watches.keys() - wanted.keys():
            self._stop(self._watches.pop(key))
        for key, subject in wanted.items():
            watch = self._watches.get(key)
            if watch is None:
                self._start(key, subject)
            elif watch.subject is not subject and watch.subject != subject:
                self._change(key, watch, subject)
            self._watches[key].note_service(subject.in_service)
        if self._loop.time() >= self._ready_by:
            self._restored = {}  # Endpoints that appear later start without a status.
        self._show()

    async def close(self) -> None:
        """Stop all probes, and wait until they have stopped."""
        for watch in self._watches.values():
            self._stop(watch)
        self._watches = {}
        await asyncio.gather(*self._leaving, return_exceptions=True)

    # Internals

    def _start(self, key: Key, subject: Subject) -> None:
        check = subject.check
        before = self._restored.pop(key, None)
        if before is not None and before["target"] == subject.target:
            checkup = Checkup.from_plain(before["checkup"], check.rise, check.fall)
            watch = _Watch(subject, checkup, self._turn(subject), before["last"])
        else:
            watch = _Watch(subject, Checkup(check.rise, check.fall), self._turn(subject))
            watch.checkup.proven = before is not None and before["checkup"].get("proven", False)
        self._begin(key, watch)

    def _change(self, key: Key, watch: _Watch, subject: Subject) -> None:
        """Switch to new check settings, retaining the health status if `target` is unchanged."""
        self._stop(watch)
        check = subject.check
        if watch.subject.target == subject.target:
            checkup = Checkup.from_plain(watch.checkup.to_plain(), check.rise, check.fall)
            after = _Watch(subject, checkup, watch.turn, watch.last)
        else:
            after = _Watch(subject, Checkup(check.rise, check.fall), watch.turn)
            after.checkup.proven = watch.checkup.proven
        after.passed, after.failed = watch.passed, watch.failed
        self._begin(key, after)

    def _begin(self, key: Key, watch: _Watch) -> None:
        """Start probing: immediately if the status is unknown, otherwise after a random delay."""
        self._watches[key] = watch
        self._run(watch, self._rng.uniform(0.0, RESTORED_WITHIN) if watch.checkup.decided else 0.0)

    def _turn(self, subject: Subject) -> asyncio.Lock:
        turn = self._turns.get(subject.address)
        if turn is None:
            turn = self._turns[subject.address] = asyncio.Lock()
        return turn

    def _run(self, watch: _Watch, delay: float) -> None:
        watch.task = self._loop.create_task(self._probe_for_ever(watch, delay))
        watch.task.add_done_callback(lambda task: self._ended(watch, task))

    def _stop(self, watch: _Watch) -> None:
        task = watch.task
        assert task is not None
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)
        task.cancel()

    def _ended(self, watch: _Watch, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        bug = task.exception()
        assert bug is not None, "internal error: a health check task ended early"
        subject = watch.subject
        error = OurError(
            f"the health checks of {subject.upstream}/{subject.endpoint} failed with an internal "
            "error"
        )
        error.__cause__ = bug
        self._loop.call_exception_handler({"message": error.message, "exception": error})
        if self._watches.get((subject.upstream, subject.endpoint)) is watch:
            self._run(watch, AFTER_A_BUG)

    async def _probe_for_ever(self, watch: _Watch, delay: float) -> None:
        check = watch.subject.check
        while True:
            await asyncio.sleep(delay)
            await watch.turn.acquire()
            with ExitStack() as turn:
                turn.callback(watch.turn.release)
                turn.callback(self._loop.call_later(TURN_SECONDS, turn.close).cancel)
                async with self._slots:
                    limit = Limit(self._loop, check.timeout)
                    try:
                        async with limit:
                            answer = await self._ask(watch.subject)
                    except TimeoutError as error:
                        answer = ProbeResult(False, _silence(error, check.timeout))
            self._record(watch, answer, limit.spent)
            delay = watch.checkup.next_delay(check.interval, self._rng)

    def _record(self, watch: _Watch, answer: ProbeResult, took: float) -> None:
        subject = watch.subject
        if answer.ok and ELSEWHERE in answer.reason and _passed_itself(watch.last):
            self._warn_of_way(subject, answer.reason)
        watch.plain = None
        watch.last = {
            "at": self._wall(),
            "ok": answer.ok,
            "reason": answer.reason,
            "ms": round(took * 1000, 1),
        }
        if answer.lacking:
            # Do not count this: if local ports run out at peak load, every backend would be marked
            # down.
            self._tell_lacking(subject, answer.reason)
            return
        if answer.ok:
            watch.passed += 1
        else:
            watch.failed += 1
        if watch.checkup.record(answer.ok, answer.reason, watch.last["at"]):
            self._tell(subject, watch.checkup.state, answer.reason)
            watch.note_service(watch.in_service)
            self._show_one(subject, watch.checkup.verdict)

    def _tell_lacking(self, subject: Subject, reason: str) -> None:
        if self._loop.time() >= self._lacking_at + LACKING_AGAIN:
            self._lacking_at = self._loop.time()
            log.warning(
                "cannot run health checks from this instance, so backends keep their health "
                "status: %s/%s: %s",
                *(subject.upstream, subject.endpoint, reason),
            )

    def _warn_of_way(self, subject: Subject, reason: str) -> None:
        """Warn that a check now redirects: a login or waiting page may be a fault's only sign."""
        log.warning(
            "%s/%s still passes its health check, but the response changed: %s; to treat this as "
            'a failure, set health.expect = "200-299"',
            *(subject.upstream, subject.endpoint, reason),
            extra={"upstream": subject.upstream, "backend": subject.endpoint},
        )

    def _tell(self, subject: Subject, state: Health, reason: str) -> None:
        """Log a status change. Bursts of recoveries, as at startup, are summarised as a count."""
        if state is Health.HEALTHY:
            self._recovered += 1
            if self._recovered == 1:
                self._loop.call_later(TOLD_WITHIN, self._tell_rest)
            if self._recovered > TOLD_MAX:
                return
        level = logging.INFO if state is Health.HEALTHY else logging.WARNING
        where = f"{subject.upstream}/{subject.endpoint}"
        about = {"upstream": subject.upstream, "backend": subject.endpoint}
        log.log(level, "%s is %s: %s", where, state.value, reason, extra=about)

    def _tell_rest(self) -> None:
        more, self._recovered = self._recovered - TOLD_MAX, 0
        if more > 0:
            log.info("%d more backends are healthy", more)

    def _show_one(self, subject: Subject, state: Health) -> None:
        self._newer.setdefault(subject.upstream, {})[subject.endpoint] = state
        self._on_verdict()

    def _show(self) -> None:
        verdicts: dict[str, dict[str, Health]] = {}
        for (upstream, address), watch in self._watches.items():
            verdicts.setdefault(upstream, {})[address] = watch.checkup.verdict
        if verdicts != self.verdicts:
            self._verdicts = verdicts
            self._on_verdict()
