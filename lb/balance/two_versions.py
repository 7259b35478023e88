"""The balancer of an upstream during a deploy, and the key that tells it a client's group."""

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final

from lb.balance.balancer import Balancer, Candidate

if TYPE_CHECKING:
    import random

NO_GROUP: Final = -1


class BalancerKey:
    """
    What an upstream needs to know about a request to select its endpoint. It never changes.

    Attributes:
        hash_key: The `key` for `Balancer.pick`.
        group: The client's group in a deploy, or `NO_GROUP`.
    """

    __slots__ = ("group", "hash_key")

    def __init__(self, hash_key: bytes, group: int = NO_GROUP) -> None:
        self.hash_key = hash_key
        self.group = group


NO_KEY: Final = BalancerKey(b"")


class TwoVersions[C: Candidate](Balancer[C]):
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
        return self.pick_for_group(NO_GROUP, tried, key, now)

    def pick_for_group(self, group: int, tried: Container[C], key: bytes, now: float) -> C | None:
        """Like `pick`, but prefer the version of `group`. That of `NO_GROUP` is the old one."""
        first, second = self.old, self.new
        if 0 <= group < self._new_groups:
            first, second = second, first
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
