"""Which transfers keep a slot on a full listener after the backend has stopped sending."""

import pytest

from lb.net.half_close import TransferProgress


@pytest.mark.parametrize(
    ("bytes_per_second", "waiting", "stalls_after"),
    [
        pytest.param(0, 0, 3, id="silent"),
        pytest.param(10, 0, 3, id="trickle"),
        pytest.param(1000, 0, None, id="slow upload"),
        pytest.param(0, 100_000, 30, id="unread"),
        pytest.param(10, 100_000, 30, id="unread with a trickle"),
        pytest.param(100, 100_000, None, id="slow reader"),
    ],
)
def test_only_real_progress_prevents_a_stall(
    bytes_per_second: int, waiting: int, stalls_after: int | None
) -> None:
    progress, stalled = TransferProgress(5000, 0.0), []
    for second in range(1, 100):
        progress.update(5000 + second * bytes_per_second, waiting, second)
        if progress.is_stalled:
            stalled.append(second)

    assert stalled == ([] if stalls_after is None else list(range(stalls_after, 100)))


def test_progress_ends_a_stall() -> None:
    progress = TransferProgress(0, 0.0)
    progress.update(0, 0, 10.0)
    progress.update(4096, 0, 11.0)

    assert (progress.is_stalled, progress.progress_at) == (False, 11.0)
