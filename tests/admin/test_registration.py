"""What a token with the register role may write and read."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from admin.conftest import admin_with_tokens, bearer, with_admin
from harness.admin_api import AdminHarness
from lb.admin.auth.register_token import is_lease_renewal, registration_dict
from lb.admin.endpoints.agents import CONCURRENT_RENEWALS_MAX
from lb.cluster.log.registry_store import NoQuorum, RefusedError
from lb.cluster.membership.calls import RenewBackendLease
from lb.registry.commands import LEASE_ACTOR, BackendFields, PutBackend
from lb.registry.values import Actor, BackendEntry, ChangeStamp
from lb.support.wall_clock import wall_time

pytestmark = pytest.mark.core

BACKEND = "/v1/upstreams/app/backends/10.0.0.9:80"
MINE = bearer("register")


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    with admin_with_tokens(tmp_path) as admin_api:
        yield admin_api


@pytest.mark.parametrize(
    "ttl", ["0s", "0ms", "0m", "0h", "0.0s", "00s", "0", 0, 0.0, -0.0, None, False, "", []]
)
def test_zero_ttl_is_rejected_in_every_spelling(admin_api: AdminHarness, ttl: object) -> None:
    before = admin_api.instance.store.registry

    response = admin_api.ask("PUT", BACKEND, {"ttl": ttl}, **MINE)

    assert response.status in (400, 403)
    assert admin_api.instance.store.registry is before


def test_weight_is_limited(admin_api: AdminHarness) -> None:
    config = admin_api.instance.config
    tokens = [each.model_copy(update={"weight_max": 5}) for each in config.admin.tokens]
    admin_api.instance.config = with_admin(config, tokens=tokens)

    refused = admin_api.ask("PUT", BACKEND, {"ttl": "15s", "weight": 6}, **MINE)
    taken = admin_api.ask("PUT", BACKEND, {"ttl": "15s", "weight": 5}, **MINE)
    by_others = admin_api.ask("PUT", BACKEND, {"ttl": "15s", "weight": 6}, **bearer("write"))

    assert (refused.status, taken.status, by_others.status) == (403, 201, 200)
    assert "at most 5" in refused.plain["detail"]


def test_address_rejection_does_not_reveal_what_a_name_resolves_to(admin_api: AdminHarness) -> None:
    near = admin_api.ask("PUT", "/v1/upstreams/app/backends/127.0.0.1:80", {"ttl": "15s"}, **MINE)
    named = admin_api.ask("PUT", "/v1/upstreams/app/backends/localhost:80", {"ttl": "15s"}, **MINE)

    assert (near.status, near.plain["routed"]) == (201, False)
    assert "outside" in near.plain["backend"]["reason"]
    assert (named.plain["routed"], named.plain["backend"]["reason"]) == (True, None)


def test_response_has_only_the_submitted_fields_and_the_expiry(admin_api: AdminHarness) -> None:
    body: dict[str, Any] = {"ttl": "15s", "weight": 2, "labels": {"rack": "7"}}

    put = admin_api.ask("PUT", BACKEND, body, **MINE).plain
    renewed = admin_api.ask("POST", f"{BACKEND}/renew", **MINE).plain

    backend = put.pop("backend")
    assert backend.pop("expires") <= renewed.pop("expires")
    assert put.keys() == {"revision", "routed"}
    assert backend == {
        "address": "10.0.0.9:80",
        "name": None,
        "weight": 2,
        "backup": False,
        "labels": {"rack": "7"},
        "ttl": 15.0,
        "reason": None,
    }
    assert renewed.keys() <= {"ttl", "suspect"}


def test_token_can_remove_its_backend_even_if_it_is_the_last(admin_api: AdminHarness) -> None:
    others = dict.fromkeys(admin_api.instance.store.registry.upstreams["app"].backends)
    admin_api.ask("PUT", BACKEND, {"ttl": "15s"}, **MINE)
    admin_api.ask("PATCH", "/v1/upstreams/app", {"backends": others}, **bearer("write"))

    assert admin_api.ask("DELETE", BACKEND, **MINE).status == 200
    assert not admin_api.instance.store.registry.upstreams["app"].backends


def test_renewal_by_name_keeps_the_networks_of_the_token_that_chose_the_address(
    admin_api: AdminHarness,
) -> None:
    path, store = "/v1/upstreams/app/backends/web", admin_api.instance.store
    admin_api.ask("PUT", path, {"address": "127.0.0.1:80", "ttl": "15s", "weight": 2}, **MINE)

    assert admin_api.ask("PUT", path, {"ttl": "15s"}, **bearer("write")).status == 200
    backend = store.registry.upstreams["app"].backends["web"]
    assert (backend.networks is not None, backend.weight) == (True, 2)


NETWORKS = ("10.0.0.0/8",)
LEASED = BackendEntry("10.0.0.9:80", ChangeStamp(Actor(), 1, 0.0), ttl=15.0, networks=NETWORKS)
NAMED = replace(LEASED, name="web")


@pytest.mark.parametrize(
    ("existing", "fields", "networks", "renews"),
    [
        (LEASED, BackendFields(ttl=30), NETWORKS, True),
        (NAMED, BackendFields(ttl=30, address=NAMED.address), NETWORKS, True),
        (NAMED, BackendFields(ttl=30), None, True),
        (replace(LEASED, ttl=None), BackendFields(ttl=30), NETWORKS, False),
        (LEASED, BackendFields(), NETWORKS, False),
        (LEASED, BackendFields(ttl=30, weight=2), NETWORKS, False),
        (LEASED, BackendFields(ttl=30), None, False),
        (NAMED, BackendFields(ttl=30, address=NAMED.address), None, False),
        (NAMED, BackendFields(ttl=30, address="10.0.0.8:80"), NETWORKS, False),
    ],
)
def test_registration_is_a_renewal_only_if_it_changes_nothing_but_the_lease(
    existing: BackendEntry, fields: BackendFields, networks: tuple[str, ...] | None, renews: bool
) -> None:
    assert is_lease_renewal(existing, fields, networks) is renews


def test_unrestricted_lease_is_shown_with_its_expiry_and_no_problem() -> None:
    before = wall_time()

    shown = registration_dict(replace(LEASED, address="127.0.0.1:80", networks=None))

    assert shown["reason"] is None
    assert shown["expires"] >= before + 15.0


def test_token_for_an_upstream_that_does_not_exist_gets_404(admin_api: AdminHarness) -> None:
    config = admin_api.instance.config
    tokens = [each.model_copy(update={"upstreams": ["gone"]}) for each in config.admin.tokens]
    admin_api.instance.config = with_admin(config, tokens=tokens)

    assert admin_api.ask("PUT", BACKEND.replace("app", "gone"), {"ttl": "15s"}, **MINE).status == 404


def test_retry_succeeds_after_a_change_of_hosts_max(admin_api: AdminHarness) -> None:
    config, headers = admin_api.instance.config, {**MINE, "Idempotency-Key": "again"}
    first = admin_api.ask("PUT", BACKEND, {"ttl": "15s"}, **headers)
    tokens = [each.model_copy(update={"hosts_max": 5}) for each in config.admin.tokens]
    admin_api.instance.config = with_admin(config, tokens=tokens)

    assert admin_api.ask("PUT", BACKEND, {"ttl": "15s"}, **headers).status == first.status == 201


def test_backend_without_a_lease_is_protected_under_a_key_that_is_not_canonical(
    admin_api: AdminHarness,
) -> None:
    key = "[2001:DB8:0::1]:80"
    admin_api.propose(PutBackend(upstream="app", key=key, fields=BackendFields(), by=Actor(), at=1.0))

    assert admin_api.ask("DELETE", f"/v1/upstreams/app/backends/{key}", **MINE).status == 403


# --- Agents ---


def add_labelled(admin: AdminHarness, upstream: str, name: str, agent: str, ttl: str = "15s") -> None:
    body = {"address": "10.0.0.9:80", "ttl": ttl, "labels": {"agent": agent}}
    assert (
        admin.ask("PUT", f"/v1/upstreams/{upstream}/backends/{name}", body, **bearer("write")).status == 201
    )


@pytest.mark.parametrize(("method", "path"), [("GET", "/v1/agents/one"), ("POST", "/v1/agents/one/renew")])
def test_agent_has_only_its_leased_backends_in_the_tokens_upstreams(
    admin_api: AdminHarness, method: str, path: str
) -> None:
    add_labelled(admin_api, "app", "own", "one")
    add_labelled(admin_api, "app", "other-agent", "two")
    add_labelled(admin_api, "app", "permanent", "one", ttl="0s")
    add_labelled(admin_api, "images", "other-upstream", "one")

    upstreams = admin_api.ask(method, path, **MINE).plain["upstreams"]

    assert list(upstreams) == ["app"]
    assert upstreams["app"]["has_health_check"]
    [backend] = upstreams["app"]["backends"]
    assert backend["name"] == "own"
    assert "health" not in backend
    renewals = [call for call in admin_api.instance.cluster.called if call[0] == "renew"]
    assert renewals == ([("renew", "app", "own")] if method == "POST" else [])
    assert not admin_api.ask(method, path, **bearer("write")).plain["upstreams"]["images"]["has_health_check"]


@pytest.mark.parametrize("key", ["named", "10.0.0.9:80"])
def test_agent_renewal_does_not_make_its_token_the_author(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    """Another token could otherwise label a protected address, and have this agent publish it."""
    add_labelled(admin_api, "app", key, "one")
    sources = []

    async def renew(request: RenewBackendLease) -> None:
        sources.append(request.by.source)

    monkeypatch.setattr(admin_api.instance.cluster, "call_leader", renew)

    assert admin_api.ask("POST", "/v1/agents/one/renew", **MINE).status == 200
    assert sources == [LEASE_ACTOR.source]


@pytest.mark.parametrize(
    ("error", "status"), [(RefusedError("not-found", "expired"), 200), (NoQuorum("none"), 503)]
)
def test_agent_renewal_skips_an_expired_lease_but_reports_other_failures(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, error: Exception, status: int
) -> None:
    names = {f"backend{number}" for number in range(CONCURRENT_RENEWALS_MAX + 2)}
    for name in names:
        add_labelled(admin_api, "app", name, "one")
    renewed = set()

    async def renew(request: RenewBackendLease) -> None:
        if request.key == "backend0":
            raise error
        renewed.add(request.key)

    monkeypatch.setattr(admin_api.instance.cluster, "call_leader", renew)

    assert admin_api.ask("POST", "/v1/agents/one/renew", **MINE).status == status
    assert status != 200 or renewed == names - {"backend0"}


@pytest.mark.parametrize("prefix", ["", "ops/"])
def test_token_cannot_end_a_restore_with_the_key_of_a_batch(admin_api: AdminHarness, prefix: str) -> None:
    headers = {**MINE, "Idempotency-Key": prefix + "a" * 64 + "-0"}

    refused = admin_api.ask("PUT", "/v1/upstreams/app/backends/10.0.0.9:80", {"ttl": "15s"}, **headers)

    assert (refused.status, "reserved" in refused.plain["detail"]) == (400, True)


def test_slow_delete_cannot_remove_a_backend_that_an_operator_adds_meanwhile(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_slowly(request: web.Request, *_: object) -> dict[str, Any]:
        if request.method == "DELETE":
            await asyncio.to_thread(lambda: admin_api.ask("PUT", BACKEND, {}, **bearer("write")))
        return {}

    monkeypatch.setattr("lb.admin.framework.declared_input.read_json_body", read_slowly)

    assert admin_api.ask("DELETE", BACKEND, {}, **MINE).status == 403
    assert "10.0.0.9:80" in admin_api.instance.store.registry.upstreams["app"].backends
