"""Decides when a certificate is due for renewal, from its lifetime and from the CA's advice (ARI)."""

from math import inf
from typing import Final, Protocol
from zlib import crc32

from lb.config.files.certificates import CertKeyPair
from lb.support.fast_dataclass import dataclass

RENEW_FRACTION: Final = 1 / 3  # Renew when this fraction of the lifetime remains.
# Short-lived certificates are renewed earlier, so that a six-day one survives a CA outage of three days.
SHORT_LIFETIME_S: Final = 10 * 86_400.0
SHORT_RENEW_FRACTION: Final = 1 / 2
# Limits on the CA's Retry-After, and the interval without one (RFC 9773 4.3).
ARI_INTERVAL_MIN_S: Final = 60.0
ARI_INTERVAL_MAX_S: Final = 86_400.0
ARI_INTERVAL_S: Final = 6 * 3600.0
ARI_ERROR_INTERVAL_S: Final = 3600.0


class Validity(Protocol):
    """The validity period of a certificate, in Unix time."""

    @property
    def not_before(self) -> float: ...

    @property
    def not_after(self) -> float: ...


def needs_renewal(pair: Validity | None, now: float, fraction: float | None = None) -> bool:
    """
    Return whether the certificate is missing or has less than `fraction` of its lifetime left.

    By default, the fraction is a third, or a half for short-lived certificates. `now` is Unix time.
    """
    return pair is None or now > renewal_time(pair, fraction)


def renewal_time(pair: Validity, fraction: float | None = None) -> float:
    """Return the Unix time after which `needs_renewal` is true."""
    lifetime = pair.not_after - pair.not_before
    if fraction is None:
        fraction = SHORT_RENEW_FRACTION if lifetime < SHORT_LIFETIME_S else RENEW_FRACTION
    return pair.not_after - lifetime * fraction


@dataclass(frozen=True, slots=True)
class RenewalInfo:
    """
    The CA's latest advice for one certificate (RFC 9773 4.2). All times are Unix times.

    Attributes:
        digest: The digest of the certificate that the advice applies to.
        window: The start and end of the suggested renewal window, or None if there is no advice.
        checked_at: When the CA was last queried.
        interval_s: The seconds from then until the next query.
    """

    digest: str
    window: tuple[float, float] | None
    checked_at: float
    interval_s: float

    def is_due(self, now: float) -> bool:
        """Return whether the renewal time has come."""
        return now >= self.renewal_time

    @property
    def renewal_time(self) -> float:
        """
        The time at which to renew, or infinity without advice.

        That time is a point in the window that depends only on the certificate. It spreads the
        CA's load like a random point, but is the same on all members and after a restart.
        """
        if self.window is None:
            return inf
        start, end = self.window
        return start + (end - start) * crc32(self.digest.encode()) / 2**32

    def is_stale(self, now: float, fraction: float = 1.0) -> bool:
        """Return whether `fraction` of the interval has passed, allowing for clock steps."""
        interval_s = min(max(self.interval_s, ARI_INTERVAL_MIN_S), ARI_INTERVAL_MAX_S)
        return abs(now - self.checked_at) >= interval_s * fraction

    def is_overdue(self, pair: CertKeyPair, now: float) -> bool:
        """Return whether a window has passed that ended unusually early, as after a revocation."""
        return self.window is not None and self.window[1] < now and not needs_renewal(pair, self.window[1])
