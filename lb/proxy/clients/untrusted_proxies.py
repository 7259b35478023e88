"""
Detection of downstream proxies that a listener's settings do not match.

The forwarding headers of a proxy that is missing from `trusted_proxies` are rightly ignored. But
applications and `redirect` then mistake HTTPS for HTTP, which causes redirect loops with no explanation.
Sampling one request per second is enough to detect this, and adds no cost to other requests.
"""

import logging
import re
from collections.abc import Callable
from typing import Final

from lb.http.client_info import ClientInfo
from lb.http.header_policy import LOGIN_HEADERS
from lb.net.cidr import Networks
from lb.support.log_throttle import LogThrottle
from lb.telemetry.metrics import MetricsWriter

WARN_INTERVAL_S: Final = 3600.0
_FORWARDED_HTTPS: Final = re.compile(rb"\r\nx-forwarded-proto:[ \t]*https[ \t]*\r\n", re.IGNORECASE)

log = logging.getLogger(__name__)


class UntrustedProxyDetector:
    """Samples request headers. Connections call `sample_request` when `sample_due` is set."""

    def __init__(self, meters: MetricsWriter, trust: Callable[[str], Networks | None]) -> None:
        self.sample_due = True
        self._trust = trust  # returns a listener's trusted proxies
        self._meters = meters
        self._now = 0.0
        self._log_throttle = LogThrottle(WARN_INTERVAL_S)

    def on_tick(self, now: float) -> None:
        """Request a new sample once per second."""
        if now - self._now >= 1.0:
            self.sample_due, self._now = True, now

    def sample_request(self, listener: str, client: ClientInfo, head: bytes) -> None:
        """Count and log whether an untrusted plaintext client sent `X-Forwarded-Proto: https`."""
        self.sample_due = False
        trust, meters = self._trust(listener), self._meters
        if client.proto != b"http" or (trust and client.address in trust):
            return
        claims_https = _FORWARDED_HTTPS.search(head) is not None
        proto = "https" if claims_https else "none"
        meters.view[meters.counter("lb_untrusted_forwarded_total", listener=listener, proto=proto)] += 1
        if claims_https and self._log_throttle.allow(self._now, listener):
            log.warning(
                "listener %s: ignoring X-Forwarded-Proto: https from untrusted address %s; if "
                "this is your proxy, add it to listener.%s.trusted_proxies",
                listener,
                client.address,
                listener,
            )

    def check_trusted_request(self, listener: str, client: ClientInfo, removed: bytes) -> None:
        """Report a trusted proxy's request without an address, or with a login header among `removed`."""
        if not (client.verified_address or client.may_be_proxy):  # Health checks would hide a real problem.
            meters = self._meters
            meters.view[meters.counter("lb_unknown_client_requests_total", listener=listener)] += 1
        # For an unreported client, `trusted_headers` does not apply, so the advice below would not help.
        if client.is_unreported or not removed:
            return
        for line in removed.split(b"\r\n"):
            name = line.partition(b":")[0].lower()
            # Each name has its own interval, so that a visitor cannot hide the one that the proxy sends.
            if name in LOGIN_HEADERS and self._log_throttle.allow(self._now, (listener, name)):
                log.warning(
                    "listener %s: removing the header %s from a trusted proxy's requests, so backends do not "
                    "see that login; any visitor can send this header, so add it to "
                    "listener.%s.trusted_headers only if the proxy always overwrites it",
                    listener,
                    name.decode(),
                    listener,
                )
