"""
Schedules ACME certificate orders and renewals, and coordinates them across the cluster.

One order serves all members, so an instance whose certificate is missing or due for renewal first
queries the other members. If none has a newer certificate, the instance takes the cluster lock for
that hostname, queries them again, and places the order. Members also share the CA's refusals,
because the CA counts failures towards its rate limits.

`acme_order` talks to the CA, the workers serve the challenges, and `certificates` loads the files
that this module writes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from asyncio.subprocess import PIPE
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import orjson

from lb.cluster.member import Group
from lb.cluster.proposals import PROPOSAL_ERRORS
from lb.config.certificates import Pair, day_of
from lb.config.schema import Config
from lb.control.acme.account import Account
from lb.control.certificates import CertificateStore
from lb.errors import OperatorError, reason_of
from lb.ipc.worker_config import ordered_names
from lb.registry import By, Lock, ReleaseLock, TakeLock
from lb.registry.locks import lock_of_order
from lb.storage.atomic_file import Disk, UnsettledError, spare_path
from lb.storage.data_dir import DIRECTORY_MODE

log = logging.getLogger(__name__)

PART: Final = "control/acme/renewal"
SOURCE: Final = "acme"  # The `source` of registry writes made by this module.
LOOK_S: Final = 1.0
AGAIN_S: Final = 5.0  # Interval between attempts that do not involve the CA.
PAUSED_S: Final = 20.0  # The same during a backoff, when another member may obtain the certificate.
ASK_S_MAX: Final = 3.0
ORDER_S_MAX: Final = 180.0
LOCK_S: Final = ORDER_S_MAX + 30  # TTL of the lock. After it, another member may try.
LEFT_SHARE: Final = 1 / 3  # Renew when this fraction of the lifetime remains.
ALONE_SHARE: Final = 1 / 6  # Without the cluster lock, renew only when this fraction remains.
# How long to wait for the cluster lock if there is no certificate at all. Also how long to wait for
# members whose config lacks the hostname, since the CA may send them the challenge.
ALONE_S: Final = 300.0
# Backoff after consecutive failures. Let's Encrypt allows five failures an hour per hostname, and
# 300 orders in three hours in total. Hundreds of hostnames that permanently point elsewhere must
# not use up the quota of the others.
PAUSES_S: Final = (60.0, 300.0, 1200.0, 3600.0, 3 * 3600.0, 9 * 3600.0, 86_400.0)
TRANSIENT_PAUSES_S: Final = (5.0, 15.0, 30.0, 60.0)  # CAs do not count their own outages.
EXPIRING_PAUSE_S_MIN: Final = 60.0  # Before an expiry, a pause is at most half of the time left.
# After an expiry, a pause is at most a quarter of the time since then. Names that have moved
# elsewhere expire too, so it has to grow again and stay within five failures an hour.
EXPIRED_PAUSE_S_MIN: Final = 900.0
HURRIED_TIMES: Final = 4  # A reload caps the failure count at this value: a backoff of one hour.

ROOM_BYTES: Final = 16_384  # Disk space reserved per file. A chain needs about a third of it.
NOT_KEPT: Final = (OSError, UnsettledError)

Plain = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Failure:
    """
    Consecutive failures to obtain one certificate from one CA. `at` is the last, in Unix time.
    """

    authority: str
    times: int
    at: float
    why: str
    refused: bool  # True if the CA refused the order; False for a local disk or network error.
    transient: int = 0  # Transient errors in a row since then. `times` does not count them.

    def pause(self, pair: Pair | None = None) -> float:
        """Return the seconds until the next attempt; `pair` is the certificate to be renewed."""
        if self.transient:
            return TRANSIENT_PAUSES_S[min(self.transient, len(TRANSIENT_PAUSES_S)) - 1]
        pause = PAUSES_S[min(self.times, len(PAUSES_S)) - 1]
        if pair is None:
            return pause
        left = pair.ends - self.at
        if left > 0:
            return min(pause, max(left / 2, EXPIRING_PAUSE_S_MIN))
        return min(pause, max(-left / 4, EXPIRED_PAUSE_S_MIN))

    def holds(self, now: float, pair: Pair | None) -> bool:
        """Return whether the backoff still applies, allowing for clock steps and skew."""
        return abs(now - self.at) < self.pause(pair)

    def to_plain(self) -> tuple[str, int, float, str, bool]:
        """Serialise a non-transient failure in the format that older versions can also read."""
        return self.authority, self.times, self.at, self.why, self.refused


def is_due(pair: Pair | None, now: float, share: float = LEFT_SHARE) -> bool:
    """Return whether the certificate is missing or has less than `share` of its lifetime left."""
    return pair is None or pair.ends - now < (pair.ends - pair.starts) * share


def most_urgent(
    pairs: Mapping[str, Pair | None], failures: Mapping[str, Failure], now: float
) -> str | None:
    """
    Return the hostname whose certificate to obtain next, or None if none is due.

    Missing certificates come first, then those that expire soonest. Hostnames that have failed come
    after all others, in order of failure count: an order can take minutes, and hundreds of
    hostnames may point elsewhere by now. `now` is Unix time.
    """

    def turn(name: str) -> tuple[bool, int, float]:
        failure, pair = failures.get(name), pairs[name]
        ends = pair.ends if pair else 0.0
        if failure is None:
            return False, 0, ends
        return failure.holds(now, pair), failure.times + failure.transient, ends

    return min((name for name, pair in pairs.items() if is_due(pair, now)), key=turn, default=None)


def is_ordering(lock: Lock | None, now: float) -> bool:
    """Return whether a member holds the lock for a current order, rather than an API client."""
    return lock is not None and lock.holder.by.source == SOURCE and abs(now - lock.at) < LOCK_S


class RefusedByAuthorityError(OperatorError):
    """The CA itself rejected the order."""


class TransientError(OperatorError):
    """The CA was unreachable or had an internal error, so the same order may soon succeed."""


class Acme:
    """
    Obtains and renews the ACME certificates of one instance.

    `ready` returns whether the workers can serve the CA's challenges. `wall` returns Unix time.
    """

    def __init__(
        self,
        group: Group,
        certificates: CertificateStore,
        config: Callable[[], Config],
        ready: Callable[[], bool],
        wall: Callable[[], float],
    ) -> None:
        self._group = group
        self._certificates = certificates
        self._config = config
        self._ready = ready
        self._wall = wall
        self._clock = asyncio.get_running_loop().time
        self._named_by: Config | None = None
        self._named: dict[str, tuple[str, str]] = {}
        self._failures: dict[str, Failure] = {}
        self._rests: dict[str, float] = {}  # When to check each hostname again (loop clock).
        self._waits: dict[str, float] = {}  # When each hostname began to wait for other members.

    def to_part(self) -> bytes:
        """Serialise the failures, so that a restarted controller continues the backoff."""
        failures = self._failures.items()
        return orjson.dumps({name: one.to_plain() for name, one in failures if not one.transient})

    def restore(self, part: bytes) -> None:
        """Restore the failures saved by `to_part`."""
        for name, each in orjson.loads(part).items():
            self._note(name, Failure(*each))

    def hurry(self) -> None:
        """Shorten long backoffs, because a reload may have fixed the cause."""
        for name, each in self._failures.items():
            self._failures[name] = replace(each, times=min(each.times, HURRIED_TIMES))

    async def told(self, _: object, params: Plain) -> Plain:
        """
        Handle a peer's query: return a hostname's certificate and key (encrypted) and refusal.
        """
        name, account = params.get("name"), self._certificates.account
        if not isinstance(name, str) or account is None or name not in self._files():
            return {}
        pair, failure = self._shown(name), self._failure(name)
        return {
            "ends": pair.ends if pair else 0.0,
            "pair": account.encrypt(pair.pem, name) if pair else "",
            "failure": failure.to_plain() if failure and failure.refused else None,
        }

    async def run(self) -> None:
        """Process due certificates one at a time, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            now = self._clock()
            self._rests = {name: until for name, until in self._rests.items() if until > now}
            pairs = {name: self._pair(name) for name in self._files() if name not in self._rests}
            failures = {name: known for name in pairs if (known := self._failure(name))}
            name = most_urgent(pairs, failures, self._wall())
            if name is not None and self._certificates.account is not None:
                self._rests[name] = now + self._rest(name)
                authority = self._config().acme.directory
                try:
                    await self._see_to(name, self._certificates.account)
                except NOT_KEPT as error:
                    self._fail(name, authority, error)

    async def _see_to(self, name: str, account: Account) -> None:
        """Copy the certificate from another member, or order it while holding the cluster lock."""
        if await self._others_settle(name, account) or not self._ready():
            return
        if self._config().cluster is None:
            await self._order(name, account)
            return
        lock = lock_of_order(name)
        by = By(member=self._group.name, source=SOURCE)
        take = TakeLock(
            lock=lock,
            owner=self._group.name,
            ttl=LOCK_S,
            by=by,
            at=self._wall(),
            idempotency_key=uuid4().hex,
        )
        try:
            reply = await self._group.propose(take)
        except PROPOSAL_ERRORS as error:
            await self._order_alone(name, account, error.message)
            return
        held = reply.locks.get(lock)
        if reply.refusal is not None or held is None:
            if not is_ordering(held, self._wall()):  # If it is, copy its result next time.
                why = reply.refusal.detail if reply.refusal else "the lock could not be acquired"
                await self._order_alone(name, account, why)
            return
        try:
            if not await self._others_settle(name, account):
                await self._order(name, account)
        finally:
            release = ReleaseLock(lock=lock, token=held.token, by=by, at=self._wall())
            with suppress(*PROPOSAL_ERRORS):  # The lock expires anyway.
                await asyncio.shield(self._group.propose(release))

    async def _order_alone(self, name: str, account: Account, why: str) -> None:
        """Order without the cluster lock if there is no time left to wait for it."""
        if self._may_go_alone(name):
            log.warning(
                "%s: requesting the certificate without the cluster lock, so another "
                "instance may request it too: %s",
                name,
                why,
            )
            await self._order(name, account)

    def _may_go_alone(self, name: str) -> bool:
        """Return whether the order is too urgent to wait for the cluster lock."""
        if (pair := self._pair(name)) is None:
            return self._has_waited(name)
        return is_due(pair, self._wall(), ALONE_SHARE)

    def _has_waited(self, name: str) -> bool:
        """Return whether `ALONE_S` has passed since the first call for this hostname."""
        return self._clock() - self._waits.setdefault(name, self._clock()) > ALONE_S

    def _is_paused(self, name: str) -> bool:
        """Return whether the hostname is in backoff after a failed order."""
        failure = self._failure(name)
        return failure is not None and failure.holds(self._wall(), self._pair(name))

    def _rest(self, name: str) -> float:
        """Return the seconds until the next check of a hostname, at most the remaining backoff."""
        failure = self._failure(name)
        if failure is None or not self._is_paused(name):
            return AGAIN_S
        left = failure.at + failure.pause(self._pair(name)) - self._wall()
        return min(left, AGAIN_S if failure.transient else PAUSED_S)

    async def _others_settle(self, name: str, account: Account) -> bool:
        """
        Query the other members, and return True if no order should be placed now.

        That is the case if a newer certificate was copied from a member, if a backoff applies, or
        if a member cannot serve the challenge yet.
        """
        ours = self._shown(name)
        said = await self._group.ask_all("certificate", {"name": name}, ASK_S_MAX)
        for member, answer in said.items():
            if answer.get("ends", 0.0) > (ours.ends if ours else 0.0):
                pem = account.decrypt(answer["pair"], name)
                if pem is None:
                    log.warning(
                        "cannot decrypt the certificate from cluster member %s: its ACME secret "
                        "differs from this instance's",
                        member,
                    )
                elif await self._take_up(name, pem):
                    log.info("%s: copied the certificate from member %s", name, member)
                    return True
            if theirs := answer.get("failure"):
                known, failure = self._failure(name), Failure(*theirs)
                if known is None or failure.at > known.at:
                    self._note(name, failure)
        if self._is_paused(name):
            return True
        # The CA may send the challenge to any member, and some have not been reloaded yet.
        unable = sorted(member for member, answer in said.items() if not answer)
        if unable and name not in self._waits:
            log.info(
                "%s: delaying the certificate request until %s can serve the ACME challenge",
                name,
                " and ".join(unable),
            )
        return bool(unable) and not self._has_waited(name)

    async def _order(self, name: str, account: Account) -> None:
        acme, files = self._config().acme, self._files().get(name)
        if files is None:
            return  # A reload has removed the hostname in the meantime.
        log.info("%s: requesting a certificate from %s", name, acme.directory)
        question = {
            "name": name,
            "account": account.pem,
            "directory": acme.directory,
            "ca": acme.ca,
            "email": acme.email,
            "eab_id": acme.eab_id,
            "eab_key": acme.eab_key,
        }
        try:
            await asyncio.to_thread(_make_room, *files)
            pem = _signed_by(acme.directory) + (await _ask_authority(question)).encode()
            if not await self._take_up(name, pem) and self._is_wanted(name, acme.directory):
                raise OperatorError(
                    "the issued certificate is expired or about to expire; check the system clock"
                )
        except (OperatorError, *NOT_KEPT) as error:
            self._fail(name, acme.directory, error)

    def _fail(self, name: str, authority: str, error: Exception) -> None:
        """Record and log a failed order, which starts or extends the backoff."""
        if not self._is_wanted(name, authority):
            return
        known = self._failure(name)
        times, transient = (known.times, known.transient) if known else (0, 0)
        if isinstance(error, TransientError):
            transient += 1
        else:
            times, transient = times + 1, 0
        words = reason_of(error)
        if isinstance(error, NOT_KEPT):
            words = f"cannot write to {os.path.dirname(self._files()[name][0])}: {words}"
        why = f"{name}: cannot obtain a certificate from {authority}: {words}"
        refused = isinstance(error, RefusedByAuthorityError)
        failure = Failure(authority, times, self._wall(), why, refused, transient)
        self._note(name, failure)
        log.error(
            "%s; next attempt at %s", why, day_of(failure.at + failure.pause(self._pair(name)))
        )

    def _is_wanted(self, name: str, authority: str) -> bool:
        """Return whether the active config still requests this hostname from this CA."""
        return name in self._files() and self._config().acme.directory == authority

    async def _take_up(self, name: str, pem: bytes) -> bool:
        """Store and serve a certificate and its key. Return False if an order is still needed."""
        files, authority = self._files().get(name), self._config().acme.directory
        if files is None or not pem.startswith(_signed_by(authority)):
            return False
        await asyncio.to_thread(_write, *files, pem)
        await self._certificates.look()
        if is_due(self._pair(name), self._wall()):
            return False
        self._note(name, None)
        return True

    def _note(self, name: str, failure: Failure | None) -> None:
        """Record the outcome of the last order (None for success) and expose it in the status."""
        files = self._files()
        self._waits.pop(name, None)
        kept = {**self._failures, name: failure}
        self._failures = {key: each for key, each in kept.items() if each and key in files}
        self._certificates.failed = {files[key]: each.why for key, each in self._failures.items()}

    def _files(self) -> dict[str, tuple[str, str]]:
        """Return the certificate path and the key path for each ACME hostname."""
        if self._named_by is not (config := self._config()):
            self._named_by, self._named = config, ordered_names(config)
        return self._named

    def _pair(self, name: str) -> Pair | None:
        """Return the served certificate, or None if its files have been removed or are unusable."""
        files = self._files().get(name)
        return None if files and self._certificates.is_lost(files) else self._shown(name)

    def _shown(self, name: str) -> Pair | None:
        """Return the certificate served for a hostname, if the configured CA issued it."""
        files, authority = self._files().get(name), self._config().acme.directory
        pair = self._certificates.pair(files) if files else None
        return pair if pair and pair.pem.startswith(_signed_by(authority)) else None

    def _failure(self, name: str) -> Failure | None:
        """Return the hostname's last failure at the configured CA, if any."""
        failure = self._failures.get(name)
        asked = self._config().acme.directory
        return failure if failure is not None and failure.authority == asked else None


def _signed_by(authority: str) -> bytes:
    """Return the comment line that records the issuing CA at the top of a certificate file."""
    return f"# {authority}\n".encode()


async def _ask_authority(question: Plain) -> str:
    """Run the order in a subprocess, and return the certificate, chain and key as PEM."""
    words = sys.executable, "-m", "lb.control.acme.order"
    try:
        process = await asyncio.create_subprocess_exec(*words, stdin=PIPE, stdout=PIPE, stderr=PIPE)
    except OSError as error:
        raise OperatorError(f"cannot start the ACME client process: {reason_of(error)}") from None
    try:
        async with asyncio.timeout(ORDER_S_MAX):
            answer, said = await process.communicate(orjson.dumps(question))
    except TimeoutError:
        raise TransientError(f"the CA did not respond within {ORDER_S_MAX:.0f} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        last = said.decode(errors="replace").strip().rpartition("\n")[2]
        raise OperatorError(f"the ACME client process died: {last or process.returncode}")
    found: dict[str, str] = orjson.loads(answer)
    if "refused" in found:
        raise RefusedByAuthorityError(found["refused"])
    if "transient" in found:
        raise TransientError(found["transient"])
    if "error" in found:
        raise OperatorError(found["error"])
    return found["pem"]


def _make_room(*files: str) -> None:
    """Reserve disk space before ordering, because CAs also rate-limit issued certificates."""
    for path in map(Path, files):
        path.parent.mkdir(DIRECTORY_MODE, exist_ok=True)
        Disk().write(spare_path(path), bytes(ROOM_BYTES))


def _write(cert: str, key: str, pem: bytes) -> None:
    """Replace the key, then the certificate. A reader in between sees a mismatched pair."""
    chain, mark, secret = pem.partition(b"-----BEGIN PRIVATE KEY-----")
    Path(cert).parent.mkdir(DIRECTORY_MODE, exist_ok=True)
    Disk().replace(Path(key), mark + secret)
    Disk().replace(Path(cert), chain)
