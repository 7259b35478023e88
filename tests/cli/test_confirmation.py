"""Every write names a member that is out of contact, and every command that waits for it fails."""

from pathlib import Path

import pytest

from admin.test_sites import configure
from cli.harness import run
from harness.admin_api import CONFIG, AdminHarness
from harness.fake_admin import fake_admin
from lb.cli.traffic import deploy
from lb.errors import ExitCode

pytestmark = pytest.mark.core

SITE = """
[route.canary]
path = "/canary"
upstream = { app = "100%", images = "0%" }

[site.shop]
runtime_hosts = { allow = "*.example.org" }
tls = false
backends = "127.0.0.1:9004"
"""
TOKEN = "agent-0123456789abcdef01234567"
WRITES_THAT_CAN_WAIT = (
    "backend add app 10.9.0.1:80",
    "backend set app 10.9.0.1:80 --weight 2",
    "backend drain app 10.9.0.1:80",
    "backend enable app 10.9.0.1:80",
    "backend remove app 10.9.0.1:80",
    "cache purge --path /",
    "client block 10.1.0.1",
    "client unblock 10.1.0.1",
    "maintenance on shop",
    "maintenance off shop",
    "split set canary app=50% images=50%",
    "split reset canary",
    "host remove shop old.example.org",
    "host sync shop names.txt --force",
    "cluster bump-revision",
    "cluster remove d",
)
OTHER_WRITES = (
    "host add shop new.example.org",
    "deploy app 10.9.0.2:80 --no-wait",
    "deploy app --abort",
    "reload",
)
WAITS = (
    "host add shop late.example.org --wait 0s",
    "backend drain app 127.0.0.1:9001 --wait 1s",
    "rollout apply new.toml --confirm-timeout 1h",
    "reload --wait 0s",
    "rollout confirm --wait 0s",
    "rollout rollback",
    "rollout apply new.toml",
    "rollout detach",
)


@pytest.fixture
def shop(admin_api: AdminHarness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AdminHarness:
    configure(admin_api, CONFIG + SITE)
    monkeypatch.chdir(tmp_path)
    Path("names.txt").write_text("listed.example.org\n")
    Path("new.toml").write_text('[listener.web]\naddress = "127.0.0.1:8080"\n')
    return admin_api


@pytest.mark.parametrize("stopped", [False, True], ids=["cut off", "stopped cleanly"])
def test_every_command_counts_a_silent_member(shop: AdminHarness, stopped: bool) -> None:
    shop.instance.cluster.add_fake_member("cedar", live=False, stopped=stopped)

    def check(command: str, *, waits: bool) -> None:
        result = run(*command.split(), admin_api=shop)
        expected = ExitCode.UNCONFIRMED if waits and not stopped else ExitCode.OK
        assert (result.exit_code, "cedar" in result.stderr) == (expected, not stopped), (
            command,
            result.output,
        )

    for option in ("", " --wait 0s"):
        run("host", "add", "shop", "old.example.org", admin_api=shop)
        for command in WRITES_THAT_CAN_WAIT:
            check(command + option, waits=bool(option))
    shop.instance.path.write_text(CONFIG.replace("weight = 3", "weight = 4") + SITE)
    for command in (*OTHER_WRITES, *WAITS):
        check(command, waits=command in WAITS)
    assert run("rollout", "status", admin_api=shop).exit_code == (0 if stopped else 1)


def test_json_output_has_the_same_exit_code(shop: AdminHarness) -> None:
    shop.instance.cluster.add_fake_member("cedar", live=False)

    result = run("client", "block", "10.1.0.1", "--wait", "0s", "-o", "json", admin_api=shop)

    assert (result.exit_code, '"cedar"' in result.stdout) == (ExitCode.UNCONFIRMED, True)


def test_member_is_named_even_if_the_confirmation_cannot_be_fetched() -> None:
    with fake_admin() as fake:
        written = {"revision": 7, "routed": True, "unreachable": ["cedar"]}
        fake.respond("PUT /v1/sites/shop/hosts/a.example.org", written)
        result = run("host", "add", "shop", "a.example.org", "--wait", "0s", LB_ADMIN=fake.address)

    assert result.exit_code == ExitCode.UNCONFIRMED
    assert "not confirmed by cedar (out of contact)" in result.stderr


def test_register_token_fails_without_learning_a_name(shop: AdminHarness) -> None:
    tokens = (
        f'[[admin.tokens]]\nname = "agent"\ntoken = "{TOKEN}"\nrole = "register"\nupstreams = "app"\n'
        "networks = []\n"
    )
    configure(shop, CONFIG + tokens)
    shop.instance.cluster.add_fake_member("cedar", live=False)
    words = ("backend", "add", "app", "10.9.0.1:80", "--ttl", "15s")

    for option, code in (((), ExitCode.OK), (("--wait", "0s"), ExitCode.UNCONFIRMED)):
        result = run(*words, *option, admin_api=shop, LB_TOKEN=TOKEN)
        assert result.exit_code == code
        assert "not confirmed by at least one instance" in result.stderr


@pytest.mark.parametrize(("stage", "code"), deploy.EXIT_CODES.items())
@pytest.mark.parametrize("field", ["behind", "unreachable"])
def test_no_outcome_of_a_deploy_holds_until_all_members_confirm_it(
    monkeypatch: pytest.MonkeyPatch, stage: str, code: int, field: str
) -> None:
    ended = {"id": 7, "upstream": "app", "stage": stage, "summary": stage, "reason": "", "in_flight": 0}
    ended |= {key: [] for key in ("steps", "results", "problems", "old_workers_on", "current")}
    unconfirmed = ended | {field: ["cedar"]}
    monkeypatch.setattr(deploy, "POLL_S", 0.0)
    with fake_admin() as fake:
        fake.respond("POST /v1/deploys/app", {"revision": 7, "routed": True})
        fake.respond("GET /v1/deploys/app", unconfirmed, unconfirmed, ended)
        late = run("deploy", "app", "10.9.0.1:80", LB_ADMIN=fake.address)
        monkeypatch.setattr(deploy, "REPORTS_WAIT_S", 0.0)
        fake.respond("GET /v1/deploys/app", unconfirmed)
        never = run("deploy", "app", "10.9.0.1:80", LB_ADMIN=fake.address)

    assert (late.exit_code, never.exit_code) == (code, ExitCode.UNCONFIRMED)
    assert "cedar" in never.stderr
    assert "`lb deploy app --follow --id 7`" in never.stderr


@pytest.mark.parametrize(
    ("by", "groups", "requests", "warnings"),
    [("client_ip", 1, 380, 1), ("client_ip", 40, 380, 0), ("client_ip", 1, 3, 0), ("request", 1, 380, 0)],
)
def test_deploy_warns_of_few_clients_once_after_the_baseline(
    monkeypatch: pytest.MonkeyPatch, by: str, groups: int, requests: int, warnings: int
) -> None:
    figures = {"requests": requests, "failures": 0, "rejected": 0, "groups": groups, "p90_ms": None}
    step = {"percentage": 0, "old": figures, "new": figures, "analysis": "inconclusive"}
    running = {"id": 7, "upstream": "app", "stage": "shifting", "summary": "is at 10%", "in_flight": 0}
    running |= {key: [] for key in ("problems", "old_workers_on")}
    running |= {"by": by, "steps": [10, 100], "results": [step], "current": step}
    ended = running | {"stage": "succeeded", "summary": "succeeded", "reason": "", "current": None}
    monkeypatch.setattr(deploy, "POLL_S", 0.0)
    with fake_admin() as fake:
        fake.respond("POST /v1/deploys/app", {"revision": 7, "routed": True})
        fake.respond("GET /v1/deploys/app", running, running, ended)
        result = run("deploy", "app", "10.9.0.1:80", LB_ADMIN=fake.address)

    assert result.exit_code == ExitCode.OK
    assert result.stderr.partition("succeeded")[0].count("trusted_proxies") == warnings
