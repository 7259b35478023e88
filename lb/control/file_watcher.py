"""
Looks whether the files of the configuration still say what is in force.

A stat of each file every second, since every way of replacing one shows in it: writing in
place, an editor's rename, a ConfigMap's swapped symlink. What has changed is judged once it
has stopped changing, in the parser's process. Files that were rewritten with the same
contents are no change.

Not here: a new file that an `include` would take in now. The folder of each file is looked
at as well, which finds it where others of that folder are read already.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress

from lb.config.load import Loaded, is_same
from lb.config.problem import ConfigErrors
from lb.config.rollout import InPlace
from lb.config.secret_files import secret_files
from lb.errors import AccordError

log = logging.getLogger(__name__)

INTERVAL = 1.0  # Seconds from look to look.
REST_SECONDS_MAX = 10.0  # That a reload waits for files that are being written.
ERROR_LENGTH_MAX = 500  # Of the first of a file's errors, as shown in status.

LOOKS_TILL_AGAIN = 30  # Where the files may be found good, or go live, though nobody touches them.

SAME = "same"
CHANGED = "changed"

# What the log says where they are not the same.
OTHER = "the config on disk differs from the running config: %s"
UNKNOWN = "cannot compare the config on disk with the running config: %s"

Stamp = tuple[tuple[int, int, int], ...]


class FileWatcher:
    """
    Keeps `on_disk` up to date: `same`, `changed`, `invalid: ...`, or `unknown: ...`.

    `judge` parses the files as they are; `on_change` is called with each new judgement but
    `same`, and is what `node.watch` reloads by; not for files that somebody went back from. Where
    that fails, as for a port in use, all is done again after a while. One look at a time, whatever
    they take.
    `unknown` is where the parser failed, not the files. They are judged again after a while, as
    are invalid ones: what they name may have come.
    `wall` gives the seconds since 1970, by which files are stamped.
    """

    def __init__(
        self,
        judge: Callable[[], Awaitable[Loaded]],
        on_change: Callable[[], Awaitable[None]],
        wall: Callable[[], float],
        interval: float = INTERVAL,
    ) -> None:
        self._judge = judge
        self._on_change = on_change
        self._wall = wall
        self._interval = interval
        self._files: tuple[str, ...] = ()
        self._secrets: tuple[str, ...] = ()  # Files, too.
        self._digest = self._undone = ""
        self._read: tuple[tuple[str, ...], str, Stamp | None] = ((), "", None)
        self._judged: Stamp | None = None  # What was last judged,
        self._seen: Stamp | None = None  # and what was last seen.
        self._looks_till_again = 0  # 0 where the last judgement stands.
        self.on_disk = SAME
        self.rollout: InPlace | None = None  # What the files were last found to say beside one.

    def follow(self, loaded: Loaded, undone: str = "") -> None:
        """This is in force from now on, in place of `undone`."""
        self._files, self._digest = loaded.files, loaded.digest
        # Of their folders, where anything may come and go, nothing is to be known.
        self._secrets = secret_files(loaded.config)
        self._undone, self.rollout = undone, None
        # Not stamped here: they may have changed since they were read. Unless `read` knows what
        # they were like, the next look judges them once, and finds the same digest.
        *read, stamp = self._read
        self._judged = stamp if read == [loaded.files, loaded.digest] else None
        self.on_disk, self._looks_till_again = SAME, 0

    async def read(self) -> Loaded:
        """Have the files judged for somebody who may put them in force."""
        files = self._files
        # Before: what is written later differs.
        stamp = await asyncio.to_thread(_stamp, files, self._secrets)
        judged = await self._judge()
        self._read = (judged.files, judged.digest, stamp if judged.files == files else None)
        return judged

    async def run(self) -> None:
        """Look, until cancelled."""
        while True:
            await asyncio.sleep(self._interval)
            await self.look()

    async def rest(self) -> None:
        """
        Wait until the files have not been touched for a while: somebody may be writing them.

        Half a file may well be valid. One that is never at rest is read as it is.
        """
        began = time.monotonic()
        files = (*self._files, *self._secrets)
        seen = await asyncio.to_thread(_changed_at, files)
        # By the clock that files are stamped by; one of the future is watched for as long.
        pause = self._interval - min(max(self._wall() - seen, 0.0), self._interval)
        while pause > 0 and time.monotonic() - began < REST_SECONDS_MAX:
            await asyncio.sleep(pause)
            before, seen = seen, await asyncio.to_thread(_changed_at, files)
            pause = self._interval if seen != before else 0.0

    async def look(self) -> None:
        """Look once; judge what differs from what was judged, if it is at rest."""
        files = self._files
        if self._looks_till_again:
            self._looks_till_again -= 1
            if not self._looks_till_again:
                self._judged = None
        stamp = await asyncio.to_thread(_stamp, files, self._secrets)
        at_rest, self._seen = stamp == self._seen, stamp
        if not at_rest or stamp == self._judged:
            return
        before, digest = self.on_disk, self._digest
        found, of = await self._judge_now(digest)
        if digest != self._digest or files != self._files:
            return  # A reload came in between: what we judged is no longer the question.
        self._judged = stamp
        self.on_disk = found
        # What is wrong may be a certificate that is not there yet: that file is not ours to watch.
        self._looks_till_again = 0 if found in (SAME, CHANGED) else LOOKS_TILL_AGAIN
        if found not in (SAME, before):
            log.warning(UNKNOWN if found.startswith("unknown") else OTHER, found)
        if found == SAME or found.startswith("unknown"):
            return
        if of is not None and is_same(of, self._undone):
            return
        try:
            await self._on_change()
        except AccordError:  # Who was to reload has told.
            self._looks_till_again = LOOKS_TILL_AGAIN

    async def _judge_now(self, digest: str) -> tuple[str, str | None]:
        """Return how the files are, and the digest of those that are sound."""
        try:
            judged = await self._judge()
        except AccordError as error:
            word = "invalid" if isinstance(error, ConfigErrors) else "unknown"
            return f"{word}: {error.brief}"[:ERROR_LENGTH_MAX], None
        self.rollout = judged.rollout
        return SAME if is_same(judged.digest, digest) else CHANGED, judged.digest


def _changed_at(files: tuple[str, ...]) -> float:
    """Return when the newest of the files was last touched, in any way."""
    newest = 0.0
    for path in files:
        with suppress(OSError):
            newest = max(newest, os.stat(path).st_ctime)
    return newest


def _stamp(files: tuple[str, ...], secrets: tuple[str, ...]) -> Stamp:
    folders = sorted({os.path.dirname(path) for path in files})
    return stamp_of((*files, *folders, *secrets))


def stamp_of(paths: Iterable[str]) -> Stamp:
    """Return what differs once one of these was changed in any way: who may read it is one, too."""
    return tuple(map(_stamp_one, paths))


def _stamp_one(path: str) -> tuple[int, int, int]:
    """Follow symlinks: the file that is read in the end is what matters."""
    try:
        found = os.stat(path)
    except OSError as error:
        return error.errno or 0, 0, 0  # What was missing may have come where we may not look.
    return found.st_ctime_ns, found.st_size, found.st_ino
