"""The proxy's shortcut for creating a `Result` is indistinguishable from the constructor."""

from dataclasses import FrozenInstanceError

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.plugin.api import Result, make_result


@given(st.builds(Result, seconds=st.floats(allow_nan=False)))
def test_shortcut_creates_an_equal_frozen_result(expected: Result) -> None:
    result = make_result(*(getattr(expected, name) for name in Result.__match_args__))
    assert (type(result), result, hash(result)) == (Result, expected, hash(expected))
    with pytest.raises(FrozenInstanceError):
        result.status = 1  # type: ignore[misc]
