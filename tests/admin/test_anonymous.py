"""A TCP caller without a token obtains no file, key or environment variable."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from admin.conftest import admin_with_tokens, bearer
from harness.admin_api import AdminHarness
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.auth.untrusted_writes import check_anonymous_write
from lb.cli.root import lb
from lb.config.plugins.discovery import discover_plugins
from lb.config.plugins.plugin_settings import annotated_setting_paths
from lb.config.validation.privileged_settings import find_settings_requiring_token
from lb.plugin.loader import load_plugin_class
from lb.registry.commands import BackendFields, PatchBackend
from lb.registry.values import Actor

pytestmark = pytest.mark.core

MARKER = "marker-0123456789"
WITH_SECRET = f'plugins.use = {{ use = "sticky", secret = "{MARKER}" }}'
PRIVILEGED = [
    'route.a.files = "/srv"',
    'route.a.files = "."',
    'listener.a.error_pages.503 = "a.html"',
    'listener.a.tls = { cert = "a.pem", key = "a.key" }',
    'listener.a.tls = [{ acme = "a.example" }, { cert = "a.pem", key = "a.key" }]',
    'listener.a.client_ca = "a.pem"',
    'listener.a.address = [":80", "unix:/run/a.sock"]',
    'upstream.a.tls.key = "a.key"',
    'upstream_defaults.tls.ca = "a.pem"',
    'upstream.a.backends = [{ address = "unix:/run/a.sock" }]',
    'acme.secret = "a-secret-that-the-sender-knows"',
    'acme.secret_file = "a"',
    'acme.eab_key_file = "a"',
    'acme.directory = "https://a.example/"',
    'listener.a.protocol = "tcp"',
    "route.a.passthrough = true",
    'route.a.passthrough = "true"',
    'plugins.dirs = ["a"]',
    'plugins.enable = "a"',
    'plugins."*code".a.source = "a"',
    'plugins.use = { use = "basic_auth", file = "/a" }',
    'route.a.plugins = [{ use = "jwt", key_file = "/a" }]',
    'listener.a.plugins = { use = "jwt", jwks_file = "/a" }',
    'plugins.use = ["request_id", { use = "maintenance", page = "/a" }]',
    'route.plugins.plugins = { use = "maintenance", flag_file = "/a" }',
    'listener.a.address = "${WHERE}:80"',
    'upstream.a.keepalive.idle_timeout = "${IDLE}"',
    'serial = "${PIN:-1}"',
    'upstream.a.backends = ["${KEY}:80"]',
    'route.a.path = "/\\u0024{KEY}"',
    'route.a.path = """/$\\\n  {KEY}"""',
    'plugins.use = { use = "headers", request.set.A = "${KEY}" }',
]


def test_privileged_rollouts_need_a_token(admin_api: AdminHarness) -> None:
    for text in PRIVILEGED:
        response = admin_api.ask("POST", "/v1/rollouts", {"config": text})
        assert response.status == 403, text
        assert "admin.tokens" in response.plain["hint"]
    assert admin_api.instance.store.registry.rollouts == ()


@pytest.mark.parametrize(
    "text",
    [
        WITH_SECRET,
        'upstream.a.balance = "$${A}"',
        'route.files = { path = "/etc/file", header.file = "a", respond.status = 404 }',
        'plugins.use = { use = "headers", response.set.file = "/a" }',
        'upstream.a.tls = { verify = false, ca = "" }',
        'listener.a.trusted_proxies = "unix"',
        'listener.a.protocol = "http"',
        "route.a.passthrough = false",
    ],
)
def test_self_contained_rollouts_need_no_token(admin_api: AdminHarness, text: str) -> None:
    assert admin_api.ask("POST", "/v1/rollouts", {"config": text}).status == 201


def test_the_unix_socket_and_a_token_are_trusted(trusted: AdminHarness, tmp_path: Path) -> None:
    body = {"config": 'route.a.files = "${SITE}"'}
    with admin_with_tokens(tmp_path) as admin_api:
        for each, headers in ((trusted, {}), (admin_api, bearer("admin"))):
            assert each.ask("POST", "/v1/rollouts", body, **headers).status == 201
            assert b"${SITE}" in each.get("/v1/cluster/backup", **headers).body


def test_every_file_setting_of_a_builtin_plugin_is_recognised() -> None:
    """The check has only the rollout's text, so it relies on the names of the settings."""
    known, checked = discover_plugins([], []), []
    for name in known.names("plugin"):
        cls = load_plugin_class(known.get_load_spec("plugin", name) or {}, name)
        for key in annotated_setting_paths(cls, "file", "served_file"):
            checked.append(key)
            for value in ("/a", ["/a"]) if key.endswith(".*") else ("/a",):
                settings = {key.removesuffix(".*"): value}
                assert any(find_settings_requiring_token({"plugins": {"use": settings}})), (name, settings)
    assert "jwks_file" in checked


def test_registry_backup_is_denied(admin_api: AdminHarness) -> None:
    admin_api.ask("POST", "/v1/rollouts", {"config": WITH_SECRET})
    refused = admin_api.get("/v1/cluster/backup", Authorization="Bearer made-up")
    assert refused.status == 403
    assert "admin.tokens" in refused.plain["hint"]
    assert admin_api.ask("POST", "/v1/store/migrate", {"to": "redis://127.0.0.1:9"}).status == 403
    assert not admin_api.instance.cluster.called


def test_private_keys_are_transferred_only_on_the_local_socket(trusted: AdminHarness, tmp_path: Path) -> None:
    """Neither an `admin` token nor a Unix socket in `admin.address` is enough."""
    with admin_with_tokens(tmp_path) as admin_api:
        for each, headers in ((trusted, {}), (admin_api, bearer("admin"))):
            for response in (
                each.get("/v1/certificates/backup", **headers),
                each.ask("POST", "/v1/certificates/restore", {"files": {}}, **headers),
            ):
                assert (response.status, response.code) == (403, "forbidden")


def test_restore_cannot_inject_a_rollout(admin_api: AdminHarness, trusted: AdminHarness) -> None:
    trusted.ask("POST", "/v1/rollouts", {"config": WITH_SECRET})
    backup = trusted.get("/v1/cluster/backup").plain
    for config in (PRIVILEGED[0], "route.a.unknown = 1", WITH_SECRET):  # No member would vote on them.
        backup["rollouts"][0]["config"] = config
        assert admin_api.ask("POST", "/v1/cluster/restore", backup).status == 403
    assert admin_api.instance.store.registry.rollouts == ()


def test_a_halted_member_is_backed_up_without_secrets(
    admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin_api.ask("POST", "/v1/rollouts", {"config": WITH_SECRET})
    status = admin_api.instance.cluster.status
    monkeypatch.setattr(admin_api.instance.cluster, "status", lambda: replace(status(), state="halted"))
    result = CliRunner().invoke(lb, ["backup", "-"], env={"LB_ADMIN": admin_api.address})
    assert "rollouts were left out" in result.stderr
    assert MARKER not in result.stdout
    backup = json.loads(result.stdout)
    assert backup["upstreams"]["app"]["backends"]
    assert admin_api.ask("POST", "/v1/cluster/restore", backup).status == 200


def test_a_section_that_the_rules_do_not_know_needs_a_token() -> None:
    assert any(find_settings_requiring_token({"future": {"root": "/etc"}}))


@pytest.mark.parametrize("section", ["group", "clusters", "Admin", "include"])
def test_a_rollout_with_an_unknown_section_is_not_proposed(trusted: AdminHarness, section: str) -> None:
    response = trusted.ask("POST", "/v1/rollouts", {"config": f'[{section}]\nsecret = "{MARKER}"'})
    assert response.status == 422
    assert section in response.plain["detail"]
    assert trusted.instance.store.registry.rollouts == ()


@pytest.mark.parametrize("text", ['access_log.output = "/a"', 'kubernetes.token_file = "/a"', "x = 1", "["])
def test_no_caller_can_restore_a_rollout_with_a_local_section(trusted: AdminHarness, text: str) -> None:
    trusted.ask("POST", "/v1/rollouts", {"config": WITH_SECRET})
    backup = trusted.get("/v1/cluster/backup").plain
    backup["rollouts"][0]["config"] = text
    assert trusted.ask("POST", "/v1/cluster/restore", backup).status == 422


BACKENDS = "/v1/upstreams/app/backends"
SOCKET = "unix:/run/a.sock"


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", f"{BACKENDS}/unix:%2Frun%2Fa.sock", {}),
        ("PUT", f"{BACKENDS}/new", {"address": SOCKET}),
        ("PATCH", f"{BACKENDS}/named", {"address": SOCKET}),
        ("PATCH", "/v1/upstreams/app", {"backends": {"named": {"address": SOCKET}}}),
        ("PATCH", "/v1/upstreams/app", {"backends": [{"name": "named", "address": SOCKET}]}),
    ],
)
def test_a_unix_socket_backend_needs_a_token(
    admin_api: AdminHarness, trusted: AdminHarness, method: str, path: str, body: dict[str, object]
) -> None:
    for each in (admin_api, trusted):
        assert each.ask("PUT", f"{BACKENDS}/named", {"address": "10.0.0.9:80"}).status == 201
    assert admin_api.ask(method, path, body).status == 403
    assert trusted.ask(method, path, body).status in (200, 201)


def test_restoring_a_unix_socket_backend_needs_a_token(
    admin_api: AdminHarness, trusted: AdminHarness
) -> None:
    assert trusted.ask("PUT", f"{BACKENDS}/local", {"address": SOCKET}).status == 201
    backup = trusted.get("/v1/cluster/backup").plain
    assert admin_api.ask("POST", "/v1/cluster/restore", backup).status == 403


def test_an_existing_unix_socket_backend_can_be_changed_without_a_token(trusted: AdminHarness) -> None:
    assert trusted.ask("PUT", f"{BACKENDS}/unix:%2Frun%2Fa.sock", {}).status == 201
    registry = trusted.instance.store.registry
    command = PatchBackend(upstream="app", key=SOCKET, fields=BackendFields(weight=0), by=Actor(), at=0.0)
    check_anonymous_write(registry, command)
    with pytest.raises(ApiProblem):
        check_anonymous_write(registry, replace(command, upstream="other"))
