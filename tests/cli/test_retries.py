"""A write whose response is lost is applied once, and is reported as a success."""

from pathlib import Path
from typing import Any

import pytest

from admin.test_sites import configure
from cli.harness import run
from cli.test_confirmation import SITE
from harness.admin_api import CONFIG, AdminHarness
from lb.cli.toolkit.admin_client import AdminClient, UnknownOutcomeError

pytestmark = pytest.mark.core

WRITES = (
    "backend add app 10.9.0.1:80 --new",
    "backend add app 10.9.0.3:80 --ttl 1h",  # The retry looks like a renewal.
    "backend add app 10.9.0.3:80 --ttl 2h",
    "backend set app 10.9.0.1:80 --weight 2 --for 1h",
    "backend drain app 10.9.0.1:80",
    "backend enable app 10.9.0.1:80",
    "backend remove app 10.9.0.1:80",
    "backend remove app 10.9.0.3:80",
    "cache purge --path /",
    "client block 10.1.0.1",
    "client unblock 10.1.0.1",
    "maintenance on shop",
    "maintenance off shop",
    "split set canary app=50% images=50%",
    "split reset canary",
    "host add shop a.example.org",
    "host remove shop a.example.org",
    "host sync shop names.txt",
    "lock run job -- true",
    "lock break held --yes",
    "deploy app 10.9.0.2:80 --no-wait",
    "deploy app --abort",
)


def test_lost_response_changes_nothing(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    configure(admin_api, CONFIG + SITE)
    Path("names.txt").write_text("listed.example.org\n")
    admin_api.ask("PUT", "/v1/locks/held", {"owner": "someone"})
    send, store = AdminClient._send_request, admin_api.instance.store
    after_first: dict[str, int] = {}

    def lose_first_response(client: AdminClient, method: str, *request: Any) -> tuple[int, object]:
        response = send(client, method, *request)
        if (key := request[2].get("Idempotency-Key")) and key not in after_first:
            after_first[key] = store.registry.revision
            raise UnknownOutcomeError("the connection was reset")
        assert not key or store.registry.revision == after_first[key]
        return response

    monkeypatch.setattr(AdminClient, "_send_request", lose_first_response)
    for command in WRITES:
        result = run(*command.split(), admin_api=admin_api)
        assert result.exit_code == 0, (command, result.output)
        assert "retrying" in result.stderr, command


@pytest.mark.parametrize(
    ("earlier", "write"),
    [
        ("split set canary app=100%", ("PATCH", "/v1/splits", {"splits": {"canary": None}})),
        ("maintenance on shop", ("DELETE", "/v1/sites/shop/maintenance", None)),
        ("status", ("POST", "/v1/deploys/app", {"addresses": ["10.9.0.2:80"]})),
    ],
)
def test_retry_succeeds_although_the_request_would_now_be_refused(
    admin_api: AdminHarness, earlier: str, write: tuple[str, str, Any]
) -> None:
    configure(admin_api, CONFIG + SITE)
    run(*earlier.split(), admin_api=admin_api)
    first = admin_api.ask(*write, Idempotency_Key="k")
    configure(admin_api, CONFIG.replace('health = { path = "/healthz" }', ""))

    retry = admin_api.ask(*write, Idempotency_Key="k")

    assert (first.status, retry.status, retry.plain["revision"]) == (200, 200, first.plain["revision"])
    assert admin_api.ask(*write).code in ("not-found", "missing-prerequisite")


def test_recorded_key_lets_no_other_deploy_skip_the_checks(admin_api: AdminHarness) -> None:
    assert admin_api.ask("PUT", "/v1/clients/10.1.0.1/block", {}, Idempotency_Key="k").status == 200

    response = admin_api.ask(
        "POST", "/v1/deploys/app", {"addresses": ["app.example:80"]}, Idempotency_Key="k"
    )

    assert (response.code, admin_api.instance.store.registry.deploys) == ("key-reused", {})
