"""Cluster-wide admin operations: consistent reads, writes that wait for members, and leases."""

from pathlib import Path
from typing import Any

import pytest

from harness.admin_api import APP, FIRST, AdminHarness
from harness.peer_reports import status_report
from lb.admin import views
from lb.admin.peers import peer_calls
from lb.admin.peers.peer_calls import GetBackendViews, Routed, WaitRouted, config_hash, local_backend_views
from lb.alarms.cluster_checks import cluster_findings
from lb.cluster.log.registry_store import NoQuorum, RefusedError, UnknownOutcome
from lb.cluster.log.status import ClusterStatus, MemberStatus
from lb.cluster.membership.calls import GetStatus
from lb.config.load import load
from lb.model import Health
from lb.registry.commands import Command, RemoveUpstream, Reply
from lb.registry.state import Registry
from lb.telemetry.metrics import MetricsSnapshot

pytestmark = pytest.mark.core


class FailingStore:
    """A cluster that cannot commit, or does not know whether it did."""

    def __init__(self, registry: Registry, error: Exception) -> None:
        self.registry = registry
        self.error = error

    async def propose(self, command: Command) -> Reply:
        raise self.error

    def subscribe(self, on_change: object) -> None:
        """Ignore the subscription."""


# --- Consistent and cluster-wide reads --------------------------------------------------------


@pytest.mark.parametrize("path", ["/v1/upstreams", APP, FIRST])
def test_a_consistent_read_is_confirmed_first(admin_api: AdminHarness, path: str) -> None:
    assert admin_api.get(path).status == 200
    assert admin_api.instance.cluster.called == []

    assert admin_api.get(f"{path}?consistent=true").status == 200
    assert admin_api.instance.cluster.called == [("confirm",)]

    admin_api.instance.cluster.error = NoQuorum("nobody leads")
    response = admin_api.get(f"{path}?consistent=true")
    assert (response.status, response.code) == (503, "no-quorum")
    assert response.headers["Retry-After"] == "1"
    assert admin_api.get(path).status == 200, "what is known is shown without a quorum"


def test_consistent_read_times_out(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "CONFIRM_TIMEOUT_S", 0.05)
    admin_api.instance.cluster.hangs = True

    assert admin_api.get(f"{APP}?consistent=true").code == "no-quorum"


def seen(health: str, in_flight: int = 0) -> dict[str, Any]:
    return {"health": health, "usable": True, "reason": "", "in_flight": in_flight}


def test_cluster_view_shows_each_member(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    for name in ("b", "c", "d"):
        cluster.add_fake_member(name, live=name != "d")
    backends = {"127.0.0.1:9001": seen("unhealthy", 3)}
    cluster.replies[GetBackendViews] = {
        "b": {"revision": 1, "upstreams": {"app": backends}},
        "c": "it is slow",
    }
    admin_api.set_health("app", "127.0.0.1:9001", Health.HEALTHY)

    members = admin_api.get(f"{APP}?view=cluster").plain["members"]

    assert cluster.called == [(GetBackendViews("app"),)]
    assert members["a"] == {
        "revision": 2,
        "backends": {"127.0.0.1:9001": seen("healthy"), "127.0.0.1:9002": seen("checking")},
    }
    assert members["b"] == {"revision": 1, "backends": backends}
    assert members["c"] == {"error": "it is slow"}
    assert "error" in members["d"], "unreachable members are listed too"


def test_cluster_view_covers_one_backend_or_all_upstreams(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    cluster.add_fake_member("b")
    one = {"127.0.0.1:9001": seen("unhealthy", 3)}
    cluster.replies[GetBackendViews] = {"b": {"revision": 1, "upstreams": {"app": one}}}

    assert admin_api.get(f"{FIRST}?view=cluster").plain["members"] == {
        "a": {"revision": 2, **seen("checking")},
        "b": {"revision": 1, **seen("unhealthy", 3)},
    }
    second = admin_api.get(f"{APP}/backends/127.0.0.1:9002?view=cluster").plain["members"]
    assert second["b"] == {"revision": 1, "health": None, "in_flight": 0}

    app, images = admin_api.get("/v1/upstreams?view=cluster").plain["upstreams"]
    assert app["members"]["b"] == {"revision": 1, "backends": one}
    assert images["members"]["b"] == {"revision": 1, "backends": {}}
    assert images["members"]["a"]["backends"] == {"one": seen("unchecked")}


def test_unknown_view_is_rejected(admin_api: AdminHarness) -> None:
    assert admin_api.get(f"{APP}?view=all").code == "bad-request"


# --- Calls between members --------------------------------------------------------------------


def test_member_reports_its_view_of_the_backends(admin_api: AdminHarness) -> None:
    labels = {"upstream": "app", "backend": "127.0.0.1:9001"}
    meters = admin_api.instance.meters
    meters.view[meters.gauge("lb_backend_requests_in_flight", **labels)] = 4

    shown = admin_api.run(local_backend_views(admin_api.instance, "app"))
    everything = admin_api.run(local_backend_views(admin_api.instance, ""))

    assert (shown.revision, list(shown.upstreams)) == (2, ["app"])
    assert shown.upstreams["app"]["127.0.0.1:9001"] == seen("checking", 4)
    assert everything.upstreams["app"] == shown.upstreams["app"]
    assert not admin_api.run(local_backend_views(admin_api.instance, "nope")).upstreams
    assert MetricsSnapshot([admin_api.instance.memory]).total("lb_backend_requests_in_flight", **labels) == 4


def test_member_reports_whether_its_workers_applied_a_revision(admin_api: AdminHarness) -> None:
    [handler] = [
        each for each in peer_calls.backend_rpc_handlers(admin_api.instance) if each.call is WaitRouted
    ]

    async def call(revision: int) -> object:
        return await handler.run(WaitRouted(revision, 0.5), None)

    assert admin_api.run(call(2)) == Routed(True)
    assert admin_api.run(call(3)) == Routed(False)


def test_config_hash_ignores_per_instance_settings(admin_api: AdminHarness) -> None:
    def named(text: str) -> str:
        admin_api.instance.path.write_text(text)
        return config_hash(load(str(admin_api.instance.path), {}).config)

    text = admin_api.instance.path.read_text()

    own = text.replace('name = "a"', 'name = "b"\ndata_dir = "elsewhere"')
    own = own.replace("127.0.0.1:8080", "127.0.0.2:8080")
    assert named(text) == named(own + '\n[log]\nlevel = "debug"\n')
    assert named(text) != named(text.replace("9001", "9101"))


@pytest.mark.parametrize(("version", "is_alarm"), [("1.0.0", True), ("1.0.1", False)])
def test_config_hashes_are_compared_only_within_a_version(version: str, is_alarm: bool) -> None:
    members = (
        MemberStatus("a", "a:1", "voter", 1, version="1.0.0", config_hash="one"),
        MemberStatus("b", "b:1", "voter", 2, version=version, config_hash="two"),
    )
    status = ClusterStatus("id", "leader", "a", 1, 1, 1, 1, quorum=True, state="ok", members=members)

    assert ("configs-differ" in [each.name for each in cluster_findings(status, "a")]) == is_alarm


def test_config_hash_ignores_the_directory(tmp_path: Path) -> None:
    def named(workdir: str, plugins: str = "plugins") -> str:
        path = tmp_path / workdir / "lb.toml"
        (tmp_path / workdir / plugins).mkdir(parents=True, exist_ok=True)
        path.write_text(
            f'[plugins]\ndirs = ["{plugins}"]\n'
            '[listener.web]\naddress = "127.0.0.1:1"\nupstream = "a"\n[upstream.a]\nbackends = []\n'
        )
        return config_hash(load(str(path), {}).config, str(path.parent))

    assert named("a") == named("b")
    assert named("a") != named("a", "others")


# --- Writes -----------------------------------------------------------------------------------


def test_write_that_waits_for_all_lists_lagging_members(admin_api: AdminHarness) -> None:
    cluster = admin_api.instance.cluster
    for name in ("b", "c", "d", "e"):
        cluster.add_fake_member(name)
    cluster.replies[WaitRouted] = {"b": Routed(True), "c": Routed(False), "d": "it is slow"}

    plain = admin_api.ask("PATCH", f"{FIRST}?wait=all", {"weight": 2}).plain

    assert cluster.called == [(WaitRouted(3, peer_calls.WAIT_ALL_TIMEOUT_S),)]
    assert (plain["behind"], plain["unreachable"]) == (["c"], ["d", "e"])
    admin_api.instance.routes_by_newest = False
    assert admin_api.ask("DELETE", f"{FIRST}?wait=all").plain["behind"] == ["a", "c"]


def test_write_without_a_wait_queries_no_member(admin_api: AdminHarness) -> None:
    plain = admin_api.ask("PATCH", FIRST, {"weight": 2}).plain

    assert "behind" not in plain
    assert admin_api.instance.cluster.called == []


def test_every_write_has_an_idempotency_key(admin_api: AdminHarness) -> None:
    admin_api.ask("PATCH", FIRST, {"weight": 2})
    admin_api.ask("PATCH", FIRST, {"weight": 3})
    admin_api.ask("PATCH", FIRST, {"weight": 4}, Idempotency_Key="mine")

    one, two, mine = (each.idempotency_key for each in admin_api.instance.memory_store.proposed[-3:])

    assert one
    assert two
    assert one != two
    assert mine == "mine"


@pytest.mark.parametrize("own", [None, "mine"])
def test_unknown_outcome_returns_the_key_for_a_retry(admin_api: AdminHarness, own: str | None) -> None:
    error = UnknownOutcome("the request was sent, but no reply arrived")
    admin_api.instance.store = FailingStore(admin_api.instance.store.registry, error)
    headers: dict[str, Any] = {} if own is None else {"Idempotency_Key": own}

    response = admin_api.ask("PATCH", FIRST, {"weight": 2}, **headers)

    assert (response.status, response.code) == (504, "unknown-outcome")
    key = response.plain["idempotency_key"]
    assert key == own if own else len(key) >= 16


def test_missing_quorum_is_reported(admin_api: AdminHarness) -> None:
    admin_api.instance.store = FailingStore(admin_api.instance.store.registry, NoQuorum("nobody leads"))

    response = admin_api.ask("DELETE", FIRST)

    assert (response.status, response.code) == (503, "no-quorum")
    assert response.headers["Retry-After"] == "1"


# --- Leases -----------------------------------------------------------------------------------


def test_a_backend_may_be_leased(admin_api: AdminHarness) -> None:
    leased = f"{APP}/backends/127.0.0.1:9009"

    response = admin_api.ask("PUT", leased, {"ttl": "15s"})

    assert (response.status, response.plain["backend"]["ttl"]) == (201, 15.0)
    assert response.plain["backend"]["suspect"] is False
    assert admin_api.ask("PATCH", leased, {"ttl": "1m"}).plain["backend"]["ttl"] == 60.0
    assert admin_api.backend("127.0.0.1:9001")["ttl"] is None


def test_repeated_registration_keeps_operator_changes(admin_api: AdminHarness) -> None:
    """Regression: `lb backend set --weight 0` lasted only until the container re-registered."""
    leased = f"{APP}/backends/127.0.0.1:9009"
    admin_api.ask("PUT", leased, {"ttl": "15s", "labels": {"rack": "7"}})
    admin_api.ask("PATCH", leased, {"weight": 0})

    again = admin_api.ask("PUT", leased, {"ttl": "15s"})

    backend = again.plain["backend"]
    assert (again.status, backend["weight"], backend["labels"]) == (200, 0, {"rack": "7"})
    assert admin_api.ask("PUT", leased, {"ttl": "15s", "weight": 3}).plain["backend"]["labels"] == {}
    admin_api.ask("DELETE", leased)
    assert admin_api.ask("PUT", leased, {"ttl": "15s"}).status == 201


def test_a_lease_is_renewed_without_a_revision(admin_api: AdminHarness) -> None:
    admin_api.ask("PUT", f"{APP}/backends/127.0.0.1:9009", {"ttl": "15s"})

    response = admin_api.ask("POST", f"{APP}/backends/127.0.0.1:9009/renew")

    assert response.plain == {"ttl": 15.0, "suspect": False, "expires": response.plain["expires"]}
    assert admin_api.instance.cluster.called == [("renew", "app", "127.0.0.1:9009")]
    assert admin_api.instance.store.registry.revision == 3


def test_expired_lease_must_be_registered_again(admin_api: AdminHarness) -> None:
    admin_api.instance.cluster.error = RefusedError("not-found", "it has ended", "register the backend again")

    response = admin_api.ask("POST", f"{FIRST}/renew", {})

    assert (response.status, response.code) == (404, "not-found")
    assert response.plain["hint"] == "register the backend again"
    assert admin_api.ask("POST", "/v1/upstreams/nope/backends/x/renew").status == 404
    assert admin_api.ask("POST", FIRST).status in (404, 405)


# --- Upstreams that a config may still use ----------------------------------------------------


def drop_images(admin_api: AdminHarness) -> None:
    """Remove the upstream `images` from this instance's config."""
    text = admin_api.instance.path.read_text()
    before, _, _ = text.partition("[upstream.images]")
    admin_api.instance.path.write_text(before.replace('upstream = "images"', 'upstream = "app"'))
    admin_api.ask("POST", "/v1/config/reload", {})


def test_upstream_in_the_config_of_another_member_is_kept(admin_api: AdminHarness) -> None:
    drop_images(admin_api)
    admin_api.instance.cluster.add_fake_member("b")
    admin_api.instance.cluster.replies[GetStatus] = {"b": status_report(upstreams=("images",))}

    for query in ("", "?force=true"):
        response = admin_api.ask("DELETE", f"/v1/upstreams/images{query}")

        assert (response.status, response.code) == (409, "upstream-in-use")
        assert "b" in response.plain["detail"]


def test_unreachable_member_may_still_use_the_upstream(admin_api: AdminHarness) -> None:
    drop_images(admin_api)
    for name in ("b", "c", "d"):
        admin_api.instance.cluster.add_fake_member(name)
    admin_api.instance.cluster.replies[GetStatus] = {"b": status_report(upstreams=("app",)), "c": "slow"}

    refused = admin_api.ask("DELETE", "/v1/upstreams/images")
    named = admin_api.instance.memory_store.proposed[-1]
    forced = admin_api.ask("DELETE", "/v1/upstreams/images?force=true")

    assert refused.code == "upstream-in-use"
    assert isinstance(named, RemoveUpstream)
    assert [each.split()[0] for each in named.used_by] == ["c", "d"]
    assert forced.status == 200
    assert admin_api.get("/v1/upstreams/images").status == 404


def test_removal_can_be_retried_by_key_whichever_members_respond(admin_api: AdminHarness) -> None:
    drop_images(admin_api)
    admin_api.instance.cluster.add_fake_member("b")
    admin_api.instance.cluster.replies[GetStatus] = {"b": status_report()}
    path = "/v1/upstreams/images"

    first = admin_api.ask("DELETE", path, Idempotency_Key="one")
    admin_api.instance.cluster.replies.clear()
    again = admin_api.ask("DELETE", path, Idempotency_Key="one")

    assert (first.status, again.status) == (200, 200)
    assert first.plain["revision"] == again.plain["revision"]
