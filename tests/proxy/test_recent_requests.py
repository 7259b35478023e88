"""A worker's history of recent requests."""

import json

import pytest

from lb.proxy.records.recent_requests import FAILED_MAX, RECENT_MAX, RecentRequests
from lb.telemetry.access_log_format import JsonFormat, Redaction
from lb.telemetry.request_record import Record
from telemetry.records import record

FORM = JsonFormat(Redaction(["query"]), "a", 0)


def named(number: int, **changes: object) -> Record:
    return record(request_id=b"%d" % number, **changes)


def ids(recent: RecentRequests, wanted: int) -> list[str]:
    return [each["id"] for each in json.loads(recent.by_id_json(b"%d" % wanted, FORM))]


@pytest.mark.parametrize("in_lines", [True, False], ids=["lines", "records"])
def test_the_newest_are_found_and_the_oldest_forgotten(in_lines: bool) -> None:
    recent = RecentRequests()
    for first in range(0, 10_000, 250):
        batch = [named(first + i, target=b'/"id":"1"') for i in range(250)]
        recent.add_batch(FORM.lines(batch) if in_lines else batch)

    assert ids(recent, 9_999) == ["9999"]
    assert ids(recent, 10_000 - RECENT_MAX)
    assert ids(recent, 9_999 - RECENT_MAX - 250) == []
    assert ids(recent, 1) == []


def test_failed_requests_are_retained_longer() -> None:
    recent = RecentRequests()
    for number in range(FAILED_MAX + 1):
        recent.failed.append(named(number, status=502))
    for _ in range(20):
        recent.add_batch([named(4_000)] * 250)

    assert ids(recent, 0) == []
    assert ids(recent, 1) == ["1"]


@pytest.mark.parametrize("in_lines", [True, False], ids=["lines", "records"])
def test_recent_client_rate_is_not_diluted_by_idle_time(in_lines: bool) -> None:
    recent = RecentRequests()
    for second in range(0, 1_000, 5):
        batch = [named(1, ended=float(second), client_address="192.0.2.1")] * 5
        recent.add_batch(FORM.lines(batch) if in_lines else batch)
    batch = [named(1, ended=997.0, client_address="192.0.2.66")] * 30
    recent.add_batch(FORM.lines(batch) if in_lines else batch)

    reported = {each["client"]: each["requests_per_s"] for each in json.loads(recent.top_clients_json(998.0))}
    assert reported == {"192.0.2.66": 3.0, "192.0.2.1": 1.0}


def test_rate_of_a_full_history_uses_its_actual_time_span() -> None:
    recent = RecentRequests()
    for tenth in range(10):
        recent.add_batch([named(1, ended=1_000 + tenth / 20)] * 250)
    [reported] = json.loads(recent.top_clients_json(1_000.5))
    assert 4_000 < reported["requests_per_s"] < 6_000


@pytest.mark.parametrize("in_lines", [True, False], ids=["lines", "records"])
def test_clients_are_sorted_by_request_rate(in_lines: bool) -> None:
    recent = RecentRequests()
    assert json.loads(recent.top_clients_json(0.0)) == []
    asked = {
        "192.0.2.1": [200] * 20,
        "2001:db8::1": [200, 404, 503] * 5,
        "2001:db8::2": [200] * 15,
        "unix:": [200],
    }
    batch = [
        named(1, ended=1000.0, client_address=client, status=status, target=b'/"client":"x","status":5')
        for client, statuses in asked.items()
        for status in statuses
    ]
    recent.add_batch(FORM.lines(batch) if in_lines else batch)

    reported = json.loads(recent.top_clients_json(1010.0, ["192.0.2.1", *["192.0.2.9"] * 7]))
    assert [list(each.values()) for each in reported] == [
        ["2001:db8::/64", 3.0, 1.0, 0],
        ["192.0.2.1", 2.0, 0.0, 1],
        ["unix:", 0.1, 0.0, 0],
        ["192.0.2.9", 0.0, 0.0, 7],
    ]
