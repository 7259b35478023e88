"""Wraps a plugin's load balancing algorithm, and falls back to round robin if it misbehaves."""

import logging
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Any, cast

from lb.balance.balancer import Balancer, Candidate
from lb.balance.round_robin import RoundRobin

if TYPE_CHECKING:
    import random

log = logging.getLogger(__name__)


def make_plugin_balancer[C: Candidate](
    policy: type[Balancer[C]] | None, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None
) -> Balancer[C]:
    """Return a guarded instance of `policy`, which acts as round robin if `policy` is None."""
    balancer: Balancer[C] = PluginBalancer(candidates, rng, before)
    assert isinstance(balancer, PluginBalancer), "internal error: the plugin balancer is not wrapped"
    balancer.set_policy(policy, candidates, rng, before)
    return balancer


class PluginBalancer[C: Candidate](RoundRobin[C]):
    """Delegates to a plugin's balancer until that raises an exception, then uses round robin."""

    __slots__ = ("_delegate", "_members")

    counts = True
    observes = True

    _members: frozenset[C]
    _delegate: Any  # The plugin's balancer, or None. mypyc would enforce any other type.

    def set_policy(
        self, policy: Any, candidates: Sequence[C], rng: random.Random, before: Balancer[C] | None
    ) -> None:
        """Create the plugin's balancer, passing it the previous one if the class is unchanged."""
        self._members = frozenset(candidates)
        self._delegate = None
        last = before._delegate if isinstance(before, PluginBalancer) else None
        if policy is not None:
            try:
                self._delegate = policy(candidates, rng, last if type(last) is policy else None)
            except (Exception, SystemExit) as error:  # A plugin error, as in `pick`.
                self._fall_back_to_round_robin(policy, error)

    def pick(self, tried: Container[C] = (), key: bytes = b"", now: float = 0.0) -> C | None:
        if self._delegate is not None:
            try:
                found = self._delegate.pick(tried, key, now)
                # A plugin with sticky sessions may return a backend that has been removed.
                if found is None or (found in self._members and found not in tried):
                    return cast("C | None", found)
            except (Exception, SystemExit) as error:  # A plugin error must not fail the request.
                self._fall_back_to_round_robin(type(self._delegate), error)
        return RoundRobin.pick(self, tried, key, now)

    def on_request_start(self, candidate: C) -> None:
        self._call_delegate("on_request_start", candidate)

    def on_request_end(self, candidate: C) -> None:
        self._call_delegate("on_request_end", candidate)

    def observe(self, candidate: C, seconds: float, now: float) -> None:
        self._call_delegate("observe", candidate, seconds, now)

    def _call_delegate(self, method: str, *arguments: Any) -> None:
        if self._delegate is not None:
            try:
                getattr(self._delegate, method)(*arguments)
            except (Exception, SystemExit) as error:  # As in `pick`.
                self._fall_back_to_round_robin(type(self._delegate), error)

    def _fall_back_to_round_robin(self, policy: Any, error: BaseException) -> None:
        name = getattr(policy, "__name__", "a plugin's balancer")
        log.error("%s failed, falling back to round robin: %s: %s", name, type(error).__name__, error)
        self._delegate = None
