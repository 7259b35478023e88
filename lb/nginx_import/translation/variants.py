"""
Finds the routes that give each class of requests its handling, for one set of paths.

Accord cannot negate a condition, and prefers the route with the most conditions. So the classes are visited
from the fewest conditions to the most, and one gets a route only if the earlier routes would mishandle it.
"""

from collections.abc import Callable
from itertools import combinations
from typing import Final, NamedTuple

from lb.nginx_import.semantics.report import UntranslatableError
from lb.nginx_import.semantics.requests import OTHER_METHOD, Origin, RequestClass, ValueTest
from lb.nginx_import.syntax.tree import Directive
from lb.nginx_import.translation.drafts import Handling

TESTS_MAX: Final = 6  # Each one doubles the number of classes.
METHODS_MAX: Final = 40


class Variant(NamedTuple):
    """The conditions of a route besides its path, and its handling."""

    methods: tuple[str, ...]
    tests: tuple[ValueTest, ...]
    handling: Handling


def find_variants(
    origin: Origin, block: Directive, handle: Callable[[RequestClass], Handling]
) -> list[Variant]:
    """Return the variants, beginning with the one without conditions. Raises UntranslatableError."""
    classes = _explore(origin, block, handle)
    variants: list[Variant] = []
    for wanted in classes:
        if not _is_handled(wanted, variants):
            if len({test[:2] for test in wanted.tests}) < len(wanted.tests):
                raise UntranslatableError(block, "two of its conditions test the same value")
            variants.append(wanted)
    if not all(_is_handled(each, variants) for each in classes):
        raise UntranslatableError(block, "Accord cannot keep the order of its conditions")
    merged: list[Variant] = []
    for variant in variants:
        index = next(
            (at for at, x in enumerate(merged) if x.methods and variant.methods and x[1:] == variant[1:]),
            None,
        )
        if index is None:
            merged.append(variant)
        else:
            merged[index] = variant._replace(methods=merged[index].methods + variant.methods)
    return merged


def _explore(origin: Origin, block: Directive, handle: Callable[[RequestClass], Handling]) -> list[Variant]:
    """Return each class of requests that the rules tell apart, by its number of conditions."""
    tests: dict[ValueTest, None] = {}
    methods: dict[str, None] = {OTHER_METHOD: None}
    found: dict[tuple[str, tuple[ValueTest, ...]], Handling] = {}
    while pending := [
        (method, passed)
        for count in range(len(tests) + 1)
        for passed in combinations(tests, count)
        for method in methods
        if (method, passed) not in found and _is_possible(passed)
    ]:
        for method, passed in pending:
            found[method, passed] = handle(RequestClass(origin, method, frozenset(passed), tests, methods))
        if len(tests) > TESTS_MAX or len(methods) > METHODS_MAX:
            raise UntranslatableError(block, "too many conditions apply to its requests")
    classes = [
        Variant(() if method == OTHER_METHOD else (method,), passed, handling)
        for (method, passed), handling in found.items()
    ]
    return sorted(classes, key=lambda each: (_size(each), each.methods == ("HEAD",)))


def _is_possible(tests: tuple[ValueTest, ...]) -> bool:
    exact = [test[:2] for test in tests if test.pattern.startswith("=")]
    return len(set(exact)) == len(exact)


def _size(variant: Variant) -> int:
    return len(variant.methods) + len(variant.tests)


def _is_handled(wanted: Variant, variants: list[Variant]) -> bool:
    """Whether each route that Accord may choose for a class has its handling, or refuses as it does."""
    matching = [each for each in variants if set(each.tests) <= set(wanted.tests)]
    own = {each.tests for each in matching if each.methods == wanted.methods}
    matching = [
        each
        for each in matching
        if each.methods in ((), wanted.methods)
        or (each.methods == ("GET",) and wanted.methods == ("HEAD",) and each.tests not in own)
    ]
    most = max(map(_size, matching), default=0)
    winners = [each.handling for each in matching if _size(each) == most]
    is_combination = _size(wanted) > 1  # Which of two refusals applies to a request does not matter.
    return bool(winners) and all(
        each == wanted.handling or (is_combination and each.refuses and wanted.handling.refuses)
        for each in winners
    )
