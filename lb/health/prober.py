"""
Schedules active health checks: one prober per instance, regardless of the number of workers.

Each checked endpoint has a task that probes it, records the result and sleeps. Probes of the same
address run one at a time as long as it responds promptly, and at most `PROBES_MAX` probes run in
total. Upstreams with `primary` have a limit of their own, and never wait for an address.

Workers receive only the health status (`statuses`); the last result and its reason are for operators.
Both survive a reload if the check is unchanged, and survive a controller restart through the config
snapshot.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import NamedTuple, TypedDict

from lb.balance.health import HealthState, SavedHealth
from lb.config.sections.schema import Config, Upstream
from lb.errors import InternalError
from lb.health.probe import REDIRECT_MARKER, UNCONNECTED, WRONG_REPLY, ProbeResult, ProbeTarget, wrong_reply
from lb.health.redis_masters import RedisMasters
from lb.health.redis_probe import SERVER_FULL
from lb.health.stall_tolerant_timeout import StallAwareTimeout
from lb.ipc.backend_endpoints import backend_hostname, backend_rows
from lb.ipc.config_snapshot import HealthStatuses, SnapshotInputs
from lb.model import (
    HTTPS,
    SNI_FROM_HOST,
    Health,
    State,
    endpoint_authority,
    endpoint_server_name,
    sni_from_host,
)
from lb.net.proxy_protocol import encode_proxy_header
from lb.net.tls import HTTP2
from lb.registry.deploy_changes import new_backends
from lb.registry.deploys import Deploy
from lb.registry.values import UpstreamEntry
from lb.support.log_throttle import LogThrottle

log = logging.getLogger(__name__)

PROBES_MAX = 256  # Maximum concurrent probes: once for all upstreams with `primary`, and once for the rest.
ADDRESS_LOCK_S = 0.1  # How long an unresponsive address delays other upstreams' probes of it.
BATCH_S = 0.1  # Probes that are due within this many seconds start together.
RESTORE_JITTER_S = 1.0  # Endpoints with a known status are probed again within this many seconds.
CRASH_RESTART_S = 5.0  # Seconds until a crashed probe task is restarted.
RECOVERY_LOGS_MAX = 20  # Maximum recoveries logged individually per `LOG_WINDOW_S`.
LOG_WINDOW_S = 1.0  # Seconds. Further recoveries in this time are logged as a count.
EXHAUSTION_WARN_S = 60.0  # Minimum seconds between warnings about exhausted local resources.
FIRST_RESULTS_S = 10.0  # Maximum seconds that readiness waits for the first results.
DENIAL_CHANGES_MAX = 16  # Per endpoint. They explain past connections.

Key = tuple[str, str]  # Upstream, `Endpoint.id`.


class LastCheck(TypedDict):
    """The result of one probe. `at` is Unix time."""

    at: float
    ok: bool
    reason: str
    duration_ms: float


class CheckStatus(NamedTuple):
    """
    The health check state of one endpoint.

    Attributes:
        last_check: The last probe, or None before the first probe.
        passed: Successful probes since the prober started checking the endpoint.
        failed: Failed probes in the same period.
        since: When the health status last changed, in Unix time.
        down_s: The seconds that the endpoint was unhealthy before that change.
        denied: The last probe failed although the server answered; see `ProbeResult.denied`.
        denial_changes: The Unix time and the new value of each recent change of `denied`, oldest first.
    """

    health: Health
    last_check: LastCheck | None = None
    passed: int = 0
    failed: int = 0
    since: float | None = None
    down_s: float = 0.0
    denied: bool = False
    denial_changes: tuple[tuple[float, bool], ...] = ()

    def was_denied(self, at: float) -> bool:
        """Return whether `denied` is known to have been true at the Unix time `at`."""
        return next((denied for since, denied in reversed(self.denial_changes) if since <= at), False)


class SavedCheck(TypedDict):
    """The state of one endpoint for the next controller. `target` is the `ProbeTarget.fingerprint`."""

    health: SavedHealth
    last_check: LastCheck | None
    denied: bool
    target: list[object]


@dataclass(slots=True)
class _ProbeState:
    """The prober's mutable state for one endpoint."""

    target: ProbeTarget
    health: HealthState
    last: LastCheck | None = None
    denied: bool = False
    denial_changes: tuple[tuple[float, bool], ...] = ()
    passed: int = 0
    failed: int = 0
    in_service: bool = True
    task: asyncio.Task[None] | None = field(default=None, repr=False)
    cached: SavedCheck | None = field(default=None, repr=False)  # Cached until the next probe.

    def set_in_service(self, in_service: bool) -> None:
        self.in_service = in_service
        if not in_service:
            self.health.treat_as_new_if_failing()
            self.cached = None

    def set_denied(self, denied: bool, at: float) -> None:
        self.denied = denied
        if denied != (self.denial_changes[-1][1] if self.denial_changes else False):
            self.denial_changes = (*self.denial_changes, (at, denied))[-DENIAL_CHANGES_MAX:]

    def to_dict(self) -> SavedCheck:
        if self.cached is None:  # Needed for thousands of endpoints in every config snapshot.
            self.cached = {
                "health": self.health.to_dict(),
                "last_check": self.last,
                "denied": self.denied,
                "target": self.target.fingerprint,
            }
        return self.cached


Context = Callable[[Config, str], ssl.SSLContext]


class _Site(NamedTuple):
    """The host name and the scheme of a site's requests."""

    host: str
    scheme: str


def _sites_by_upstream(config: Config) -> dict[str, _Site]:
    """Return the first exact host name among the sites that forward to each upstream."""
    found: dict[str, _Site] = {}
    for route in config.route.values():
        if route.site and (host := next((each for each in route.host if "*" not in each), "")):
            for name in route.upstream_names():
                found.setdefault(name, _Site(host, "https" if route.needs_certificate else "http"))
    return found


class ProbeTargetCollector:
    """
    Lists the endpoints to probe: those of every upstream with an active health check.

    The result is cached per upstream, because a write or a reload usually changes one of thousands.
    """

    def __init__(self, context: Context | None = None) -> None:
        self._context = context  # Returns the TLS context for an upstream's health checks.
        self._last: SnapshotInputs | None = None
        self._targets: dict[str, list[ProbeTarget]] = {}
        self._sites: dict[str, _Site] = {}

    def collect(self, sources: SnapshotInputs) -> list[ProbeTarget]:
        """Return all subjects. `sources.certificates` must change whenever TLS contexts do."""
        known, targets = self._still_valid_targets(sources), {}
        if self._last is None or self._last.config is not sources.config:
            before, self._sites = self._sites, _sites_by_upstream(sources.config)
            known = {name: each for name, each in known.items() if before.get(name) == self._sites.get(name)}
        for name, upstream in sources.config.upstream.items():
            if name in known:
                targets[name] = known[name]
            elif upstream.health is not None:
                entry = sources.registry.upstreams.get(name)
                targets[name] = list(
                    _upstream_targets(name, sources, entry, self._context, self._sites.get(name))
                )
        self._last, self._targets = sources, targets
        return [target for each in targets.values() for target in each]

    def _still_valid_targets(self, new: SnapshotInputs) -> dict[str, list[ProbeTarget]]:
        old = self._last
        if old is None or old.resolved is not new.resolved or old.admins is not new.admins:
            return {}
        if old.config.plugins.code != new.config.plugins.code:
            return {}
        same_tls = old.certificates is new.certificates
        return {
            name: targets
            for name, targets in self._targets.items()
            if old.config.upstream[name] is new.config.upstream.get(name)
            and old.registry.upstreams.get(name) is new.registry.upstreams.get(name)
            and old.registry.deploys.get(name) is new.registry.deploys.get(name)
            and old.withheld.get(name) is new.withheld.get(name)
            and old.departed.get(name) == new.departed.get(name)
            and (same_tls or all(each.tls is None for each in targets))
        }


def _upstream_targets(
    name: str,
    sources: SnapshotInputs,
    entry: UpstreamEntry | None,
    context: Context | None,
    site: _Site | None,
) -> Collection[ProbeTarget]:
    """Return the subjects of one upstream."""
    found: dict[str, ProbeTarget] = {}
    config = sources.config
    upstream = config.upstream[name]
    check = upstream.health
    if check is None or not check.active:
        return ()
    code = config.plugins.code.get(f"health_check:{check.type}")
    http2 = upstream.protocol == HTTP2
    proxy_header = _proxy_header_of_checks(upstream)
    new = _addresses_being_deployed(sources.registry.deploys.get(name), entry)
    for host, addresses, in_service, serves in _backends_to_check(name, sources, entry):
        tls = None
        if context is not None and addresses:
            uses_tls = addresses[0].startswith(HTTPS) if check.tls is None else check.tls
            tls = context(config, name) if uses_tls else None
        for address in addresses:
            host_header, scheme = upstream.host_header, ""  # The same Host header as for proxied requests.
            if host_header == "preserve" and serves:
                host_header = serves
            elif host_header == "preserve" and site is not None and not check.host:
                host_header, scheme = site
            elif host_header in ("preserve", "backend"):
                host_header = endpoint_authority(address, host)
            expected = "" if tls is None else _server_name(upstream, check.host or host_header, address, host)
            target = ProbeTarget(
                name,
                address,
                host_header,
                check,
                tls,
                expected,
                proxy_header,
                code,
                host,
                http2,
                in_service,
                serves,
                has_primary=upstream.primary is not None,
                site_scheme=scheme,
                is_new_version=address.removeprefix(HTTPS) in new,
            )
            if in_service or target.endpoint not in found:
                found[target.endpoint] = target
    return found.values()


def _addresses_being_deployed(deploy: Deploy | None, entry: UpstreamEntry | None) -> set[str]:
    if deploy is None or entry is None or not deploy.is_running:
        return set()
    return {each.address.removeprefix(HTTPS) for each in new_backends(entry, deploy)}


def _server_name(upstream: Upstream, host_header: str, address: str, hostname: str) -> str:
    """Return the TLS server name that a check sends and expects."""
    name = upstream.tls.server_name
    if name == SNI_FROM_HOST:
        name = sni_from_host(host_header.encode())
    return name or endpoint_server_name(address, hostname)


def _proxy_header_of_checks(upstream: Upstream) -> bytes:
    """Return the PROXY protocol header with which an upstream's checks start, or b"" for none."""
    check, version = upstream.health, upstream.proxy_protocol
    assert check is not None
    wanted = check.proxy_protocol
    if wanted is None:  # Another port usually belongs to another program, which expects no header.
        wanted = version != "off" and check.port is None
    return encode_proxy_header("v1" if version == "off" else version, None) if wanted else b""


def _backends_to_check(
    name: str, sources: SnapshotInputs, entry: UpstreamEntry | None
) -> Iterator[tuple[str, tuple[str, ...], bool, str]]:
    """Yield each backend's host name and addresses, whether it is in service, and `Endpoint.serves`."""
    for row in backend_rows(name, sources.config.upstream[name], entry):
        # Include draining and disabled backends, so their health is known when they are re-enabled.
        addresses = sources.allowed_endpoints(name, row)
        yield (
            backend_hostname(row.address),
            addresses,
            row.state == State.ACTIVE and row.weight > 0,
            row.serves,
        )
    for address, host in sources.departed.get(name, ()):
        yield host, (address,), False, ""


def _passed_without_redirect(last: LastCheck | None) -> bool:
    """Return whether the last probe passed with a response that was not a redirect."""
    return last is not None and last["ok"] and REDIRECT_MARKER not in last["reason"]


def _timeout_result(error: TimeoutError, target: ProbeTarget) -> ProbeResult:
    """Describe a timeout, distinguishing a missing connection from a missing or wrong response."""
    # `__cause__` would be the same exception, but Debian 12's Python does not set it.
    notes, seconds = getattr(error.__context__, "__notes__", ()), target.check.timeout
    if WRONG_REPLY in notes:
        return wrong_reply(target.check)
    if UNCONNECTED in notes:
        reason = f"no connection within {seconds:g}s: check for a firewall or an overloaded backend"
        return ProbeResult(False, reason)
    return ProbeResult(False, f"no response within {seconds:g}s")


class Prober:
    """
    Maintains the health status of every subject passed to `update`.

    Args:
        probe: Runs one probe.
        on_change: Called when `statuses` has changed.
        wall: Returns Unix time, for timestamps shown to operators.
    """

    def __init__(
        self,
        probe: Callable[[ProbeTarget], Awaitable[ProbeResult]],
        on_change: Callable[[], None],
        wall: Callable[[], float],
        rng: random.Random,
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._probe = probe
        self._on_change = on_change
        self._wall_clock = wall
        self._rng = rng
        self._loop = loop or asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(PROBES_MAX)
        # Whoever can add backends to another upstream must not be able to delay a failover. The probes
        # of upstreams with `primary` therefore have their own slots, and take no address lock.
        self._primary_slots = asyncio.Semaphore(PROBES_MAX)
        self._locks: dict[str, asyncio.Lock] = {}  # For each address that has several endpoints.
        self._states: dict[Key, _ProbeState] = {}
        self._redis: dict[str, RedisMasters] = {}  # For each upstream with a "redis" check.
        self._primaries: Mapping[str, str] = {}
        self._batches: dict[int, list[asyncio.Future[None]]] = {}  # By due time, in units of `BATCH_S`.
        self._cancelled: set[asyncio.Task[None]] = set()
        self._restored: dict[Key, SavedCheck] = {}
        self._statuses: dict[str, dict[str, Health]] = {}
        self._updates: dict[str, dict[str, Health]] = {}  # Updates not yet merged into `_statuses`.
        self._ready_by = self._loop.time() + FIRST_RESULTS_S
        self._recovered = 0  # Recoveries in the current `LOG_WINDOW_S` window.
        self._exhaustion_throttle = LogThrottle(EXHAUSTION_WARN_S)

    # Queries

    @property
    def statuses(self) -> HealthStatuses:
        """The health status of every checked endpoint. A new object after each change."""
        if self._updates:
            # Merge pending updates in one pass: thousands arrive when an instance starts.
            changed = {
                upstream: {**self._statuses.get(upstream, {}), **newer}
                for upstream, newer in self._updates.items()
            }
            self._statuses = {**self._statuses, **changed}
            self._updates = {}
        return self._statuses

    def check_status(self, upstream: str, endpoint: str) -> CheckStatus | None:
        """Return the state of an endpoint, given its ID, or None if it is not checked."""
        watch = self._states.get((upstream, endpoint))
        if watch is None:
            return None
        health = watch.health
        counts, denial = (watch.passed, watch.failed), (watch.denied, watch.denial_changes)
        return CheckStatus(health.state, watch.last, *counts, health.changed_at, health.down_s, *denial)

    def count_awaiting_first_result(self) -> int:
        """Count the endpoints without a first status; 0 after `FIRST_RESULTS_S`."""
        if self._loop.time() >= self._ready_by:
            return 0
        # Iterate over a copy, because admin API threads also call this.
        return sum(not watch.health.is_status_known for watch in tuple(self._states.values()))

    def to_dict(self) -> dict[str, dict[str, SavedCheck]]:
        """Return the state for the next controller, as JSON data."""
        data: dict[str, dict[str, SavedCheck]] = {}
        for (upstream, address), watch in self._states.items():
            data.setdefault(upstream, {})[address] = watch.to_dict()
        return data

    # Updates

    def restore(self, data: Mapping[str, Mapping[str, SavedCheck]]) -> None:
        """Restore the previous prober's state, for endpoints that `update` adds soon after."""
        self._restored = {
            (upstream, address): each
            for upstream, endpoints in data.items()
            for address, each in endpoints.items()
        }

    def update(self, targets: Iterable[ProbeTarget]) -> None:
        """Check exactly these subjects. An endpoint with an unchanged check retains its status."""
        wanted = {(each.upstream, each.endpoint): each for each in targets}
        uses = Counter(each.address for each in wanted.values())
        shared = [address for address, count in uses.items() if count > 1]
        self._locks = {address: self._locks.get(address) or asyncio.Lock() for address in shared}
        self._update_redis_masters(wanted)
        for key in self._states.keys() - wanted.keys():
            self._stop_probing(self._states.pop(key))
        for key, target in wanted.items():
            watch = self._states.get(key)
            if watch is None:
                self._add_target(key, target)
            elif watch.target is not target and watch.target != target:
                self._update_target(key, watch, target)
            self._states[key].set_in_service(target.in_service)
        if self._loop.time() >= self._ready_by:
            self._restored = {}  # Endpoints that appear later start without a status.
        self._publish_all_health_statuses()

    def set_primaries(self, primaries: Mapping[str, str]) -> None:
        """Set the known primaries by upstream, with "" for none. A "redis" check favours them."""
        self._primaries = primaries

    async def close(self) -> None:
        """Stop all probes, and wait until they have stopped."""
        for watch in self._states.values():
            self._stop_probing(watch)
        self._states = {}
        await asyncio.gather(*self._cancelled, return_exceptions=True)

    # Internals

    def _update_redis_masters(self, targets: Mapping[Key, ProbeTarget]) -> None:
        endpoints: dict[str, list[str]] = {}
        for (upstream, endpoint), target in targets.items():
            if target.check.type == "redis":
                endpoints.setdefault(upstream, []).append(endpoint)
        self._redis = {upstream: self._redis.get(upstream) or RedisMasters() for upstream in endpoints}
        for upstream, masters in self._redis.items():
            masters.set_endpoints(endpoints[upstream])

    def _add_target(self, key: Key, target: ProbeTarget) -> None:
        check = target.check
        before = self._restored.pop(key, None)
        if before is not None and before["target"] == target.fingerprint:
            health = HealthState.from_dict(before["health"], check.rise, check.fall)
            watch = _ProbeState(target, health, before["last_check"])
            if watch.last is not None:
                watch.set_denied(before["denied"], watch.last["at"])
        else:
            watch = _ProbeState(target, HealthState(check.rise, check.fall))
            watch.health.was_healthy = before is not None and before["health"]["was_healthy"]
        self._start_probing(key, watch)

    def _update_target(self, key: Key, watch: _ProbeState, target: ProbeTarget) -> None:
        """Switch to new check settings, retaining the health status if `target` is unchanged."""
        self._stop_probing(watch)
        check = target.check
        if target.is_new_version and not watch.target.is_new_version:
            # A drained backend may have stopped since its last check, or only its old check may pass.
            after = _ProbeState(target, HealthState(check.rise, check.fall))
        elif watch.target.fingerprint == target.fingerprint:
            health = HealthState.from_dict(watch.health.to_dict(), check.rise, check.fall)
            after = _ProbeState(target, health, watch.last, watch.denied)
        else:
            after = _ProbeState(target, HealthState(check.rise, check.fall))
            after.health.was_healthy = watch.health.was_healthy
        after.passed, after.failed, after.denial_changes = watch.passed, watch.failed, watch.denial_changes
        self._start_probing(key, after)

    def _start_probing(self, key: Key, watch: _ProbeState) -> None:
        """Start probing: immediately if the status is unknown, otherwise after a random delay."""
        self._states[key] = watch
        self._spawn_task(
            watch, self._rng.uniform(0.0, RESTORE_JITTER_S) if watch.health.is_status_known else 0.0
        )

    def _spawn_task(self, watch: _ProbeState, delay: float) -> None:
        watch.task = self._loop.create_task(self._probe_loop(watch, delay))
        watch.task.add_done_callback(lambda task: self._on_task_done(watch, task))

    def _stop_probing(self, watch: _ProbeState) -> None:
        # The task's traceback refers to `watch`, so keeping the task would form a reference cycle.
        task, watch.task = watch.task, None
        assert task is not None
        self._cancelled.add(task)
        task.add_done_callback(self._cancelled.discard)
        task.cancel()

    def _on_task_done(self, watch: _ProbeState, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        bug = task.exception()
        assert bug is not None, "internal error: a health check task ended early"
        target = watch.target
        error = InternalError(
            f"the health checks of {target.upstream}/{target.endpoint} failed with an internal error"
        )
        error.__cause__ = bug
        self._loop.call_exception_handler({"message": error.message, "exception": error})
        if self._states.get((target.upstream, target.endpoint)) is watch:
            self._spawn_task(watch, CRASH_RESTART_S)

    def _sleep(self, delay: float) -> Awaitable[None]:
        """Sleep for about `delay` seconds. Probes share a wake-up, which costs more than one of them."""
        if delay < 5 * BATCH_S:  # Rounding would change such a delay by more than a tenth.
            return asyncio.sleep(delay)
        due = round((self._loop.time() + delay) / BATCH_S)
        if due not in self._batches:
            self._batches[due] = []
            self._loop.call_at(due * BATCH_S, self._wake_batch, due)
        sleeper: asyncio.Future[None] = self._loop.create_future()
        self._batches[due].append(sleeper)
        return sleeper

    def _wake_batch(self, due: int) -> None:
        for sleeper in self._batches.pop(due):
            if not sleeper.cancelled():
                sleeper.set_result(None)

    async def _probe_loop(self, watch: _ProbeState, delay: float) -> None:
        target = watch.target
        while True:
            await self._sleep(delay)
            if target.has_primary or (lock := self._locks.get(target.address)) is None:
                result, elapsed = await self._probe_with_limits(target)
            else:
                await lock.acquire()
                with ExitStack() as held:
                    held.callback(lock.release)
                    held.callback(self._loop.call_later(ADDRESS_LOCK_S, held.close).cancel)
                    result, elapsed = await self._probe_with_limits(target)
            self._record_result(watch, result, elapsed)
            delay = watch.health.next_check_delay(target.check.interval, self._rng)

    async def _probe_with_limits(self, target: ProbeTarget) -> tuple[ProbeResult, float]:
        """Probe once, within `PROBES_MAX` and the timeout. Return the result and its duration in seconds."""
        async with self._primary_slots if target.has_primary else self._slots:
            limit = StallAwareTimeout(self._loop, target.check.timeout)
            try:
                async with limit:
                    result = await self._probe(target)
            except TimeoutError as error:
                result = _timeout_result(error, target)
        return result, limit.spent

    def _record_result(self, watch: _ProbeState, result: ProbeResult, elapsed: float) -> None:
        target = watch.target
        masters = self._redis.get(target.upstream)
        if masters is not None and not result.inconclusive:
            if (compared := self._compare_redis_masters(masters, watch, result)) is None:
                return
            result = compared
        if result.ok and REDIRECT_MARKER in result.reason and _passed_without_redirect(watch.last):
            self._warn_redirect(target, result.reason)
        watch.cached = None
        watch.last = {
            "at": self._wall_clock(),
            "ok": result.ok,
            "reason": result.reason,
            "duration_ms": round(elapsed * 1000, 1),
        }
        if result.inconclusive:
            # Do not count this: if local ports run out at peak load, every backend would be marked
            # down.
            self._warn_local_exhaustion(target, result.reason)
            return
        watch.set_denied(result.denied, watch.last["at"])
        if result.ok:
            watch.passed += 1
        else:
            watch.failed += 1
        if watch.health.record(result.ok, result.reason, watch.last["at"]):
            self._log_transition(target, watch.health.state, result.reason)
            watch.set_in_service(watch.in_service)
            self._publish_endpoint_health(target, watch.health.effective_state)

    def _compare_redis_masters(
        self, masters: RedisMasters, watch: _ProbeState, result: ProbeResult
    ) -> ProbeResult | None:
        """Return the result of a "redis" probe in view of the other servers, or None if it is too early."""
        target, endpoint = watch.target, watch.target.endpoint
        is_full = result.reason == SERVER_FULL and watch.health.state is Health.HEALTHY
        if is_full:
            is_master = masters.record_full(endpoint)
        else:
            masters.record(endpoint, result.role)
            is_master = result.ok
        if not is_master:
            return result
        if objection := masters.judge(endpoint, is_in_use=self._is_in_use(target)):
            if target.has_primary and target.upstream not in self._primaries and not objection.is_stale:
                return None  # This instance has yet to learn whether the server is the agreed primary.
            return result if is_full else ProbeResult(False, objection.reason, denied=not objection.is_stale)
        if is_full:  # Failing would reset the connections that work, and there is no other master to use.
            return ProbeResult(True, f"presumably still the master, but {result.reason}")
        # A server that has yet to answer may be the real master.
        return result if masters.is_complete or (result.role and result.role.replicas) else None

    def _is_in_use(self, target: ProbeTarget) -> bool:
        """Return whether an endpoint is the only one of its upstream that gets new connections."""
        if target.has_primary:
            return self._primaries.get(target.upstream) == target.address
        statuses = self.statuses[target.upstream]
        return [each for each, health in statuses.items() if health is Health.HEALTHY] == [target.endpoint]

    def _warn_local_exhaustion(self, target: ProbeTarget, reason: str) -> None:
        if self._exhaustion_throttle.allow(self._loop.time()):
            log.warning(
                "cannot run health checks from this instance, so backends keep their health "
                "status: %s/%s: %s",
                target.upstream,
                target.endpoint,
                reason,
            )

    def _warn_redirect(self, target: ProbeTarget, reason: str) -> None:
        """Warn that a check now redirects: a login or waiting page may be a fault's only sign."""
        log.warning(
            "%s/%s still passes its health check, but the response changed: %s; to treat this as "
            'a failure, set health.expect = "200-299"',
            target.upstream,
            target.endpoint,
            reason,
            extra={"upstream": target.upstream, "backend": target.endpoint},
        )

    def _log_transition(self, target: ProbeTarget, state: Health, reason: str) -> None:
        """Log a status change. Bursts of recoveries, as at startup, are summarised as a count."""
        if state is Health.HEALTHY:
            self._recovered += 1
            if self._recovered == 1:
                self._loop.call_later(LOG_WINDOW_S, self._log_suppressed_recoveries)
            if self._recovered > RECOVERY_LOGS_MAX:
                return
        level = logging.INFO if state is Health.HEALTHY else logging.WARNING
        where = f"{target.upstream}/{target.endpoint}"
        extra = {"upstream": target.upstream, "backend": target.endpoint}
        log.log(level, "%s is %s: %s", where, state.value, reason, extra=extra)

    def _log_suppressed_recoveries(self) -> None:
        more, self._recovered = self._recovered - RECOVERY_LOGS_MAX, 0
        if more > 0:
            log.info("%d more backends are healthy", more)

    def _publish_endpoint_health(self, target: ProbeTarget, state: Health) -> None:
        self._updates.setdefault(target.upstream, {})[target.endpoint] = state
        self._on_change()

    def _publish_all_health_statuses(self) -> None:
        statuses: dict[str, dict[str, Health]] = {}
        for (upstream, address), watch in self._states.items():
            statuses.setdefault(upstream, {})[address] = watch.health.effective_state
        if statuses != self.statuses:
            self._statuses = statuses
            self._on_change()
