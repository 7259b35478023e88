"""
Keeps track of the `.htaccess` files and the layout of a site's directory; see `private_files`.

Only lookups consult these rules, so a remembered file costs nothing. Instead, `refresh` looks for changes in
the background, and a change makes all remembered files need a new lookup; see `check_context`.
"""

import logging
import os
from collections import deque
from math import inf
from threading import Lock
from time import monotonic
from typing import Final

from lb.fs.file_stamp import FileStamp, file_stamp
from lb.fs.htaccess_file import HTACCESS, read_htaccess
from lb.http.files.htaccess_rules import HtaccessRules
from lb.http.files.private_files import reason_for_privacy
from lb.http.files.project_layout import project_web_roots
from lb.model import Files
from lb.support.log_throttle import LogThrottle
from lb.support.sanitize import sanitize

log = logging.getLogger("lb.proxy.static.file_cache")  # The JSON log shows one name for static files.

DIRECTORIES_MAX: Final = 32_768  # Known directories. This exceeds the number of remembered files.
REFRESHED_MAX: Final = 500  # Directories that one `refresh` examines.
REFRESH_S: Final = 0.75
TRUSTED_S: Final = 1.5  # How long after a `refresh` the remembered files stay valid.
_REUSED_S: Final = 0.01  # How long the lookups of a busy site share what they know about a directory.


class _Directory:
    """What is known about the `.htaccess` file of one directory."""

    __slots__ = ("checked_at", "rules", "stamp")

    def __init__(self, stamp: FileStamp | None, rules: HtaccessRules | None, checked_at: float) -> None:
        self.stamp = stamp
        self.rules = rules
        self.checked_at = checked_at


class ClosedFiles:
    """
    The rules of one `files` directory. Its methods may block, and several threads may call them.

    Attributes:
        generation: It increases whenever an earlier result of `is_closed` may have become wrong.
        refreshed_at: The monotonic time at which the last `refresh` began.
    """

    def __init__(self, settings: Files) -> None:
        self._prefix = os.path.join(settings.directory, "")
        self._fallback = settings.fallback_script
        self._settings = settings
        self._directories: dict[str, _Directory] = {}  # The keys are "" or end with a slash.
        self._order: deque[str] = deque()  # The same keys, in the order in which they are refreshed.
        self._roots: tuple[str, ...] = ()
        self._roots_at = -inf
        self._lock = Lock()  # It is never held during a system call.
        self._log_throttle = LogThrottle(60.0)
        self.generation = 0
        self.refreshed_at = -inf

    def is_closed(self, name: str, real: str, *, is_script: bool = False) -> bool:
        """Whether a file is private by its name or its real path, which is logged. May raise OSError."""
        now = monotonic()
        roots = () if is_script else self._web_roots(now)  # `ScriptFinder` has considered the layout.
        reason = reason_for_privacy(self._settings, name, roots, lambda each: self._rules_of(each, now), real)
        if reason and self._log_throttle.allow(now):
            directory = self._settings.directory
            log.warning("files: %r in %s is not served, because %s", name, directory, sanitize(reason))
        return bool(reason)

    def refresh(self) -> None:
        """Look for changes in the next `REFRESHED_MAX` directories, if that is due."""
        now = monotonic()
        if now - self.refreshed_at < REFRESH_S:
            return
        self.refreshed_at = now
        self._web_roots(now)
        with self._lock:
            due = [self._order.popleft() for _ in range(min(len(self._order), REFRESHED_MAX))]
            self._order.extend(due)
        for directory in due:
            try:
                self._rules_of(directory, now)
            except OSError:
                self.generation += 1  # The next lookup meets the same error, and reports it.

    def _web_roots(self, now: float) -> tuple[str, ...]:
        if now - self._roots_at >= _REUSED_S:
            roots = project_web_roots(self._fallback, lambda name: os.path.exists(self._prefix + name))
            with self._lock:
                self.generation += int(roots != self._roots and self._roots_at != -inf)
                self._roots, self._roots_at = roots, now
        return self._roots

    def _rules_of(self, directory: str, now: float) -> HtaccessRules | None:
        known = self._directories.get(directory)
        if known is not None and now - known.checked_at < _REUSED_S:
            return known.rules
        stamp = file_stamp(self._prefix + directory + HTACCESS)
        if known is not None and known.stamp == stamp:
            known.checked_at = now
            return known.rules
        rules = None if stamp is None else HtaccessRules(read_htaccess(self._prefix, directory))
        self._remember(directory, _Directory(stamp, rules, now))
        return rules

    def _remember(self, directory: str, found: _Directory) -> None:
        with self._lock:
            known = self._directories.get(directory)
            if known is None:
                if len(self._directories) >= DIRECTORIES_MAX:
                    self._directories.clear()
                    self._order.clear()
                    self.generation += 1
                self._order.append(directory)
            elif known.stamp != found.stamp:
                self.generation += 1
            self._directories[directory] = found
