"""Admin API writes: their effects, preconditions and errors."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from harness.admin_api import APP, FIRST, SECOND, AdminHarness
from harness.waiting import async_until
from lb.admin import writes
from lb.admin.api_types.problem_details import PROBLEM_KINDS
from lb.admin.writes import parse_if_match
from lb.cluster.log.registry_store import NoQuorum, UnknownOutcome, WriteNotStored
from lb.cluster.log.state_machine import AppliedEntry
from lb.registry.commands import Command, RefusalCode, Reply
from lb.registry.state import Registry
from lb.telemetry.metrics import MetricsSnapshot

pytestmark = pytest.mark.core


def test_put_adds_a_backend(admin_api: AdminHarness) -> None:
    response = admin_api.ask("PUT", f"{APP}/backends/127.0.0.1:9009", {"weight": 3})
    plain = response.plain

    assert response.status == 201
    assert (plain["revision"], plain["routed"]) == (3, True)
    assert plain["backend"]["address"] == "127.0.0.1:9009"
    assert plain["backend"]["weight"] == 3
    assert plain["backend"]["source"] == "api"
    assert response.headers["ETag"] == '"3"'
    assert admin_api.backend("127.0.0.1:9009")["changed"]["by"]["member"] == "a"


def test_first_write_waits_for_the_config_file_to_be_applied(admin_api: AdminHarness) -> None:
    """A newly bootstrapped cluster learns the configured upstreams a moment later."""
    store = admin_api.instance.memory_store
    known, registry = store.registry, replace(store.registry, upstreams={})
    store.registry = registry

    async def apply_file_once_a_write_waits() -> None:
        await async_until(lambda: admin_api.instance.cluster.waiters.count == 1)
        store.notify_applied(AppliedEntry(0, 1, known, True))

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(admin_api.ask, "PUT", f"{APP}/backends/127.0.0.1:9009", {"weight": 3})
        admin_api.run(apply_file_once_a_write_waits())
        assert writing.result().status == 201

    store.registry, admin_api.instance.cluster.quorum = registry, False
    assert admin_api.ask("PUT", f"{APP}/backends/127.0.0.1:9009", {"weight": 3}).status == 404


def test_put_of_a_named_backend_needs_an_address(admin_api: AdminHarness) -> None:
    named = f"{APP}/backends/two"

    response = admin_api.ask("PUT", named, {"address": "127.0.0.1:9009", "weight": 2})

    assert response.status == 201
    assert response.plain["backend"]["name"] == "two"
    assert admin_api.get(named).plain["address"] == "127.0.0.1:9009"
    assert admin_api.ask("PUT", f"{APP}/backends/three", {}).status == 400


def test_put_of_an_existing_backend_keeps_its_state(admin_api: AdminHarness) -> None:
    admin_api.ask("PATCH", FIRST, {"state": "draining"})

    response = admin_api.ask("PUT", FIRST, {"weight": 2})

    assert response.status == 200
    assert response.plain["backend"]["state"] == "draining"
    assert response.plain["backend"]["source"] == "api"


def test_patch_changes_only_the_given_fields(admin_api: AdminHarness) -> None:
    response = admin_api.ask("PATCH", FIRST, {"weight": 9})

    assert response.status == 200
    backend = response.plain["backend"]
    assert (backend["weight"], backend["state"], backend["source"]) == (9, "active", "file")


def test_no_op_write_returns_the_current_revision(admin_api: AdminHarness) -> None:
    response = admin_api.ask("PATCH", FIRST, {"weight": 1})

    assert (response.status, response.plain["revision"]) == (200, 2)


def test_delete_removes_a_backend(admin_api: AdminHarness) -> None:
    response = admin_api.ask("DELETE", FIRST)

    assert (response.status, response.plain["revision"]) == (200, 3)
    assert admin_api.get(FIRST).code == "not-found"
    assert admin_api.ask("DELETE", FIRST).code == "not-found"


def test_the_last_active_backend_stays_unless_forced(admin_api: AdminHarness) -> None:
    admin_api.ask("DELETE", FIRST)

    refused = admin_api.ask("DELETE", SECOND)

    assert (refused.status, refused.code) == (409, "would-empty")
    assert admin_api.ask("DELETE", f"{SECOND}?force=true").status == 200


def test_one_patch_changes_several_backends_in_one_revision(admin_api: AdminHarness) -> None:
    body = {"backends": {"127.0.0.1:9001": {"weight": 5}, "127.0.0.1:9002": None}}

    response = admin_api.ask("PATCH", APP, body)

    assert (response.status, response.plain["revision"]) == (200, 3)
    left = response.plain["upstream"]["backends"]
    assert [(each["address"], each["weight"]) for each in left] == [("127.0.0.1:9001", 5)]


def test_patch_accepts_the_list_that_get_returns(admin_api: AdminHarness) -> None:
    body = {"backends": [{"address": "127.0.0.1:9001", "state": "disabled"}]}

    assert admin_api.ask("PATCH", APP, body).status == 200
    assert admin_api.backend("127.0.0.1:9001")["state"] == "disabled"


def test_configured_upstream_cannot_be_removed(admin_api: AdminHarness) -> None:
    assert admin_api.ask("DELETE", "/v1/upstreams/images").code == "upstream-in-use"

    text = admin_api.instance.path.read_text()
    before, _, _ = text.partition("[upstream.images]")
    admin_api.instance.path.write_text(before.replace('upstream = "images"', 'upstream = "app"'))
    admin_api.ask("POST", "/v1/config/reload", {})

    assert admin_api.ask("DELETE", "/v1/upstreams/images").status == 200
    assert admin_api.get("/v1/upstreams/images").status == 404


def test_if_match_rejects_a_stale_write(admin_api: AdminHarness) -> None:
    etag = admin_api.get(FIRST).headers["ETag"]
    admin_api.ask("PATCH", FIRST, {"weight": 2})

    late = admin_api.ask("PATCH", FIRST, {"weight": 3}, If_Match=etag)

    assert (late.status, late.code) == (412, "precondition-failed")
    now = admin_api.get(FIRST).headers["ETag"]
    assert admin_api.ask("PATCH", FIRST, {"weight": 3}, If_Match=now).status == 200


@pytest.mark.parametrize(
    ("header", "revisions"),
    [
        (None, None),
        ("*", "*"),
        ('"17"', (17,)),
        ('W/"17", "18"', (17, 18)),
        ("17", (17,)),
        ('"no revision"', ()),
        ('"-1"', ()),
        ('"' + "9" * 40 + '"', ()),
    ],
)
def test_if_match_is_parsed(header: str | None, revisions: object) -> None:
    assert parse_if_match(header) == revisions


def test_if_none_match_creates_only(admin_api: AdminHarness) -> None:
    there = admin_api.ask("PUT", FIRST, {"weight": 3}, If_None_Match="*")

    assert there.code == "precondition-failed"
    new = admin_api.ask("PUT", f"{APP}/backends/127.0.0.1:9009", {}, If_None_Match="*")
    assert new.status == 201


def test_repeated_write_is_applied_once(admin_api: AdminHarness) -> None:
    new = f"{APP}/backends/127.0.0.1:9009"
    first = admin_api.ask("PUT", new, {"weight": 2}, Idempotency_Key="k")
    admin_api.ask("DELETE", new)

    again = admin_api.ask("PUT", new, {"weight": 2}, Idempotency_Key="k")
    other = admin_api.ask("PUT", new, {"weight": 3}, Idempotency_Key="k")

    assert again.plain["revision"] == first.plain["revision"]
    assert admin_api.get(new).status == 404
    assert (other.status, other.code) == (422, "key-reused")


def test_write_reports_when_not_all_workers_applied_it(admin_api: AdminHarness) -> None:
    admin_api.instance.routes_by_newest = False

    response = admin_api.ask("PATCH", f"{FIRST}?wait=all", {"weight": 2})

    assert response.plain["routed"] is False
    assert response.plain["behind"] == ["a"]
    assert response.headers["X-Revision"] == "0"


@pytest.mark.parametrize("spelling", ["unix:%2Frun%2Fapp.sock", "unix:/run/app.sock"])
def test_address_with_slashes_can_be_used_in_the_path(trusted: AdminHarness, spelling: str) -> None:
    path = f"{APP}/backends/{spelling}"

    assert trusted.ask("PUT", path, {}).status == 201
    assert trusted.get(path).plain["address"] == "unix:/run/app.sock"
    assert trusted.ask("DELETE", path).status == 200


def test_address_is_normalized(admin_api: AdminHarness) -> None:
    admin_api.ask("PUT", f"{APP}/backends/App.Example:80", {})

    assert admin_api.get(f"{APP}/backends/app.example:80").status == 200
    assert admin_api.get(f"{APP}/backends/APP.example:80").status == 200


def test_weight_may_be_an_integral_float(admin_api: AdminHarness) -> None:
    assert admin_api.ask("PATCH", FIRST, {"weight": 3.0}).plain["backend"]["weight"] == 3


@pytest.mark.parametrize(
    ("path", "body", "code", "message"),
    [
        (FIRST, {"wieght": 3}, "bad-request", 'did you mean "weight"?'),
        (FIRST, {"weight": "3"}, "bad-request", "must be an integer"),
        (FIRST, {"weight": True}, "bad-request", "must be an integer"),
        (FIRST, {"weight": 1001}, "invalid", "0 to 1000"),
        (FIRST, {"weight": -1}, "invalid", "0 to 1000"),
        (FIRST, {"state": "gone"}, "bad-request", "active"),
        (FIRST, {"backup": 1}, "bad-request", "true or false"),
        (FIRST, {"labels": ["x"]}, "bad-request", "labels"),
        (FIRST, {"labels": {"x": 1}}, "bad-request", "labels"),
        (FIRST, {"ttl": 15}, "bad-request", "no unit"),
        (FIRST, {"ttl": "soon"}, "bad-request", "not a duration"),
        (FIRST, {"ttl": "1s"}, "invalid", "5 to"),
        (FIRST, {"name": "other"}, "bad-request", "the path"),
        (FIRST, {"address": 3}, "bad-request", "string"),
        (f"{APP}/backends/no%20address", {}, "bad-request", "port"),
        (f"{APP}/backends/%2E%2E", {"address": "127.0.0.1:1"}, "invalid", "not a valid backend address"),
        (f"{APP}/backends/10.0.0.1:99999", {}, "bad-request", "99999"),
        (f"{APP}/backends/srv:%2F%2Fa", {}, "bad-request", "not a valid SRV address"),
        ("/v1/upstreams/nope/backends/127.0.0.1:1", {}, "not-found", "nope"),
    ],
)
def test_invalid_write_is_rejected_with_a_message(
    admin_api: AdminHarness, path: str, body: dict[str, Any], code: str, message: str
) -> None:
    response = admin_api.ask("PUT", path, body)

    assert response.code == code
    assert message in response.plain["detail"] + response.plain["hint"]
    assert admin_api.instance.store.registry.revision == 2


@pytest.mark.parametrize("body", [[], {"backends": 3}, {"backends": [3]}, {"x": 1}, {}])
def test_a_bad_patch_of_an_upstream_is_refused(admin_api: AdminHarness, body: object) -> None:
    assert admin_api.ask("PATCH", APP, body).code == "bad-request"


class FailingStore:
    """A store that cannot commit, as can happen in a cluster."""

    def __init__(self, registry: Registry, error: Exception) -> None:
        self.registry = registry
        self._error = error

    async def propose(self, command: Command) -> Reply:
        raise self._error

    def subscribe(self, on_change: object) -> None:
        raise AssertionError("this test must not call this")


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (NoQuorum("the group has no quorum"), 503, "no-quorum"),
        (UnknownOutcome("sent, not confirmed"), 504, "unknown-outcome"),
        (WriteNotStored("the disk is full", "make room"), 503, "not-applied"),
    ],
)
def test_failed_commit_is_reported(admin_api: AdminHarness, error: Exception, status: int, code: str) -> None:
    admin_api.instance.store = FailingStore(admin_api.instance.store.registry, error)

    response = admin_api.ask("PATCH", FIRST, {"weight": 2}, Idempotency_Key="k")

    assert (response.status, response.code) == (status, code)
    assert response.plain.get("idempotency_key") == ("k" if status == 504 else None)


def test_every_registry_rejection_maps_to_a_problem() -> None:
    assert set(RefusalCode) <= set(PROBLEM_KINDS)


def test_frequent_writes_reuse_counters_that_are_slow_to_read(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Summing the counters of thousands of backends is expensive for the controller."""
    asked: list[float] = []
    now = [100.0]
    quick = admin_api.instance.read_counters

    def reading() -> MetricsSnapshot:
        asked.append(now[0])
        now[0] += 0.2
        return quick()

    monkeypatch.setattr(admin_api.instance, "read_counters", reading)
    monkeypatch.setattr(writes, "time", SimpleNamespace(monotonic=lambda: now[0]))
    for later in (0.0, writes.COUNTERS_TTL_S, 14.0, 2.0):
        now[0] += later
        assert admin_api.ask("PATCH", FIRST, {"weight": 2}).status == 200

    assert asked == pytest.approx([100.0, 100.2 + writes.COUNTERS_TTL_S + 16.0])


LEASED = f"{APP}/backends/127.0.0.1:9009"


def leave_only_a_lease(admin_api: AdminHarness) -> None:
    admin_api.ask("PUT", LEASED, {"ttl": "30s"})
    assert admin_api.ask("DELETE", FIRST).status == admin_api.ask("DELETE", SECOND).status == 200


@pytest.mark.parametrize(
    "removal", [("DELETE", LEASED, None), ("PATCH", APP, {"backends": {"127.0.0.1:9009": None}})]
)
def test_the_last_leased_backend_can_be_removed_and_the_removal_retried(
    admin_api: AdminHarness, removal: tuple[str, str, Any]
) -> None:
    leave_only_a_lease(admin_api)
    key: dict[str, Any] = {"Idempotency-Key": "once"}

    first, again = admin_api.ask(*removal, **key), admin_api.ask(*removal, **key)

    assert (first.status, again.status) == (200, 200)
    assert not admin_api.instance.store.registry.upstreams["app"].backends


def test_a_lease_does_not_help_to_remove_a_permanent_backend(admin_api: AdminHarness) -> None:
    admin_api.ask("PUT", LEASED, {"ttl": "30s"})
    everything = dict.fromkeys(f"127.0.0.1:{port}" for port in (9001, 9002, 9009))

    assert admin_api.ask("PATCH", APP, {"backends": everything}).code == "would-empty"


def test_a_lease_that_this_member_has_not_applied_yet_can_be_removed(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = admin_api.instance.memory_store
    behind = store.registry
    leave_only_a_lease(admin_api)
    current, store.registry = store.registry, behind

    async def catch_up(_: object) -> None:
        store.registry = current

    monkeypatch.setattr(writes, "linearize_read", catch_up)

    assert admin_api.ask("DELETE", LEASED).status == 200
