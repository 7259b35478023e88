"""What released versions left behind is read by this version: the disk formats are stable."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from journeys.conftest import Make
from journeys.kit import TOKEN
from journeys.programs import lb
from versions.record import data_archives, seen_by, unpacked

# The oldest is furthest from today's; `make soak` tries the others.
pytestmark = pytest.mark.parametrize(
    "version",
    [
        pytest.param(path, id=path.name[:-7], marks=[pytest.mark.long] if number else [])
        for number, path in enumerate(data_archives())
    ],
)


def read(path: Path) -> object:
    return __import__("json").loads(path.read_text())


def test_its_data_dir_and_its_config_are_taken_up(
    daemon: Make, tmp_path: Path, version: Path
) -> None:
    left = unpacked(version, tmp_path / "left")
    one = daemon((left / "lb.toml").read_text(), name="a")
    shutil.move(left / "data", one.data_dir)

    one.start()

    assert seen_by(one) == read(left / "seen.json")
    assert one.admin("/v1/upstreams/app/backends/10.0.0.9:80", "PUT", body={}).status == 201
    one.send(signal.SIGTERM)
    assert one.wait() == 0
    assert "Traceback" not in one.log()


def test_its_backup_is_restored(daemon: Make, tmp_path: Path, version: Path) -> None:
    left = unpacked(version, tmp_path / "left")
    one = daemon((left / "lb.toml").read_text(), name="a", token=TOKEN).start()

    said = lb(one, "cluster", "restore", str(left / "backup"), "--yes")

    assert said.status == 0, said.err
    seen, then = seen_by(one), read(left / "seen.json")
    assert isinstance(then, dict)
    for each in (seen, then):
        each["/v1/locks"] = None  # Their holders are told apart by tokens, which only grow.
    assert seen == then
