"""
Holds: periods in which an ACME request must not be sent, because it is known that it would fail.

A hold comes from a CA's rate limit, or from a challenge record that the CA's resolver may still have
in its cache. Unlike a backoff, it is not ended by a reload or a restart, because neither changes the
state of the CA. Members share their holds, since they have one account and the same records.

Holds are not in the registry, because orders must also work without a quorum.
"""

import asyncio
import logging
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

import orjson

from lb.errors import error_reason
from lb.storage.atomic_file import AtomicFileIo, NotDurableError
from lb.storage.data_dir import DIRECTORY_MODE
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

HOLDS_FILE: Final = "holds.json"  # In the directory of the certificates.
HOLDS_MAX: Final = 10_000
CACHE_WAIT_MAX_S: Final = 3600  # A longer TTL is treated as this long. CAs limit their caching too.
CACHE_MARGIN_S: Final = 2.0  # Caches count whole seconds, and a poll needs time too.
# One name's rate limit may be mistaken for the account's, so it delays the others for at most this
# long. Let's Encrypt counts an account's orders over the same period.
ACCOUNT_HOLD_MAX_S: Final = 3 * 3600.0

# The subjects of holds, other than those from `name_subject` and `record_subject`.
ACCOUNT: Final = "account"
RENEWAL_INFO: Final = "renewal-info"
# What a CA's rate limit applies to, other than `ACCOUNT`.
NAME: Final = "name"
UNKNOWN: Final = "unknown"
_RECORD_PREFIX: Final = "record "


def name_subject(hostname: str) -> str:
    """Return the subject of a hold on the orders for one hostname."""
    return f"name {hostname}"


def record_subject(record: str) -> str:
    """Return the subject of a hold on the validations that use one challenge record."""
    return _RECORD_PREFIX + record


@dataclass(frozen=True, slots=True)
class Hold:
    """
    One hold.

    Attributes:
        ca: The directory URL of the CA.
        subject: What must wait.
        at: When the hold began, in Unix time.
        wait_s: Its duration in seconds.
        reason: The CA's message for a rate limit; otherwise empty.
        scope: For a rate limit, what the CA's message says that it applies to.
    """

    ca: str
    subject: str
    at: float
    wait_s: float
    reason: str = ""
    scope: str = ""

    @property
    def until(self) -> float:
        """The end of the hold, in Unix time."""
        return self.at + self.wait_s

    def is_active(self, now: float) -> bool:
        """Return whether the hold still applies, allowing for clock steps and skew."""
        return abs(now - self.at) < self.wait_s


class Holds:
    """The active holds. For each CA and subject, the hold that began last replaces the others."""

    def __init__(self) -> None:
        self._holds: dict[tuple[str, str], Hold] = {}
        self._saved: dict[tuple[str, str], Hold] = {}
        self._directory = ""  # The directory that `load` has read.
        self._file_lock = asyncio.Lock()

    def add(self, holds: Iterable[Hold], now: float) -> None:
        """Add holds, and drop those that have ended. `now` is Unix time."""
        known = {key: each for key, each in self._holds.items() if each.is_active(now)}
        for hold in holds:
            key = hold.ca, hold.subject
            if key not in known or hold.at >= known[key].at:
                known.pop(key, None)
                known[key] = hold
        self._holds = {key: each for key, each in list(known.items())[-HOLDS_MAX:] if each.is_active(now)}

    def add_rate_limit(self, limit: Hold) -> None:
        """
        Add the rate limit on one hostname, and hold all other orders too if it applies to the account.

        If the CA did not say what the limit applies to, the second such hostname decides that.
        """
        is_repeated = limit.scope == UNKNOWN and any(
            (each.ca, each.scope) == (limit.ca, UNKNOWN)
            and each.subject != limit.subject
            and each.is_active(limit.at)
            for each in self._holds.values()
        )
        account = replace(limit, subject=ACCOUNT, wait_s=min(limit.wait_s, ACCOUNT_HOLD_MAX_S), scope=ACCOUNT)
        self.add([limit, account] if limit.scope == ACCOUNT or is_repeated else [limit], limit.at)

    def longest(self, ca: str, subjects: Iterable[str], now: float) -> Hold | None:
        """Return the active hold on any of the subjects that ends last, or None."""
        found = [hold for each in subjects if (hold := self._holds.get((ca, each))) and hold.is_active(now)]
        return max(found, key=lambda hold: hold.until, default=None)

    def cached_records(self, ca: str, now: float) -> list[str]:
        """Return the names of the challenge records that the CA may have in its cache."""
        return [
            each.subject.removeprefix(_RECORD_PREFIX)
            for each in self._holds.values()
            if each.ca == ca and each.subject.startswith(_RECORD_PREFIX) and each.is_active(now)
        ]

    def for_peer(self, hostname: str) -> tuple[Hold, ...]:
        """Return the holds that may concern another member's order for a hostname."""
        return tuple(
            each
            for each in self._holds.values()
            if each.subject in (ACCOUNT, name_subject(hostname)) or each.subject.startswith(_RECORD_PREFIX)
        )

    async def load(self, directory: str, now: float) -> None:
        """Add the holds that an earlier process saved in a directory, unless that was done already."""
        async with self._file_lock:
            if directory == self._directory:
                return
            self._directory, path = directory, Path(directory, HOLDS_FILE)
            try:
                content = await asyncio.to_thread(AtomicFileIo().read, path)
                self.add([Hold(**each) for each in orjson.loads(content or b"[]")], now)
            except (OSError, ValueError, TypeError) as error:
                log.warning(
                    "cannot read %s, so a certificate may be requested too early: %s",
                    path,
                    error_reason(error),
                )
            self._saved = self._holds

    async def save(self) -> None:
        """Write the holds to the directory given to `load`, if they have changed."""
        async with self._file_lock:
            if self._holds == self._saved or not self._directory:
                return
            self._saved, path = self._holds, Path(self._directory, HOLDS_FILE)
            try:
                await asyncio.to_thread(_write_file, path, orjson.dumps(list(self._saved.values())))
            except (OSError, NotDurableError) as error:
                log.warning(
                    "cannot write %s, so a certificate may be requested too early after a restart: %s",
                    path,
                    error_reason(error),
                )


def _write_file(path: Path, content: bytes) -> None:
    path.parent.mkdir(DIRECTORY_MODE, exist_ok=True)
    AtomicFileIo().replace(path, content)
