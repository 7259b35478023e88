"""Run the playbook in examples/ansible with ansible-core against three members."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from e2e.conftest import MakeGroup
from harness.daemons.cluster import Cluster
from harness.daemons.daemon import ROOT, Backend
from harness.daemons.programs import lb
from harness.tested_build import IMPORT_PATH

pytestmark = [
    pytest.mark.long("runs Ansible many times"),
    pytest.mark.needs("ansible-playbook"),
    pytest.mark.timeout(900),
]


class Checkout:
    """A repository with the playbook and the config of a running cluster."""

    def __init__(self, directory: Path, cluster: Cluster) -> None:
        self.directory, self.cluster = directory, cluster
        self.output = ""
        shutil.copytree(ROOT / "examples/ansible", directory)
        (directory / "lb").write_text(f'#!/bin/sh\nexec {sys.executable} -P -m lb.cli "$@"\n')
        (directory / "lb").chmod(0o755)
        self.commit(1)
        for member in cluster:  # They share a machine, so each needs its own ports.
            member.path.rename(member.path.with_name("local.toml"))
            shutil.copy(directory / "lb.toml", member.path)
        cluster.start()

    def commit(self, *ports: int, more: str = "") -> None:
        """Write a config with a backend on each of these ports."""
        backends = json.dumps([f"127.0.0.1:{port}" for port in ports])
        upstream = f'[upstream.app]\nbackends = {backends}\nhealth = {{ path = "/healthz" }}\n'
        (self.directory / "lb.toml").write_text(f'include = ["local.toml"]\n{upstream}{more}')

    def play(self, hosts: Iterable[str] = "abc", *options: str, succeeds: bool = True) -> int:
        """Run the playbook on the hosts, strictly in their order. Return the number of changes."""
        lines = [f"{name} accord_config={self.cluster[name].path}" for name in hosts]
        lines += ["[accord:vars]", f"accord_group={os.getgid()}", "ansible_become=false"]
        lines += ["ansible_connection=local", "ansible_python_interpreter={{ansible_playbook_python}}"]
        (self.directory / "inventory.ini").write_text("\n".join(["[accord]", *lines]))
        environ = {
            "PATH": f"{self.directory}:{os.environ['PATH']}",
            "PYTHONPATH": str(IMPORT_PATH),
            "HOME": str(self.directory),
            "LC_ALL": "C.UTF-8",
            "ANSIBLE_PIPELINING": "1",
            "ANSIBLE_REMOTE_TMP": str(self.directory / "tmp"),
        }
        command = ["ansible-playbook", "-i", "inventory.ini", "playbook.yml", "--forks", "1", *options]
        done = subprocess.run(
            command, cwd=self.directory, env=environ, input="", capture_output=True, text=True, check=False
        )
        self.output = done.stdout + done.stderr
        assert (done.returncode == 0) == succeeds, self.output
        changes = re.findall(r" changed=(\d+)", done.stdout)
        assert changes, self.output
        return sum(map(int, changes))

    def active_ports(self) -> set[int]:
        """Return the ports of the cluster's active backends."""
        backends = self.cluster["a"].backends(query="?consistent=true")
        return {int(key.rpartition(":")[2]) for key, each in backends.items() if each["state"] == "active"}


@pytest.fixture
def checkout(tmp_path: Path, group: MakeGroup) -> Checkout:
    return Checkout(tmp_path / "checkout", group('[listener.web]\naddress = "127.0.0.1:{port}"\n'))


def test_a_member_that_missed_a_run_catches_up_in_any_order(checkout: Checkout) -> None:
    for port, order in ((2, "cab"), (4, "bca"), (6, "abc")):  # Only the position of `c` matters.
        checkout.commit(port)
        checkout.play("ab")
        checkout.commit(port + 1)

        assert checkout.play(order)

        assert checkout.active_ports() == {port + 1}
        assert ("changed: [c]" in checkout.output.partition("TASK [Bring")[2]) == (order[0] == "c")
    assert checkout.play() == 0


def test_a_member_that_is_behind_fails_alone_and_can_edit_after_catching_up(checkout: Checkout) -> None:
    checkout.cluster["c"].stop()
    checkout.commit(2)
    checkout.play("a")
    checkout.cluster.restore_all()
    checkout.commit(3)

    checkout.play("c", succeeds=False)
    assert checkout.active_ports() == {2}
    assert (
        '"msg": "upstream app: the backend list of'
        in checkout.output.partition("TASK [Report the backend")[2]
    )

    checkout.play("ca")
    checkout.commit(4)
    checkout.play("c")
    assert checkout.active_ports() == {4}


def test_deploys_and_drains_survive(checkout: Checkout, backends: list[Backend]) -> None:
    first = checkout.cluster["a"]
    assert lb(first, "deploy", "app", *(each.address for each in backends), "--now").status == 0
    assert lb(first, "backend", "drain", "app", backends[1].address).status == 0
    deployed, drained = (int(each.address.rpartition(":")[2]) for each in backends)

    for listed in ([1], [deployed, drained]):
        checkout.commit(*listed, more='balance = "random"\n')
        assert checkout.play()
        assert checkout.active_ports() == {deployed}
        assert checkout.play() == 0


def test_a_late_commit_fails_until_the_current_list_is_committed(
    checkout: Checkout, backends: list[Backend]
) -> None:
    blue, green = (int(each.address.rpartition(":")[2]) for each in backends)
    for port in (green, blue):
        assert lb(checkout.cluster["a"], "deploy", "app", f"127.0.0.1:{port}", "--now").status == 0
    checkout.commit(green)

    checkout.play(succeeds=False)

    assert checkout.active_ports() == {blue}
    assert f"would bring back 127.0.0.1:{green}" in checkout.output
    assert '\\"unapplied\\"' not in checkout.output
    checkout.commit(blue)
    assert checkout.play()


def test_an_old_checkout_reverts_the_cluster(checkout: Checkout) -> None:
    for port in (2, 1):
        checkout.commit(port)
        checkout.play()

        assert checkout.active_ports() == {port}


def test_neither_check_mode_nor_an_invalid_file_changes_a_member(checkout: Checkout) -> None:
    before = checkout.cluster["a"].path.read_text()
    checkout.commit(2, more="misspelt = 1\n")

    checkout.play("a", "--check")
    checkout.play("a", succeeds=False)

    assert "misspelt" in checkout.output.partition("TASK [Report the errors")[2]
    assert checkout.cluster["a"].path.read_text() == before


def test_a_rejected_reload_restores_the_file_and_warnings_are_shown(
    checkout: Checkout, backends: list[Backend]
) -> None:
    first = checkout.cluster["a"]
    before = first.path.read_text()
    checkout.commit(1, more=f'[listener.taken]\naddress = "{backends[0].address}"\nupstream = "app"\n')

    checkout.play("a", succeeds=False)
    assert "another program is using that port" in checkout.output
    assert first.path.read_text() == before

    assert lb(first, "backend", "add", "app", backends[0].address).status == 0
    checkout.commit(2)
    checkout.play("a")
    assert f"also sends traffic to {backends[0].address}" in checkout.output
