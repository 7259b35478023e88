"""fault: injected errors and delays, at the configured rate."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from lb.errors import OperatorError
from lb.testing import FakeContext, call, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "fault.py"


def test_configured_fraction_of_requests_fails() -> None:
    bench = FakeContext(seed=7)
    made = make(PLUGIN, {"abort": "30%", "status": 502}, bench)
    statuses = [call(made).received.status for _ in range(500)]
    assert set(statuses) == {200, 502}
    assert 100 < statuses.count(502) < 200
    assert bench.counts["aborted"] == statuses.count(502)


def test_only_selected_requests_are_delayed(monkeypatch: pytest.MonkeyPatch) -> None:
    waited: list[float] = []

    async def sleep(seconds: float) -> None:
        waited.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    bench = FakeContext()
    made = make(PLUGIN, {"delay_share": "100%", "delay": "3s"}, bench)
    assert call(made).received.status == 200
    assert waited == [3.0]
    assert bench.counts["delayed"] == 1
    calm: Any = make(PLUGIN, {"abort": "100%"})
    assert call(calm).received.status == 503
    assert waited == [3.0]


@pytest.mark.parametrize(("value", "status"), [("abort", 503), ("", 200), ("no", 200)])
def test_fault_can_be_triggered_by_a_header(value: str, status: int) -> None:
    made = make(PLUGIN, {"header": "x-fault"})
    assert call(made, f"GET /\nX-Fault: {value}").received.status == status
    assert call(made, "GET /").received.status == 200


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "is configured"),
        ({"abort": "1%", "status": 200}, "between 400"),
        ({"delay_share": "1%", "delay": "1m"}, "at most"),
        ({"abort": 1}, "no unit"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)
