"""This version refuses whatever belongs to the real 1.0.0rc7, changes none of it, and restores its backup."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import pytest

from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import TOKEN, until
from harness.daemons.programs import lb
from harness.tested_build import IMPORT_PATH
from lb.storage.data_dir import lock_data_dir
from lb.storage.data_format import UnsupportedFormatError
from versions.record import HERE, program_of, seen_by, unpacked

ARCHIVE = HERE / "unsupported/1.0.0rc7.tar.xz"
ADVICE = "make a backup with 1.0.0rc7"


@pytest.fixture
def candidate(tmp_path: Path) -> Path:
    """Return a directory with the candidate's data_dir, config and backup."""
    return unpacked(ARCHIVE, tmp_path / "candidate")


def contents(directory: Path) -> dict[Path, bytes | None]:
    return {each: each.read_bytes() if each.is_file() else None for each in directory.rglob("*")}


def test_start_is_refused_and_changes_nothing(daemon: Make, candidate: Path) -> None:
    instance = daemon((candidate / "lb.toml").read_text(), name="a", workers=1)
    shutil.move(candidate / "data", instance.data_dir)
    before = contents(instance.data_dir)

    instance.launch()

    assert instance.wait() != 0
    assert ADVICE in instance.log()
    assert contents(instance.data_dir) == before


def test_each_part_of_the_data_directory_is_refused_on_its_own(candidate: Path) -> None:
    for name in ("node.json", "member.json", "last-good.json", "last-applied.json", "raft"):
        directory = candidate / f"only-{name}"
        directory.mkdir()
        shutil.move(candidate / "data" / name, directory)
        before = contents(directory)

        with pytest.raises(UnsupportedFormatError) as caught:
            lock_data_dir(directory)

        assert ADVICE in caught.value.hint
        assert contents(directory) == before


def test_backup_is_restored(daemon: Make, candidate: Path) -> None:
    instance = daemon((candidate / "lb.toml").read_text(), name="a", token=TOKEN, workers=1).start()

    result = lb(instance, "restore", str(candidate / "backup"), "--yes")

    assert result.status == 0, result.err
    without_locks = {"/v1/locks": None}  # Locks are never restored.
    expected = json.loads((candidate / "seen.json").read_text())
    assert seen_by(instance) | without_locks == expected | without_locks


def test_upgrade_fails_and_the_advice_works(daemon: Make, candidate: Path) -> None:
    program, config = program_of(ARCHIVE, candidate), (candidate / "lb.toml").read_text()
    instance = daemon(config, name="a", token=TOKEN, workers=1, environ={"PYTHONPATH": str(program)}).start()
    assert instance.admin("/v1/upstreams/app/backends/10.0.0.9:80", "PUT", body={}).status == 201
    before, backup = seen_by(instance), str(candidate / "new-backup")
    (program / "lb").rename(candidate / "replaced")
    (program / "lb").symlink_to(IMPORT_PATH / "lb")

    refused = lb(instance, "upgrade")

    assert (refused.status != 0, ADVICE in refused.err) == (True, True), refused.err
    assert instance.admin("/v1/status").json()["version"] == "1.0.0rc7"
    assert lb(instance, "backup", backup).status == 0
    instance.send(signal.SIGTERM)
    assert instance.wait() == 0
    instance.data_dir.rename(candidate / "moved-aside")
    instance.start()
    assert lb(instance, "restore", backup, "--yes").status == 0
    assert seen_by(instance) == before


def test_cluster_is_not_joined(group: MakeGroup, plain: str, candidate: Path) -> None:
    three = group(plain)
    old, new = three["a"], three["b"]
    old.environ = {"PYTHONPATH": str(program_of(ARCHIVE, candidate))}
    old.trust_local_users = False  # The candidate trusts them without this key, which it does not know.
    old.write(old.config)

    old.start()
    new.start()

    until(lambda: ADVICE in new.cluster_view()["detail"], "the new version explains why it waits")
    assert (old.cluster_view()["state"], new.cluster_view()["state"]) == ("forming", "forming")
