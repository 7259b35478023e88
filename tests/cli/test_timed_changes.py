"""Status shows the duration and reason of manual backend overrides, and flags forgotten ones."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from harness.admin_api import AdminHarness, admin_harness_in
from lb.cli.root import lb
from lb.model import State
from lb.registry.commands import BackendFields, PatchBackend
from lb.registry.values import Actor
from lb.support.wall_clock import wall_time

ONE, TWO = "127.0.0.1:9001", "127.0.0.1:9002"


def run(admin_api: AdminHarness, *words: str) -> str:
    result = CliRunner().invoke(lb, words, env={"LB_ADMIN": admin_api.address}, prog_name="lb")
    assert result.exit_code == 0, result.output
    return result.output


def test_status_shows_override_expiry_and_forgotten_overrides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with admin_harness_in(tmp_path) as admin_api:
        run(admin_api, "backend", "drain", "app", ONE, "--for", "30m", "--note", "new disk")
        shown = run(admin_api, "status")
        assert f"{ONE}  drained for " in shown
        assert " (api via a: new disk), until " in shown
        assert f"{ONE}: drained for " in run(admin_api, "backend", "list", "app")

        fields: dict[str, Any] = {"upstream": "app", "key": TWO, "force": True}
        fields |= {"by": Actor(token="ops"), "at": wall_time() - 2 * 86_400}
        admin_api.propose(PatchBackend(fields=BackendFields(state=State.DISABLED), **fields))
        assert f"{TWO}  disabled for 2d (ops); is this still intended?" in run(admin_api, "status")
