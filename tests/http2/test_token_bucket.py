"""The token bucket that limits a client's control frames and resets."""

import pytest

from lb.http2.token_bucket import TokenBucket


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param([(0, 9, True), (0, 1, True), (0, 0.5, False)], id="the burst is available at once"),
        pytest.param([(0, 10, True), (1, 2, True), (1, 0.5, False)], id="tokens return at the rate"),
        pytest.param([(60, 10, True), (60, 0.5, False)], id="a pause earns no more than the burst"),
        pytest.param([(0, 14, False), (1, 1, False), (3, 1, True)], id="a debt is repaid first"),
    ],
)
def test_spending(steps: list[tuple[float, float, bool]]) -> None:
    """Each step is the seconds since the start, the cost, and whether there are enough tokens."""
    bucket = TokenBucket((10, 2), now=100.0)

    assert [(at, cost, bucket.spend(cost, 100.0 + at)) for at, cost, _ in steps] == steps
