"""
Builds config snapshots, sends the changed parts to workers, and tracks which ones they apply.

Changes in quick succession are combined into one config snapshot. A slow worker skips to the latest
one, which limits the data queued for it. The latest config snapshot is also packed and sent to the
supervisor, for workers and controllers that start later.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from lb.admin.middleware import wall_time
from lb.ipc.config_snapshot import Composer, Edition, Sources, digest, pack
from lb.registry import Registry

UNLIVE_MAX = 2  # Maximum unacknowledged config snapshots per worker.
WAITERS_MAX = 1024  # Maximum concurrent requests waiting for workers.
PAST_MAX: Final = 64  # Config snapshots retained to explain how past requests were routed.
PAUSE_MIN = 0.002  # Minimum seconds between config snapshots; changes in between are combined.
PAUSE_COSTS = 3.0  # The pause is also at least this multiple of the last build time.
LOOK_SECONDS: Final = 1.0  # Polling interval of `follow`.
CALM_LOOKS: Final = 2  # Polls for which a value must be stable, because a peer link may flap.


# Parts that workers ignore but the next controller starts from, for example for revoked tokens. A
# change to them must still reach the supervisor.
LASTING = ("control/config", "control/forced")


@dataclass(slots=True)
class _Worker:
    """An attached worker: the config snapshots sent to it and acknowledged by it."""

    send: Callable[..., None]  # `link.FrameStream.send`: preserves order and never blocks.
    sent: dict[str, bytes]  # The parts that the worker holds once it has read everything sent.
    sent_number: int = 0
    live_number: int = 0
    live_revision: int = 0
    unlive: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=UNLIVE_MAX))


class Publisher:
    """
    The only producer of config snapshots.

    Args:
        sources: Returns the inputs of a config snapshot.
        keep: Receives the number and packed bytes of each new config snapshot.
        extra: Returns the `control/` parts, which only controllers read.
        last: The previous controller's last config snapshot, from which numbering continues.
    """

    def __init__(
        self,
        composer: Composer,
        sources: Callable[[], Sources],
        keep: Callable[[int, bytes], None],
        extra: Callable[[], Mapping[str, bytes]] = dict,
        last: Edition | None = None,
    ) -> None:
        self._composer = composer
        self._sources = sources
        self._keep = keep
        self._extra = extra
        self._number = 0 if last is None else last.number
        self._edition: Edition | None = None
        self._past: deque[tuple[float, Edition]] = deque(maxlen=PAST_MAX)
        self._registry: Registry | None = None  # The registry of the latest config snapshot.
        self._workers: dict[int, _Worker] = {}
        self._waiters: set[tuple[Callable[[], bool], asyncio.Future[None]]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._next_at = float("-inf")
        self._closed = False

    # Queries

    @property
    def edition(self) -> Edition:
        """The latest config snapshot. The first access builds one if necessary."""
        return self._edition or self.publish()

    def live_number(self, slot: int) -> int:
        """Return the latest config snapshot number that a worker acknowledged, or 0."""
        worker = self._workers.get(slot)
        return 0 if worker is None else worker.live_number

    def behind(self, number: int) -> set[int]:
        """Return the slots of attached workers that have not applied config snapshot `number`."""
        return {slot for slot, each in self._workers.items() if each.live_number < number}

    def routed_revision(self) -> int:
        """Return the latest registry revision that all attached workers use, or 0 if none."""
        return min(map(self._revision_of, self._workers.values()), default=0)

    def _revision_of(self, worker: _Worker) -> int:
        edition = self._edition
        if edition is not None and worker.live_number == edition.number:
            return edition.revision
        return worker.live_revision

    async def wait_live(self, number: int, seconds: float) -> set[int]:
        """Wait up to `seconds` for workers to apply `number`. Return the slots still behind."""
        await self._wait(lambda: not self.behind(number), seconds)
        return self.behind(number)

    async def wait_routed(self, revision: int, seconds: float) -> bool:
        """
        Wait up to `seconds` until every worker routes with `revision`.

        Returns False on timeout, or if there are too many waiters. That is not an error, because
        the write is already committed.
        """
        if len(self._waiters) >= WAITERS_MAX:
            return self.routed_revision() >= revision
        return await self._wait(lambda: self.routed_revision() >= revision, seconds)

    # Updates

    def touch(self) -> None:
        """Schedule a new config snapshot, because one of its inputs has changed."""
        if self._timer is None and not self._closed:
            loop = asyncio.get_running_loop()
            at = max(loop.time(), self._next_at)
            self._timer = loop.call_at(at, self.publish)

    def take_revision(self, registry: Registry) -> bool:
        """Mark a revision as routed if it does not affect workers. Return False if it does."""
        last = self._registry
        if (
            self._edition is None
            or last is None
            or registry.upstreams is not last.upstreams
            or registry.splits is not last.splits
            or registry.blocks is not last.blocks
            or registry.purges is not last.purges
            or registry.members is not last.members  # Plugins can query the member count.
        ):
            return False
        self._edition = replace(self._edition, revision=registry.revision)
        self._wake()
        return True

    def publish(self) -> Edition:
        """Build and send a config snapshot. If workers would see no change, return the last."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        self._stop_timer()  # First, or an exception below would disable `touch` permanently.
        sources = self._sources()
        self._stop_timer()  # Reading the sources may have called `touch`.
        edition = self._composer.compose(sources, self._number + 1, self._extra())
        self._registry = sources.registry
        last = self._edition
        if last is not None and _same(edition, last):
            if any(edition.parts.get(name) != last.parts.get(name) for name in LASTING):
                self._edition = replace(edition, number=self._number)
                self._keep(self._number, pack(self._edition))
            return self._edition or last
        self._number += 1
        self._edition = edition
        # Omit the controller's parts: they differ every time, while the rest is mostly shared.
        shared = Edition(edition.number, edition.revision, edition.for_workers())
        self._past.append((wall_time(), shared))
        for worker in self._workers.values():
            self._send(worker, edition)
        self._keep(edition.number, pack(edition))
        done = loop.time()
        self._next_at = done + max(PAUSE_MIN, PAUSE_COSTS * (done - began))
        return edition

    def edition_at(self, at: float) -> Edition:
        """Return the config snapshot active at the Unix time `at`, or the oldest one retained."""
        past = [edition for since, edition in self._past if since <= at]
        return past[-1] if past else self._past[0][1] if self._past else self.edition

    def rehearse(self) -> None:
        """Build a config snapshot without sending it, to raise any error in the current inputs."""
        self._composer.compose(self._sources(), self._number + 1)

    def attach(
        self,
        slot: int,
        send: Callable[..., None],
        held: Mapping[str, str] | None = None,
        number: int = 0,
    ) -> None:
        """
        Attach a worker, and send it the parts that it lacks.

        Args:
            held: The digest of each part that the worker already has, by name.
            number: The config snapshot that the worker uses. The next one must have a higher
                number, or the worker would treat it as outdated.
        """
        edition = self.edition
        if number >= self._number:
            # The previous controller exited before the supervisor got its last config snapshot.
            self._number = number + 1
            edition = Edition(self._number, edition.revision, edition.parts)
            self._edition = edition
            self._keep(edition.number, pack(edition))
            for worker in self._workers.values():
                self._send(worker, edition)
        parts = edition.for_workers()
        # Record an outdated part as empty. No real part is empty, so it is resent or dropped.
        sent = {
            name: parts[name] if name in parts and digest(parts[name]) == mark else b""
            for name, mark in (held or {}).items()
        }
        worker = _Worker(send, sent)
        self._workers[slot] = worker
        self._send(worker, edition)

    def detach(self, slot: int) -> None:
        """Stop waiting for a worker that has exited or whose link has closed."""
        if self._workers.pop(slot, None) is not None:
            self._wake()

    def on_live(self, slot: int, number: int) -> None:
        """Handle a worker's acknowledgement that it has applied config snapshot `number`."""
        worker = self._workers.get(slot)
        if worker is None:
            return  # The worker was detached while the message was in flight.
        while worker.unlive and worker.unlive[0][0] <= number:
            worker.live_number, worker.live_revision = worker.unlive.popleft()
        if self._edition is not None:
            self._send(worker, self._edition)
        self._wake()

    def close(self) -> None:
        """Stop publishing, and wake all waiters even if their condition is not met."""
        self._closed = True
        self._stop_timer()
        for _, future in self._waiters:
            if not future.done():
                future.set_result(None)

    # Internals

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _send(self, worker: _Worker, edition: Edition) -> None:
        """Send a worker the changed parts. If it has a backlog, `on_live` retries later."""
        if worker.sent_number >= edition.number or len(worker.unlive) >= UNLIVE_MAX:
            return
        parts = edition.for_workers()
        for name in worker.sent.keys() - parts.keys():
            worker.send("gone", name=name)
        for name, body in parts.items():
            # Usually the same object, so the comparison is cheap.
            if worker.sent.get(name) != body:
                worker.send("part", body, name=name)
        worker.send("commit", number=edition.number)
        worker.sent = parts
        worker.sent_number = edition.number
        worker.unlive.append((edition.number, edition.revision))

    async def _wait(self, reached: Callable[[], bool], seconds: float) -> bool:
        if reached() or self._closed:
            return reached()
        waiter = (reached, asyncio.get_running_loop().create_future())
        self._waiters.add(waiter)
        try:
            async with asyncio.timeout(seconds):
                await waiter[1]
        except TimeoutError:
            return reached()
        finally:
            self._waiters.discard(waiter)
        return reached()

    def _wake(self) -> None:
        for reached, future in self._waiters:
            if not future.done() and reached():
                future.set_result(None)


def _same(edition: Edition, last: Edition) -> bool:
    """Return whether two config snapshots are equal for workers, ignoring `control/` parts."""
    return edition.revision == last.revision and edition.for_workers() == last.for_workers()


async def follow(look: Callable[[], object], on_change: Callable[[], None]) -> None:
    """Poll `look`, and call `on_change` once a new value is stable for `CALM_LOOKS` polls."""
    told, seen, calm = look(), None, 0
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        now = look()
        calm = calm + 1 if now == seen else 1
        seen = now
        if now != told and calm >= CALM_LOOKS:
            told = now
            on_change()
