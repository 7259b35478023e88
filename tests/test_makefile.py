"""What `make` does before it installs anything."""

from __future__ import annotations

import subprocess
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
STAMP = ".installed"


@pytest.fixture
def environment(tmp_path: Path) -> Path:
    """Return a virtual environment that is marked as fully installed."""
    directory = tmp_path / "venv"
    venv.create(directory, symlinks=True)
    [packages] = directory.glob("lib/python*/site-packages")
    (packages / "pip").mkdir()
    (packages / "pip/__init__.py").touch()
    (directory / STAMP).touch()
    return directory


def would_do(environment: Path) -> str:
    return subprocess.run(
        ["make", "--dry-run", f"VENV={environment}", f"{environment}/{STAMP}"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    ).stdout


def test_venv_of_another_python_version_is_recreated(environment: Path) -> None:
    """After a system upgrade, `python3` still exists but looks for packages elsewhere."""
    assert "up to date" in would_do(environment)

    [packages] = environment.glob("lib/python*")
    packages.rename(packages.with_name("python3.1"))

    assert f"-m venv {environment}" in would_do(environment)


def test_venv_whose_python_is_missing_is_recreated(environment: Path) -> None:
    for name in environment.glob("bin/python*"):
        name.unlink()

    assert f"-m venv {environment}" in would_do(environment)
