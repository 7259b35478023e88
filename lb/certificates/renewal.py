"""
Schedules ACME certificate orders and renewals, and coordinates them across the cluster.

One order serves all members, so an instance whose certificate is missing or due for renewal first
queries the other members. If none has a newer certificate, the instance takes the cluster lock for
that hostname, queries them again, and places the order. Members also share the CA's refusals,
because the CA counts failures towards its rate limits, and their `holds`.

`schedule` decides when a certificate is due, `order` talks to the CA and to the DNS provider, the
workers serve HTTP-01 challenges, and `store` loads the files that `managed` writes. `peer_copies`
queries the other members, and `advice` asks the CA when to renew.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final, cast
from uuid import uuid4

import orjson

from lb.certificates.account import AcmeAccount
from lb.certificates.advice import RenewalAdvice
from lb.certificates.ca_requests import order_request
from lb.certificates.holds import (
    ACCOUNT,
    CACHE_MARGIN_S,
    CACHE_WAIT_MAX_S,
    Hold,
    name_subject,
    record_subject,
)
from lb.certificates.managed import (
    DNS_01,
    NAMES_PER_POLL,
    ManagedCertificates,
    OrderFailure,
    ca_url_comment_line,
    chain_text,
    challenge_type,
)
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order_process import (
    ORDER_TIMEOUT_S,
    ORDERS_MAX,
    CaRefusedError,
    OrderProcess,
    RateLimitedError,
    TransientError,
)
from lb.certificates.peer_copies import PeerCopies
from lb.certificates.reservations import ChallengeReservations, has_challenge_route
from lb.certificates.schedule import needs_renewal
from lb.certificates.store import CertificateStore
from lb.cluster.log.registry_store import PROPOSAL_ERRORS
from lb.cluster.member import ClusterMember
from lb.cluster.membership.calls import RenewLock
from lb.cluster.operations.leader_rpc import LeaderRpc
from lb.config.files.certificates import CertKeyPair, format_utc_minute
from lb.config.sections.acme import PROPAGATION_TIMEOUT_MAX_S, AcmeDns
from lb.config.sections.schema import Config
from lb.errors import OperatorError, error_reason
from lb.registry.locks import AcquireLock, ReleaseLock, acme_lock_name
from lb.registry.values import Actor, Lock
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.storage.data_dir import DIRECTORY_MODE
from lb.support.aligned_timers import sleep_aligned
from lb.support.json_bytes import dumps_to_keep
from lb.support.typed_json import from_json

log = logging.getLogger(__name__)

SOURCE: Final = "acme"  # The `source` of registry writes made by this module.
POLL_S: Final = 1.0
DUE_LIST_MAX_S: Final = 5.0  # How long the list of due hostnames is used before it is built again.
RETRIES_MAX: Final = ORDERS_MAX // 2  # Concurrent orders for hostnames whose last order has failed.
RECHECK_S: Final = 5.0  # Interval between attempts that do not involve the CA.
BACKOFF_RECHECK_S: Final = 20.0  # The same during a backoff, when another member may obtain the certificate.
DNS_UPDATES_S: Final = 150.0  # Further time for adding and removing a DNS-01 record, without propagation.
VALIDATION_S: Final = 30.0  # Assumed duration of a validation whose end this instance does not see.
# The lock for all DNS-01 orders. Any two hostnames may turn out to have the same challenge record.
DNS_LOCK: Final = acme_lock_name("_acme-challenge")
LOCK_TTL_S: Final = 30.0  # The holder renews the lock. If it dies, another member may try after this time.
DNS_WAITS_MAX_S: Final = 3 * PROPAGATION_TIMEOUT_MAX_S + 2 * CACHE_WAIT_MAX_S
LOCK_HELD_MAX_S: Final = ORDER_TIMEOUT_S + DNS_UPDATES_S + DNS_WAITS_MAX_S + LOCK_TTL_S
URGENT_FRACTION: Final = 1 / 6  # Without the cluster lock, renew only when this fraction remains.
# How long to wait for the cluster lock if there is no certificate at all. Also how long to wait for
# members whose config lacks the hostname, since the CA may send them the challenge.
LOCK_WAIT_S: Final = 300.0
UNTIMED_LIMIT_MAX_S: Final = 3600.0  # The longest hold for a rate limit without a Retry-After.
RELOAD_FAILURES_MAX: Final = 4  # A reload caps the failure count at this value: a backoff of one hour.

RESERVED_BYTES: Final = 16_384  # Disk space reserved per file. A chain needs about a third of it.
WRITE_ERRORS: Final = (OSError, NotDurableError)
PROFILE_COMMENT: Final = b"# profile: "  # Starts the second line of a certificate file, if it has a profile.


def hostnames_by_urgency(
    pairs: Mapping[str, CertKeyPair | None],
    failures: Mapping[str, OrderFailure],
    now: float,
    held: Mapping[str, float] | None = None,
) -> list[str]:
    """
    Return the hostnames of `pairs` in the order in which to obtain their certificates.

    Certificates that are about to expire come first, so that many new names cannot use up the CA's rate
    limit before them. Missing certificates come next, then early renewals. Hostnames that have failed
    come after all others, in order of failure count: an order can take minutes, and hundreds of
    hostnames may point elsewhere by now. `now` is Unix time. Those in `held` can only be copied from
    another member, so they come last, and take turns: `held` has the time of each one's last turn.
    """

    def priority(name: str) -> tuple[int, float, int, float]:
        failure, pair = failures.get(name), pairs[name]
        urgency = (1, 0.0) if pair is None else (0 if needs_renewal(pair, now) else 2, pair.not_after)
        if held and name in held:
            return 2, held[name], *urgency
        if failure is None:
            return 0, 0, *urgency
        return int(failure.in_backoff(now, pair)), failure.count + failure.transient, *urgency

    return sorted(pairs, key=priority)


def is_locked_for_order(lock: Lock | None, now: float) -> bool:
    """Return whether a member holds the lock for a current order, rather than an API client."""
    return lock is not None and lock.holder.by.source == SOURCE and abs(now - lock.at) < LOCK_HELD_MAX_S


class AcmeManager:
    """
    Obtains and renews the ACME certificates of one instance.

    `ready` returns whether the workers can serve the CA's challenges. `wall` returns Unix time.
    Without `reservations`, a route for the challenge directory always gets the challenges first.
    """

    def __init__(
        self,
        cluster: ClusterMember,
        certificates: CertificateStore,
        config: Callable[[], Config],
        ready: Callable[[], bool],
        wall: Callable[[], float],
        reservations: ChallengeReservations | None = None,
    ) -> None:
        self._cluster = cluster
        self._certificates = certificates
        self._config = config
        self._ready = ready
        self._reservations = reservations
        self._wall_clock = wall
        self._clock = asyncio.get_running_loop().time
        self.orders = OrderProcess(lambda: certificates.former_account)
        self._managed = ManagedCertificates(certificates, config, wall)
        self.holds = self._managed.holds
        self.advice = RenewalAdvice(self._managed, self.orders)
        self.copies = PeerCopies(cluster, self._managed, self.orders)
        self._deferred: dict[str, str] = {}  # The challenge record that each hostname has had to wait for.
        self._last_check: dict[str, float] = {}  # When each hostname was last checked (loop clock).
        self._next_check: dict[str, float] = {}  # When to check each hostname again (loop clock).
        self._order_settings: tuple[str | None, AcmeDns | None] | None = None
        self._names_at_reload: Collection[str] = ()  # The ACME hostnames of the last config.

    def has_hostnames(self) -> bool:
        """Whether the config has a hostname that needs a certificate."""
        return bool(self._managed.paths())

    def serialize(self) -> bytes:
        """Serialise the failures, so that a restarted controller continues the backoff."""
        failures = self._managed.failures.items()
        return dumps_to_keep({name: one for name, one in failures if not one.transient})

    def restore(self, part: bytes) -> None:
        """Restore the failures saved by `serialize`."""
        for name, failure in from_json(dict[str, OrderFailure], orjson.loads(part)).items():
            self._managed.record_outcome(name, failure)

    def shorten_backoffs(self) -> None:
        """Shorten long backoffs, because a reload may have fixed the cause."""
        previous, config = self._order_settings, self._config()
        self._order_settings = config.acme.profile, config.acme_dns
        previous_names, self._names_at_reload = self._names_at_reload, self._managed.paths()
        self._deferred.clear()
        self._last_check.clear()
        if previous is not None:
            # The CA has not counted local errors, such as a wrong DNS key, so retry them now. A
            # refusal may have been for the previous profile or challenge type.
            has_new_profile = previous[0] != config.acme.profile
            for name, each in list(self._managed.failures.items()):
                challenge = challenge_type(name, previous[1], previous_names)
                is_new_order = has_new_profile or challenge != self._managed.challenge_type(name)
                if is_new_order or (not each.refused and previous != self._order_settings):
                    self._managed.record_outcome(name, None)
                    self._next_check.pop(name, None)
        for name, each in self._managed.failures.items():
            self._managed.failures[name] = replace(each, count=min(each.count, RELOAD_FAILURES_MAX))

    async def run(self) -> None:
        """Process due certificates, up to `ORDERS_MAX` at a time, until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._managed.load_holds()
                now = self._clock()
                self._next_check = {name: until for name, until in self._next_check.items() if until > now}
                due = self._due_hostnames()
                # With thousands of names, the list is too expensive to build again for each order.
                for name in due[:NAMES_PER_POLL]:
                    while len(running) >= ORDERS_MAX:
                        await asyncio.wait(running.values(), return_when=asyncio.FIRST_COMPLETED)
                    if self._clock() - now > DUE_LIST_MAX_S:
                        break
                    if self._can_start(name, running):
                        running[name] = tasks.create_task(self._process_hostname(name, running))
                await (sleep_aligned(POLL_S) if due or running else self._managed.pause_while_idle(POLL_S))

    def _can_start(self, name: str, running: Collection[str]) -> bool:
        """Return whether a hostname can be processed at the same time as those that are `running`."""
        if name in running or name not in self._managed.paths():
            return False
        type_of, failures = self._managed.challenge_type, self._managed.failures
        if type_of(name) == DNS_01 and DNS_01 in map(type_of, running):
            return False  # Any two hostnames may turn out to have the same challenge record.
        # Hostnames that point elsewhere can take long to fail, so they must leave room for the others.
        return name not in failures or sum(each in failures for each in running) < RETRIES_MAX

    async def _process_hostname(self, name: str, running: dict[str, asyncio.Task[None]]) -> None:
        ca, account = self._config().acme.directory, self._certificates.account
        self._last_check[name] = self._clock()
        self._next_check[name] = self._clock() + self._next_check_delay(name)
        try:
            if account is not None and self._is_due(name, self._managed.usable(name)):
                await self._obtain_certificate(name, account)
        except WRITE_ERRORS as error:
            self._record_failure(name, ca, error)
        finally:
            del running[name]
        await self.holds.save()

    def _due_hostnames(self) -> list[str]:
        """Return the due hostnames that have not been checked recently, the most urgent first."""
        pairs = {
            name: self._managed.usable(name) for name in self._managed.paths() if name not in self._next_check
        }
        due = {name: pair for name, pair in pairs.items() if self._is_due(name, pair)}
        failures = {name: known for name in due if (known := self._managed.last_failure(name))}
        held = {name: self._last_check.get(name, 0.0) for name in due if self._hold_on(name)}
        return hostnames_by_urgency(due, failures, self._wall_clock(), held)

    def _is_due(self, name: str, pair: CertKeyPair | None) -> bool:
        return pair is None or needs_renewal(pair, self._wall_clock()) or self._is_due_early(name, pair)

    def _hold_on(self, name: str) -> Hold | None:
        """Return the hold that prevents an order for the hostname, if any."""
        subjects = ACCOUNT, name_subject(name), record_subject(self._deferred.get(name, ""))
        return self.holds.longest(self._config().acme.directory, subjects, self._wall_clock())

    def _is_due_early(self, name: str, pair: CertKeyPair) -> bool:
        """Return whether a change of profile or the CA's advice requires a new certificate."""
        if _stored_profile(pair.pem) != self._config().acme.profile:
            return True
        return self.advice.is_due(name, pair)

    async def _obtain_certificate(self, name: str, account: AcmeAccount) -> None:
        """Copy the certificate from another member, or order it while holding the cluster lock."""
        if await self._copy_from_peers_or_defer(name, account) or not self._ready():
            return
        if self._config().cluster is None:
            await self._place_order(name, account)
            return
        shared = [DNS_LOCK] if self._managed.challenge_type(name) == DNS_01 else []
        await self._order_with_locks(name, account, [*shared, acme_lock_name(name)])

    async def _order_with_locks(self, name: str, account: AcmeAccount, locks: Sequence[str]) -> None:
        """Acquire the cluster locks in turn, query the other members again, and place the order."""
        lock = locks[0]
        by = Actor(member=self._cluster.name, source=SOURCE)
        acquire = AcquireLock(
            lock=lock,
            owner=self._cluster.name,
            ttl=LOCK_TTL_S,
            by=by,
            at=self._wall_clock(),
            idempotency_key=uuid4().hex,
        )
        try:
            reply = await self._cluster.propose(acquire)
        except PROPOSAL_ERRORS as error:
            await self._order_without_lock_if_urgent(name, account, error.message)
            return
        held = reply.locks.get(lock)
        if reply.refusal is not None or held is None:
            if not is_locked_for_order(held, self._wall_clock()):  # If it is, copy its result next time.
                reason = reply.refusal.detail if reply.refusal else "the lock could not be acquired"
                await self._order_without_lock_if_urgent(name, account, reason)
            return
        renewing = asyncio.get_running_loop().create_task(self._keep_lock(lock, held.token))
        try:
            if locks[1:]:
                await self._order_with_locks(name, account, locks[1:])
            elif not await self._copy_from_peers_or_defer(name, account):
                await self._place_order(name, account)
        finally:
            renewing.cancel()
            release = ReleaseLock(lock=lock, token=held.token, by=by, at=self._wall_clock())
            with suppress(*PROPOSAL_ERRORS):  # The lock expires anyway.
                await asyncio.shield(self._cluster.propose(release))

    async def _keep_lock(self, lock: str, token: int) -> None:
        """Renew the lock until cancelled, because DNS propagation can take many minutes."""
        while True:
            await asyncio.sleep(LOCK_TTL_S / 6)
            with suppress(*PROPOSAL_ERRORS):  # At worst, another member orders the certificate too.
                await LeaderRpc(self._cluster).call_leader(RenewLock(lock, token))

    async def _order_without_lock_if_urgent(self, name: str, account: AcmeAccount, reason: str) -> None:
        """Order without the cluster lock if there is no time left to wait for it."""
        if self._can_skip_lock(name):
            log.warning(
                "%s: requesting the certificate without the cluster lock, so another "
                "instance may request it too: %s",
                name,
                reason,
            )
            await self._place_order(name, account)

    def _can_skip_lock(self, name: str) -> bool:
        """Return whether the order is too urgent to wait for the cluster lock."""
        if (pair := self._managed.usable(name)) is None:
            return self._has_waited_too_long(name)
        if needs_renewal(pair, self._wall_clock(), URGENT_FRACTION):
            return True
        info = self.advice.for_certificate(name, pair)
        return (
            info is not None and info.is_overdue(pair, self._wall_clock()) and self._has_waited_too_long(name)
        )

    def _has_waited_too_long(self, name: str) -> bool:
        """Return whether `LOCK_WAIT_S` has passed since the first call for this hostname."""
        return self._clock() - self._managed.waiting_since.setdefault(name, self._clock()) > LOCK_WAIT_S

    def _in_backoff(self, name: str) -> bool:
        """Return whether the hostname is in backoff after a failed order."""
        failure = self._managed.last_failure(name)
        return failure is not None and failure.in_backoff(self._wall_clock(), self._managed.usable(name))

    def _next_check_delay(self, name: str) -> float:
        """Return the seconds until the next check of a hostname, at most the remaining backoff."""
        if hold := self._hold_on(name):
            return min(hold.until - self._wall_clock(), RECHECK_S)
        failure = self._managed.last_failure(name)
        if failure is None or not self._in_backoff(name):
            return RECHECK_S
        left = failure.at + failure.backoff_s(self._managed.usable(name)) - self._wall_clock()
        return min(left, RECHECK_S if failure.transient else BACKOFF_RECHECK_S)

    async def _copy_from_peers_or_defer(self, name: str, account: AcmeAccount) -> bool:
        """
        Query the other members, and return True if no order should be placed now.

        That is the case if a newer certificate was copied from a member, if a backoff or a hold
        applies, or if a member awaits its own order or cannot serve the challenge yet.
        """
        peers = await self.copies.copy_newer(name, account)
        if peers.copied or peers.is_ordered_elsewhere:
            return True
        if hold := self._hold_on(name):
            self._report_hold(name, hold)
            return True
        if self._in_backoff(name):
            return True
        if self._managed.challenge_type(name) == DNS_01:
            return False
        # The CA may send an HTTP-01 challenge to any member, and some have not been reloaded yet.
        unable = peers.without_hostname
        if unable and name not in self._managed.waiting_since:
            log.info(
                "%s: delaying the certificate request until %s can serve the ACME challenge",
                name,
                " and ".join(unable),
            )
        return bool(unable) and not self._has_waited_too_long(name)

    def _report_hold(self, name: str, hold: Hold) -> None:
        """Show a rate limit in the status of a hostname that it delays, unless that has an error already."""
        if hold.reason and self._managed.last_failure(name) is None:
            reason = f"{name}: waiting for a rate limit of {hold.ca}: {hold.reason}"
            self._managed.record_outcome(
                name, OrderFailure(hold.ca, 0, hold.at, reason, refused=False, transient=1)
            )
            log.warning("%s; next attempt at %s", reason, format_utc_minute(hold.until))

    def _dns_settings(self, name: str) -> msg.DnsSettings | None:
        """Return the settings of the hostname's DNS provider, with the token, if it uses DNS-01."""
        config = self._config()
        dns = config.acme_dns.provider_for(name, self._managed.paths()) if config.acme_dns else None
        if dns is None:
            return None
        settings = {key: getattr(dns, key) for key in msg.DnsSettings.__annotations__}
        return cast("msg.DnsSettings", settings | {"resolver": dns.resolver or config.instance.resolver})

    async def _place_order(self, name: str, account: AcmeAccount) -> None:
        acme, files = self._config().acme, self._managed.paths().get(name)
        if files is None:
            return  # A reload has removed the hostname in the meantime.
        log.info("%s: requesting a certificate from %s", name, acme.directory)
        dns, current = self._dns_settings(name), self._managed.served(name)
        request = replace(
            order_request(acme, name, account, chain_text(current) if current else None),
            dns=dns,
            dns_time_s=_dns_time_s(dns) if dns else 0.0,
            cached_records=tuple(self.holds.cached_records(acme.directory, self._wall_clock())),
        )
        try:
            await asyncio.to_thread(_reserve_disk_space, *files)
            result = await self._run_order_beside_backend(request)
            if isinstance(result, msg.Deferred):
                self._deferred[name] = result.record
                self._next_check.pop(name, None)
                log.info(
                    "%s: delaying the certificate request until the CA's resolver has dropped the"
                    " previous value of %s",
                    name,
                    result.record,
                )
                return
            assert isinstance(result, msg.Issued)
            pem = ca_url_comment_line(acme.directory)
            if acme.profile:
                pem += PROFILE_COMMENT + f"{acme.profile}\n".encode()
            pem += result.pem.encode()
            if await self._managed.install(name, pem):
                log.info("%s: obtained a certificate from %s", name, acme.directory)
            elif self._is_configured(name, acme.directory):
                raise OperatorError(
                    "the issued certificate is not valid yet, or is about to expire; check the system clock"
                )
        except (OperatorError, *WRITE_ERRORS) as error:
            self._record_failure(name, acme.directory, error)

    async def _run_order_beside_backend(self, request: msg.OrderRequest) -> msg.Success:
        """Run an order. After a refusal that a backend may have caused, reserve the challenges for it."""
        name = request.name
        if self._reservations is None or request.dns or not has_challenge_route(self._config(), name):
            return await self._run_order(request)
        failure = self._managed.last_failure(name)
        if failure is None or not failure.count:  # The CA limits failures, so only one order is repeated.
            try:
                return await self._run_order(request)
            except RateLimitedError:
                raise
            except CaRefusedError as error:
                log.info("%s: repeating the request without the challenge route: %s", name, error.message)
        async with self._reservations.reserved(name):
            return await self._run_order(request)

    async def _run_order(self, request: msg.OrderRequest) -> msg.Success:
        """Run the order process, and hold the challenge record for as long as the CA may cache it."""
        used: list[msg.RecordInUse] = []

        def hold_records(margin_s: float) -> None:
            now, ca = self._wall_clock(), request.directory
            for each in used:
                wait_s = min(each.ttl_s, CACHE_WAIT_MAX_S) + margin_s
                self.holds.add([Hold(ca, record_subject(each.record), now, wait_s)], now)

        async def on_record(event: msg.RecordInUse) -> None:
            used.append(event)
            hold_records(VALIDATION_S)  # In case this process does not live to see the end.
            await self.holds.save()

        margin_s = VALIDATION_S  # After an error, the CA may not have looked the record up yet.
        try:
            result = await self.orders.run(request, on_record)
            margin_s = CACHE_MARGIN_S
            return result
        finally:
            hold_records(margin_s)

    def _record_failure(self, name: str, ca: str, error: Exception) -> None:
        """Record and log a failed order, which starts or extends the backoff."""
        if not self._is_configured(name, ca):
            return
        known = self._managed.last_failure(name)
        times, transient = (known.count, known.transient) if known else (0, 0)
        # A rate limit says nothing about the hostname, so with a known end it does not extend the backoff.
        is_timed_limit = isinstance(error, RateLimitedError) and error.wait_s is not None
        if isinstance(error, TransientError) or is_timed_limit:
            transient += 1
        else:
            times, transient = times + 1, 0
        detail = error_reason(error)
        if isinstance(error, WRITE_ERRORS):
            detail = f"cannot write to {os.path.dirname(self._managed.paths()[name][0])}: {detail}"
        reason = f"{name}: cannot obtain a certificate from {ca}: {detail}"
        refused = isinstance(error, CaRefusedError) and not is_timed_limit
        failure = OrderFailure(ca, times, self._wall_clock(), reason, refused, transient)
        self._managed.record_outcome(name, failure)
        pause_s = failure.backoff_s(self._managed.usable(name))
        if isinstance(error, RateLimitedError):
            wait_s = min(pause_s, UNTIMED_LIMIT_MAX_S) if error.wait_s is None else error.wait_s
            self.holds.add_rate_limit(Hold(ca, name_subject(name), failure.at, wait_s, detail, error.scope))
            pause_s = max(pause_s, wait_s)
        log.error("%s; next attempt at %s", reason, format_utc_minute(failure.at + pause_s))

    def _is_configured(self, name: str, ca: str) -> bool:
        """Return whether the active config still requests this hostname from this CA."""
        return name in self._managed.paths() and self._config().acme.directory == ca


def _stored_profile(pem: bytes) -> str | None:
    """Return the profile that a certificate was ordered with, if any."""
    comments = pem[: pem.find(b"-----BEGIN")]  # This runs every second for each certificate.
    _, found, profile = comments.partition(PROFILE_COMMENT)
    return profile.removesuffix(b"\n").decode(errors="replace") if found else None


def _dns_time_s(dns: msg.DnsSettings) -> float:
    """Return the time limit for the DNS steps of an order, without any wait for caches."""
    # Listed servers may be resolvers, which are checked after the authoritative servers.
    checks = 2 if dns["propagation_servers"] else 1
    return dns["propagation_delay"] + checks * dns["propagation_timeout"] + DNS_UPDATES_S


def _reserve_disk_space(*files: str) -> None:
    """Reserve disk space before ordering, because CAs also rate-limit issued certificates."""
    for path in map(Path, files):
        path.parent.mkdir(DIRECTORY_MODE, exist_ok=True)
        AtomicFileIo().write(AtomicFileIo().temp_path(path), bytes(RESERVED_BYTES))
