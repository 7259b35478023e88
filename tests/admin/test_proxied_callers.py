"""A proxied request never counts as local, whatever the proxy's address."""

from pathlib import Path
from typing import Any

import pytest

from admin.conftest import bearer, tokens, with_admin
from harness.admin_api import AdminHarness, admin_harness_in

pytestmark = pytest.mark.core


@pytest.mark.parametrize("unix", [False, True])
def test_admin_without_tokens_rejects_proxied_requests(tmp_path: Path, unix: bool) -> None:
    with admin_harness_in(tmp_path, unix=unix) as admin_api:
        assert admin_api.get("/v1/status").status == 200
        for field in (
            "Via",
            "via",
            "Forwarded",
            "X-Forwarded-For",
            "X-Forwarded-Proto",
            "X-FORWARDED-HOST",
            "X_Forwarded_For",
            "X-Real-IP",
        ):
            for path in ("/v1/status", "/v1/cluster/backup", "/metrics", "/v1/events", "/v1/session"):
                fields: dict[str, Any] = {field: "1.1 somebody"}
                response = admin_api.get(path, **fields)
                assert (response.status, response.code) == (401, "unauthorized"), (field, path)
                assert "proxy" in response.plain["detail"]
        assert admin_api.ask("PUT", "/v1/upstreams/app/backends/10.0.0.9:80", {}, Via="x").status == 401
        assert admin_api.ask("POST", "/v1/session", {}, Via="x").status == 401


def test_proxied_request_with_a_token_is_accepted(tmp_path: Path) -> None:
    with AdminHarness(tmp_path, unix=True) as admin_api:
        admin_api.instance.config = with_admin(admin_api.instance.config, tokens=tokens())
        shown = bearer("read")
        assert admin_api.get("/v1/status", Via="1.1 somebody", **shown).status == 200
        assert admin_api.ask("POST", "/v1/stop", {}, Via="1.1 somebody", **shown).status == 403
