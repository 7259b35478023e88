"""
The last good registry: the latest committed state, stored independently of the log.

An instance that starts without its cluster, or with a damaged log, routes traffic by this file. The
file is written in the background after changes, at a limited rate; the log holds any newer changes.
Removing a member's log leaves the file intact, so that a single-member cluster can be bootstrapped
from it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from lb.errors import reason_of
from lb.registry import Registry, registry_from_plain, to_plain
from lb.registry.idempotency import Answers
from lb.storage.atomic_file import DamagedError, Disk, UnsettledError, seal, unseal
from lb.storage.recovery import Recovered

log = logging.getLogger(__name__)

LAST_GOOD_FILE = "last-good.json"
LAST_GOOD_FORMAT = 1
WRITE_EVERY = 1.0  # Minimum seconds from a change to its write, so that changes are coalesced.
WRITE_COSTS = 20.0  # The delay grows to this multiple of the last write's duration.
WRITE_EVERY_MAX = 10.0  # Maximum delay, in seconds.


# The last entry applied to a registry: ("log", index, term) for the embedded log, or ("store",
# writer, batch number) for an external store. It reveals whether a reopened log has lost entries or
# diverged.
Place = tuple[str, int, int]
NOWHERE: Place = ("", 0, 0)


class LastGood:
    """Reads and writes `last-good.json` in the data_dir."""

    def __init__(self, data_dir: str | Path, disk: Disk | None = None) -> None:
        self._path = Path(data_dir) / LAST_GOOD_FILE
        self._disk = disk or Disk()
        self.written_at: float | None = None  # Wall-clock modification time of the file read.
        self.place = NOWHERE  # The last entry applied to the registry that was read.
        self._wanted: tuple[Registry, Place] | None = None
        self._written: tuple[str, int] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._writing: asyncio.Task[None] | None = None
        self._failed = False
        self._pause = WRITE_EVERY

    def read(self) -> Registry | None:
        """Return the stored registry, or None if the file is missing, unreadable or damaged."""
        try:
            data = self._disk.read(self._path)
            if data is None:
                return None
            form, body = unseal(data)
            if form != LAST_GOOD_FORMAT:
                raise DamagedError(f"this version of Accord does not support file format {form}")
            registry, self.place = registry_from_plain(body["registry"]), tuple(body["place"])
            self.written_at = self._path.stat().st_mtime
        except (OSError, DamagedError, KeyError, TypeError, ValueError, AttributeError) as error:
            log.warning("cannot load %s: %s", self._path, reason_of(error))
            return None
        self._written = (registry.id, registry.revision)
        return registry

    def keep(self, registry: Registry, place: Place = NOWHERE) -> None:
        """Schedule a background write of `registry`."""
        self._wanted = registry, place
        if self._timer is None and self._writing is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._pause, self._write_soon)

    async def close(self) -> None:
        """Flush any pending write."""
        if self._writing is not None:
            await self._writing
        if self._timer is not None:
            self._timer.cancel()
        if self._wanted is not None:
            await asyncio.to_thread(self.write, *self._wanted)

    def write(self, registry: Registry, place: Place = NOWHERE) -> bool:
        """Write in the calling thread and return whether it succeeded. Log only the first error."""
        if self._written == (registry.id, registry.revision):
            return True
        try:
            # Omit the results stored for idempotency keys; only retried writes need them.
            body = {"registry": to_plain(replace(registry, answers=Answers())), "place": place}
            self._disk.replace(self._path, seal(LAST_GOOD_FORMAT, body))
        except (OSError, UnsettledError) as error:
            if not self._failed:
                log.warning("cannot write %s: %s", self._path, reason_of(error))
            self._failed = True
            return False
        self._failed = False
        self._written = (registry.id, registry.revision)
        return True

    def _write_soon(self) -> None:
        self._timer = None
        self._writing = asyncio.get_running_loop().create_task(self._write_wanted())

    async def _write_wanted(self) -> None:
        wanted, self._wanted = self._wanted, None
        written = wanted is None
        try:
            if wanted is not None:
                loop = asyncio.get_running_loop()
                began = loop.time()
                written = await asyncio.to_thread(self.write, *wanted)
                # Encoding a large registry is slow, and a CPU-bound thread slows the event loop.
                costs = WRITE_COSTS * (loop.time() - began)
                self._pause = min(max(WRITE_EVERY, costs), WRITE_EVERY_MAX)
        finally:
            self._writing = None
            if not written:  # Retry: the next change may be months away.
                self._wanted = self._wanted or wanted
            self._keep_newer()

    def _keep_newer(self) -> None:
        """Schedule another write if one became pending during the last."""
        if self._wanted is not None:
            self.keep(*self._wanted)


class RoutedRegistry:
    """
    The registry that traffic is routed by: the log's, or the last good one if that is newer.

    `kept` holds the last good registry until the log catches up with it. `kept_at` is when it was
    last known to be current, on the monotonic clock `now`.
    """

    def __init__(
        self, data_dir: str | Path, now: Callable[[], float], wall: Callable[[], float]
    ) -> None:
        self.registry = Registry(id="")
        self.kept: Registry | None = None
        self.place = NOWHERE  # The last entry applied to the registry.
        self.kept_at = now()
        self._wall = wall
        self._last_good = LastGood(data_dir)

    async def open(self) -> None:
        """Load the last good registry and make it active."""
        self.kept = await asyncio.to_thread(self._last_good.read)
        self.place = self._last_good.place
        if (written := self._last_good.written_at) is not None:
            self.kept_at -= max(0.0, self._wall() - written)
        self.follow(None)

    async def close(self) -> None:
        """Flush any pending write."""
        await self._last_good.close()

    def outran(self, group: str, recovered: Recovered) -> bool:
        """Return whether the last good registry reflects an entry that the recovered log lacks."""
        kind, index, term = self.place
        if self.kept is None or self.kept.id != group or kind != "log":
            return False
        if recovered.identity.member not in self.kept.members:
            return False  # The registry predates a rejoin, and the log is still catching up.
        terms = {entry.index: entry.term for entry in recovered.entries}
        return index > recovered.snapshot.index and terms.get(index) != term

    def is_of_one(self, member: int) -> bool:
        """Return whether `member` is the only member in the last good registry."""
        return self.kept is not None and set(self.kept.members) == {member}

    def follow(self, ours: Registry | None, place: Place = NOWHERE) -> None:
        """Update from the log's registry `ours`, applied up to `place`. None means no log."""
        kept = self.kept
        if ours is None:
            self.registry = kept or self.registry
            return
        behind = kept is not None and (
            ours.revision < kept.revision if ours.id == kept.id else ours.revision == 0
        )
        if kept is not None and behind:
            self.registry = kept
            return
        self.kept = None
        self.registry, self.place = ours, place
        self._last_good.keep(ours, place)

    def hold(self) -> None:
        """Pin the current registry, because the next log may be behind it."""
        self.kept = self.registry

    async def salvage(self, read: Registry | None) -> bool:
        """
        Save a registry salvaged from an unusable log, if it is newer than the last good one.

        Returns False if the write fails.
        """
        kept = self.kept
        known = kept.revision if kept is not None and read and kept.id == read.id else 0
        if read is None or read.revision <= known:
            return True
        self.kept = read
        self.follow(None)
        return await asyncio.to_thread(self._last_good.write, read)
