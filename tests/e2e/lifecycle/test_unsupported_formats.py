"""Data in a format that this version cannot read causes a clear error, and is left untouched."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import TOKEN
from harness.daemons.programs import lb
from versions.record import HERE, seen_by, unpacked

MESSAGE = "has format 1, but this version of Accord reads only format"


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """Return a directory with the data_dir, the config and a backup of an instance that used format 1."""
    return unpacked(HERE / "unsupported/format-1.tar.xz", tmp_path / "old")


def contents(directory: Path) -> dict[Path, bytes]:
    return {each: each.read_bytes() for each in directory.rglob("*") if each.is_file()}


@pytest.mark.parametrize("removed", [(), ("node.json",)], ids=["complete", "without-node-file"])
def test_data_directory_is_refused(daemon: Make, old: Path, removed: tuple[str, ...]) -> None:
    instance = daemon((old / "lb.toml").read_text(), name="a", workers=1)
    shutil.move(old / "data", instance.data_dir)
    for name in removed:
        (instance.data_dir / name).unlink()
    before = contents(instance.data_dir)

    instance.launch()

    assert instance.wait() != 0
    assert f"data_dir {instance.data_dir} {MESSAGE}" in instance.log()
    assert contents(instance.data_dir) == before


def test_backup_is_refused_by_the_cli_and_the_api(daemon: Make, old: Path) -> None:
    instance = daemon((old / "lb.toml").read_text(), name="a", token=TOKEN, workers=1).start()
    before = seen_by(instance)

    result = lb(instance, "restore", str(old / "backup"), "--yes")
    response = instance.admin("/v1/cluster/restore", "POST", body=json.loads((old / "backup").read_text()))

    assert result.status != 0
    assert MESSAGE in result.err
    assert response.status == 400
    assert MESSAGE in response.json()["detail"]
    assert seen_by(instance) == before
