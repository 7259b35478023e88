"""Logs the error output of an endpoint's scripts. By default, PHP-FPM keeps no other copy of it."""

# Not compiled: it runs only for a few requests.

import logging
from time import monotonic
from typing import Final

from lb.support.log_throttle import LogThrottle
from lb.support.sanitize import sanitize

log = logging.getLogger(__name__)

MESSAGES_MAX: Final = 50  # Messages per `INTERVAL_S`, for each endpoint and worker.
INTERVAL_S: Final = 10.0
HINT_INTERVAL_S: Final = 60.0


class ScriptErrorLog:
    """The rate-limited log of one endpoint in one worker."""

    __slots__ = ("_address", "_hint_throttle", "_logged", "_throttle")

    def __init__(self, address: str) -> None:
        self._address = address
        self._throttle = LogThrottle(INTERVAL_S)
        self._hint_throttle = LogThrottle(HINT_INTERVAL_S)
        self._logged = 0

    def write(self, request_id: bytes, output: bytes) -> None:
        """Log a part of a request's error output as one line."""
        text = output.strip()
        # Each key allows one message per interval, and the next key is used only after a success.
        if not text or not self._throttle.allow(monotonic(), self._logged % MESSAGES_MAX):
            return
        self._logged += 1
        suppressed = self._throttle.suppressed
        note = f" ({suppressed} earlier messages were suppressed)" if suppressed else ""
        log.warning("%s: request %s: %s%s", self._address, _printable(request_id), _printable(text), note)

    def explain_unknown_script(self, request_id: bytes, file: bytes) -> None:
        """Log the likely cause of PHP-FPM's "Primary script unknown"."""
        if self._hint_throttle.allow(monotonic()):
            log.warning(
                "%s: request %s: PHP-FPM cannot find the script %s (Primary script unknown), so it returned"
                " 404; check that files is the directory with the script and that the pool's user can read"
                " it, or, if PHP-FPM sees it at another path, set fastcgi.root to that path",
                self._address,
                _printable(request_id),
                _printable(file),
            )

    def explain_unread_body(self, request_id: bytes, file: bytes, seconds: float) -> None:
        """Log that Accord has closed a connection on which a script only writes."""
        if self._hint_throttle.allow(monotonic(), "unread"):
            log.warning(
                "%s: request %s: the script %s has written output for %d s after its request ended, without"
                " reading the request body, so Accord closed the connection to stop it; read the body first",
                self._address,
                _printable(request_id),
                _printable(file),
                seconds,
            )


def _printable(data: bytes) -> str:
    return sanitize(data.decode(errors="replace"))
