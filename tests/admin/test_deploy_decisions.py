"""An operator's decision that names its deploy, with and without members of the previous version."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cli.harness import run
from harness.admin_api import AdminHarness
from lb.errors import ExitCode
from lb.registry.commands import required_feature_level
from lb.registry.values import DEPLOY_GUARDS_LEVEL


@pytest.mark.parametrize("level", [1, DEPLOY_GUARDS_LEVEL])
def test_an_abort_applies_only_to_the_deploy_that_it_names(admin_api: AdminHarness, level: int) -> None:
    store = admin_api.instance.memory_store
    store.registry = replace(store.registry, feature_level=level)
    assert run("deploy", "app", "10.9.0.1:80", "--detach", admin_api=admin_api).exit_code == ExitCode.OK
    running = store.registry.deploys["app"]

    refused = run("deploy", "app", "--abort", f"--id={running.id - 1}", admin_api=admin_api)
    assert (refused.exit_code, store.registry.deploys["app"]) == (ExitCode.REFUSED, running)
    assert f"is {running.id}, not {running.id - 1}" in refused.stderr

    accepted = run("deploy", "app", "--abort", f"--id={running.id}", admin_api=admin_api)
    assert (accepted.exit_code, store.registry.deploys["app"].stage) == (ExitCode.OK, "aborted")
    assert required_feature_level(store.proposed[-1]) == level, "every member can read the command"
    # Without the ID in the log, the member must not compare it with a stale copy of the registry.
    assert (("confirm",) in admin_api.instance.cluster.called) == (level == 1)
