"""
Sees to the certificates that a config has ordered by ACME: when, and by whom of a group.

Whoever lacks one, or has little of its life left, asks the others first, as one order is enough
for all. If none has a newer one it takes the group's lock for that name, asks once more, and
orders. What an authority refuses is the whole group's too: it counts that, and stops listening.

`acme_order` speaks to the authority, workers answer it, `certificates` takes up what is written.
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

from lb.config.certificates import Pair, day_of
from lb.config.schema import Config
from lb.control.acme_account import Account
from lb.control.certificates import CertificateStore
from lb.control.group.group import Group
from lb.control.group.store import PROPOSAL_ERRORS
from lb.control.storage.atomic_file import Disk, UnsettledError, spare_path
from lb.control.storage.data_dir import DIRECTORY_MODE
from lb.errors import OperatorError, reason_of
from lb.ipc.plans import ordered_names
from lb.registry import By, Lock, ReleaseLock, TakeLock
from lb.registry.locks import lock_of_order

log = logging.getLogger(__name__)

PART: Final = "control/acme"
SOURCE: Final = "acme"  # Of what is written to the registry from here.
LOOK_S: Final = 1.0
AGAIN_S: Final = 5.0  # From one try to the next, of what costs nobody but us.
PAUSED_S: Final = 20.0  # The same while the authority is left alone: others may have it meanwhile.
ASK_S_MAX: Final = 3.0
ORDER_S_MAX: Final = 180.0
LOCK_S: Final = ORDER_S_MAX + 30  # Then somebody else may try.
LEFT_SHARE: Final = 1 / 3  # Of its life: so much is left when a certificate is renewed.
ALONE_SHARE: Final = 1 / 6  # Without a quorum it is not hurried before that,
ALONE_S: Final = 300.0  # or, where there is no certificate at all, before so long. It is also
# how long a name waits for members whose config does not have it yet: they may be asked for it.
# After failures in a row. Let's Encrypt takes five an hour for a name, and 300 orders within
# three hours for all: where hundreds lead elsewhere for good, they must leave room for the others.
PAUSES_S: Final = (60.0, 300.0, 1200.0, 3600.0, 3 * 3600.0, 9 * 3600.0, 86_400.0)
TRANSIENT_PAUSES_S: Final = (5.0, 15.0, 30.0, 60.0)  # CAs do not count their own outages.
EXPIRING_PAUSE_S_MIN: Final = 60.0  # Before an expiry, a pause is at most half of the time left.
# After an expiry, a pause is at most a quarter of the time since then. Names that have moved
# elsewhere expire too, so it has to grow again and stay within five failures an hour.
EXPIRED_PAUSE_S_MIN: Final = 900.0
HURRIED_TIMES: Final = 4  # After a reload no more failures count: an hour's pause.

ROOM_BYTES: Final = 16_384  # A chain has a third of it.
NOT_KEPT: Final = (OSError, UnsettledError)

Plain = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Failure:
    """How often a name was not to be had in a row, from which authority, when last, and why."""

    authority: str
    times: int
    at: float
    why: str
    refused: bool  # By the authority, and not for want of a disk or a way to it, which is ours.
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
        """Whether it is too early to try again; clocks may have been set, or differ."""
        return abs(now - self.at) < self.pause(pair)

    def to_plain(self) -> tuple[str, int, float, str, bool]:
        """Return one that is not transient in the form that older versions read too."""
        return self.authority, self.times, self.at, self.why, self.refused


def is_due(pair: Pair | None, now: float, share: float = LEFT_SHARE) -> bool:
    """Whether a certificate is to be had, or has no more than a share of its life left."""
    return pair is None or pair.ends - now < (pair.ends - pair.starts) * share


def most_urgent(
    pairs: Mapping[str, Pair | None], failures: Mapping[str, Failure], now: float
) -> str | None:
    """
    Name the certificate to see to now: one that is missing, or ends first; None: none is due.

    Who has failed comes after all who have not, and the later the more often: an order may take
    minutes, and there may be hundreds of names that lead elsewhere by now.
    """

    def turn(name: str) -> tuple[bool, int, float]:
        failure, pair = failures.get(name), pairs[name]
        ends = pair.ends if pair else 0.0
        if failure is None:
            return False, 0, ends
        return failure.holds(now, pair), failure.times + failure.transient, ends

    return min((name for name, pair in pairs.items() if is_due(pair, now)), key=turn, default=None)


def is_ordering(lock: Lock | None, now: float) -> bool:
    """Whether a lock's holder is a member that orders, and not somebody whom one before let in."""
    return lock is not None and lock.holder.by.source == SOURCE and abs(now - lock.at) < LOCK_S


class RefusedByAuthorityError(OperatorError):
    """What the authority itself has against an order."""


class TransientError(OperatorError):
    """The CA was unreachable or failed by itself, so the same order may soon succeed."""


class Acme:
    """Of one instance. `ready` says whether its workers answer an authority that asks."""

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
        self._rests: dict[str, float] = {}  # Until when, by our clock.
        self._waits: dict[str, float] = {}  # Since when a name waits for others to take part.

    def to_part(self) -> bytes:
        """What the next controller should know, or it would try at once what has just failed."""
        failures = self._failures.items()
        return orjson.dumps({name: one.to_plain() for name, one in failures if not one.transient})

    def restore(self, part: bytes) -> None:
        """Undo `to_part`."""
        for name, each in orjson.loads(part).items():
            self._note(name, Failure(*each))

    def hurry(self) -> None:
        """Ask sooner for what has failed often: a reload may have mended it."""
        for name, each in self._failures.items():
            self._failures[name] = replace(each, times=min(each.times, HURRIED_TIMES))

    async def told(self, _: object, params: Plain) -> Plain:
        """Tell another member what we have of a name: only members can read its key."""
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
        """See to one certificate after the other, until cancelled."""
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
        """Have a certificate from the others, or from the authority if it is our turn to ask."""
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
            if not is_ordering(held, self._wall()):  # Else it has it when we ask again.
                why = reply.refusal.detail if reply.refusal else "the lock could not be acquired"
                await self._order_alone(name, account, why)
            return
        try:
            if not await self._others_settle(name, account):
                await self._order(name, account)
        finally:
            release = ReleaseLock(lock=lock, token=held.token, by=by, at=self._wall())
            with suppress(*PROPOSAL_ERRORS):  # It ends by itself.
                await asyncio.shield(self._group.propose(release))

    async def _order_alone(self, name: str, account: Account, why: str) -> None:
        """Order though the group does not say that it is our turn, where time is running out."""
        if self._may_go_alone(name):
            log.warning("%s: requesting the certificate without the cluster lock: %s", name, why)
            await self._order(name, account)

    def _may_go_alone(self, name: str) -> bool:
        """Whether there is no time to wait until the group can say who orders."""
        if (pair := self._pair(name)) is None:
            return self._has_waited(name)
        return is_due(pair, self._wall(), ALONE_SHARE)

    def _has_waited(self, name: str) -> bool:
        """Whether the others have had their time to take part."""
        return self._clock() - self._waits.setdefault(name, self._clock()) > ALONE_S

    def _is_paused(self, name: str) -> bool:
        """Whether an order has just failed, so that the authority is left alone."""
        failure = self._failure(name)
        return failure is not None and failure.holds(self._wall(), self._pair(name))

    def _rest(self, name: str) -> float:
        """Return the seconds until a name is looked at again: not later than its pause ends."""
        failure = self._failure(name)
        if failure is None or not self._is_paused(name):
            return AGAIN_S
        left = failure.at + failure.pause(self._pair(name)) - self._wall()
        return min(left, AGAIN_S if failure.transient else PAUSED_S)

    async def _others_settle(self, name: str, account: Account) -> bool:
        """Take another member's newer certificate, or see why none is to be ordered now."""
        ours = self._shown(name)
        said = await self._group.ask_all("certificate", {"name": name}, ASK_S_MAX)
        for member, answer in said.items():
            if answer.get("ends", 0.0) > (ours.ends if ours else 0.0):
                pem = account.decrypt(answer["pair"], name)
                if pem is None:
                    log.warning(
                        "ACME secret mismatch: %s requests certificates with a different secret "
                        "than this instance",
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
        # The authority may ask any of them, and some are still to be reloaded.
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
            return  # A reload came in between: nobody wants it any more.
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
        """Say that there is no certificate, and let the authority rest for a while."""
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
        """Whether no reload has changed that a certificate is ordered, and there."""
        return name in self._files() and self._config().acme.directory == authority

    async def _take_up(self, name: str, pem: bytes) -> bool:
        """Keep a certificate and its key, and serve it; False if another is needed all the same."""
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
        """Remember how a name's last order went, and have it told with its certificate."""
        files = self._files()
        self._waits.pop(name, None)
        kept = {**self._failures, name: failure}
        self._failures = {key: each for key, each in kept.items() if each and key in files}
        self._certificates.failed = {files[key]: each.why for key, each in self._failures.items()}

    def _files(self) -> dict[str, tuple[str, str]]:
        """Return where the certificate of each name is kept, and its key."""
        if self._named_by is not (config := self._config()):
            self._named_by, self._named = config, ordered_names(config)
        return self._named

    def _pair(self, name: str) -> Pair | None:
        """Return what need not be ordered: None too where an operator has removed the files."""
        files = self._files().get(name)
        return None if files and self._certificates.is_lost(files) else self._shown(name)

    def _shown(self, name: str) -> Pair | None:
        """Return what is shown for a name, if it came from the authority that is asked now."""
        files, authority = self._files().get(name), self._config().acme.directory
        pair = self._certificates.pair(files) if files else None
        return pair if pair and pair.pem.startswith(_signed_by(authority)) else None

    def _failure(self, name: str) -> Failure | None:
        """Return how that authority has refused a name, if it has."""
        failure = self._failures.get(name)
        asked = self._config().acme.directory
        return failure if failure is not None and failure.authority == asked else None


def _signed_by(authority: str) -> bytes:
    """Return the line by which a file says where its certificate comes from."""
    return f"# {authority}\n".encode()


async def _ask_authority(question: Plain) -> str:
    """Have a process of its own ask; return the certificate, its chain, and its key."""
    words = sys.executable, "-m", "lb.control.acme_order"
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
    """Nothing is ordered that could not be kept: authorities count what they give, too."""
    for path in map(Path, files):
        path.parent.mkdir(DIRECTORY_MODE, exist_ok=True)
        Disk().write(spare_path(path), bytes(ROOM_BYTES))


def _write(cert: str, key: str, pem: bytes) -> None:
    """Put both in their places. Whoever looks in between finds that they do not match yet."""
    chain, mark, secret = pem.partition(b"-----BEGIN PRIVATE KEY-----")
    Path(cert).parent.mkdir(DIRECTORY_MODE, exist_ok=True)
    Disk().replace(Path(key), mark + secret)
    Disk().replace(Path(cert), chain)
