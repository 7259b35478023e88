"""
The chaos workload: clients that write and read, and watchers that follow the event stream.

A client makes one call at a time and retries it on other instances. A write keeps its idempotency
key, so it is applied at most once. If a client gives up, the outcome is unknown unless every
attempt was definitely refused. Calls are unconditional writes, compare-and-swap writes, or reads.
"""

import http.client
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.checkers import CALLS_OF_A_KEY_MAX, ReportedRevision, WatcherLog, note_of
from harness.daemons.daemon import connection_to
from simulator.histories import NEVER, Call, End, History, Kind

UPSTREAMS = ("u0", "u1", "u2", "u3")
KEYS_AT_A_TIME = 8
# Timeouts before trying the next instance, since this one may be paused. With the longer timeout, a
# client more often receives an explicit error.
TRY_SECONDS = (2.5, 7.0)
KINDS = (Kind.READ, Kind.PUT, Kind.CAS, Kind.CAS)
PAUSE_SECONDS = 0.05  # Delay after a refused attempt.
REST_SECONDS = 0.02  # Maximum delay between a client's calls.
WAIT_TIMEOUT_S = (2.0, 6.0, 6.0, 20.0)
WATCH_SECONDS = 3.0  # A watcher switches instance after this long without data.

AdminEndpoint = tuple[str, int | str]  # An instance's name and admin API address.


class SharedClientState:
    """State shared by all clients: the history, and the last seen values for CAS writes."""

    def __init__(self, seed: int, calls_max: int) -> None:
        self.history = History()
        self.counts: Counter[str] = Counter()
        self.surprises: list[str] = []  # Unexpected responses.
        self.stopping = threading.Event()
        self.calm = threading.Event()  # Set when faults have ended; clients then never give up.
        self._rng = random.Random(seed)
        self._calls_max = calls_max
        self._lock = threading.Lock()
        self._seen: dict[str, tuple[int, int]] = {}  # Value and its revision.
        self._of_key: Counter[str] = Counter()
        self._keys: list[str] = []
        self._made = 0

    @property
    def completed(self) -> int:
        """Return the number of successfully completed calls."""
        return self.counts["ok"]

    def think(self, client: int, kinds: Sequence[Kind]) -> tuple[Call, int] | None:
        """Generate a call and the revision that a CAS expects, or None at the call limit."""
        with self._lock:
            if len(self.history.calls) >= self._calls_max or self.stopping.is_set():
                return None
            key = self._rng.choice(self._open_keys())
            self._of_key[key] += 1
            kind = self._rng.choice(kinds)
            expected, revision = self._seen.get(key, (0, 0))
            number = len(self.history.calls) + 1
            call = Call(client, number, kind, key, time.monotonic_ns(), number, expected)
            self.history.calls.append(call)
            return call, revision

    def record(self, call: Call, end: End, seen: tuple[int, int] | None = None) -> None:
        """Record a call's outcome and the value that it saw."""
        with self._lock:
            if seen is not None and seen[1] >= self._seen.get(call.key, (0, 0))[1]:
                self._seen[call.key] = seen
            self.counts[end.value] += 1
            call.end = end
            call.returned = NEVER if end is End.UNKNOWN else time.monotonic_ns()

    def surprise(self, text: str) -> None:
        """Record an unexpected response."""
        with self._lock:
            self.surprises.append(text)

    def _open_keys(self) -> list[str]:
        """Return the active keys, rotated so that each gets only a few, closely spaced calls."""
        self._keys = [key for key in self._keys if self._of_key[key] < CALLS_OF_A_KEY_MAX]
        while len(self._keys) < KEYS_AT_A_TIME:
            self._made += 1
            upstream = UPSTREAMS[self._made % len(UPSTREAMS)]
            self._keys.append(f"{upstream}/10.9.{self._made >> 8}.{self._made & 255}:80")
        return self._keys


@dataclass(frozen=True, slots=True)
class ApiResponse:
    """One response from an instance."""

    status: int
    plain: dict[str, Any]
    etag: str


class Client(threading.Thread):
    """
    One client, whose reads are linearizable if `consistent` is set and local otherwise.

    Every second consistent client only reads, and stays with any instance that responds.
    """

    def __init__(
        self,
        number: int,
        admin_endpoints: Sequence[AdminEndpoint],
        notes: SharedClientState,
        *,
        consistent: bool = True,
        rest: float = REST_SECONDS,
    ) -> None:
        super().__init__(name=f"client {number}", daemon=True)
        self._number = number
        self._admin_endpoints = admin_endpoints
        self._notes = notes
        self._consistent = consistent
        self._kinds = KINDS if consistent or number % 2 else (Kind.READ,)
        self._wait_timeout_s = TRY_SECONDS[number % len(TRY_SECONDS)]
        self._rng = random.Random(number)
        self._at = number % len(admin_endpoints)
        self._connection: http.client.HTTPConnection | None = None
        self._rest = rest
        self._pause = threading.Event().wait

    def run(self) -> None:
        """Make calls until the limit is reached."""
        try:
            while (thought := self._notes.think(self._number, self._kinds)) is not None:
                self._make(*thought)
                self._pause(self._rest * self._rng.random())
        finally:
            self._leave()

    def _make(self, call: Call, revision: int) -> None:
        notes = self._notes
        give_up = time.monotonic() + self._rng.choice(WAIT_TIMEOUT_S)
        unsure = False
        while True:
            try:
                response = self._ask(call, revision)
            except OSError, http.client.HTTPException, ValueError:
                unsure = True
                self._leave()
                self._pause(PAUSE_SECONDS)
            else:
                if response.status in (200, 201, 404, 412):
                    self._take(call, response)
                    return
                if response.status == 504:
                    unsure = True
                    notes.counts["told unknown"] += 1
                elif response.status == 503:
                    notes.counts["told no quorum"] += 1
                else:
                    notes.surprise(f"{call}: {response.status} {response.plain}")
                self._leave()
                self._pause(PAUSE_SECONDS)
            if time.monotonic() > give_up and not notes.calm.is_set():
                wrote = call.kind is not Kind.READ
                notes.record(call, End.UNKNOWN if unsure and wrote else End.FAILED)
                return

    def _take(self, call: Call, response: ApiResponse) -> None:
        """Record a response that determines the call's outcome."""
        notes = self._notes
        seen: tuple[int, int] | None = None
        if call.kind is Kind.READ:
            call.revision = response.plain["revision"]
            shown = {each["address"]: each for each in response.plain["backends"]}
            backend = shown.get(call.key.partition("/")[2])
            if backend is not None:
                call.value = int(backend["labels"]["v"])
                seen = call.value, backend["revision"]
        elif response.status in (200, 201):
            call.revision = response.plain["revision"]
            seen = call.put, call.revision
        elif response.status == 412 and call.kind is Kind.CAS:
            call.done = False
            call.revision = response.plain["revision"]
            notes.counts["told no"] += 1
        else:
            notes.surprise(f"{call}: {response.status} {response.plain}")
            notes.record(call, End.FAILED)
            return
        notes.record(call, End.OK, seen)

    def _ask(self, call: Call, revision: int) -> ApiResponse:
        upstream, _, backend = call.key.partition("/")
        path = f"/v1/upstreams/{upstream}"
        if call.kind is Kind.READ:
            return self._exchange("GET", path + ("?consistent=true" if self._consistent else ""))
        fields = {"Content-Type": "application/json", "Idempotency-Key": note_of(call)}
        if call.kind is Kind.CAS:
            fields |= {"If-Match": f'"{revision}"'} if revision else {"If-None-Match": "*"}
        body = json.dumps({"state": "disabled", "labels": {"v": str(call.put)}})
        path += f"/backends/{backend}?note={note_of(call)}"
        return self._exchange("PUT", path, body, fields)

    def _exchange(
        self, method: str, path: str, body: str | None = None, fields: dict[str, str] | None = None
    ) -> ApiResponse:
        if self._connection is None:
            self._connection = connection_to(self._admin_endpoints[self._at][1], self._wait_timeout_s)
        self._connection.request(method, path, body, fields or {})
        response = self._connection.getresponse()
        return ApiResponse(response.status, json.loads(response.read()), response.headers.get("ETag", ""))

    def _leave(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        self._at = self._rng.randrange(len(self._admin_endpoints))


class Watcher(threading.Thread):
    """Follows the cluster's events, resuming from its last revision when it changes instance."""

    def __init__(self, number: int, admin_endpoints: Sequence[AdminEndpoint], start: int) -> None:
        super().__init__(name=f"watcher {number}", daemon=True)
        self.watched = WatcherLog(f"watcher {number}", start)
        self.resumed: Counter[str] = Counter()
        self.surprises: list[str] = []
        self.may_skip = False  # Set after all instances have restarted and lost their events.
        self._oldest: dict[str, int] = {}  # The oldest retained revision of each instance.
        self._admin_endpoints = admin_endpoints
        self._rng = random.Random(number)
        self._over = threading.Event()

    @property
    def newest(self) -> int:
        """Return the last revision that was received or skipped."""
        reported = self.watched.reported_revisions
        return max(
            reported[-1].revision if reported else self.watched.start - 1, self.watched.skipped.stop - 1
        )

    def finish(self) -> None:
        """Stop watching."""
        self._over.set()

    def run(self) -> None:
        """Watch until `finish` is called."""
        while not self._over.is_set():
            name, place = self._rng.choice(self._admin_endpoints)
            connection = connection_to(place, WATCH_SECONDS)
            try:
                self._follow(name, connection)
            except OSError, http.client.HTTPException:
                self.resumed["after an error"] += 1
            finally:
                connection.close()
            self._over.wait(PAUSE_SECONDS)

    def _follow(self, name: str, connection: http.client.HTTPConnection) -> None:
        fields = {"Last-Event-ID": str(self.newest)}
        connection.request("GET", "/v1/events", headers=fields)
        response = connection.getresponse()
        if response.status != 200:
            text = response.read().decode()
            if response.status == 503:
                self.resumed["refused"] += 1
            elif response.status == 410:  # The instance restarted and has no earlier events.
                self.resumed["compacted"] += 1
                self._skip_if_lost(name, json.loads(text)["oldest_revision"])
            else:
                self.surprises.append(f"{name} from {self.newest}: {response.status} {text}")
            return
        while not self._over.is_set():
            frame = read_frame(response.readline)
            if frame is None:
                self.resumed["ended"] += 1
                return
            self.hear(frame)

    def _skip_if_lost(self, name: str, oldest: int) -> None:
        """If no instance retains the next revision, resume at the oldest one, as the API advises."""
        if not self.may_skip or self.watched.skipped:
            return
        self._oldest[name] = oldest
        if len(self._oldest) == len(self._admin_endpoints):
            self.watched.skipped = range(self.newest + 1, min(self._oldest.values()))

    def hear(self, frame: dict[str, str]) -> None:
        """Record an event."""
        if (reported := reported_revision(frame)) is not None:
            self.watched.reported_revisions.append(reported)


def reported_revision(frame: dict[str, str]) -> ReportedRevision | None:
    """Return the change that an event reports, or None for a bookmark or other control event."""
    if "id" not in frame or frame.get("event") in ("bookmark", "created", "closed"):
        return None
    data = json.loads(frame["data"])
    by = data.get("by") or {}
    keys = tuple(f"{change['upstream']}/{change['key']}" for change in data["changes"])
    return ReportedRevision(int(frame["id"]), by.get("note") or "", keys, data.get("text", ""))


def read_frame(readline: Callable[[], bytes]) -> dict[str, str] | None:
    """Read one server-sent event, skipping comments. Return None at the end of the stream."""
    frame: dict[str, str] = {}
    while line := readline():
        text = line.decode().rstrip("\r\n")
        if not text:
            if frame:
                return frame
            continue
        name, _, value = text.partition(":")
        if name:
            value = value.removeprefix(" ")
            frame[name] = f"{frame[name]}\n{value}" if name in frame else value
    return None
