"""Caches a method's results in its object."""

from collections.abc import Callable, Hashable
from functools import wraps
from typing import Any, Concatenate, cast


def cached_method[S, **P, R](method: Callable[Concatenate[S, P], R]) -> Callable[Concatenate[S, P], R]:
    """
    Remember the result for each tuple of positional arguments, for as long as the object lives.

    `functools.cache` on a bound method would form a reference cycle, and so keep everything that the
    object refers to in memory until a full garbage collection.
    """
    attribute = f"_results_of_{method.__name__}"
    call = cast("Callable[..., R]", method)

    @wraps(method)
    def look_up(self: S, /, *arguments: Hashable) -> R:
        results: dict[Any, R] = vars(self).setdefault(attribute, {})
        if arguments not in results:
            results[arguments] = call(self, *arguments)
        return results[arguments]

    return cast("Callable[Concatenate[S, P], R]", look_up)
