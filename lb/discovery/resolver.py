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
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, contextmanager
from random import Random

from lb.config.schema import Config
from lb.discovery.dns import (
    TTL_MAX,
    DnsAnswer,
    LookupFailedError,
    NoSuchNameError,
    in_brackets,
)
from lb.errors import OperatorError
from lb.ipc.endpoints import KUBERNETES, SRV, Resolved, Weights, addresses_of, is_name
from lb.model import HTTPS
from lb.net.ip import unmapped
from lb.registry import Registry

log = logging.getLogger(__name__)

TTL_MIN = 1.0
FIRST_S = 60.0  # Maximum seconds after startup that a never-resolved name delays readiness.
RETRY = 5.0  # Minimum seconds from a failed lookup to the next attempt.
GONE_ANSWERS = 3  # Addresses are discarded after this many consecutive "no such name" results,
GONE_AFTER = 3 * TTL_MAX  # if those span at least this many seconds.
LOOKUPS_MAX = 64  # Maximum concurrent lookups.
ADDRESSES_MAX = 1_000  # Per name. Further addresses are ignored and reported in the status.
NAMED_MAX = 5  # Maximum ignored addresses listed in that report.
# Pause between notifications, as a multiple of the last one's duration. Thousands of results arrive
# at startup.
PAUSE_COSTS = 3.0

Lookup = Callable[[str], Awaitable[DnsAnswer]]  # Takes a hostname or a `srv://` address.
Follow = Callable[[str], AsyncGenerator[DnsAnswer]]  # Takes a `kubernetes://` address.


def names_of(config: Config, registry: Registry) -> set[str]:
    """Return the backend addresses that need to be resolved."""
    found: set[str] = set()
    for name, upstream in config.upstream.items():
        found.update(filter(is_name, addresses_of(upstream, registry.upstreams.get(name))))
    return found


class Resolver:
    """
    Keeps `resolved` up to date for the addresses passed to `watch`.

    `on_change` is called whenever `resolved` is replaced by a new mapping.
    """

    def __init__(
        self,
        on_change: Callable[[], None],
        lookup: Lookup,
        follow: Follow | None = None,
        retry: float = RETRY,
    ) -> None:
        self._on_change = on_change
        self._lookup = lookup
        self._follow_service = follow
        self._retry = retry
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._slots = asyncio.Semaphore(LOOKUPS_MAX)
        self._rng = Random()
        self._wanted: frozenset[str] = frozenset()
        self._held: frozenset[str] = frozenset()
        self._answers: dict[str, tuple[str, ...]] = {}
        self._restored: dict[str, tuple[str, ...]] = {}
        # By host: restored addresses of an IP version for which DNS has not responded since.
        self._unconfirmed: dict[str, tuple[str, ...]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._leaving: set[asyncio.Task[None]] = set()
        self._untried: set[str] = set()
        self._all_tried = asyncio.Event()
        self._telling: asyncio.TimerHandle | None = None
        self._tell_at = 0.0  # Earliest time of the next notification (loop clock).
        self._resolved: dict[str, tuple[str, ...]] = {}
        self._weights: dict[str, Mapping[str, float]] = {}
        # By host: the number of consecutive "no such name" results, and the time of the first.
        self._gone: dict[str, tuple[int, float]] = {}
        self._unused: dict[str, str] = {}  # By host: a message listing the ignored addresses.
        self.errors: dict[str, str] = {}  # By host: why the last lookup failed.

    @property
    def resolved(self) -> Resolved:
        """The endpoints of each backend address. A new object after each change."""
        return self._resolved

    @property
    def weights(self) -> Weights:
        """The SRV weights of each address's endpoints. See `DnsAnswer`."""
        return self._weights

    def trouble(self, address: str) -> str | None:
        """Return why a backend's addresses are missing, stale or incomplete, or None."""
        if not is_name(address):
            return None
        host = _host(address)
        return self.errors.get(host) or self._unused.get(host)

    def unanswered(self) -> str:
        """Return a name whose lookups have all failed, or "". Always "" after `FIRST_S`."""
        if self._loop.time() - self._began >= FIRST_S:
            return ""
        silent = self.errors.keys() - self._answers.keys() - self._gone.keys()
        return min(silent, default="")

    def to_plain(self) -> dict[str, list[str]]:
        """Return the last good addresses for the next controller, as JSON data."""
        return {host: list(answer) for host, answer in self._answers.items()}

    def restore(self, plain: Mapping[str, Sequence[str]]) -> None:
        """Restore the previous resolver's addresses, so that they survive a DNS outage."""
        self._restored = {host: tuple(answer) for host, answer in plain.items()}

    def watch(self, addresses: Iterable[str]) -> None:
        """Resolve exactly these addresses."""
        self._wanted = frozenset(addresses)
        self._follow()

    @contextmanager
    def holding(self, addresses: Iterable[str]) -> Iterator[None]:
        """Also resolve these addresses within the block, so new backends are usable right away."""
        assert not self._held, "internal error: two reloads are resolving names concurrently"
        self._held = frozenset(filter(is_name, addresses))
        self._follow()
        try:
            yield
        finally:
            self._held = frozenset()
            self._follow()

    async def first_answers(self, seconds: float) -> bool:
        """Wait until every name's first lookup has succeeded or failed. False on timeout."""
        try:
            async with asyncio.timeout(seconds):
                await self._all_tried.wait()
        except TimeoutError:
            return False
        return True

    async def close(self) -> None:
        """Stop resolving. In-flight DNS queries are not awaited."""
        if self._telling is not None:
            self._telling.cancel()
        for host in list(self._tasks):
            self._forget(host)
        await asyncio.gather(*self._leaving, return_exceptions=True)

    def _follow(self) -> None:
        hosts = {_host(address) for address in self._wanted | self._held}
        for host in self._tasks.keys() - hosts:
            self._forget(host)
        for host in sorted(hosts - self._tasks.keys()):
            self._untried.add(host)
            if (answer := self._restored.pop(host, None)) is not None:
                self._answers[host] = self._unconfirmed[host] = answer
            self._begin(host)
        self._note_tried()
        self._show()

    def _begin(self, host: str) -> None:
        task = self._tasks[host] = self._loop.create_task(self._ask_for_ever(host))
        task.add_done_callback(lambda task: self._ended(host, task))

    def _ended(self, host: str, task: asyncio.Task[None]) -> None:
        """Report a crashed lookup task and restart it, or the stale name would look healthy."""
        if task.cancelled() or self._tasks.get(host) is not task:
            return
        bug = task.exception()
        assert bug is not None, "internal error: a DNS lookup task ended early"
        self._loop.call_exception_handler(
            {"message": f"the lookups of {host} failed; this is a bug", "exception": bug}
        )
        self._note_failure(host, LookupFailedError(0, f"{type(bug).__name__}: {bug}"))
        self._show_tried(host)
        self._loop.call_later(self._retry, self._begin_again, host, task)

    def _begin_again(self, host: str, ended: asyncio.Task[None]) -> None:
        if self._tasks.get(host) is ended:  # Otherwise the name was removed in the meantime.
            self._begin(host)

    def _forget(self, host: str) -> None:
        task = self._tasks.pop(host)
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)
        task.cancel()
        self._answers.pop(host, None)
        self._unconfirmed.pop(host, None)
        self._gone.pop(host, None)
        self.errors.pop(host, None)
        self._unused.pop(host, None)
        self._untried.discard(host)
        self._weights.pop(host, None)

    async def _ask_for_ever(self, host: str) -> None:
        while True:
            try:
                async with aclosing(self._answers_of(host)) as answers:
                    async for found in answers:
                        self._note_answer(host, found)
                        self._show_tried(host)
            except LookupFailedError as error:
                self._note_failure(host, error)
                self._show_tried(host)
            # Add jitter, so that instances do not retry in lockstep when the server recovers.
            await asyncio.sleep(self._retry * self._rng.uniform(1.0, 2.0))

    def _answers_of(self, host: str) -> AsyncGenerator[DnsAnswer]:
        if self._follow_service is not None and _is_followed(host):
            return self._follow_service(host)
        return self._ask_again_and_again(host)

    async def _ask_again_and_again(self, host: str) -> AsyncGenerator[DnsAnswer]:
        while True:
            async with self._slots:
                found = await self._lookup(host)
            yield found
            await asyncio.sleep(min(max(found.ttl, TTL_MIN), TTL_MAX))

    def _note_answer(self, host: str, found: DnsAnswer) -> None:
        if self.errors.pop(host, None) is not None:
            log.info("%s resolves again", host)
        kept = tuple(
            each
            for each in self._unconfirmed.pop(host, ())
            # Weights are not restored, so those endpoints would have none.
            if (6 if each.startswith("[") else 4) in found.unanswered and not found.weights
        )
        if kept:
            self._unconfirmed[host] = kept
        self._answers[host], unused = _tidy(host, (*found.answers, *kept))
        self._note_unused(host, (*found.without, *unused))
        if found.weights != self._weights.get(host, {}):
            self._weights = {**self._weights, host: found.weights}
            self._resolved = {}  # Force `_show` to notify, even if the addresses are unchanged.
        self._gone.pop(host, None)

    def _show_tried(self, host: str) -> None:
        """Schedule a notification for a finished lookup, batched with others that finish soon."""
        self._untried.discard(host)
        if self._telling is None:
            at = max(self._tell_at, self._loop.time())
            self._telling = self._loop.call_at(at, self._tell)

    def _tell(self) -> None:
        self._telling = None
        began = self._loop.time()
        self._note_tried()
        self._show()
        done = self._loop.time()
        self._tell_at = done + PAUSE_COSTS * (done - began)

    def _note_unused(self, host: str, unused: Sequence[str]) -> None:
        before = self._unused.pop(host, "")
        if unused:
            more = len(unused) - NAMED_MAX
            words = ", ".join(unused[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
            self._unused[host] = f"not used: {words}"
            if not before:
                log.warning("some addresses of %s are %s", host, self._unused[host])

    def _note_failure(self, host: str, error: LookupFailedError) -> None:
        reason = error.strerror or str(error)
        over = False
        if isinstance(error, NoSuchNameError):
            now = self._loop.time()
            times, since = self._gone.get(host, (0, now))
            self._gone[host] = times + 1, since
            over = times + 1 >= GONE_ANSWERS and now - since >= GONE_AFTER
        else:
            self._gone.pop(host, None)
        if over and self._answers.pop(host, ()):
            self._unconfirmed.pop(host, None)
            log.warning("%s: discarding its last known addresses: %s", host, reason)
        elif self.errors.get(host) != reason:
            kept = (
                "keeping its last known addresses"
                if self._answers.get(host)
                else "it has no address"
            )
            log.warning("%s cannot be resolved: %s; %s", host, reason, kept)
        self.errors[host] = reason

    def _note_tried(self) -> None:
        if self._untried:
            self._all_tried.clear()
        else:
            self._all_tried.set()

    def _show(self) -> None:
        resolved = {}
        for address in sorted(self._wanted | self._held):
            scheme = HTTPS if address.startswith(HTTPS) else ""
            port = "" if _is_service(address) else f":{address.rpartition(':')[2]}"
            if answer := self._answers.get(_host(address)):
                resolved[address] = tuple(f"{scheme}{each}{port}" for each in answer)
        if resolved != self._resolved:
            self._resolved = resolved
            self._on_change()


def _host(address: str) -> str:
    """Return the name to look up: the hostname, or the whole address of a service."""
    if not is_name(address):
        raise OperatorError(f"{address} is not a hostname", "only hostnames can be resolved")
    if _is_service(address):
        return address
    return address.removeprefix(HTTPS).rpartition(":")[0]


def _is_service(address: str) -> bool:
    """Return whether an address is a service, whose endpoints have their own ports."""
    return address.startswith((SRV, KUBERNETES))


def _is_followed(host: str) -> bool:
    """Return whether the source pushes changes, so that it need not be polled."""
    return host.startswith(KUBERNETES)


def _tidy(host: str, answer: Iterable[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """
    Normalise and sort addresses, so that equivalent results compare equal.

    Returns the addresses to use, and those beyond `ADDRESSES_MAX`.
    """
    # Skip scoped addresses (fe80::1%eth0): they are valid on one link only, which Accord does not
    # support.
    found = {_parts(text, ported=_is_service(host)) for text in answer if "%" not in text}
    ordered = sorted(found, key=lambda each: (each[0].version, int(each[0]), each[1]))
    written = tuple(in_brackets(str(ip)) + port for ip, port in ordered)
    return written[:ADDRESSES_MAX], written[ADDRESSES_MAX:]


def _parts(text: str, *, ported: bool) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, str]:
    host, mark, port = text.rpartition(":") if ported else (text, "", "")
    return unmapped(ipaddress.ip_address(host.strip("[]"))), mark + port
