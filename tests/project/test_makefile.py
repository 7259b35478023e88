"""The Makefiles, and the script that installs system packages for them."""

import os
import re
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

ROOT = Path(__file__).resolve().parents[2]
STAMP = ".installed"
# Makefile -> the targets that it lists.
TARGETS = {
    makefile: re.findall(r"^([a-z0-9-]+):.*## ", (ROOT / makefile).read_text(), re.MULTILINE)
    for makefile in ("Makefile", "bench/Makefile", "packaging/Makefile", "tools/Makefile")
}
INSTALL = "packaging/install_packages.sh"
SMOKE_SECONDS_MAX = 3600
# A target of tools/Makefile, or of the Makefile that it includes -> its variables for a short run,
# and text that the run prints.
SHORT_RUNS = {
    "pictures": ("", "[100%]"),
    "simulate": ("SECONDS=1", " runs, "),
    "soak-deep": (
        "SECONDS=3 EXAMPLES=5 PYTEST_ADDOPTS='-k \"not mutant and not driver\"'",
        "sanitized",
    ),
    "test-unit": ("PYTEST_ADDOPTS=tests/support/test_host_port.py", " passed"),
}
GENERATORS = ("compat-list", "docs", "fmt", "transcripts")
DEMOS = ("run", "run OPTIONS=--cluster")
# The tests use their own environment as it is, and install nothing into it.
MAKE = f"make VENV={sys.prefix} -o {sys.prefix}/{STAMP} -o {sys.prefix}/{STAMP}-dev"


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


def test_user_without_root_is_told_how_to_install_a_missing_package(tmp_path: Path) -> None:
    """A new system has no package lists, so `apt-get install` alone would fail."""
    write_programs(tmp_path, {"id": "echo 1000", "python": 'case "$2" in *ensurepip*) exit 1;; esac'})

    output = shell(f"! PATH={tmp_path}:$PATH make run PYTHON=python VENV={tmp_path}/venv")

    assert "  sudo apt-get update && sudo apt-get install python3-venv\n" in output


def test_deb_asks_for_binutils_before_it_builds(tmp_path: Path) -> None:
    """A minimal system has no `strip`, which the build needs only at its end."""
    write_programs(tmp_path, {"id": "echo 1000"})
    make = MAKE.replace("make", str(shutil.which("make")), 1)

    output = shell(f"! PATH={tmp_path} {make} -f packaging/Makefile -o {sys.prefix}/bin/uv deb")

    assert "sudo apt-get install binutils\n" in output


@pytest.mark.slow
@pytest.mark.parametrize(("error", "succeeds"), [("Could not get lock", True), ("Failed to fetch", False)])
def test_installation_waits_only_for_a_lock(tmp_path: Path, error: str, succeeds: bool) -> None:
    """This apt-get has no package lists at first, and its first update fails with `error`."""
    apt_get = f"""cd {tmp_path}; echo "$*" >>calls
    [ "$1" = update ] || exec test -e lists
    [ -e tried ] || {{ touch tried; echo "E: {error}" >&2; exit 100; }}
    touch lists"""
    write_programs(tmp_path, {"id": "echo 0", "apt-get": apt_get, "python": "exit 1"})

    output = shell(f"PATH={tmp_path}:$PATH PYTHON=python {INSTALL} venv || echo failed")

    assert (error in output, "failed" in output) == (not succeeds, not succeeds)
    assert "DPkg::Lock::Timeout" in (tmp_path / "calls").read_text()


@pytest.mark.parametrize(("group", "has_policy"), [("venv", False), ("test", True)])
def test_services_do_not_start_during_an_installation(tmp_path: Path, group: str, has_policy: bool) -> None:
    """python3-venv has no service, so `make test` writes no policy."""
    policy = tmp_path / "policy"
    apt_get = f'{policy}; echo "$? $*" >{tmp_path}/call'
    write_programs(tmp_path, {"id": "echo 0", "apt-get": apt_get, "python": "exit 1"})
    for name in ("chmod", "rm"):
        (tmp_path / name).symlink_to(str(shutil.which(name)))

    shell(f"PATH={tmp_path} PYTHON=python APT_POLICY={policy} {INSTALL} {group}")

    call = (tmp_path / "call").read_text().split()
    assert (call[0] == "101") == has_policy
    assert {"venv": "python3-venv", "test": "curl"}[group] in call
    assert not policy.exists()


@pytest.mark.parametrize("target", ["run", "check", "test"])
def test_first_commands_need_no_system_package_but_venv(tmp_path: Path, target: str) -> None:
    commands = shell(f"make --dry-run {target} VENV={tmp_path}/venv")

    assert set(re.findall(rf"{INSTALL} (\S+)", commands)) == {"venv"}


def test_environment_of_an_old_python_is_recreated(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "pyvenv.cfg").touch()
    disguise = "import sys; sys.version_info = (3, 11, 2)"
    write_programs(tmp_path / "bin", {"python": f'exec {sys.executable} -c "{disguise}; $2"'})

    assert f"-m venv {tmp_path}\n" in shell(f"make --dry-run {tmp_path}/pyvenv.cfg VENV={tmp_path}")


@pytest.mark.long("downloads Python")
def test_missing_python_is_downloaded(tmp_path: Path) -> None:
    version = (ROOT / ".python-version").read_text().strip()
    write_programs(tmp_path, {f"python{version}": "exit 127"})
    make = f"make {tmp_path}/venv/pyvenv.cfg VENV={tmp_path}/venv OWN_PYTHON={tmp_path}/own"

    shell(f"env -u PYTHON -u MAKEFLAGS PATH={tmp_path}:/usr/bin:/bin {make}")

    assert (tmp_path / "venv/bin/python").resolve() == tmp_path / f"own/bin/python{version}"


def write_programs(directory: Path, scripts: dict[str, str]) -> None:
    """Create a shell script for each name, to stand in for that program."""
    for name, script in scripts.items():
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)


def shell(command: str, directory: Path = ROOT) -> str:
    """Run a command that must succeed, and return its output."""
    result = subprocess.run(
        ["sh", "-ec", command],
        cwd=directory,
        env={**os.environ, "MAKEFLAGS": ""},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=SMOKE_SECONDS_MAX,
        check=False,
    )
    assert result.returncode == 0, result.stdout
    return result.stdout


@pytest.mark.parametrize("makefile", TARGETS)
def test_help_lists_the_targets_of_its_makefile(makefile: str) -> None:
    output = shell(f"make -f {makefile}").partition("\n\n")[0]

    assert re.findall(r"^  (\S+)", output, re.MULTILINE) == TARGETS[makefile]


def test_targets_refer_only_to_files_modules_and_package_groups_that_exist() -> None:
    commands = "".join(
        shell(f"{MAKE} --dry-run MAKE=true -f {makefile} {' '.join(targets)}")
        for makefile, targets in TARGETS.items()
    )
    paths = re.findall(r"(?<= )((?:tests|bench|packaging|tools)/[\w/.]+)(?:::(\w+))?", commands)
    modules = re.findall(r"PYTHONPATH=(tests|tools) .*? -m ([\w.]*\w)(?![\w.])", commands)
    groups = set(re.findall(rf"{INSTALL} (\S+)", commands))
    cases = re.findall(r"^  ([a-z |]+)\)$", (ROOT / INSTALL).read_text(), re.MULTILINE)

    assert {("tests", "soak.all"), ("tests", "raft.transcripts")} <= set(modules)
    assert ("packaging/release.py", "") in paths
    assert groups | {"venv"} == {group for case in cases for group in case.split(" | ")}
    for path, test in paths:
        assert (ROOT / path).exists()
        assert not test or f"def {test}(" in (ROOT / path).read_text()
    for directory, module in modules:
        stem = ROOT / directory / module.replace(".", "/")
        assert stem.with_suffix(".py").exists() or (stem / "__main__.py").exists(), module


def test_clean_removes_only_generated_files(tmp_path: Path) -> None:
    shutil.copy(ROOT / "Makefile", tmp_path)
    for name in (".venv", "out", ".mypy_cache", "lb"):
        (tmp_path / name).mkdir()

    shell("make clean", tmp_path)

    assert sorted(path.name for path in tmp_path.iterdir()) == ["Makefile", "lb"]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a copy of the checkout that a target may change, with all files in git's index."""
    shell(f"git ls-files -z --cached --others --exclude-standard | xargs -0 cp --parents -t {tmp_path}")
    shell("git init --quiet; git add --all", tmp_path)
    return tmp_path


@pytest.mark.long("runs generators, or downloads packages")
@pytest.mark.parametrize("target", SHORT_RUNS)
def test_short_run_succeeds(target: str, checkout: Path) -> None:
    variables, expected = SHORT_RUNS[target]

    assert expected in shell(f"{MAKE} -f tools/Makefile {target} {variables}", checkout)


@pytest.mark.long("runs generators, or downloads packages")
@pytest.mark.parametrize("target", GENERATORS)
def test_generator_reproduces_the_committed_files(target: str, checkout: Path) -> None:
    shell(f"{MAKE} -f tools/Makefile {target}", checkout)

    assert shell("git diff --stat", checkout) == ""


@pytest.mark.long("runs generators, or downloads packages")
def test_lock_pins_the_dependencies_with_hashes(checkout: Path) -> None:
    shell("rm run.txt dev.txt tools.txt release.txt audit.txt frameworks.txt", checkout / "requirements")
    shell("make -f tools/Makefile lock", checkout)

    examples = {"run": "uvloop", "dev": "pytest", "tools": "locust", "release": "auditwheel", "uv": "uv"}
    examples |= {"audit": "pip-audit", "frameworks": "django"}
    for name, package in examples.items():
        assert re.search(
            rf"^{package}==.*\n +--hash", (checkout / f"requirements/{name}.txt").read_text(), re.M
        )


@pytest.mark.long("runs generators, or downloads packages")
@pytest.mark.parametrize("target", DEMOS)
def test_demo_serves_on_the_documented_port(target: str) -> None:
    """The namespaces keep port 8080 private, and end all processes when curl has finished."""
    curl = "curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors http://127.0.0.1:8080"
    script = f"ip link set lo up; {MAKE} {target} >/dev/null 2>&1 & {curl}"

    output = shell(f"unshare --map-root-user --net --pid --fork --mount-proc sh -ec '{script}'")

    assert output.strip() in {"a", "b", "c"}
