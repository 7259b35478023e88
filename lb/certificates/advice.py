"""Keeps the CA's advice on when to renew the config file's ACME certificates (ARI, RFC 9773)."""

import asyncio
from typing import Final

from lb.certificates.ca_requests import fetch_advice
from lb.certificates.holds import RENEWAL_INFO
from lb.certificates.managed import ManagedCertificates, chain_text
from lb.certificates.order.order_process import OrderProcess
from lb.certificates.schedule import ARI_ERROR_INTERVAL_S, ARI_INTERVAL_S, RenewalInfo
from lb.config.files.certificates import CertKeyPair
from lb.support.aligned_timers import sleep_aligned

ARI_POLL_S: Final = 3.0
ARI_BATCH_MAX: Final = 100  # Certificates that one process asks the CA about.
ARI_BATCH_FRACTION: Final = 0.9  # A query joins a batch after this fraction of its interval.
# After a renewal, the CA's advice is ignored for this long. Otherwise a CA that declares every new
# certificate due would cause an endless series of orders.
ARI_RENEWAL_GAP_S: Final = 6 * 3600.0


class RenewalAdvice:
    """Fetches and holds the CA's advice for each served certificate."""

    def __init__(self, managed: ManagedCertificates, orders: OrderProcess) -> None:
        self._managed, self._holds, self._wall_clock = managed, managed.holds, managed.wall_clock
        self._orders = orders
        self._clock = asyncio.get_running_loop().time
        self._renewal_info: dict[str, RenewalInfo] = {}

    async def run(self) -> None:
        """Ask the CA when to renew each certificate (ARI, RFC 9773), until cancelled."""
        busy = True
        while True:
            await (sleep_aligned(ARI_POLL_S) if busy else self._managed.pause_while_idle(ARI_POLL_S))
            busy = await self.refresh()

    async def refresh(self) -> bool:
        """If any advice is missing or stale, fetch it with all that is nearly stale, and return True."""
        await self._managed.load_holds()
        now = self._wall_clock()
        if self._holds.longest(self._managed.acme.directory, [RENEWAL_INFO], now):
            return False
        pairs = {
            name: pair
            for name in self._managed.paths()
            if (pair := self._managed.served(name)) and pair.not_after > now
        }
        known = self._renewal_info = {
            name: info for name, pair in pairs.items() if (info := self.for_certificate(name, pair))
        }
        if all(name in known and not known[name].is_stale(now) for name in pairs):
            return False
        names = [name for name in pairs if name not in known or known[name].is_stale(now, ARI_BATCH_FRACTION)]
        chains = {name: chain_text(pairs[name]) for name in names[:ARI_BATCH_MAX]}
        results = await fetch_advice(
            self._orders.run, self._holds, self._managed.acme, chains, self._wall_clock
        )
        now = self._wall_clock()
        for name, result in results.items():
            if result.error:
                window = known[name].window if name in known else None
                interval_s = ARI_ERROR_INTERVAL_S
            else:
                window = result.window
                interval_s = ARI_INTERVAL_S if result.interval_s is None else result.interval_s
            known[name] = RenewalInfo(pairs[name].digest, window, now, interval_s)
        return True

    def for_certificate(self, name: str, pair: CertKeyPair) -> RenewalInfo | None:
        """Return the CA's advice for this certificate, but not for its predecessor."""
        info = self._renewal_info.get(name)
        return info if info is not None and info.digest == pair.digest else None

    def is_due(self, name: str, pair: CertKeyPair) -> bool:
        """Return whether the CA advises renewing this certificate now, unless it is a recent renewal."""
        renewed_at = self._managed.renewed_at.get(name, -ARI_RENEWAL_GAP_S)
        if self._clock() - renewed_at < ARI_RENEWAL_GAP_S:
            return False
        info = self.for_certificate(name, pair)
        return info is not None and info.is_due(self._wall_clock())
