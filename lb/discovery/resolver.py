"""
Resolves backend hostnames and services to addresses, and keeps them up to date.

Each name is looked up when it first appears and again when its TTL expires, with the TTL clamped to
[`TTL_MIN`, `TTL_MAX`]. Kubernetes services are watched rather than polled. After a failed lookup,
the last good addresses stay in use. A report that a name does not exist is trusted only once it has
persisted, because DNS servers under repair return the same error.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from random import Random

from lb.config.sections.schema import Config
from lb.discovery.dns import TTL_MAX, DnsAnswer, LookupFailedError, NoSuchNameError
from lb.errors import OperatorError
from lb.ipc.backend_endpoints import (
    KUBERNETES,
    Resolved,
    Weights,
    backend_addresses,
    is_service_address,
    needs_resolving,
)
from lb.model import HTTPS
from lb.net.ip import unmap_ipv4
from lb.registry.state import Registry
from lb.support.host_port import join_host_port, split_host_port

log = logging.getLogger(__name__)

TTL_MIN = 1.0
STARTUP_WAIT_S = 60.0  # Maximum seconds after startup that a never-resolved name delays readiness.
RETRY_S = 5.0  # Minimum seconds from a failed lookup to the next attempt.
NXDOMAIN_COUNT = 3  # Addresses are discarded after this many consecutive "no such name" results.
NXDOMAIN_SPAN_S = 3 * TTL_MAX  # Those results must also span at least this many seconds.
LOOKUPS_MAX = 64  # Maximum concurrent lookups.
ADDRESSES_MAX = 1_000  # Per name. Further addresses are ignored and reported in the status.
LISTED_MAX = 5  # Maximum ignored addresses listed in that report.
# Pause between notifications, as a multiple of the last one's duration. Thousands of results arrive
# at startup.
PAUSE_FACTOR = 3.0

Lookup = Callable[[str], Awaitable[DnsAnswer]]  # Takes a hostname or a `srv://` address.
WatchService = Callable[[str], AsyncGenerator[DnsAnswer]]  # Takes a `kubernetes://` address.


def names_to_resolve(config: Config, registry: Registry) -> set[str]:
    """Return the backend addresses that need to be resolved."""
    found: set[str] = set()
    for name, upstream in config.upstream.items():
        found.update(filter(needs_resolving, backend_addresses(upstream, registry.upstreams.get(name))))
    return found


class Resolver:
    """
    Keeps `resolved` up to date for the addresses passed to `watch`.

    `on_change` is called whenever `resolved` or `standby` is replaced by a new mapping.
    """

    def __init__(
        self,
        on_change: Callable[[], None],
        lookup: Lookup,
        watch_service: WatchService | None = None,
        retry: float = RETRY_S,
    ) -> None:
        self._on_change = on_change
        self._lookup = lookup
        self._watch_service = watch_service
        self._retry = retry
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._slots = asyncio.Semaphore(LOOKUPS_MAX)
        self._rng = Random()
        self._wanted: frozenset[str] = frozenset()
        self._extra: frozenset[str] = frozenset()
        self._addresses: dict[str, tuple[str, ...]] = {}
        self._restored: dict[str, tuple[str, ...]] = {}
        # By host: restored addresses of an IP version for which DNS has not responded since.
        self._unconfirmed: dict[str, tuple[str, ...]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._cancelled: set[asyncio.Task[None]] = set()
        self._untried: set[str] = set()
        self._all_tried = asyncio.Event()
        self._notify_timer: asyncio.TimerHandle | None = None
        self._notify_at = 0.0  # Earliest time of the next notification (loop clock).
        self._resolved: dict[str, tuple[str, ...]] = {}
        self._standby: dict[str, tuple[str, ...]] = {}
        self._standby_by_host: dict[str, tuple[str, ...]] = {}  # Has each host with a definite answer.
        self._weights: dict[str, Mapping[str, float]] = {}
        self._has_new_weights = False  # They need a notification even if the addresses are unchanged.
        # By host: the number of consecutive "no such name" results, and the time of the first.
        self._nxdomain: dict[str, tuple[int, float]] = {}
        self._unused: dict[str, str] = {}  # By host: a message listing the ignored addresses.
        self._warned: set[str] = set()  # Hosts whose ignored addresses have been logged.
        self.errors: dict[str, str] = {}  # By host: why the last lookup failed.

    @property
    def resolved(self) -> Resolved:
        """The endpoints of each backend address. A new object after each change."""
        return self._resolved

    @property
    def standby(self) -> Resolved:
        """
        The `DnsAnswer.standby` of each backend address that has any, or that is known to have no endpoints.

        If an address is neither here nor in `resolved`, its endpoints are unknown.
        """
        return self._standby

    @property
    def weights(self) -> Weights:
        """The SRV weights of each address's endpoints. See `DnsAnswer`."""
        return self._weights

    def lookup_problem(self, address: str) -> str | None:
        """Return why a backend's addresses are missing, stale or incomplete, or None."""
        if not needs_resolving(address):
            return None
        host = _name_to_look_up(address)
        return self.errors.get(host) or self._unused.get(host)

    def first_never_resolved_name(self) -> str:
        """Return a name whose lookups have all failed, or "". Always "" after `STARTUP_WAIT_S`."""
        if self._loop.time() - self._started_at >= STARTUP_WAIT_S:
            return ""
        silent = self.errors.keys() - self._addresses.keys() - self._nxdomain.keys()
        return min(silent, default="")

    def to_dict(self) -> dict[str, list[str]]:
        """Return the last good addresses for the next controller, as JSON data."""
        return {host: list(answer) for host, answer in self._addresses.items()}

    def restore(self, data: Mapping[str, Sequence[str]]) -> None:
        """Restore the previous resolver's addresses, so that they survive a DNS outage."""
        self._restored = {host: tuple(answer) for host, answer in data.items()}

    def watch(self, addresses: Iterable[str]) -> None:
        """Resolve exactly these addresses."""
        self._wanted = frozenset(addresses)
        self._start_and_stop_lookup_tasks()

    @contextmanager
    def temporarily_resolve(self, addresses: Iterable[str]) -> Iterator[None]:
        """Also resolve these addresses within the block, so new backends are usable right away."""
        assert not self._extra, "internal error: two reloads are resolving names concurrently"
        self._extra = frozenset(filter(needs_resolving, addresses))
        self._start_and_stop_lookup_tasks()
        try:
            yield
        finally:
            self._extra = frozenset()
            self._start_and_stop_lookup_tasks()

    async def wait_first_lookups(self, seconds: float) -> bool:
        """Wait until every name's first lookup has succeeded or failed. False on timeout."""
        try:
            async with asyncio.timeout(seconds):
                await self._all_tried.wait()
        except TimeoutError:
            return False
        return True

    async def close(self) -> None:
        """Stop resolving. In-flight DNS queries are not awaited."""
        if self._notify_timer is not None:
            self._notify_timer.cancel()
        for host in list(self._tasks):
            self._remove_host(host)
        await asyncio.gather(*self._cancelled, return_exceptions=True)

    def _start_and_stop_lookup_tasks(self) -> None:
        hosts = {_name_to_look_up(address) for address in self._wanted | self._extra}
        for host in self._tasks.keys() - hosts:
            self._remove_host(host)
        for host in sorted(hosts - self._tasks.keys()):
            self._untried.add(host)
            if (answer := self._restored.pop(host, None)) is not None:
                self._addresses[host] = self._unconfirmed[host] = answer
            self._start_lookup(host)
        self._update_first_lookups_done()
        self._publish_resolved_addresses()

    def _start_lookup(self, host: str) -> None:
        task = self._tasks[host] = self._loop.create_task(self._lookup_loop(host))
        task.add_done_callback(lambda task: self._on_task_done(host, task))

    def _on_task_done(self, host: str, task: asyncio.Task[None]) -> None:
        """Report a crashed lookup task and restart it, or the stale name would look healthy."""
        if task.cancelled() or self._tasks.get(host) is not task:
            return
        bug = task.exception()
        assert bug is not None, "internal error: a DNS lookup task ended early"
        self._loop.call_exception_handler(
            {"message": f"the lookups of {host} failed; this is a bug", "exception": bug}
        )
        self._record_failure(host, LookupFailedError(0, f"{type(bug).__name__}: {bug}"))
        self._schedule_notify(host)
        self._loop.call_later(self._retry, self._restart_lookup, host, task)

    def _restart_lookup(self, host: str, ended: asyncio.Task[None]) -> None:
        if self._tasks.get(host) is ended:  # Otherwise the name was removed in the meantime.
            self._start_lookup(host)

    def _remove_host(self, host: str) -> None:
        task = self._tasks.pop(host)
        self._cancelled.add(task)
        task.add_done_callback(self._cancelled.discard)
        task.cancel()
        self._addresses.pop(host, None)
        self._unconfirmed.pop(host, None)
        self._nxdomain.pop(host, None)
        self.errors.pop(host, None)
        self._unused.pop(host, None)
        self._warned.discard(host)
        self._untried.discard(host)
        self._weights.pop(host, None)
        self._standby_by_host.pop(host, None)

    async def _lookup_loop(self, host: str) -> None:
        while True:
            try:
                async with aclosing(self._watch_or_poll_name(host)) as answers:
                    async for found in answers:
                        self._record_answer(host, found)
                        self._schedule_notify(host)
            except LookupFailedError as error:
                self._record_failure(host, error)
                self._schedule_notify(host)
            # Add jitter, so that instances do not retry in lockstep when the server recovers.
            await asyncio.sleep(self._retry * self._rng.uniform(1.0, 2.0))

    def _watch_or_poll_name(self, host: str) -> AsyncGenerator[DnsAnswer]:
        if self._watch_service is not None and _is_kubernetes_service(host):
            return self._watch_service(host)
        return self._poll_dns(host)

    async def _poll_dns(self, host: str) -> AsyncGenerator[DnsAnswer]:
        while True:
            async with self._slots:
                found = await self._lookup(host)
            yield found
            await asyncio.sleep(min(max(found.ttl, TTL_MIN), TTL_MAX))

    def _record_answer(self, host: str, found: DnsAnswer) -> None:
        if self.errors.pop(host, None) is not None:
            log.info("%s resolves again", host)
        retained = tuple(
            each
            for each in self._unconfirmed.pop(host, ())
            # Weights are not restored, so those endpoints would have none.
            if (6 if each.startswith("[") else 4) in found.unanswered and not found.weights
        )
        if retained:
            self._unconfirmed[host] = retained
        self._addresses[host], unused = _normalize_addresses((*found.addresses, *retained))
        self._standby_by_host[host] = found.standby
        self._record_excluded_endpoints(host, (*found.unresolved, *unused), found.inactive)
        if found.weights != self._weights.get(host, {}):
            self._weights = {**self._weights, host: found.weights}
            self._has_new_weights = True
        self._nxdomain.pop(host, None)

    def _schedule_notify(self, host: str) -> None:
        """Schedule a notification for a finished lookup, batched with others that finish soon."""
        self._untried.discard(host)
        if self._notify_timer is None:
            at = max(self._notify_at, self._loop.time())
            self._notify_timer = self._loop.call_at(at, self._notify)

    def _notify(self) -> None:
        self._notify_timer = None
        start = self._loop.time()
        self._update_first_lookups_done()
        self._publish_resolved_addresses()
        done = self._loop.time()
        self._notify_at = done + PAUSE_FACTOR * (done - start)

    def _record_excluded_endpoints(self, host: str, unusable: Sequence[str], inactive: Sequence[str]) -> None:
        """Record why endpoints are left out. Warn once if any is unusable or none is left."""
        self._unused.pop(host, None)
        empty = not self._addresses[host]
        if unused := (*unusable, *inactive):
            more = len(unused) - LISTED_MAX
            listed = ", ".join(unused[:LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
            self._unused[host] = f"not used: {listed}"
        elif empty:
            self._unused[host] = (
                "the service has no endpoints" if is_service_address(host) else "it has no address"
            )
        if not unusable and not (empty and inactive):
            self._warned.discard(host)
        elif host not in self._warned:
            self._warned.add(host)
            log.warning("%s addresses of %s are %s", "all" if empty else "some", host, self._unused[host])

    def _record_failure(self, host: str, error: LookupFailedError) -> None:
        reason = error.strerror or str(error)
        expired = False
        if isinstance(error, NoSuchNameError):
            self._standby_by_host.setdefault(host, ())
            now = self._loop.time()
            times, since = self._nxdomain.get(host, (0, now))
            self._nxdomain[host] = times + 1, since
            expired = times + 1 >= NXDOMAIN_COUNT and now - since >= NXDOMAIN_SPAN_S
        else:
            self._nxdomain.pop(host, None)
        if expired and self._addresses.pop(host, ()):
            self._unconfirmed.pop(host, None)
            log.warning("%s: discarding its last known addresses: %s", host, reason)
        elif self.errors.get(host) != reason:
            retained = (
                "keeping its last known addresses" if self._addresses.get(host) else "it has no address"
            )
            log.warning("%s cannot be resolved: %s; %s", host, reason, retained)
        self.errors[host] = reason

    def _update_first_lookups_done(self) -> None:
        if self._untried:
            self._all_tried.clear()
        else:
            self._all_tried.set()

    def _publish_resolved_addresses(self) -> None:
        resolved, standby = {}, {}
        for address in sorted(self._wanted | self._extra):
            scheme = HTTPS if address.startswith(HTTPS) else ""
            port = (
                "" if is_service_address(address) else f":{split_host_port(address.removeprefix(HTTPS))[1]}"
            )
            host = _name_to_look_up(address)
            if answer := self._addresses.get(host):
                resolved[address] = tuple(f"{scheme}{each}{port}" for each in answer)
            others = self._standby_by_host.get(host)
            if others or (others is not None and not answer):
                standby[address] = others
        if resolved != self._resolved or standby != self._standby or self._has_new_weights:
            self._resolved, self._standby, self._has_new_weights = resolved, standby, False
            self._on_change()


def _name_to_look_up(address: str) -> str:
    """Return the name to look up: the hostname, or the whole address of a service."""
    if not needs_resolving(address):
        raise OperatorError(f"{address} is not a hostname", "only hostnames can be resolved")
    if is_service_address(address):
        return address
    return split_host_port(address.removeprefix(HTTPS))[0]


def _is_kubernetes_service(host: str) -> bool:
    """Return whether the source pushes changes, so that it need not be polled."""
    return host.startswith(KUBERNETES)


def _normalize_addresses(answer: Sequence[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """
    Normalise and sort addresses, so that equivalent results compare equal.

    Returns the addresses to use, and a description of each other address.
    """
    # Skip scoped addresses (fe80::1%eth0): they are valid on one link only, which Accord does not
    # support.
    found = {_split_ip_port(text) for text in answer if "%" not in text}
    ordered = sorted(found, key=lambda each: (each[0].version, int(each[0]), each[1]))
    written = tuple(join_host_port(str(ip), port).removesuffix(":") for ip, port in ordered)
    unused = [f"{text} (scoped addresses are not supported)" for text in answer if "%" in text]
    unused += [f"{text} (over the limit of {ADDRESSES_MAX} addresses)" for text in written[ADDRESSES_MAX:]]
    return written[:ADDRESSES_MAX], tuple(unused)


def _split_ip_port(text: str) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, str]:
    host, port = split_host_port(text)
    return unmap_ipv4(ipaddress.ip_address(host)), port
