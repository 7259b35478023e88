"""Plugin trial runs, which need no worker and no external service."""

import asyncio
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest
from plugins.jwt_harness import SECRET, secret_token

from harness.worker_config import build_worker_config
from lb.admin.explain.plugin_dry_run import DECIDES_LATER, DryRunJob, dry_run_plugins, run_request_hooks
from lb.config.load import load
from lb.config.sections.schema import Config
from lb.ipc.worker_messages import SimulatedRequest
from lb.model import PluginUse

pytestmark = pytest.mark.core

FORWARD_AUTH = '{ use = "forward_auth", url = "http://127.0.0.1:9/" }'
JWT = f'{{ use = "jwt", algorithms = "HS256", secret = "{SECRET}" }}'
CONFIG = """
[listener.web]
address = "127.0.0.1:80"
plugins = [{ use = "forward_auth", url = "http://127.0.0.1:9/" }]
[route.a]
respond = { status = 204 }
plugins = [{ use = "ip_filter", deny = "10.0.0.0/8" }, { use = "fault", abort = "100%" }, "request_id"]
"""


def job_for(config: Config, uses: Iterable[PluginUse], head: str, client: str = "192.0.2.1") -> DryRunJob:
    request = SimulatedRequest(head, client, "http", listener="", route="", upstream="")
    return DryRunJob(
        [(use.plugin, use.config_path, use.settings) for use in uses], config.plugins.code, request
    )


def test_plugins_run_until_the_first_one_responds(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG)
    config = load(str(path), {}).config
    worker_config = build_worker_config(config, "a", "lb-1")
    uses = (*worker_config.listeners[0].plugins, *worker_config.routes[0].plugins)

    messages = {
        each["name"]: each["message"] for each in run_request_hooks(job_for(config, uses, "GET /x")).plugins
    }
    refused = run_request_hooks(job_for(config, uses, "GET /x", "10.1.1.1")).plugins[-1]

    assert messages == {
        "forward_auth": "not evaluated, because it may call an external service",
        "ip_filter": "allows the request",
        "fault": "returns 503",
    }
    assert (refused["name"], refused["config_path"], refused["status"]) == ("ip_filter", "route.a", 403)


def test_request_changes_are_separated_from_the_results(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(
        CONFIG.replace('{ use = "fault", abort = "100%" }', '{ use = "rewrite", strip_prefix = "/app" }')
    )
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").routes[0].plugins

    result = run_request_hooks(job_for(config, uses, "GET /app/x"))

    assert result.changes is not None
    assert result.changes["target"] == "/x"
    assert not any("changes" in each for each in result.plugins)


@pytest.mark.parametrize(
    "plugin",
    [
        '{ use = "basic_auth", users = { a = "$apr1$saltsalt$0123456789012345678901" } }',
        '{ use = "fault", delay_share = "100%" }',
    ],
)
def test_an_asynchronous_decision_is_not_guessed(tmp_path: Path, plugin: str) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG.replace('{ use = "fault", abort = "100%" }', plugin).replace(FORWARD_AUTH, ""))
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").routes[0].plugins

    result = run_request_hooks(job_for(config, uses, "GET /x\nAuthorization: Basic YTpi"))

    assert (result.plugins[1]["message"], result.plugins[1]["status"]) == (DECIDES_LATER, None)


def test_a_rate_limit_does_not_claim_to_know_the_clients_count(tmp_path: Path) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG.replace(FORWARD_AUTH, '{ use = "rate_limit", rate = "1/m" }'))
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").listeners[0].plugins

    [result] = run_request_hooks(job_for(config, uses, "GET /x")).plugins

    assert "unless the client has reached the limit" in result["message"]


@pytest.mark.parametrize(
    ("settings", "request_", "reason"),
    [
        ("", "GET /x", "it has no password"),
        ("", "GET /x\nAuthorization: Basic YTpi", "it has a Basic password, so it gets 429 if the client is"),
        (", success = 302", "POST /x", "it counts as a password"),
        (', exempt = "0.0.0.0/0"', "GET /x\nAuthorization: Basic YTpi", "the client is exempt"),
    ],
)
def test_a_login_limit_says_whether_a_request_counts(
    tmp_path: Path, settings: str, request_: str, reason: str
) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG.replace(FORWARD_AUTH, f'{{ use = "login_limit"{settings} }}'))
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").listeners[0].plugins

    [result] = run_request_hooks(job_for(config, uses, request_)).plugins

    assert result["message"].startswith(f"allows the request: {reason}")


def test_a_failed_dry_run_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "lb.toml"
    path.write_text(CONFIG)
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").routes[0].plugins
    monkeypatch.setattr(sys, "executable", "false")

    result = asyncio.run(dry_run_plugins(uses, config, job_for(config, uses, "GET /x").request))

    assert "because the dry run crashed" in result.plugins[0]["message"]


@pytest.mark.parametrize(
    ("login", "groups", "message"),
    [
        (JWT, "admins", "allows the request"),
        (JWT, "staff", "returns 403: allow.groups is not met, because the user has none of its values"),
        (FORWARD_AUTH, "admins", "allows only users who meet allow.groups"),
    ],
)
def test_a_rule_is_evaluated_only_if_the_user_is_known(
    tmp_path: Path, login: str, groups: str, message: str
) -> None:
    path = tmp_path / "lb.toml"
    rule = '{ use = "authorize", allow.groups = "admins" }'
    path.write_text(CONFIG.replace(FORWARD_AUTH, f'{login[:-1]}, exempt = "192.0.2.1" }}, {rule}'))
    config = load(str(path), {}).config
    uses = build_worker_config(config, "a", "lb-1").listeners[0].plugins
    head = f"GET /x\nAuthorization: Bearer {secret_token({'groups': groups})}"

    assert run_request_hooks(job_for(config, uses, head)).plugins[1]["message"] == message
