"""
Check the time-based guarantees of backend leases and locks.

All times come from this process's clock. A guarantee is counted from before its request was sent,
and an expiry is observed after it happened, so the checks have no false positives.
"""

import http.client
import itertools
import json
import random
import threading
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.clients import AdminEndpoint, Watcher
from harness.daemons.daemon import connection_to

TTL = 5.0
UPSTREAM = "leased"
LOCKS = ("x", "y")
DEAD_SECONDS = (8.0, 30.0)  # Range of times for which a dead backend stops renewing.
TRY_SECONDS = 4.0
WAIT_SECONDS = 10


@dataclass(slots=True)
class Lease:
    """A registration, with its revision and the time until which it is guaranteed."""

    key: str
    revision: int
    until: float


@dataclass(frozen=True, slots=True)
class LeaseExpiry:
    """A lease expiry that a watcher received at time `seen`."""

    key: str
    revision: int
    seen: float


@dataclass(frozen=True, slots=True)
class Held:
    """The interval in which a holder relied on its lock: from the grant to release or expiry."""

    lock: str
    token: int
    began: float
    ended: float


def check_leases(leases: Sequence[Lease], ends: Iterable[LeaseExpiry]) -> Iterator[str]:
    """Check that no lease expired before its guaranteed time."""
    by_key: dict[str, list[Lease]] = defaultdict(list)
    for lease in sorted(leases, key=lambda each: each.revision):
        by_key[lease.key].append(lease)
    for end in set(ends):
        meant = [each for each in by_key[end.key] if each.revision < end.revision]
        if meant and end.seen < meant[-1].until:
            early = meant[-1].until - end.seen
            yield f"{meant[-1]} ended {early:.2f} s too early, at revision {end.revision}"


def check_locks(held: Iterable[Held]) -> Iterator[str]:
    """Check that a lock has one holder at a time and that fencing tokens increase."""
    by_lock: dict[str, list[Held]] = defaultdict(list)
    for each in sorted(held, key=lambda each: each.token):
        by_lock[each.lock].append(each)
    for some in by_lock.values():
        for one, other in itertools.pairwise(some):
            if one.token == other.token:
                yield f"one token for two: {one}, {other}"
            elif other.began < one.ended:
                yield f"held by two at once: {one}, {other}"


class ExpiryRecorder(Watcher):
    """Records which leases expired and when each event arrived."""

    def __init__(self, number: int, admin_endpoints: Sequence[AdminEndpoint], start: int) -> None:
        super().__init__(number, admin_endpoints, start)
        self.ends: list[LeaseExpiry] = []

    def hear(self, frame: dict[str, str]) -> None:
        super().hear(frame)
        data = json.loads(frame["data"]) if "data" in frame else {}
        if data.get("kind") == "expire-leases":
            seen = time.monotonic()
            for change in data["changes"]:
                if change["action"] == "removed":
                    key = f"{change['upstream']}/{change['key']}"
                    self.ends.append(LeaseExpiry(key, data["revision"], seen))


class FailoverClient(threading.Thread):
    """A holder of a lease or lock. It uses any instance and switches after an error."""

    def __init__(self, name: str, admin_endpoints: Sequence[AdminEndpoint], seed: int) -> None:
        super().__init__(name=name, daemon=True)
        self.counts: Counter[str] = Counter()
        self.over = threading.Event()
        self.rng = random.Random(f"{seed}/{name}")
        self._admin_endpoints = admin_endpoints
        self._at = self.rng.choice(admin_endpoints)

    def ask(self, method: str, path: str, body: object = None, wait_timeout_s: float = 0.0) -> Any:
        """Return the JSON body of a successful response, or None."""
        connection = connection_to(self._at[1], wait_timeout_s or TRY_SECONDS)
        fields = {"Content-Type": "application/json", "Idempotency-Key": uuid.uuid4().hex}
        try:
            connection.request(method, path, json.dumps(body or {}), fields)
            response = connection.getresponse()
            result = json.loads(response.read())
        except OSError, http.client.HTTPException, ValueError:
            self._at = self.rng.choice(self._admin_endpoints)
            return None
        finally:
            connection.close()
        if response.status >= 500:
            self._at = self.rng.choice(self._admin_endpoints)
        return result if response.status in (200, 201) else None


class LeasedBackend(FailoverClient):
    """A backend that registers itself and renews, and is dead now and then."""

    def __init__(self, number: int, admin_endpoints: Sequence[AdminEndpoint], seed: int) -> None:
        super().__init__(f"tenant {number}", admin_endpoints, seed)
        self.leases: list[Lease] = []
        self._key = f"10.8.0.{number}:80"
        self._path = f"/v1/upstreams/{UPSTREAM}/backends/{self._key}"

    def run(self) -> None:
        while not self.over.is_set():
            if not self._register():
                self.over.wait(0.2)
                continue
            while self._renew() and self.rng.random() > 0.03:
                self.over.wait(TTL / 3)
                if self.over.is_set():
                    return
            if self.rng.random() < 0.5:
                self.counts["leases left alone"] += 1
                self.over.wait(self.rng.uniform(*DEAD_SECONDS))

    def _register(self) -> bool:
        sent_at = time.monotonic()
        result = self.ask("PUT", self._path, {"ttl": f"{TTL:g}s", "state": "disabled"})
        if result is not None:
            self.counts["leases"] += 1
            self.leases.append(Lease(f"{UPSTREAM}/{self._key}", result["revision"], sent_at + TTL))
        return result is not None

    def _renew(self) -> bool:
        """Renew the lease, retrying while it is valid. Return False if it has expired."""
        lease = self.leases[-1]
        while time.monotonic() < lease.until and not self.over.is_set():
            sent_at = time.monotonic()
            if self.ask("POST", f"{self._path}/renew") is not None:
                self.counts["renewals of leases"] += 1
                lease.until = sent_at + TTL
                return True
            self.over.wait(0.2)
        return False


class Holder(FailoverClient):
    """Queues for a lock, holds it briefly, and then releases it or is cut off."""

    def __init__(self, number: int, admin_endpoints: Sequence[AdminEndpoint], seed: int) -> None:
        super().__init__(f"holder {number}", admin_endpoints, seed)
        self.held: list[Held] = []

    def run(self) -> None:
        while not self.over.is_set():
            lock = self.rng.choice(LOCKS)
            body = {"owner": self.name, "ttl": f"{TTL:g}s"}
            path = f"/v1/locks/{lock}"
            result = self.ask("PUT", f"{path}?wait={WAIT_SECONDS}s", body, WAIT_SECONDS + TTL)
            if result is None:
                self.over.wait(0.2)
                continue
            self._keep(lock, path, result["token"])
            self.over.wait(self.rng.uniform(0.0, 2.0))

    def _keep(self, lock: str, path: str, token: int) -> None:
        # A waiter cannot know when the lock was granted, so it relies on it only after a renewal.
        until = self._renewed(path, token, 0.0)
        began = time.monotonic()
        if not until:
            return
        self.counts["locks"] += 1
        leaves = began + self.rng.uniform(0.0, 2 * TTL)
        while time.monotonic() < min(leaves, until) and not self.over.is_set():
            self.over.wait(min(TTL / 3, max(0.0, leaves - time.monotonic())))
            until = self._renewed(path, token, until)
        if time.monotonic() >= until:
            self.counts["locks abandoned after a missing reply"] += 1
        self.held.append(Held(lock, token, began, min(until, time.monotonic())))
        self.ask("DELETE", f"{path}?token={token}")

    def _renewed(self, path: str, token: int, until: float) -> float:
        """Renew a lock and return the time until which it is guaranteed."""
        sent_at = time.monotonic()
        if self.ask("PUT", path, {"token": token}, TTL / 3) is None:
            return until
        return sent_at + TTL
