"""The work of drains, `lb status` and `lb explain` in an upstream with many backends, as counts of calls."""

from types import SimpleNamespace
from typing import Any

import pytest

from admin.test_sites import configure, run
from harness.admin_api import AdminHarness
from lb.admin.stats.backend_status import StatusReader
from lb.cli.toolkit.admin_client import AdminClient
from lb.cli.traffic.drain_wait import GroupPoller
from lb.model import ZoneMap
from lb.registry import place_index
from lb.telemetry.metrics import MetricsSnapshot
from registry.harness import first_file

pytestmark = pytest.mark.core

ADDRESSES = [f"10.0.0.{number}:80" for number in range(1, 201)]
FEW = len(ADDRESSES) / 4


@pytest.fixture
def many(admin_api: AdminHarness) -> AdminHarness:
    listener = 'listener.web = { address = "127.0.0.1:8080", upstream = "big" }'
    configure(admin_api, f'{listener}\nzones.a = "10.0.0.0/24"\nupstream.big.backends = {ADDRESSES}')
    admin_api.propose(first_file(*ADDRESSES, upstream="big"))
    return admin_api


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: object, name: str) -> list[Any]:
    calls, original = [], getattr(owner, name)

    def recorded(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, recorded)
    return calls


@pytest.mark.parametrize("target", [("--machine", "10.0.0.7"), ("big", "10.0.0.7:80")])
def test_waiting_for_one_backend_examines_no_others(
    many: AdminHarness, monkeypatch: pytest.MonkeyPatch, target: tuple[str, str]
) -> None:
    statuses = record_calls(monkeypatch, StatusReader, "status")

    result = run(many, "backend", "drain", *target, "--wait", "30s")

    assert "has no requests left" in result.stderr
    assert {backend.address for _, backend, *_ in statuses} == {"10.0.0.7:80"}


@pytest.mark.parametrize("place", [("--machine", "10.0.0.7"), ("--zone", "a", "--force")])
def test_waiting_reports_the_requests_of_few_and_of_many_backends(
    many: AdminHarness, place: tuple[str, ...]
) -> None:
    meters = many.instance.meters
    meters.view[meters.gauge("lb_backend_requests_in_flight", upstream="big", backend="10.0.0.7:80")] = 2

    result = run(many, "backend", "drain", *place, "--wait", "50ms")

    assert "is not drained yet: 2 requests to big 10.0.0.7:80 on a\n" in result.stderr


def test_waiting_includes_a_backend_that_has_been_removed(many: AdminHarness) -> None:
    meters = many.instance.meters
    meters.view[meters.gauge("lb_backend_requests_in_flight", upstream="big", backend="10.0.1.1:80")] = 2

    poll = GroupPoller({"machine": "10.0.1.1"}, [], 1).poll(AdminClient(many.address))

    assert [(each.backend, each.view["in_flight"]) for each in poll.uses if each.view.get("in_flight")] == [
        ("big 10.0.1.1:80", 2)
    ]


def test_waiting_looks_for_removed_backends_until_every_member_is_up_to_date() -> None:
    responses = {
        "/v1/confirmation": [{"behind": names} for names in ([], ["b"], [])],
        "/v1/removed-backends": [
            {"backends": {}, "moved": [], "unreachable": each} for each in (["b"], [], [])
        ],
    }
    client = SimpleNamespace(get=lambda _, path, **__: responses[path].pop(0))
    poller = GroupPoller({"zone": "far"}, [], 1)

    polls = [poller.poll(client) for _ in range(4)]

    assert [[*each.unreachable, *each.behind] for each in polls] == [["b"], ["b"], [], []]
    assert not any(responses.values())


def test_a_drain_avoids_the_slow_steps_for_most_backends(
    many: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    parsed = record_calls(monkeypatch, place_index, "parse_client_ip")
    checked = record_calls(monkeypatch, StatusReader, "checks_by_address")

    assert run(many, "backend", "drain", "--machine", "10.0.0.8").exit_code == 0

    assert len(parsed) + len(checked) < FEW


def test_listing_backends_reads_their_common_state_once(
    many: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    many.get("/v1/upstreams")
    readers = record_calls(monkeypatch, StatusReader, "__init__")
    located = record_calls(monkeypatch, ZoneMap, "zone_of")

    upstream = many.get("/v1/upstreams?view=cluster").plain["upstreams"][0]
    many.get("/v1/upstreams?degraded")

    assert [each["zones"] for each in upstream["backends"]] == [["a"]] * len(ADDRESSES)
    assert len(readers) + len(located) < FEW


@pytest.mark.pure_only("replaces a compiled method")
def test_an_explanation_reads_only_the_counters_of_its_upstream(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    selected = record_calls(monkeypatch, MetricsSnapshot, "of_upstream")

    explanation = admin_api.ask("POST", "/v1/explain", {"method": "GET", "url": "/"}).plain

    assert [name for _, name in selected] == [explanation["upstream"]]
