"""Wraps a plugin's load balancing algorithm, and falls back to round robin if it misbehaves."""

from __future__ import annotations

import logging
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Any

from lb.balance.balancer import Balancer, C
from lb.balance.round_robin import RoundRobin

if TYPE_CHECKING:
    import random

log = logging.getLogger(__name__)


def guarded(
    policy: type[Balancer[C]] | None,
    candidates: Sequence[C],
    rng: random.Random,
    before: Balancer[C] | None,
) -> Balancer[C]:
    """Return a guarded instance of `policy`, which acts as round robin if `policy` is None."""
    made: Balancer[C] = Guarded(candidates, rng, before)
    assert isinstance(made, Guarded), "internal error: the plugin balancer is not wrapped"
    made.follow(policy, candidates, rng, before)
    return made


class Guarded(RoundRobin[C]):
    """Delegates to a plugin's balancer until that raises an exception, then uses round robin."""

    __slots__ = ("_here", "_own")

    counts = True
    observes = True

    _here: frozenset[C]
    _own: Balancer[C] | None

    def follow(
        self,
        policy: type[Balancer[C]] | None,
        candidates: Sequence[C],
        rng: random.Random,
        before: Balancer[C] | None,
    ) -> None:
        """Create the plugin's balancer, passing it the previous one if the class is unchanged."""
        self._here = frozenset(candidates)
        self._own = None
        last = before._own if isinstance(before, Guarded) else None
        if policy is not None:
            try:
                self._own = policy(candidates, rng, last if type(last) is policy else None)
            except (Exception, SystemExit) as error:  # A plugin error, as in `pick`.
                self._fail(error)

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        if self._own is not None:
            try:
                found = self._own.pick(tried, key, now)
                # A plugin with sticky sessions may return a backend that has been removed.
                if found is None or (found in self._here and found not in tried):
                    return found
            except (Exception, SystemExit) as error:  # A plugin error must not fail the request.
                self._fail(error)
        return RoundRobin.pick(self, tried, key, now)

    def on_request_start(self, candidate: C) -> None:
        self._tell("on_request_start", candidate)

    def on_request_end(self, candidate: C) -> None:
        self._tell("on_request_end", candidate)

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        self._tell("observe", candidate, seconds, now)

    def _tell(self, what: str, *arguments: Any) -> None:
        if self._own is not None:
            try:
                getattr(self._own, what)(*arguments)
            except (Exception, SystemExit) as error:  # As in `pick`.
                self._fail(error)

    def _fail(self, error: BaseException) -> None:
        name = type(self._own).__name__ if self._own is not None else "a plugin's balancer"
        log.error(
            "%s failed, falling back to round robin: %s: %s", name, type(error).__name__, error
        )
        self._own = None
