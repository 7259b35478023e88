"""What `lb restore` does with the rollouts and the certificates in a backup, and what it says about them."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from admin.conftest import trusted as trusted  # noqa: PLC0414  # A fixture.
from cli.harness import run
from harness.admin_api import AdminHarness
from lb.cli.cluster import cluster_backup

CONFIG = '[upstream.app]\nhash_by = "path"\n'


def backup_with_rollouts(api: AdminHarness, *rollouts: tuple[str, str]) -> Any:
    """Write backup.json with rollouts of these states and configs, which the instance does not have."""
    store: Any = api.instance.store
    api.ask("POST", "/v1/rollouts", {"config": CONFIG})
    backup = api.get("/v1/cluster/backup").plain
    store.registry = replace(store.registry, rollouts=())
    [template] = backup["rollouts"]
    backup["rollouts"] = [
        template | {"id": index + 1, "replaces": index, "state": state, "config": config}
        for index, (state, config) in enumerate(rollouts)
    ]
    backup["upstreams"].pop("images")
    Path("backup.json").write_text(json.dumps(backup))
    return backup


def test_rollouts_are_restored_with_their_history(trusted: AdminHarness) -> None:
    backup_with_rollouts(trusted, ("replaced", CONFIG), ("active", CONFIG))

    run("restore", "backup.json", "--yes", admin_api=trusted)

    assert len(trusted.instance.store.registry.rollouts) == 2


def test_preview_hides_no_file(trusted: AdminHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"acme/{number}.example.pem" for number in range(60)]
    backup_with_rollouts(trusted)
    needed = [*names[:30], cluster_backup.ACCOUNT_SECRET, *names[30:]]
    monkeypatch.setattr(cluster_backup, "_select_certificates", lambda _: needed)

    lines = run("restore", "backup.json", "--dry-run", admin_api=trusted).stdout.splitlines()

    assert lines[-61:] == [f"+ {name}" for name in (*names, cluster_backup.ACCOUNT_SECRET)]
