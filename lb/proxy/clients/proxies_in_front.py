"""
Finds proxies in front of us that `trusted_proxies` lacks.

What they say of their clients is passed over, as it must be, and then applications and `redirect`
take https for http: browsers go in circles, and nobody is told why. One head a second is enough to
see it, and costs requests nothing.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from typing import Final

from lb.http1.client_info import ClientInfo
from lb.http1.networks import Networks
from lb.telemetry.metrics import Meters

SAY_AGAIN_S: Final = 3600.0
_BY_HTTPS: Final = re.compile(rb"\r\nx-forwarded-proto:[ \t]*https[ \t]*\r\n", re.IGNORECASE)

log = logging.getLogger(__name__)


class ProxiesInFront:
    """Looks at a head where `due`."""

    def __init__(self, meters: Meters, trust: Callable[[str], Networks | None]) -> None:
        self.due = True
        self._trust = trust  # of a listener
        self._meters = meters
        self._now = 0.0
        self._said: dict[str, float] = {}  # By listener: when.

    def on_tick(self, now: float) -> None:
        """Have the next head looked at, if the last one was a second ago."""
        if now - self._now >= 1.0:
            self.due, self._now = True, now

    def look(self, listener: str, client: ClientInfo, head: bytes) -> None:
        """Count a head by whether an unknown proxy says in it that its client came by https."""
        self.due = False
        trust, meters = self._trust(listener), self._meters
        if client.proto != b"http" or (trust and client.address in trust):
            return
        unknown = _BY_HTTPS.search(head) is not None
        says = "https" if unknown else "nothing"
        meters.view[
            meters.counter("lb_untrusted_forwarded_total", listener=listener, proto=says)
        ] += 1
        if unknown and self._now - self._said.get(listener, -SAY_AGAIN_S) >= SAY_AGAIN_S:
            self._said[listener] = self._now
            log.warning(
                "listener %s: ignoring X-Forwarded-Proto: https from untrusted address %s; if "
                "this is your proxy, add it to listener.%s.trusted_proxies",
                *(listener, client.address, listener),
            )
