"""Runs one check over many pages, keys or commands as a single test."""

import functools
import inspect
from collections.abc import Callable, Collection

import pytest

Test = Callable[..., None]


def for_each(name: str, values: Collection[object]) -> Callable[[Test], Test]:
    """
    Call a test with each value as its argument `name`, and report all failures together.

    Unlike `pytest.mark.parametrize`, this adds one case to the suite, so the calls share their fixtures.
    """

    def decorate(check: Test) -> Test:
        @functools.wraps(check)
        def test(**fixtures: object) -> None:
            assert values, f"there is no {name} to check"
            failures = []
            for value in values:
                try:
                    check(**fixtures, **{name: value})
                except Exception as error:
                    failures.append(f"{value}: {type(error).__name__}: {error}")
            if failures:
                pytest.fail(
                    "\n".join([f"{len(failures)} of {len(values)} failed:", *failures]), pytrace=False
                )

        # pytest takes every parameter in the signature for a fixture.
        others = [each for each in inspect.signature(check).parameters.values() if each.name != name]
        vars(test)["__signature__"] = inspect.Signature(others)
        return test

    return decorate
