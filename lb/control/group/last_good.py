"""The last registry that this instance knew to be agreed on, kept where no log can spoil it.

An instance that starts without its group, or whose log is damaged, serves by this file. It is
written after changes, at most once in a while, and never waited for: what it lacks, the log
has. Wiping a member leaves it alone, so that a group of one can be founded anew from it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from lb.control.storage.atomic_file import DamagedError, Disk, UnsettledError, seal, unseal
from lb.control.storage.recovery import Recovered
from lb.errors import reason_of
from lb.registry import Registry, registry_from_plain, to_plain
from lb.registry.answers import Answers

log = logging.getLogger(__name__)

LAST_GOOD_FILE = "last-good.json"
LAST_GOOD_FORMAT = 1
WRITE_EVERY = 1.0  # Seconds from a change to its write, in which more may come.
WRITE_COSTS = 20.0  # As many times longer than the last write took, where that is more,
WRITE_EVERY_MAX = 10.0  # but not longer than this.


# Up to which entry a registry has all: ("log", index, term) of our own log, ("store", writer,
# number) of a store's. So it shows if one that is read again is an older one, or another.
Place = tuple[str, int, int]
NOWHERE: Place = ("", 0, 0)


class LastGood:
    """`last-good.json` in the data_dir."""

    def __init__(self, data_dir: str | Path, disk: Disk | None = None) -> None:
        self._path = Path(data_dir) / LAST_GOOD_FILE
        self._disk = disk or Disk()
        self.written_at: float | None = None  # Wall time of what was read,
        self.place = NOWHERE  # and up to where it has all.
        self._wanted: tuple[Registry, Place] | None = None
        self._written: tuple[str, int] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._writing: asyncio.Task[None] | None = None
        self._failed = False
        self._pause = WRITE_EVERY

    def read(self) -> Registry | None:
        """Return what is kept; None if there is nothing, or nothing that can be trusted."""
        try:
            data = self._disk.read(self._path)
            if data is None:
                return None
            form, body = unseal(data)
            if form != LAST_GOOD_FORMAT:
                raise DamagedError(f"this version does not support format {form}")
            registry, self.place = registry_from_plain(body["registry"]), tuple(body["place"])
            self.written_at = self._path.stat().st_mtime
        except (OSError, DamagedError, KeyError, TypeError, ValueError, AttributeError) as error:
            log.warning("cannot load %s: %s", self._path, reason_of(error))
            return None
        self._written = (registry.id, registry.revision)
        return registry

    def keep(self, registry: Registry, place: Place = NOWHERE) -> None:
        """Have a registry written soon."""
        self._wanted = registry, place
        if self._timer is None and self._writing is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(self._pause, self._write_soon)

    async def close(self) -> None:
        """Write what is not yet written."""
        if self._writing is not None:
            await self._writing
        if self._timer is not None:
            self._timer.cancel()
        if self._wanted is not None:
            await asyncio.to_thread(self.write, *self._wanted)

    def write(self, registry: Registry, place: Place = NOWHERE) -> bool:
        """Write it now, in the calling thread; a disk that can't is told of once."""
        if self._written == (registry.id, registry.revision):
            return True
        try:
            # Without the answers to idempotency keys, which only repeated writes need.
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
                # A thread that computes slows the loop down, and a large registry takes a while.
                costs = WRITE_COSTS * (loop.time() - began)
                self._pause = min(max(WRITE_EVERY, costs), WRITE_EVERY_MAX)
        finally:
            self._writing = None
            if not written:  # There may be room later, and no change for months.
                self._wanted = self._wanted or wanted
            self._keep_newer()

    def _keep_newer(self) -> None:
        """Go on with what came while we wrote."""
        if self._wanted is not None:
            self.keep(*self._wanted)


class RoutedRegistry:
    """
    The registry that this instance routes by: what its log says, or what was kept if that is more.

    `kept` is the last good one, while the log is behind it. `kept_at` is when that was the
    newest, for all we know, by the clock `now`.
    """

    def __init__(
        self, data_dir: str | Path, now: Callable[[], float], wall: Callable[[], float]
    ) -> None:
        self.registry = Registry(id="")
        self.kept: Registry | None = None
        self.place = NOWHERE  # Up to where the registry has all.
        self.kept_at = now()
        self._wall = wall
        self._last_good = LastGood(data_dir)

    async def open(self) -> None:
        """Begin with what was kept."""
        self.kept = await asyncio.to_thread(self._last_good.read)
        self.place = self._last_good.place
        if (written := self._last_good.written_at) is not None:
            self.kept_at -= max(0.0, self._wall() - written)
        self.follow(None)

    async def close(self) -> None:
        """Write what is not yet written."""
        await self._last_good.close()

    def outran(self, group: str, recovered: Recovered) -> bool:
        """Whether what was kept came from more of a member's log than is there now."""
        kind, index, term = self.place
        if self.kept is None or self.kept.id != group or kind != "log":
            return False
        if recovered.identity.member not in self.kept.members:
            return False  # It is of the time before we joined anew, and we have not caught up yet.
        terms = {entry.index: entry.term for entry in recovered.entries}
        return index > recovered.snapshot.index and terms.get(index) != term

    def is_of_one(self, member: int) -> bool:
        """Whether what was kept is of a group that has no other member."""
        return self.kept is not None and set(self.kept.members) == {member}

    def follow(self, ours: Registry | None, place: Place = NOWHERE) -> None:
        """Take in what the log says, if there is one, and up to where it was applied."""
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
        """Keep to what is routed by: what comes next may be older."""
        self.kept = self.registry

    async def salvage(self, read: Registry | None) -> bool:
        """
        Keep what could be read from a log that is of no more use, if it is more than was kept.

        False: the disk does not take it.
        """
        kept = self.kept
        known = kept.revision if kept is not None and read and kept.id == read.id else 0
        if read is None or read.revision <= known:
            return True
        self.kept = read
        self.follow(None)
        return await asyncio.to_thread(self._last_good.write, read)
