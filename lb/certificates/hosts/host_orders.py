"""
Orders and renews the certificates of runtime host names, once for the whole cluster.

The leader does this work, and records each outcome in the registry, from which a new leader continues.
A due name passes through two queues. The first checks whether an order is needed and can succeed: a
member may have the certificate already, or DNS may point elsewhere. The second places the orders, so a
slow DNS server never occupies one of its slots. Names that are likely to fail leave some slots free.
"""

import asyncio
import logging
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from itertools import islice
from math import inf
from typing import Final

from lb.certificates.account import AcmeAccount
from lb.certificates.advice import ARI_BATCH_MAX
from lb.certificates.ca_requests import fetch_advice, order_request
from lb.certificates.holds import ACCOUNT, RENEWAL_INFO, Hold, name_subject
from lb.certificates.hosts import host_schedule as schedule
from lb.certificates.hosts.host_copies import HostCopies
from lb.certificates.hosts.host_dns import DnsCheck, KnownAddresses, check_dns
from lb.certificates.hosts.host_files import CertificateFile, file_content, parse_file
from lb.certificates.hosts.host_policy import HostDeps, HostPolicy
from lb.certificates.hosts.host_schedule import OrderPlan, Timers, WorkQueue
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order_process import ORDERS_MAX, RateLimitedError, TransientError
from lb.certificates.renewal import (
    LOCK_WAIT_S,
    RECHECK_S,
    SOURCE,
    UNTIMED_LIMIT_MAX_S,
    URGENT_FRACTION,
    WRITE_ERRORS,
)
from lb.certificates.schedule import (
    ARI_ERROR_INTERVAL_S,
    ARI_INTERVAL_MAX_S,
    RenewalInfo,
    needs_renewal,
    renewal_time,
)
from lb.cluster.log.registry_store import PROPOSAL_ERRORS
from lb.config.files.certificates import format_utc_minute
from lb.errors import OperatorError, error_reason
from lb.registry.host_commands import HOSTS_PER_COMMAND_MAX, HostOrder, RecordHostOrders
from lb.registry.hosts import Host, HostFailure, HostState, HostTable
from lb.registry.values import Actor

log = logging.getLogger(__name__)

CHECKS_MAX: Final = 64  # Concurrent checks, each of which may wait five seconds for a DNS server.
TICK_S: Final = 1.0
SCAN_INTERVAL_S: Final = 3600.0  # Only the names that are due within twice this time have a timer.
RECORD_PAUSE_S: Final = 0.25  # Outcomes within this time share one registry write.
ARI_FIRST_S: Final = 60.0  # From becoming the leader to the first query for renewal information.


class _Role(Enum):
    FOLLOWER = auto()
    LEADER = auto()
    NO_QUORUM = auto()  # There has been no leader for `LOCK_WAIT_S`, so urgent renewals go ahead.


class HostOrders:
    """Schedules the orders. `tasks` lists the coroutine functions that the controller must run."""

    def __init__(self, deps: HostDeps) -> None:
        self._deps = deps
        self._cluster, self._holds, self._wall = deps.cluster, deps.holds, deps.wall
        self._clock = asyncio.get_running_loop().time
        self.copies = HostCopies(deps, self._on_lost)
        self.tasks = self._schedule, self._record_outcomes, self.copies.run
        self._wake, self._has_outcomes = asyncio.Event(), asyncio.Event()
        self._role, self._leader_seen_at = _Role.FOLLOWER, self._clock()
        self._policy = deps.policy()
        self._planned = HostTable()  # The table from which the plans were made.
        self._scanned_at = -inf  # Unix time.
        self._timers, self._checks, self._orders = Timers(), WorkQueue(CHECKS_MAX), WorkQueue(ORDERS_MAX)
        self._unrecorded: dict[str, HostOrder] = {}  # Outcomes that are not in the registry yet.
        self._outages = 0  # Consecutive transient errors.
        self._queued_before_limit: set[str] = set()  # Names in `_orders` that are not `RATE_LIMITED`.
        self._queued_addresses: dict[str, frozenset[str]] = {}  # Of the names that wait in `_orders`.
        self._known = KnownAddresses()
        self._paused_until = 0.0  # No order starts before this time, because the CA is down (loop clock).
        self._unable_since: dict[str, float] = {}  # By site: since when a member cannot serve challenges.
        self._advised_at: dict[str, tuple[int, float]] = {}  # By name: `obtained_at` and the renewal time.
        self._advice_due_at = inf  # Loop clock.

    def on_change(self) -> None:
        """React to a change of the registry or the config."""
        self.copies.on_change()
        if self._cluster.registry.hosts is not self._planned or self._deps.policy() is not self._policy:
            self._wake.set()

    # Scheduling

    async def _schedule(self) -> None:
        self._scanned_at = -inf
        async with asyncio.TaskGroup() as tasks:
            while True:
                self._wake.clear()
                await self._update_plans()
                if self._role is not _Role.FOLLOWER and self._deps.account():
                    await self._holds.load(self._deps.files.directory, self._wall())
                    self._start_due_work(tasks)
                has_work = self._policy.points_to and self._cluster.registry.hosts
                with suppress(TimeoutError):
                    async with asyncio.timeout(TICK_S if has_work else None):
                        await self._wake.wait()

    def _update_role_and_policy(self) -> None:
        """Discard all plans if the role or the config has changed."""
        role, policy = self._current_role(), self._deps.policy()
        if role is not self._role:
            self._advice_due_at = self._clock() + ARI_FIRST_S if role is _Role.LEADER else inf
        if role is not self._role or policy is not self._policy:
            self._role, self._policy, self._scanned_at, self._timers = role, policy, -inf, Timers()
            self._checks.clear()
            self._orders.clear()
            self._queued_addresses.clear()

    async def _update_plans(self) -> None:
        self._update_role_and_policy()
        before, self._planned = self._planned, self._cluster.registry.hosts
        if self._role is _Role.FOLLOWER or not self._policy.points_to:
            return
        if self._scanned_at > -inf:
            for count, name in enumerate(self._planned.names_changed_since(before), 1):
                self._plan(name)
                if not count % HOSTS_PER_COMMAND_MAX:
                    await asyncio.sleep(0)
        if abs(self._wall() - self._scanned_at) >= SCAN_INTERVAL_S:
            self._scanned_at = self._wall()
            for shard in filter(None, self._planned.shards):
                for name in shard:
                    if name not in self._timers and name not in self._checks and name not in self._orders:
                        self._plan(name)
                await asyncio.sleep(0)

    def _current_role(self) -> _Role:
        cluster = self._cluster
        if cluster.has_leader:
            self._leader_seen_at = self._clock()
            return _Role.LEADER if cluster.leader == cluster.own_id else _Role.FOLLOWER
        return _Role.NO_QUORUM if self._clock() - self._leader_seen_at > LOCK_WAIT_S else _Role.FOLLOWER

    def _host(self, name: str) -> Host | None:
        """Return a name with its latest outcome, or None if it needs no certificate of its own."""
        host = self._cluster.registry.hosts.get(name)
        if host is None or not self._policy.needs_certificate(name, host.site):
            return None
        return self._unrecorded[name].apply_to(host) if name in self._unrecorded else host

    def _plan(self, name: str, earliest: float = 0.0) -> None:
        """Schedule a name's next attempt, unless one is running. That one calls this when it ends."""
        if name in self._checks.running or name in self._orders.running:
            return
        for each in (self._timers, self._checks, self._orders, self._queued_before_limit):
            each.discard(name)
        self._queued_addresses.pop(name, None)
        host, now = self._host(name), self._wall()
        if host is None or self._role is _Role.FOLLOWER:
            return
        obtained_at, advised_at = self._advised_at.get(name, (0, inf))
        if host.certificate is None or host.certificate.obtained_at != obtained_at:
            advised_at = inf
        at, priority = schedule.plan_order(host, self._policy.issuer, now, advised_at)
        if self._role is _Role.NO_QUORUM:
            at = max(at, renewal_time(host.certificate, URGENT_FRACTION) if host.certificate else 0.0)
        if at < now + 2 * SCAN_INTERVAL_S:
            self._timers.set(name, OrderPlan(max(at, earliest), priority))

    def _start_due_work(self, tasks: asyncio.TaskGroup) -> None:
        is_held = self._hold_on(ACCOUNT) is not None
        while is_held and self._queued_before_limit:
            self._plan(self._queued_before_limit.pop())  # Its check reports the limit as its state.
        for name, priority in self._timers.pop_due(self._wall()):
            self._checks.add(name, priority, host.owner if (host := self._host(name)) else "")
        while started := self._checks.start_next():
            tasks.create_task(self._run_check(started))
        # A change that is not planned yet may record the very certificate that a queued name waits for.
        may_order = not is_held and self._planned is self._cluster.registry.hosts
        while may_order and self._clock() >= self._paused_until and (started := self._orders.start_next()):
            self._queued_before_limit.discard(started)
            addresses = self._queued_addresses.pop(started)
            tasks.create_task(self._run_order(started, self._host(started), addresses))
        if self._clock() >= self._advice_due_at:
            self._advice_due_at = inf
            tasks.create_task(self._refresh_advice())

    def _hold_on(self, *subjects: str) -> Hold | None:
        return self._holds.longest(self._policy.acme.directory, subjects, self._wall())

    # Checks

    async def _run_check(self, name: str) -> None:
        host, policy, dns = self._host(name), self._policy, None
        try:
            dns = await self._check(name, host) if host else None
        except WRITE_ERRORS as error:
            self._on_error(name, policy, error)
        finally:
            del self._checks.running[name]
            self._wake.set()
        if host is None or self._host(name) != host or policy is not self._policy:
            self._plan(name)
        elif dns is None:
            self._plan(name, self._wall() + RECHECK_S)
        else:
            is_promising = (
                not dns.problem if policy.points_to[host.site] else self._known.is_promising(dns.addresses)
            )
            self._queue_order(name, host, is_promising=is_promising)
            self._queued_addresses[name] = dns.addresses

    async def _check(self, name: str, host: Host) -> DnsCheck | None:
        """Return the result of the DNS check if a certificate is to be ordered now. If not, record why."""
        targets = self._policy.points_to[host.site]
        dns = await check_dns(name, targets, self._deps.lookup, has_failed=schedule.has_failed(host))
        must_wait = dns.problem and schedule.needs_dns_check(host, self._wall())
        if must_wait and schedule.is_in_state(host, HostState.WAITING_FOR_DNS):
            return None
        file, issuers = await self.copies.prepare_order(name)
        if self._adopt(name, host, file):
            return None
        if self._role is _Role.NO_QUORUM and min(issuers) != self._cluster.name:
            return None  # Of the members that can reach each other, only one places the order.
        # The account's limit may recur every few seconds, so names wait for it in the queue of orders.
        is_reported = schedule.is_in_state(host, HostState.RATE_LIMITED)
        hold, now = self._hold_on(name_subject(name), *([] if is_reported else [ACCOUNT])), self._wall()
        unable = " and ".join(sorted(key for key, each in issuers.items() if each != self._policy.issuer))
        if must_wait:
            self._record(HostOrder(name, failure=schedule.waiting_for_dns(host, dns.problem, now)))
        elif hold:
            self._record(HostOrder(name, failure=schedule.rate_limited(host, hold.reason, now, hold.until)))
        elif not self._waits_for_members(host.site, unable):
            return dns
        elif host.failure is None:
            self._record(HostOrder(name, failure=schedule.waiting_for_members(host, unable, now)))
        return None

    def _adopt(self, name: str, host: Host, file: CertificateFile | None) -> bool:
        """Record a valid file that is newer than the registry's certificate. Return whether it is one."""
        recorded_at = host.certificate.obtained_at if host.certificate else 0
        if file and file.certificate.obtained_at > recorded_at and file.certificate.not_after > self._wall():
            self._record(HostOrder(name, file.certificate))
            return True
        return False

    def _waits_for_members(self, site: str, unable: str) -> bool:
        """Return whether to wait for members that have not been reloaded yet, and may get the challenge."""
        if not unable:
            self._unable_since.pop(site, None)
            return False
        if site not in self._unable_since:
            log.info("site %s: delaying certificate requests until %s can serve them", site, unable)
        return self._clock() - self._unable_since.setdefault(site, self._clock()) <= LOCK_WAIT_S

    # Orders

    def _queue_order(self, name: str, host: Host, *, is_promising: bool) -> None:
        priority = schedule.priority_of(host, self._policy.issuer, self._wall(), is_promising=is_promising)
        self._orders.discard(name)
        self._orders.add(name, priority, host.owner)
        if not schedule.is_in_state(host, HostState.RATE_LIMITED):
            self._queued_before_limit.add(name)

    def _on_validated(self, addresses: frozenset[str]) -> None:
        """Promote the waiting names that point to the same place as a name that the CA has validated."""
        if self._known.add_validated(addresses):
            for name, found in self._queued_addresses.items():
                if not found.isdisjoint(addresses) and (host := self._host(name)):
                    self._queue_order(name, host, is_promising=True)

    async def _run_order(self, name: str, host: Host | None, addresses: frozenset[str]) -> None:
        policy, account = self._policy, self._deps.account()
        try:
            if host and account and not self._hold_on(name_subject(name)):
                await self._place_order(name, host, account, addresses)
        except (OperatorError, *WRITE_ERRORS) as error:
            self._on_error(name, policy, error)
        finally:
            del self._orders.running[name]
            self._wake.set()
        self._plan(name)
        await self._holds.save()

    async def _place_order(
        self, name: str, host: Host, account: AcmeAccount, addresses: frozenset[str]
    ) -> None:
        policy, files = self._policy, self._deps.files
        previous = await asyncio.to_thread(files.read, name)
        if self._adopt(name, host, previous):  # The previous leader has just sent it.
            return
        await asyncio.to_thread(files.reserve, name)
        log.info("%s: requesting a certificate from %s", name, policy.acme.directory)
        replaces = previous.chain if previous and previous.certificate.issuer == policy.issuer else None
        result = await self._deps.run_order(order_request(policy.acme, name, account, replaces))
        assert isinstance(result, msg.Issued), "only a DNS-01 order can be deferred"
        self._outages = 0
        self._on_validated(addresses)
        older = [each.obtained_at for each in (host.certificate, previous and previous.certificate) if each]
        obtained_at = max(int(self._wall()), max(older, default=0) + 1)
        file = parse_file(name, file_content(result.pem, policy.issuer, obtained_at))
        if file is None:
            raise OperatorError("the CA returned a certificate chain that is invalid or too large")
        if needs_renewal(file.certificate, self._wall()):
            raise OperatorError("the issued certificate is about to expire; check the system clock")
        await self.copies.distribute(name, file, account)
        self._record(HostOrder(name, file.certificate))
        log.info("%s: obtained a certificate from %s", name, policy.acme.directory)

    def _on_error(self, name: str, policy: HostPolicy, error: Exception) -> None:
        """Record and log a failed order, which starts or extends the name's backoff."""
        host, now, reason = self._host(name), self._wall(), error_reason(error)
        if host is None or policy.issuer != self._policy.issuer:
            return
        if isinstance(error, WRITE_ERRORS):
            reason = f"member {self._cluster.name} cannot write to its data directory: {reason}"
        self._outages = self._outages + 1 if isinstance(error, TransientError) else 0
        if self._outages >= ORDERS_MAX:
            self._paused_until = self._clock() + RECHECK_S
        failure = schedule.failed(host, reason, now, self._outages)
        if isinstance(error, RateLimitedError):
            failure = self._on_rate_limit(name, host, error, failure)
        self._record(HostOrder(name, failure=failure))
        log.warning(
            "%s: cannot obtain a certificate from %s: %s; next attempt at %s",
            name,
            policy.acme.directory,
            reason,
            format_utc_minute(failure.retry_at),
        )

    def _on_rate_limit(
        self, name: str, host: Host, error: RateLimitedError, backoff: HostFailure
    ) -> HostFailure:
        """Add the hold, and return the name's state. Without a Retry-After, the usual backoff applies."""
        now = self._wall()
        wait_s = min(backoff.retry_at - now, UNTIMED_LIMIT_MAX_S) if error.wait_s is None else error.wait_s
        wait_s = max(wait_s, RECHECK_S)
        ca = self._policy.acme.directory
        self._holds.add_rate_limit(Hold(ca, name_subject(name), now, wait_s, error.message, error.scope))
        if error.wait_s is None:
            return replace(backoff, state=HostState.RATE_LIMITED)
        return schedule.rate_limited(host, error.message, now, now + wait_s)

    # Outcomes

    def _on_lost(self, name: str) -> None:
        if self._role is _Role.LEADER and name not in self._unrecorded and self._host(name):
            log.warning("%s: no cluster member has the certificate any more, so a new one is needed", name)
            self._record(HostOrder(name, lost=True))

    def _record(self, outcome: HostOrder) -> None:
        earlier = self._unrecorded.get(outcome.name)
        if earlier is not None:
            outcome = replace(
                outcome, certificate=outcome.certificate or earlier.certificate, lost=earlier.lost
            )
        self._unrecorded[outcome.name] = outcome
        self._has_outcomes.set()

    async def _record_outcomes(self) -> None:
        """Write the outcomes to the registry. Without a quorum, they wait in memory."""
        by = Actor(member=self._cluster.name, source=SOURCE)
        while True:
            await self._has_outcomes.wait()
            batch = tuple(islice(self._unrecorded.values(), HOSTS_PER_COMMAND_MAX))
            try:
                reply = await self._cluster.propose(RecordHostOrders(orders=batch, by=by, at=self._wall()))
            except PROPOSAL_ERRORS:
                reply = None
            if reply is None or reply.refusal is not None:
                await asyncio.sleep(RECHECK_S)
                continue
            for each in batch:
                if self._unrecorded[each.name] is each:
                    del self._unrecorded[each.name]
            if not self._unrecorded:
                self._has_outcomes.clear()
            await asyncio.sleep(RECORD_PAUSE_S)

    # Renewal information

    async def _refresh_advice(self) -> None:
        """Ask the CA when to renew each certificate (RFC 9773), and schedule the next round."""
        hosts, pause_s = self._cluster.registry.hosts, ARI_ERROR_INTERVAL_S
        self._advised_at = {name: each for name, each in self._advised_at.items() if name in hosts}
        names = iter(hosts)
        try:
            while self._role is _Role.LEADER and (batch := list(islice(names, ARI_BATCH_MAX))):
                if self._hold_on(RENEWAL_INFO) or not await self._fetch_advice(batch):
                    return
            pause_s = ARI_INTERVAL_MAX_S
        except OSError as error:
            log.warning("cannot read the certificates of runtime host names: %s", error_reason(error))
        finally:
            if self._role is _Role.LEADER:
                self._advice_due_at = self._clock() + pause_s

    async def _fetch_advice(self, names: list[str]) -> bool:
        """Fetch the advice for some names. Return False if the CA gave none, or did not finish."""
        policy, now, read = self._policy, self._wall(), self._deps.files.read
        names = [name for name in names if self._host(name)]
        files = {
            name: file
            for name, file in await asyncio.to_thread(lambda: [(name, read(name)) for name in names])
            if file and file.certificate.issuer == policy.issuer and now < file.certificate.not_after
        }
        if not files:
            return True
        chains = {name: file.chain for name, file in files.items()}
        results = await fetch_advice(self._deps.run_order, self._holds, policy.acme, chains, self._wall)
        for name, advice in results.items():
            at = RenewalInfo(chains[name], advice.window, now, 0.0).renewal_time
            if at < now + 2 * ARI_INTERVAL_MAX_S:  # Later times are fetched again before they matter.
                self._advised_at[name] = files[name].certificate.obtained_at, at
                self._plan(name)
            elif not advice.error:
                self._advised_at.pop(name, None)
        return len(results) == len(files) and not all(each.error for each in results.values())
