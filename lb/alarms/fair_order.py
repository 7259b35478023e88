"""Orders alarms so that a limit cannot let one upstream's backends hide other problems. It does no I/O."""

from collections import Counter
from collections.abc import Callable, Iterable


def in_fair_order[T](items: Iterable[T], identify: Callable[[T], tuple[str, str]]) -> list[T]:
    """
    Return the first item of each alarm name and upstream, then the second of each, and so on.

    Args:
        identify: Returns an item's alarm name and subject. A subject without an upstream stands alone.
    """
    counts = Counter[tuple[str, str]]()

    def position_in_group(item: T) -> int:
        name, subject = identify(item)
        group = name, subject.partition("/")[0]
        counts[group] += 1
        return counts[group]

    return sorted(items, key=position_in_group)
