"""Words the events for upstreams that leave their regular backends for a standby, or return to them."""

from collections.abc import Iterator, Mapping
from typing import Final

from lb.health.serving import Serving
from lb.support.fast_dataclass import dataclass

# A pool that flaps must not push other changes out of the history. An upstream can have this many events
# in quick succession, and then one in each interval, which counts the changes in between.
BURST_MAX: Final = 6
INTERVAL_S: Final = 60.0


@dataclass(slots=True)
class _Watch:
    """What is known about one upstream. Times are monotonic, in seconds."""

    pool: str  # The last `Serving.pool`.
    changes: int = 0  # Since the last event.
    paid_until: float = 0.0  # Each event moves this on by `INTERVAL_S`.


class FailoverEvents:
    """Compares successive results of `ServingPools`, starting from those in `known`."""

    def __init__(self, known: Mapping[str, Serving]) -> None:
        self._watches = {name: _Watch(serving.pool) for name, serving in known.items()}

    def observe(self, current: Mapping[str, Serving], now: float) -> Iterator[tuple[str, int]]:
        """Yield each upstream that is due an event, and how many of its earlier changes had none."""
        self._watches = {name: self._watches.get(name) or _Watch(f"upstream {name}") for name in current}
        for name, serving in current.items():
            if serving.tier is not None and serving.tier.is_pending:
                continue  # The first check decides within moments.
            watch = self._watches[name]
            if serving.pool != watch.pool:
                watch.pool = serving.pool
                watch.changes += 1
            if watch.changes and watch.paid_until - now <= (BURST_MAX - 1) * INTERVAL_S:
                watch.paid_until = max(watch.paid_until, now) + INTERVAL_S
                unlisted, watch.changes = watch.changes - 1, 0
                yield name, unlisted


def describe_event(name: str, serving: Serving, unlisted: int) -> str:
    """Return the text of an event that `FailoverEvents.observe` has found."""
    if serving.tier is None:
        text = f"{name} has no usable backend or standby: {serving.reason}"
    elif serving.is_on_standby:
        text = f"{name} is now served by {serving.pool}: {serving.reason}"
    else:
        usable = "1 is" if serving.tier.usable == 1 else f"{serving.tier.usable} are"
        text = f"{name} has returned to its regular backends: {usable} usable"
    if unlisted:
        text += f" (it is flapping; earlier changes that are not listed: {unlisted})"
    return text
