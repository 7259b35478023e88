"""Config rollouts through the admin API and the CLI."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from harness.admin_api import AdminHarness, AdminResponse
from lb.cli.root import lb

pytestmark = pytest.mark.core

CONFIG = 'serial = 2\n[admin]\naddress = "unix:/x"\n[listener.web]\naddress = ":8080"\n'


def offer(admin_api: AdminHarness, config: object = CONFIG, **more: Any) -> AdminResponse:
    return admin_api.ask("POST", "/v1/rollouts", {"config": config, "name": "new.toml", **more})


def test_config_is_rolled_out_shown_and_rolled_back(admin_api: AdminHarness) -> None:
    response = offer(admin_api, confirm_timeout="5m")
    assert response.status == 201
    rollout = response.plain
    assert (rollout["state"], rollout["skipped_sections"]) == ("unconfirmed", ["admin"])
    assert rollout["votes"] == {"a": {"vote": "yes"}, "b": {"vote": "yes"}}
    assert rollout["confirm_by"] == 1.0 + 300
    assert rollout["changed"] == admin_api.ask("GET", "/v1/rollouts").plain["rollouts"][0]["changed"]
    path = f"/v1/rollouts/{rollout['id']}"
    assert admin_api.ask("GET", path).plain["members"]["b"] == {"rollout": rollout["id"], "problem": ""}
    assert admin_api.ask("POST", f"{path}/detach").code == "rollout-finished"
    assert admin_api.ask("POST", f"{path}/confirm").plain["state"] == "active"
    assert admin_api.ask("POST", f"{path}/rollback").plain["state"] == "reverted"
    shown = admin_api.ask("GET", "/v1/rollouts").plain
    assert (shown["active"], shown["rollouts"][0]["reason"]) == (None, "rolled back by an operator")


def test_per_instance_settings_are_not_rolled_out(admin_api: AdminHarness) -> None:
    offer(admin_api)
    text = admin_api.instance.store.registry.rollouts[0].config
    assert text == 'serial = 2\n\n\n[listener.web]\naddress = ":8080"\n'


def test_one_veto_rejects_the_rollout_with_a_reason(admin_api: AdminHarness) -> None:
    admin_api.instance.rollouts.no = "new.toml:4:8: web.pem: no such file"
    response = offer(admin_api)
    assert response.code == "rollout-aborted"
    assert response.plain["detail"].startswith("nothing was changed: b: new.toml:4:8: web.pem")
    assert response.plain["rollout"]["votes"]["b"]["vote"] == "no"


def test_concurrent_rollout_is_rejected(admin_api: AdminHarness) -> None:
    first = offer(admin_api, confirm_timeout="5m").plain
    response = offer(admin_api)
    assert response.code == "rollout-in-progress"
    assert f"rollout {first['id']} (new.toml, by a)" in response.plain["detail"]


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({}, "bad-request"),
        ({"config": 3}, "bad-request"),
        ({"config": " "}, "bad-request"),
        ({"config": CONFIG, "name": 3}, "bad-request"),
        ({"config": CONFIG, "confirm_timeout": 5}, "bad-request"),
        ({"config": CONFIG, "confirm_timeout": "100d"}, "invalid"),
        ({"config": CONFIG, "x": 5}, "bad-request"),
        ({"config": "x = "}, "config-invalid"),
        ({"config": "x" * (5 << 20)}, "too-large"),
        ({"config": "[" * 100_000}, "config-invalid"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_invalid_rollout_request_is_rejected(
    admin_api: AdminHarness, body: dict[str, Any], code: str
) -> None:
    assert admin_api.ask("POST", "/v1/rollouts", body).code == code
    assert admin_api.instance.store.registry.rollouts == ()


@pytest.mark.parametrize("id_", ["3", "x", "0", "-1"])
def test_unknown_rollout_is_not_found(admin_api: AdminHarness, id_: str) -> None:
    assert admin_api.ask("GET", f"/v1/rollouts/{id_}").code == "not-found"


# CLI commands


def run(admin_api: AdminHarness, *words: str) -> Result:
    return CliRunner().invoke(lb, ["rollout", *words], env={"LB_ADMIN": admin_api.address})


def test_rollout_commands_work(admin_api: AdminHarness, tmp_path: Path) -> None:
    file = tmp_path / "new.toml"
    file.write_text(CONFIG)
    applied = run(admin_api, "apply", "--confirm-timeout", "5m", str(file))
    assert applied.exit_code == 0, applied.stderr
    assert "[admin] was not rolled out" in applied.stderr
    assert "unless you run `lb rollout confirm`" in applied.stderr
    assert run(admin_api, "apply", str(file)).exit_code == 5
    shown = run(admin_api, "status")
    assert shown.exit_code == 0
    assert "unconfirmed  new.toml, a" in shown.stdout
    assert run(admin_api, "confirm").exit_code == 0
    assert run(admin_api, "detach").exit_code == 0
    assert run(admin_api, "rollback").exit_code == 14
    assert "detached" in run(admin_api, "status").stdout
    [plain] = json.loads(run(admin_api, "status", "-o", "json").stdout)["rollouts"]
    assert plain["state"] == "detached"


def test_documented_commands_work_as_described(admin_api: AdminHarness, tmp_path: Path) -> None:
    """They run in the documented order. `reload` is tested elsewhere."""
    (tmp_path / "new.toml").write_text(CONFIG)
    page = (Path(__file__).parents[2] / "docs/guides/clustering.md").read_text()
    lines = re.findall(r"^lb rollout ([^#\n]*)", page, re.MULTILINE)
    ends = []
    for words in (line.replace("new.toml", f"{tmp_path}/new.toml").split() for line in lines):
        if words[0] == "detach":  # By then another config has been rolled out.
            run(admin_api, "apply", f"{tmp_path}/new.toml")
        ends.append((words[0], run(admin_api, *words).exit_code))
    names = ("apply", "status", "confirm", "rollback", "detach")
    assert ends == [(name, 0) for name in names]


def test_apply_prints_the_member_that_vetoed(admin_api: AdminHarness, tmp_path: Path) -> None:
    (tmp_path / "new.toml").write_text(CONFIG)
    admin_api.instance.rollouts.no = "no such file"
    result = run(admin_api, "apply", str(tmp_path / "new.toml"))
    assert result.exit_code == 5
    assert "  a: yes\n  b: no, no such file\n" in result.stderr
    assert run(admin_api, "apply", str(tmp_path / "gone.toml")).exit_code == 1
