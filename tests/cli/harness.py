"""Helpers that run CLI commands in the test process."""

import json
from typing import Any

from click.testing import CliRunner, Result

from harness.admin_api import AdminHarness
from lb.cli.root import lb


def run(*words: str, admin_api: AdminHarness | None = None, **env: str) -> Result:
    if admin_api is not None:
        env["LB_ADMIN"] = admin_api.address
    return CliRunner().invoke(lb, list(words), env=env, prog_name="lb")


def json_of(result: Result) -> Any:
    assert result.exit_code == 0, result.stderr
    return json.loads(result.stdout)
