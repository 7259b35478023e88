"""Upgrades from, and mixed clusters with, each recorded version and a second build of this one."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from e2e.cluster_harness import Instance
from e2e.conftest import Make, MakeGroup, config_of
from e2e.harness import ROOT, Backend, under_load, until
from e2e.programs import lb
from lb import __version__
from versions.record import SECOND_BUILD, program_of, versions

pytestmark = pytest.mark.parametrize("version", versions())


def test_upgrade_from_a_recorded_version_and_back_loses_no_request(
    daemon: Make, backends: list[Backend], tmp_path: Path, version: Path | None
) -> None:
    program = program_of(version, tmp_path / "left")
    one = daemon(config_of(backends), node='drain_timeout = "1s"', environ={"PYTHONPATH": str(program)})
    one.start()
    before = one.admin("/v1/status").json()["version"]
    assert before == (version.name.removesuffix(".tar.xz") if version else SECOND_BUILD)
    shutil.copytree(program / "lb", tmp_path / "then")
    with under_load(one.port, fresh=True) as load:
        for source, expected in ((ROOT / "lb", __version__), (tmp_path / "then", before)):
            shutil.rmtree(program / "lb")
            shutil.copytree(source, program / "lb")
            until(lambda: lb(one, "upgrade").status == 0, "the previous version's clients have left")
            one.wait_upgraded()
            assert one.admin("/v1/status").json()["version"] == expected
            load.wait_for_more(50)
    assert load.failures == []


def test_recorded_version_runs_in_a_mixed_cluster(
    group: MakeGroup, plain: str, tmp_path: Path, version: Path | None
) -> None:
    """The recorded version acts as both follower and leader."""
    three = group(plain)
    program = program_of(version, tmp_path / "left")
    three["b"].environ = {"PYTHONPATH": str(program)}
    three.start()

    def known(number: int) -> Callable[[Instance], bool]:
        return lambda each: f"10.9.9.{number}:80" in each.backends()

    for number, leader in enumerate("bca"):
        until(lambda: three["a"].cluster_view()["quorum"], "a quorum")
        moved = three["a"].admin("/v1/cluster/transfer-leader", "POST", body={"to": leader})
        assert moved.status == 200, moved.text
        for name in "abc":
            assert three[name].put(f"10.9.9.{number}:80", weight=number + 1).status in (200, 201)
        three.wait_on_all(known(number), "known to all")
