"""The division of a request's duration into phases, and the estimate of the time per path."""

from typing import Any

import pytest

from lb.telemetry.request_timing import Delays, divide_duration
from lb.telemetry.slow_paths import SAMPLES_MAX, TimeSample, path_pattern, time_by_path
from telemetry.records import record


def attempts(*outcomes: tuple[str, float]) -> list[dict[str, Any]]:
    return [{"outcome": outcome, "duration_ms": ms} for outcome, ms in outcomes]


@pytest.mark.parametrize(
    ("entry", "waits", "expected"),
    [
        ({"first_byte_ms": 990}, {}, {"backend_ms": 990, "sending_ms": 10}),
        ({"first_byte_ms": 1000, "connect_ms": 900}, {}, {"connect_ms": 900, "backend_ms": 100}),
        (
            {"first_byte_ms": 200},
            {"queue_s": 0.8, "attempt_offset_s": 0.8},
            {"queue_ms": 800, "backend_ms": 200},
        ),
        ({"first_byte_ms": 1000}, {"client_s": 0.7}, {"client_ms": 700, "backend_ms": 300}),
        (
            {"first_byte_ms": 100, "tries": attempts(("backend_connect_timeout", 900), ("ok", 100))},
            {},
            {"connect_ms": 900, "backend_ms": 100},
        ),
        ({"reused": False, "tries": attempts(("client_closed", 1000))}, {}, {"connect_ms": 1000}),
        ({"tries": attempts(("backend_timeout", 1000))}, {}, {"backend_ms": 1000}),
        ({"tries": []}, {}, {"client_ms": 1000}),
        ({"tries": []}, {"queue_s": 1.5}, {"queue_ms": 1000}),
    ],
)
def test_phases_add_up_to_the_duration(
    entry: dict[str, Any], waits: dict[str, float], expected: dict[str, float]
) -> None:
    usual = {"duration_ms": 1000, "first_byte_ms": None, "connect_ms": None, "reused": True}
    delays = Delays()
    for name, seconds in waits.items():
        setattr(delays, name, seconds)

    timing = divide_duration(usual | {"tries": attempts(("ok", 1000))} | entry, delays)

    assert {phase: ms for phase, ms in timing.items() if ms} == expected


@pytest.mark.parametrize(
    ("target", "pattern"),
    [
        (b"/v2/users/8812/orders?token=secret", "/v2/users/*/orders"),
        (b"/oauth2/9f3c21aa-5d0e-4b81-8400-000000000042", "/oauth2/*"),
        (b"/cart;jsessionid=secret", "/cart"),
        (b"/a" * 20, "/a" * 8 + "/*"),
        (b"/\xff", "/\\xff"),
    ],
)
def test_path_pattern_hides_identifiers(target: bytes, pattern: str) -> None:
    assert path_pattern(target) == pattern


def test_sample_stays_small_and_finds_the_expensive_path_among_invented_ones() -> None:
    sample = TimeSample(0.1)
    for number in range(20_000):
        target, seconds = (b"/report", 2.0) if number % 7 == 0 else (b"/x%dx" % number, 0.1)
        sample.add(record(target=target, seconds=seconds, route_name="web"), seconds)

    totals = time_by_path(sample.items)

    assert len(sample.items) < SAMPLES_MAX
    assert totals["web", "/report"] == pytest.approx((20_000 / 7 * 2, 20_000 / 7), rel=0.25)


@pytest.mark.parametrize(
    ("body_ended_at", "blocked_s", "connect_s", "expected"),
    [
        (0.0, 0.0, None, 5.0),
        (99.0, 0.0, None, 5.0),
        (104.0, 0.0, None, 1.0),
        (104.0, 0.0, 0.5, 1.5),
        (104.0, 3.0, None, 4.0),
        (105.5, 0.0, None, 0.001),
    ],
    ids=["no body", "buffered", "slow client", "new connection", "backend reads slowly", "never zero"],
)
def test_only_the_wait_for_the_client_is_taken_from_the_latency_of_a_backend(
    body_ended_at: float, blocked_s: float, connect_s: float | None, expected: float
) -> None:
    delays = Delays()
    delays.body_ended_at, delays.blocked_s = body_ended_at, blocked_s

    assert delays.without_upload(5.0, 100.0, connect_s) == pytest.approx(expected)
