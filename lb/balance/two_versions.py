"""The balancer of an upstream during a deploy, and the keys that tell it a client's group."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final

from lb.balance.balancer import Balancer, C

if TYPE_CHECKING:
    import random

# A key is one of these bytes, the group, and the key for the upstream's own algorithm. No request
# attribute can start with either byte.
FIRST_ATTEMPT: Final = b"\x00"
RETRY: Final = b"\x01"


def without_group(key: bytes) -> bytes:
    """Return the key for the upstream's own algorithm, whether or not the request began during a deploy."""
    return key[2:] if key[:1] in (FIRST_ATTEMPT, RETRY) else key


class TwoVersions(Balancer[C]):
    """Selects from the old or the new version by the client's group. Retries prefer the old version."""

    __slots__ = ("_new_groups", "_new_keys", "new", "old")

    counts = True
    observes = True

    def set_candidates(self, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None) -> None:
        """Do nothing, because each version has its own balancer; see `set_versions`."""

    def set_versions(
        self, old: Balancer[C], new: Balancer[C], new_keys: frozenset[str], new_groups: int
    ) -> None:
        """Send the groups below `new_groups` to `new`, whose candidates have the keys `new_keys`."""
        self.old = old
        self.new = new
        self._new_keys = new_keys
        self._new_groups = new_groups

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        tag = key[:1]
        first, second = self.old, self.new
        if tag == FIRST_ATTEMPT and key[1] < self._new_groups:
            first, second = second, first
        key = without_group(key)
        found = first.pick(tried, key, now)
        return second.pick(tried, key, now) if found is None else found

    def on_request_start(self, candidate: C) -> None:
        self._balancer_of(candidate).on_request_start(candidate)

    def on_request_end(self, candidate: C) -> None:
        self._balancer_of(candidate).on_request_end(candidate)

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        self._balancer_of(candidate).observe(candidate, seconds, now)

    def _balancer_of(self, candidate: C) -> Balancer[C]:
        return self.new if candidate.key in self._new_keys else self.old
