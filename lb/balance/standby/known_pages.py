"""
A few pages that have worked, for which probes may ask as well as for `/`.

They keep a level on which only one host, or only `/`, is broken. They also reveal the failure of an API,
whose `/` returns 404 whether it works or not.
"""

# Not compiled: it runs only for a few requests.

from collections import Counter
from math import inf
from typing import Final

KNOWN_PAGES_MAX: Final = 6
# A probe repeats a page only if clients fetch it this often. A rare GET may be a link or a job that acts.
FREQUENT_S: Final = 10.0
RENEW_S: Final = 60.0  # A probe has the settings of its route, which a reload may have changed.
REPLACE_S: Final = 1.0  # The minimum interval between two replacements in a full table.
MEMORY_S: Final = 3600.0

type Url = tuple[bytes | None, bytes]  # A host and a path.


class KnownPages[P]:
    """Keeps a probe `P` for each of the latest pages, on as many hosts as possible."""

    def __init__(self) -> None:
        self._probes: dict[Url, tuple[P, float]] = {}  # Each with its time. The latest is last.
        self._added_at = -inf

    def wants(self, url: Url, now: float) -> bool:
        """Whether a page that has just worked should be added."""
        if (known := self._probes.get(url)) is not None:
            return now >= known[1] + RENEW_S
        return len(self._probes) < KNOWN_PAGES_MAX or now >= self._added_at + REPLACE_S

    def add(self, url: Url, probe: P, now: float) -> None:
        """Add a page. In a full table, it replaces the oldest one of the host that has the most."""
        self._probes.pop(url, None)
        self._probes[url] = probe, now
        self._added_at = now
        if len(self._probes) > KNOWN_PAGES_MAX:
            counts = Counter(host for host, _ in self._probes)
            del self._probes[max(self._probes, key=lambda each: counts[each[0]])]

    def probes(self, now: float) -> list[P]:
        """Return the probes, beginning with that of the latest page."""
        return [probe for probe, at in reversed(self._probes.values()) if now < at + MEMORY_S]
