"""
Schedules ACME certificate orders and renewals, and coordinates them across the cluster.

One order serves all members, so an instance whose certificate is missing or due for renewal first
queries the other members. If none has a newer certificate, the instance takes the cluster lock for
that hostname, queries them again, and places the order. Members also share the CA's refusals,
because the CA counts failures towards its rate limits, and their `holds`.

`schedule` decides when a certificate is due, `order` talks to the CA and to the DNS provider, the
workers serve HTTP-01 challenges, and `certificates` loads the files that this module writes.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, cast
from uuid import uuid4

import orjson
from pydantic import NonNegativeInt

from lb.certificates.account import AcmeAccount
from lb.certificates.ca_requests import fetch_advice, order_request
from lb.certificates.holds import (
    ACCOUNT,
    CACHE_MARGIN_S,
    CACHE_WAIT_MAX_S,
    RENEWAL_INFO,
    Hold,
    Holds,
    name_subject,
    record_subject,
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
from lb.certificates.schedule import (
    ARI_ERROR_INTERVAL_S,
    ARI_INTERVAL_S,
    RenewalInfo,
    Validity,
    needs_renewal,
)
from lb.certificates.store import CertificateStore
from lb.cluster.log.registry_store import PROPOSAL_ERRORS
from lb.cluster.member import ClusterMember
from lb.cluster.membership.calls import RenewLock
from lb.cluster.operations.leader_rpc import LeaderRpc
from lb.cluster.transport.rpc import Call
from lb.config.files.certificates import CertKeyPair, format_utc_minute
from lb.config.sections.acme import PROPAGATION_TIMEOUT_MAX_S, AcmeDns
from lb.config.sections.schema import Config
from lb.errors import OperatorError, error_reason
from lb.ipc.worker_config import acme_cert_paths
from lb.registry import AcquireLock, Actor, Lock, ReleaseLock
from lb.registry.locks import acme_lock_name
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.storage.data_dir import DIRECTORY_MODE
from lb.support.aligned_timers import sleep_aligned
from lb.support.json_bytes import dumps_to_keep
from lb.support.typed_json import from_json

log = logging.getLogger(__name__)

PART: Final = "control/acme/renewal"
SOURCE: Final = "acme"  # The `source` of registry writes made by this module.
HTTP_01: Final = "http-01"
DNS_01: Final = "dns-01"
POLL_S: Final = 1.0
NAMES_PER_POLL: Final = 256  # With more hostnames, an idle instance checks them less often.
DUE_LIST_MAX_S: Final = 5.0  # How long the list of due hostnames is used before it is built again.
RETRIES_MAX: Final = ORDERS_MAX // 2  # Concurrent orders for hostnames whose last order has failed.
RECHECK_S: Final = 5.0  # Interval between attempts that do not involve the CA.
BACKOFF_RECHECK_S: Final = 20.0  # The same during a backoff, when another member may obtain the certificate.
PEER_TIMEOUT_S: Final = 3.0
DNS_UPDATES_S: Final = 150.0  # Further time for adding and removing a DNS-01 record, without propagation.
VALIDATION_S: Final = 30.0  # Assumed duration of a validation whose end this instance does not see.
# The lock for all DNS-01 orders. Any two hostnames may turn out to have the same challenge record.
DNS_LOCK: Final = acme_lock_name("_acme-challenge")
LOCK_TTL_S: Final = 30.0  # The holder renews the lock. If it dies, another member may try after this time.
DNS_WAITS_MAX_S: Final = 3 * PROPAGATION_TIMEOUT_MAX_S + 2 * CACHE_WAIT_MAX_S
LOCK_HELD_MAX_S: Final = ORDER_TIMEOUT_S + DNS_UPDATES_S + DNS_WAITS_MAX_S + LOCK_TTL_S
ARI_POLL_S: Final = 3.0
ARI_BATCH_MAX: Final = 100  # Certificates that one process asks the CA about.
ARI_BATCH_FRACTION: Final = 0.9  # A query joins a batch after this fraction of its interval.
# After a renewal, the CA's advice is ignored for this long. Otherwise a CA that declares every new
# certificate due would cause an endless series of orders.
ARI_RENEWAL_GAP_S: Final = 6 * 3600.0
URGENT_FRACTION: Final = 1 / 6  # Without the cluster lock, renew only when this fraction remains.
# How long to wait for the cluster lock if there is no certificate at all. Also how long to wait for
# members whose config lacks the hostname, since the CA may send them the challenge.
LOCK_WAIT_S: Final = 300.0
# Backoff after consecutive failures. Let's Encrypt allows five failures an hour per hostname, and
# 300 orders in three hours in total. Hundreds of hostnames that permanently point elsewhere must
# not use up the quota of the others.
BACKOFFS_S: Final = (60.0, 300.0, 1200.0, 3600.0, 3 * 3600.0, 9 * 3600.0, 86_400.0)
TRANSIENT_BACKOFFS_S: Final = (5.0, 15.0, 30.0, 60.0)  # CAs do not count their own outages.
EXPIRING_BACKOFF_MIN_S: Final = 60.0  # Before an expiry, a pause is at most half of the time left.
# After an expiry, a pause is at most a quarter of the time since then. Names that have moved
# elsewhere expire too, so it has to grow again and stay within five failures an hour.
EXPIRED_BACKOFF_MIN_S: Final = 900.0
UNTIMED_LIMIT_MAX_S: Final = 3600.0  # The longest hold for a rate limit without a Retry-After.
RELOAD_FAILURES_MAX: Final = 4  # A reload caps the failure count at this value: a backoff of one hour.

RESERVED_BYTES: Final = 16_384  # Disk space reserved per file. A chain needs about a third of it.
WRITE_ERRORS: Final = (OSError, NotDurableError)
PROFILE_COMMENT: Final = b"# profile: "  # Starts the second line of a certificate file, if it has a profile.
KEY_MARKER: Final = b"-----BEGIN PRIVATE KEY-----"


@dataclass(frozen=True, slots=True)
class OrderFailure:
    """
    Consecutive failures to obtain one certificate from one CA. `at` is the last, in Unix time.
    """

    ca: str
    count: NonNegativeInt
    at: float
    reason: str
    refused: bool  # True if the CA refused the order; False for a local disk or network error.
    transient: NonNegativeInt = 0  # Consecutive transient errors since then, which `count` excludes.

    def backoff_s(self, pair: Validity | None = None) -> float:
        """Return the seconds until the next attempt; `pair` is the certificate to be renewed."""
        if self.transient:
            return TRANSIENT_BACKOFFS_S[min(self.transient, len(TRANSIENT_BACKOFFS_S)) - 1]
        pause = BACKOFFS_S[min(self.count, len(BACKOFFS_S)) - 1]
        if pair is None:
            return pause
        left = pair.not_after - self.at
        if left > 0:
            return min(pause, max(left / 2, EXPIRING_BACKOFF_MIN_S))
        return min(pause, max(-left / 4, EXPIRED_BACKOFF_MIN_S))

    def in_backoff(self, now: float, pair: CertKeyPair | None) -> bool:
        """Return whether the backoff still applies, allowing for clock steps and skew."""
        return abs(now - self.at) < self.backoff_s(pair)


@dataclass(frozen=True, slots=True)
class SharedCertificate:
    """
    A member's certificate for a hostname, and the CA's last refusal with the order's settings.

    The reply is empty if the member's config lacks the hostname. The times are Unix times, or 0 if
    there is no certificate. `encrypted_pem` contains the certificate and its key. `holds` are the
    rate limits and cached challenge records that may delay an order for the hostname.
    """

    challenge: str = ""
    profile: str | None = None
    refusal: OrderFailure | None = None
    not_before: float = 0.0
    not_after: float = 0.0
    encrypted_pem: str = ""
    holds: tuple[Hold, ...] = ()


class GetCertificate(Call[SharedCertificate], method="certificate"):
    """Get a member's ACME certificate for a hostname."""

    hostname: str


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


def is_newer_certificate(response: SharedCertificate, ours: CertKeyPair | None, now: float) -> bool:
    """
    Return whether a member's response has a certificate that should replace `ours`.

    The latest certificate wins even if it expires sooner, because the other one may have been
    revoked or have another profile.
    """
    if ours is None or response.not_after <= now:
        return response.not_after > (ours.not_after if ours else 0.0)
    return (response.not_before, response.not_after) > (ours.not_before, ours.not_after)


def challenge_type(name: str, dns: AcmeDns | None, acme_names: Collection[str]) -> str:
    """Return `DNS_01` or `HTTP_01` for a hostname. `acme_names` are all names that listeners request."""
    return DNS_01 if dns is not None and dns.provider_for(name, acme_names) else HTTP_01


def is_locked_for_order(lock: Lock | None, now: float) -> bool:
    """Return whether a member holds the lock for a current order, rather than an API client."""
    return lock is not None and lock.holder.by.source == SOURCE and abs(now - lock.at) < LOCK_HELD_MAX_S


class AcmeManager:
    """
    Obtains and renews the ACME certificates of one instance.

    `ready` returns whether the workers can serve the CA's challenges. `wall` returns Unix time.
    """

    def __init__(
        self,
        cluster: ClusterMember,
        certificates: CertificateStore,
        config: Callable[[], Config],
        ready: Callable[[], bool],
        wall: Callable[[], float],
    ) -> None:
        self._cluster = cluster
        self._certificates = certificates
        self._config = config
        self._ready = ready
        self._wall_clock = wall
        self._clock = asyncio.get_running_loop().time
        self._files_config: Config | None = None
        self._files_cache: dict[str, tuple[str, str]] = {}
        self._failures: dict[str, OrderFailure] = {}
        self.holds = Holds()
        self.orders = OrderProcess()
        self._deferred: dict[str, str] = {}  # The challenge record that each hostname has had to wait for.
        self._last_check: dict[str, float] = {}  # When each hostname was last checked (loop clock).
        self._next_check: dict[str, float] = {}  # When to check each hostname again (loop clock).
        self._waiting_since: dict[str, float] = {}  # When each hostname began to wait for other members.
        self._renewal_info: dict[str, RenewalInfo] = {}
        self._renewed_at: dict[str, float] = {}  # When each certificate was last replaced (loop clock).
        self._order_settings: tuple[str | None, AcmeDns | None] | None = None
        self._names_at_reload: Collection[str] = ()  # The ACME hostnames of the last config.

    def serialize(self) -> bytes:
        """Serialise the failures, so that a restarted controller continues the backoff."""
        failures = self._failures.items()
        return dumps_to_keep({name: one for name, one in failures if not one.transient})

    def restore(self, part: bytes) -> None:
        """Restore the failures saved by `serialize`."""
        for name, failure in from_json(dict[str, OrderFailure], orjson.loads(part)).items():
            self._record_outcome(name, failure)

    def shorten_backoffs(self) -> None:
        """Shorten long backoffs, because a reload may have fixed the cause."""
        previous, config = self._order_settings, self._config()
        self._order_settings = config.acme.profile, config.acme_dns
        previous_names, self._names_at_reload = self._names_at_reload, self._cert_paths()
        self._deferred.clear()
        self._last_check.clear()
        if previous is not None:
            # The CA has not counted local errors, such as a wrong DNS key, so retry them now. A
            # refusal may have been for the previous profile or challenge type.
            has_new_profile = previous[0] != config.acme.profile
            for name in [
                name
                for name, each in self._failures.items()
                if has_new_profile
                or challenge_type(name, previous[1], previous_names) != self._challenge_type(name)
                or (not each.refused and previous != self._order_settings)
            ]:
                self._record_outcome(name, None)
                self._next_check.pop(name, None)
        for name, each in self._failures.items():
            self._failures[name] = replace(each, count=min(each.count, RELOAD_FAILURES_MAX))

    async def share_certificate_with_peer(self, request: GetCertificate) -> SharedCertificate:
        """
        Handle a peer's query: return a hostname's certificate and key (encrypted) and refusal.
        """
        name, account = request.hostname, self._certificates.account
        if account is None or name not in self._cert_paths():
            return SharedCertificate()
        pair, failure = self._served_cert(name), self._last_failure(name)
        return SharedCertificate(
            challenge=self._challenge_type(name),
            profile=self._config().acme.profile,
            refusal=replace(failure, transient=0) if failure and failure.refused else None,
            not_before=pair.not_before if pair else 0.0,
            not_after=pair.not_after if pair else 0.0,
            encrypted_pem=account.encrypt(pair.pem, name) if pair else "",
            holds=self.holds.for_peer(name),
        )

    async def run(self) -> None:
        """Process due certificates, up to `ORDERS_MAX` at a time, until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self.load_holds()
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
                await (sleep_aligned(POLL_S) if due or running else self._pause_while_idle(POLL_S))

    def _can_start(self, name: str, running: Collection[str]) -> bool:
        """Return whether a hostname can be processed at the same time as those that are `running`."""
        if name in running or name not in self._cert_paths():
            return False
        if self._challenge_type(name) == DNS_01 and DNS_01 in map(self._challenge_type, running):
            return False  # Any two hostnames may turn out to have the same challenge record.
        # Hostnames that point elsewhere can take long to fail, so they must leave room for the others.
        return name not in self._failures or sum(each in self._failures for each in running) < RETRIES_MAX

    async def _process_hostname(self, name: str, running: dict[str, asyncio.Task[None]]) -> None:
        ca, account = self._config().acme.directory, self._certificates.account
        self._last_check[name] = self._clock()
        self._next_check[name] = self._clock() + self._next_check_delay(name)
        try:
            if account is not None and self._is_due(name, self._usable_cert(name)):
                await self._obtain_certificate(name, account)
        except WRITE_ERRORS as error:
            self._record_failure(name, ca, error)
        finally:
            del running[name]
        await self.holds.save()

    def _due_hostnames(self) -> list[str]:
        """Return the due hostnames that have not been checked recently, the most urgent first."""
        pairs = {name: self._usable_cert(name) for name in self._cert_paths() if name not in self._next_check}
        due = {name: pair for name, pair in pairs.items() if self._is_due(name, pair)}
        failures = {name: known for name in due if (known := self._last_failure(name))}
        held = {name: self._last_check.get(name, 0.0) for name in due if self._hold_on(name)}
        return hostnames_by_urgency(due, failures, self._wall_clock(), held)

    def _is_due(self, name: str, pair: CertKeyPair | None) -> bool:
        return pair is None or needs_renewal(pair, self._wall_clock()) or self._is_due_early(name, pair)

    async def load_holds(self) -> None:
        """Read the holds of the previous process, once the config has an ACME hostname."""
        if files := next(iter(self._cert_paths().values()), None):
            await self.holds.load(os.path.dirname(files[0]), self._wall_clock())

    def _hold_on(self, name: str) -> Hold | None:
        """Return the hold that prevents an order for the hostname, if any."""
        subjects = ACCOUNT, name_subject(name), record_subject(self._deferred.get(name, ""))
        return self.holds.longest(self._config().acme.directory, subjects, self._wall_clock())

    async def poll_renewal_info(self) -> None:
        """Ask the CA when to renew each certificate (ARI, RFC 9773), until cancelled."""
        busy = True
        while True:
            await (sleep_aligned(ARI_POLL_S) if busy else self._pause_while_idle(ARI_POLL_S))
            busy = await self._refresh_renewal_info()

    async def _pause_while_idle(self, interval_s: float) -> None:
        """Wait one interval per `NAMES_PER_POLL` hostnames, or until a certificate or the config changes."""
        seen = self._certificates.current
        for _ in range(1 + len(self._cert_paths()) // NAMES_PER_POLL):
            await sleep_aligned(interval_s)
            if self._certificates.current is not seen:
                return

    async def _refresh_renewal_info(self) -> bool:
        """If any advice is missing or stale, fetch it with all that is nearly stale, and return True."""
        await self.load_holds()
        now = self._wall_clock()
        if self.holds.longest(self._config().acme.directory, [RENEWAL_INFO], now):
            return False
        pairs = {
            name: pair
            for name in self._cert_paths()
            if (pair := self._served_cert(name)) and pair.not_after > now
        }
        known = self._renewal_info = {
            name: info for name, pair in pairs.items() if (info := self._advice_for(name, pair))
        }
        if all(name in known and not known[name].is_stale(now) for name in pairs):
            return False
        names = [name for name in pairs if name not in known or known[name].is_stale(now, ARI_BATCH_FRACTION)]
        chains = {name: _chain_text(pairs[name]) for name in names[:ARI_BATCH_MAX]}
        results = await fetch_advice(
            self.orders.run, self.holds, self._config().acme, chains, self._wall_clock
        )
        now = self._wall_clock()
        for name, result in results.items():
            window, interval_s = (
                result.window,
                ARI_INTERVAL_S if result.interval_s is None else result.interval_s,
            )
            if result.error:
                window, interval_s = known[name].window if name in known else None, ARI_ERROR_INTERVAL_S
            known[name] = RenewalInfo(pairs[name].digest, window, now, interval_s)
        return True

    def _advice_for(self, name: str, pair: CertKeyPair) -> RenewalInfo | None:
        """Return the CA's advice for this certificate, but not for its predecessor."""
        info = self._renewal_info.get(name)
        return info if info is not None and info.digest == pair.digest else None

    def _is_due_early(self, name: str, pair: CertKeyPair) -> bool:
        """Return whether a change of profile or the CA's advice requires a new certificate."""
        if _stored_profile(pair.pem) != self._config().acme.profile:
            return True
        if self._clock() - self._renewed_at.get(name, -ARI_RENEWAL_GAP_S) < ARI_RENEWAL_GAP_S:
            return False
        info = self._advice_for(name, pair)
        return info is not None and info.is_due(self._wall_clock())

    async def _obtain_certificate(self, name: str, account: AcmeAccount) -> None:
        """Copy the certificate from another member, or order it while holding the cluster lock."""
        if await self._copy_from_peers_or_defer(name, account) or not self._ready():
            return
        if self._config().cluster is None:
            await self._place_order(name, account)
            return
        shared = [DNS_LOCK] if self._challenge_type(name) == DNS_01 else []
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
        if (pair := self._usable_cert(name)) is None:
            return self._has_waited_too_long(name)
        if needs_renewal(pair, self._wall_clock(), URGENT_FRACTION):
            return True
        info = self._advice_for(name, pair)
        return (
            info is not None and info.is_overdue(pair, self._wall_clock()) and self._has_waited_too_long(name)
        )

    def _has_waited_too_long(self, name: str) -> bool:
        """Return whether `LOCK_WAIT_S` has passed since the first call for this hostname."""
        return self._clock() - self._waiting_since.setdefault(name, self._clock()) > LOCK_WAIT_S

    def _in_backoff(self, name: str) -> bool:
        """Return whether the hostname is in backoff after a failed order."""
        failure = self._last_failure(name)
        return failure is not None and failure.in_backoff(self._wall_clock(), self._usable_cert(name))

    def _next_check_delay(self, name: str) -> float:
        """Return the seconds until the next check of a hostname, at most the remaining backoff."""
        if hold := self._hold_on(name):
            return min(hold.until - self._wall_clock(), RECHECK_S)
        failure = self._last_failure(name)
        if failure is None or not self._in_backoff(name):
            return RECHECK_S
        left = failure.at + failure.backoff_s(self._usable_cert(name)) - self._wall_clock()
        return min(left, RECHECK_S if failure.transient else BACKOFF_RECHECK_S)

    async def _copy_from_peers_or_defer(self, name: str, account: AcmeAccount) -> bool:
        """
        Query the other members, and return True if no order should be placed now.

        That is the case if a newer certificate was copied from a member, if a backoff or a hold
        applies, or if a member cannot serve the challenge yet.
        """
        responses = (await self._cluster.call_all_members(GetCertificate(name), PEER_TIMEOUT_S)).received
        for response in responses.values():
            self.holds.add(response.holds, self._wall_clock())
        for member, response in responses.items():
            if is_newer_certificate(response, self._served_cert(name), self._wall_clock()):
                pem = account.decrypt(response.encrypted_pem, name)
                if pem is None:
                    log.warning(
                        "cannot decrypt the certificate from cluster member %s: its ACME secret "
                        "differs from this instance's",
                        member,
                    )
                elif await self._install_certificate(name, pem):
                    log.info("%s: copied the certificate from member %s", name, member)
                    return True
            self._adopt_refusal(name, response)
        if hold := self._hold_on(name):
            self._report_hold(name, hold)
            return True
        if self._in_backoff(name):
            return True
        if self._challenge_type(name) == DNS_01:
            return False
        # The CA may send an HTTP-01 challenge to any member, and some have not been reloaded yet.
        unable = sorted(member for member, response in responses.items() if not response.challenge)
        if unable and name not in self._waiting_since:
            log.info(
                "%s: delaying the certificate request until %s can serve the ACME challenge",
                name,
                " and ".join(unable),
            )
        return bool(unable) and not self._has_waited_too_long(name)

    def _report_hold(self, name: str, hold: Hold) -> None:
        """Show a rate limit in the status of a hostname that it delays, unless that has an error already."""
        if hold.reason and self._last_failure(name) is None:
            reason = f"{name}: waiting for a rate limit of {hold.ca}: {hold.reason}"
            self._record_outcome(name, OrderFailure(hold.ca, 0, hold.at, reason, refused=False, transient=1))
            log.warning("%s; next attempt at %s", reason, format_utc_minute(hold.until))

    def _adopt_refusal(self, name: str, response: SharedCertificate) -> None:
        """Apply a member's backoff, unless its order differed from the one that this instance would place."""
        if (failure := response.refusal) is None:
            return
        acme, known = self._config().acme, self._last_failure(name)
        refused_order = failure.ca, response.challenge, response.profile
        own_order = acme.directory, self._challenge_type(name), acme.profile
        if refused_order == own_order and (known is None or failure.at > known.at):
            self._record_outcome(name, failure)

    def _challenge_type(self, name: str) -> str:
        """Return the challenge type that the active config selects for the hostname."""
        return challenge_type(name, self._config().acme_dns, self._cert_paths())

    def _dns_settings(self, name: str) -> msg.DnsSettings | None:
        """Return the settings of the hostname's DNS provider, with the token, if it uses DNS-01."""
        config = self._config()
        dns = config.acme_dns.provider_for(name, self._cert_paths()) if config.acme_dns else None
        if dns is None:
            return None
        settings = {key: getattr(dns, key) for key in msg.DnsSettings.__annotations__}
        return cast("msg.DnsSettings", settings | {"resolver": dns.resolver or config.node.resolver})

    async def _place_order(self, name: str, account: AcmeAccount) -> None:
        acme, files = self._config().acme, self._cert_paths().get(name)
        if files is None:
            return  # A reload has removed the hostname in the meantime.
        log.info("%s: requesting a certificate from %s", name, acme.directory)
        dns, current = self._dns_settings(name), self._served_cert(name)
        request = replace(
            order_request(acme, name, account, _chain_text(current) if current else None),
            dns=dns,
            dns_time_s=_dns_time_s(dns) if dns else 0.0,
            cached_records=tuple(self.holds.cached_records(acme.directory, self._wall_clock())),
        )
        try:
            await asyncio.to_thread(_reserve_disk_space, *files)
            result = await self._run_order(request)
            if isinstance(result, msg.Deferred):
                self._deferred[name] = result.record
                self._next_check.pop(name, None)
                log.info(
                    "%s: delaying the certificate request until the CA's resolver has dropped the"
                    " previous value of %s",
                    *(name, result.record),
                )
                return
            assert isinstance(result, msg.Issued)
            pem = _ca_url_comment_line(acme.directory)
            if acme.profile:
                pem += PROFILE_COMMENT + f"{acme.profile}\n".encode()
            pem += result.pem.encode()
            if await self._install_certificate(name, pem):
                log.info("%s: obtained a certificate from %s", name, acme.directory)
            elif self._is_configured(name, acme.directory):
                raise OperatorError(
                    "the issued certificate is not valid yet, or is about to expire; check the system clock"
                )
        except (OperatorError, *WRITE_ERRORS) as error:
            self._record_failure(name, acme.directory, error)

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
        known = self._last_failure(name)
        times, transient = (known.count, known.transient) if known else (0, 0)
        # A rate limit says nothing about the hostname, so with a known end it does not extend the backoff.
        is_timed_limit = isinstance(error, RateLimitedError) and error.wait_s is not None
        if isinstance(error, TransientError) or is_timed_limit:
            transient += 1
        else:
            times, transient = times + 1, 0
        detail = error_reason(error)
        if isinstance(error, WRITE_ERRORS):
            detail = f"cannot write to {os.path.dirname(self._cert_paths()[name][0])}: {detail}"
        reason = f"{name}: cannot obtain a certificate from {ca}: {detail}"
        refused = isinstance(error, CaRefusedError) and not is_timed_limit
        failure = OrderFailure(ca, times, self._wall_clock(), reason, refused, transient)
        self._record_outcome(name, failure)
        pause_s = failure.backoff_s(self._usable_cert(name))
        if isinstance(error, RateLimitedError):
            wait_s = min(pause_s, UNTIMED_LIMIT_MAX_S) if error.wait_s is None else error.wait_s
            self.holds.add_rate_limit(Hold(ca, name_subject(name), failure.at, wait_s, detail, error.scope))
            pause_s = max(pause_s, wait_s)
        log.error("%s; next attempt at %s", reason, format_utc_minute(failure.at + pause_s))

    def _is_configured(self, name: str, ca: str) -> bool:
        """Return whether the active config still requests this hostname from this CA."""
        return name in self._cert_paths() and self._config().acme.directory == ca

    async def _install_certificate(self, name: str, pem: bytes) -> bool:
        """Store and serve a certificate and its key. Return False if an order is still needed."""
        files, ca = self._cert_paths().get(name), self._config().acme.directory
        if files is None or not pem.startswith(_ca_url_comment_line(ca)):
            return False
        previous = self._served_cert(name)
        await asyncio.to_thread(_write_cert_and_key, *files, pem)
        await self._certificates.poll_pair(files)
        loaded = self._usable_cert(name)
        # A certificate that is not valid yet does not replace a valid one.
        if loaded == previous or needs_renewal(loaded, self._wall_clock()):
            return False
        if previous is not None:
            recent = {key: at for key, at in self._renewed_at.items() if key in self._cert_paths()}
            self._renewed_at = recent | {name: self._clock()}
        self._record_outcome(name, None)
        return True

    def _record_outcome(self, name: str, failure: OrderFailure | None) -> None:
        """Record the outcome of the last order (None for success) and expose it in the status."""
        files = self._cert_paths()
        self._waiting_since.pop(name, None)
        failures = {**self._failures, name: failure}
        self._failures = {key: each for key, each in failures.items() if each and key in files}
        self._certificates.failed = {files[key]: each.reason for key, each in self._failures.items()}

    def _cert_paths(self) -> dict[str, tuple[str, str]]:
        """Return the certificate path and the key path for each ACME hostname."""
        if self._files_config is not (config := self._config()):
            self._files_config, self._files_cache = config, acme_cert_paths(config)
        return self._files_cache

    def _usable_cert(self, name: str) -> CertKeyPair | None:
        """Return the served certificate, or None if its files have been removed or are unusable."""
        files = self._cert_paths().get(name)
        return None if files and self._certificates.has_file_error(files) else self._served_cert(name)

    def _served_cert(self, name: str) -> CertKeyPair | None:
        """Return the certificate served for a hostname, if the configured CA issued it."""
        files, ca = self._cert_paths().get(name), self._config().acme.directory
        pair = self._certificates.served_cert(files) if files else None
        return pair if pair and pair.pem.startswith(_ca_url_comment_line(ca)) else None

    def _last_failure(self, name: str) -> OrderFailure | None:
        """Return the hostname's last failure at the configured CA, if any."""
        failure = self._failures.get(name)
        directory = self._config().acme.directory
        return failure if failure is not None and failure.ca == directory else None


def _ca_url_comment_line(ca: str) -> bytes:
    """Return the comment line that records the issuing CA at the top of a certificate file."""
    return f"# {ca}\n".encode()


def _stored_profile(pem: bytes) -> str | None:
    """Return the profile that a certificate was ordered with, if any."""
    comments = pem[: pem.find(b"-----BEGIN")]  # This runs every second for each certificate.
    _, found, profile = comments.partition(PROFILE_COMMENT)
    return profile.removesuffix(b"\n").decode(errors="replace") if found else None


def _chain_text(pair: CertKeyPair) -> str:
    """Return a certificate's PEM text without the private key."""
    return pair.pem.partition(KEY_MARKER)[0].decode(errors="replace")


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


def _write_cert_and_key(cert: str, key: str, pem: bytes) -> None:
    """Replace the key, then the certificate. A reader in between sees a mismatched pair."""
    chain, mark, secret = pem.partition(KEY_MARKER)
    Path(cert).parent.mkdir(DIRECTORY_MODE, exist_ok=True)
    AtomicFileIo().replace(Path(key), mark + secret)
    AtomicFileIo().replace(Path(cert), chain)
