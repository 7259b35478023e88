"""Upgrades from, and mixed clusters with, each release that has the current data format."""

import compileall
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from e2e.conftest import Make, MakeGroup, config_of
from harness.daemons.cluster import Instance
from harness.daemons.daemon import Backend, Daemon, under_load, until
from harness.daemons.programs import lb
from harness.tested_build import IMPORT_PATH
from versions.record import Release, install, program_of, releases

pytestmark = pytest.mark.parametrize("release", releases(converted=False), scope="module")


@pytest.fixture(scope="module")
def shared_program(tmp_path_factory: pytest.TempPathFactory, release: Release) -> Path:
    """The import path of a release's program. The tests share its bytecode, which is slow to compile."""
    program = program_of(release, tmp_path_factory.mktemp("version"))
    assert compileall.compile_dir(program / "lb", quiet=1)
    return program


def upgrade(one: Daemon, source: Path) -> None:
    """Install the program at the import path `source` for an instance, and switch to it."""
    install(source, Path(one.environ["PYTHONPATH"]))
    before = one.admin("/v1/status").json()["build"]
    until(lambda: lb(one, "upgrade").status == 0, "the previous version's clients have left")
    one.wait_upgraded()
    assert one.admin("/v1/status").json()["build"] != before


@pytest.mark.expects_crash("process died")  # A config parser may start while its package is replaced.
def test_upgrade_from_a_recorded_version_and_back_loses_no_request(
    daemon: Make, backends: list[Backend], tmp_path: Path, shared_program: Path
) -> None:
    program = shutil.copytree(shared_program, tmp_path / "program")
    one = daemon(config_of(backends), node='drain_timeout = "1s"', environ={"PYTHONPATH": str(program)})
    one.start()
    with under_load(one.port, fresh=True) as load:
        for source in (IMPORT_PATH, shared_program):
            upgrade(one, source)
            load.wait_for_more(50)
    assert load.failures == []


@pytest.mark.expects_crash("process died")
def test_cluster_is_upgraded_member_by_member_under_traffic(
    group: MakeGroup, plain: str, shared_program: Path
) -> None:
    three = group(plain)
    for each in three:
        each.environ = {"PYTHONPATH": str(shutil.copytree(shared_program, each.directory / "program"))}
    three.start()
    cluster, added = three["a"].cluster_view()["id"], set()

    with ExitStack() as stack:
        loads = [stack.enter_context(under_load(each.port, 1, fresh=True)) for each in three]
        for upgraded in three:
            upgrade(upgraded, IMPORT_PATH)
            for each, load in zip(three, loads, strict=True):
                address = f"10.9.9.{len(added)}:80"
                until(lambda: each.put(address, state="draining").status < 300, "a write")  # noqa: B023
                added.add(address)
                load.wait_for_more(10)

    three.wait_formed()
    three.wait_on_all(lambda each: added <= each.backends().keys(), "every change")
    assert [load.failures for load in loads] == [[], [], []]
    assert {each.cluster_view()["id"] for each in three} == {cluster}


def test_every_member_of_a_mixed_cluster_shows_all_problems(
    group: MakeGroup, plain: str, shared_program: Path
) -> None:
    three = group(plain)
    three["b"].environ = {"PYTHONPATH": str(shared_program)}
    three.start()

    for name in "ab":
        three[name].write("nonsense = 1")
        assert three[name].admin("/v1/config/reload", "POST").status == 422

    for each in three:
        until(lambda: lb(each, "status").out.count("the last reload failed") == 2, three.log)  # noqa: B023


def test_recorded_version_runs_in_a_mixed_cluster(group: MakeGroup, plain: str, shared_program: Path) -> None:
    """The recorded version acts as both follower and leader."""
    three = group(plain)
    three["b"].environ = {"PYTHONPATH": str(shared_program)}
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

    def reported_by(member: Instance) -> set[str]:
        for each in three:
            each.ask()
        listed = member.admin("/v1/requests?select=tail&follower=test&instance=*").json()
        return {each["instance"] for each in listed["requests"]}

    until(lambda: reported_by(three["a"]) == set("abc"), "the new version lists all requests")
    until(lambda: reported_by(three["b"]) == set("abc"), "the old version lists all requests")


def test_recorded_command_finds_no_difference_in_this_versions_config(
    daemon: Make, backends: list[Backend], shared_program: Path
) -> None:
    """A CI job keeps its own copy of `lb` while the instances are upgraded."""
    one = daemon(config_of(backends))
    one.start()
    access = {"LB_ADMIN": f"127.0.0.1:{one.admin_port}", "LB_TOKEN": one.token}

    result = subprocess.run(
        [sys.executable, "-P", "-m", "lb.cli", "config", "diff", "-c", str(one.path)],
        env={**os.environ, "PYTHONPATH": str(shared_program), **access},
        capture_output=True,
        text=True,
        check=False,
    )

    assert (result.returncode, result.stdout) == (0, ""), result.stderr
