"""Detecting a service manager that cannot follow a change of the main process."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lb.supervisor.systemd import is_under_process_manager


@pytest.mark.parametrize(
    ("environ", "watched"),
    [
        ({}, False),
        ({"SUPERVISOR_ENABLED": "1"}, True),
        ({"SYSTEMD_EXEC_PID": str(os.getpid())}, True),
        ({"SYSTEMD_EXEC_PID": str(os.getpid()), "NOTIFY_SOCKET": "/run/notify"}, False),
        ({"SYSTEMD_EXEC_PID": "1"}, False),  # Inherited, for example from a parent shell.
    ],
)
def test_manager_is_detected_from_the_environment(
    environ: dict[str, str], watched: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getppid", os.getpid)  # Replace the test runner's real parent.
    assert is_under_process_manager(environ) == watched


@pytest.mark.parametrize(
    ("name", "watched"),
    [
        ("runsv", True),
        ("docker-init", True),
        ("балансировщик", False),  # The kernel truncates the name in the middle of a character.
    ],
)
def test_manager_is_detected_from_the_parent_process_name(tmp_path: Path, name: str, watched: bool) -> None:
    # This is set by a process other than the parent.
    podman_output = '{"NOTIFY_SOCKET": "/run/notify/notify.sock"}'
    ask = f"from lb.supervisor import systemd; print(systemd.is_under_process_manager({podman_output}))"
    parent = tmp_path / name
    parent.write_text(f"#!/bin/sh\n'{sys.executable}' -c '{ask}'\nexit\n")
    parent.chmod(0o755)
    result = subprocess.run([parent], stdout=subprocess.PIPE, check=True).stdout
    assert result == f"{watched}\n".encode()
