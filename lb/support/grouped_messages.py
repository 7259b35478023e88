"""Merges equal messages about several members, so that a report stays readable in a large cluster."""

from collections.abc import Iterable


def group_names(messages: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Return the names by message, given (name, message) pairs. The order is kept, without repeats."""
    groups: dict[str, list[str]] = {}
    for name, message in dict.fromkeys(messages):
        groups.setdefault(message, []).append(name)
    return groups


def labelled_lines(messages: Iterable[tuple[str, str]]) -> list[str]:
    """Return one line for each distinct message, such as "a, b: the disk is full"."""
    return [f"{', '.join(names)}: {message}" for message, names in group_names(messages).items()]


def sentences(predicates: Iterable[tuple[str, str]]) -> list[str]:
    """Return one sentence for each distinct predicate: "a is down", or "each of a, b is down"."""
    return [
        f"{'each of ' if len(names) > 1 else ''}{', '.join(names)} {predicate}"
        for predicate, names in group_names(predicates).items()
    ]
