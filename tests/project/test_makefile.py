"""Every make target has a smoke test, and a broken virtual environment is recreated."""

from __future__ import annotations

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
TARGETS = re.findall(r"^([a-z0-9-]+):.*## ", (ROOT / "Makefile").read_text(), re.MULTILINE)
SMOKE_SECONDS_MAX = 3600
# Target -> its variables for a short run, and text that the run prints.
SHORT_RUNS = {
    "bench": (
        "OPTIONS='--rounds 1 --seconds 1 --size 1k --only nginx,accord' CERTIFICATES_OPTIONS='--sites 20'"
        " EDGE_OPTIONS='--rounds 1 --connections 100 --certificates 20' TCP_OPTIONS='--rounds 1 --seconds 1'"
        " STRESS_OPTIONS='--rounds 1 --seconds 2 --size 20' HTTP3_OPTIONS='--rounds 1 --seconds 0.5'",
        "| accord |",
    ),
    "bench-cluster": ("OPTIONS='--only writes --seconds 1'", "etcd"),
    "instructions": ("OPTIONS='--only nginx,accord --visits rails'", "| rails"),
    "instructions-python": ("OPTIONS='--only kept'", "kept, no two alike"),
    "pictures": ("", "[100%]"),
    "simulate": ("SECONDS=1", " runs, "),
    "soak-deep": (
        "SECONDS=3 EXAMPLES=5 PYTEST_ADDOPTS='-k \"not mutant and not driver\"'",
        "sanitized",
    ),
    "test-unit": ("PYTEST_ADDOPTS=tests/support/test_host_port.py", " passed"),
}
GENERATORS = ("compat-list", "docs", "fmt", "transcripts")
DEMOS = ("run", "demo-cluster")
# Target -> the file that runs it. The release checklist in CONTRIBUTING.md has the longest runs.
RUN_BY = {
    **dict.fromkeys(("lint", "types", "site", "http3", "test", "load-short", "test-full"), ".ci/run"),
    "test-wheel": "packaging/release.py",
    **dict.fromkeys(("check", "newest", "soak", "mutants", "load", "tag", "release"), "CONTRIBUTING.md"),
    **dict.fromkeys(("sign", "publish", "publish-image"), "tests/project/test_publishing.py"),
    **dict.fromkeys(("help", "lock", "clean", "compiled"), "tests/project/test_makefile.py"),
    **dict.fromkeys(("oldest", "audit"), ".github/workflows/dependencies.yml"),
    "recording": "tests/docs_site/test_recording.py",
    "deb": "tests/harness/daemons/systemd_machine.py",
}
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
    for name, script in {"id": "echo 1000", "python": 'case "$2" in *ensurepip*) exit 1;; esac'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    output = shell(f"! PATH={tmp_path}:$PATH make run PYTHON=python VENV={tmp_path}/venv")

    assert "  sudo apt-get update && sudo apt-get install python3-venv\n" in output


def test_deb_asks_for_binutils_before_it_builds(tmp_path: Path) -> None:
    """A minimal system has no `strip`, which the build needs only at its end."""
    (tmp_path / "id").write_text("#!/bin/sh\necho 1000\n")
    (tmp_path / "id").chmod(0o755)
    make = MAKE.replace("make", str(shutil.which("make")), 1)

    output = shell(f"! PATH={tmp_path} {make} -o {sys.prefix}/bin/uv deb DEB={tmp_path}")

    assert "sudo apt-get install binutils\n" in output


@pytest.mark.slow
@pytest.mark.parametrize(("error", "succeeds"), [("Could not get lock", True), ("Failed to fetch", False)])
def test_installation_waits_only_for_a_lock(tmp_path: Path, error: str, succeeds: bool) -> None:
    """This apt-get has no package lists at first, and its first update fails with `error`."""
    apt_get = f"""cd {tmp_path}; echo "$*" >>calls
    [ "$1" = update ] || exec test -e lists
    [ -e tried ] || {{ touch tried; echo "E: {error}" >&2; exit 100; }}
    touch lists"""
    for name, script in {"id": "echo 0", "apt-get": apt_get}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "policy").touch()
    rule = "'--eval=example: ; @$(call apt_install,example)'"

    output = shell(f"PATH={tmp_path}:$PATH make {rule} example APT_POLICY={tmp_path}/policy || echo failed")

    assert (error in output, "failed" in output) == (not succeeds, not succeeds)
    assert "DPkg::Lock::Timeout" in (tmp_path / "calls").read_text()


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


def test_every_target_has_a_smoke_test() -> None:
    assert sorted(TARGETS) == sorted([*SHORT_RUNS, *GENERATORS, *DEMOS, *RUN_BY])
    for target, file in RUN_BY.items():
        command = rf'(make|MAKE}}|"make",) "?{target}(?![\w-])'
        assert re.search(command, (ROOT / file).read_text()), f"{file} does not run {target}"


def test_help_lists_every_target() -> None:
    assert re.findall(r"^  make (\S+)", shell("make help"), re.MULTILINE) == TARGETS


def test_targets_refer_only_to_files_and_modules_that_exist() -> None:
    commands = shell(f"{MAKE} --dry-run MAKE=true {' '.join(TARGETS)}")
    paths = re.findall(r"(?<= )((?:tests|bench|packaging)/[\w/.]+)(?:::(\w+))?", commands)
    modules = re.findall(r"PYTHONPATH=tests \S+ -m ([\w.]*\w)(?![\w.])", commands)

    assert {"soak.drills", "raft.transcripts"} <= set(modules)
    assert ("packaging/release.py", "") in paths
    for path, test in paths:
        assert (ROOT / path).exists()
        assert not test or f"def {test}(" in (ROOT / path).read_text()
    for module in modules:
        stem = ROOT / "tests" / module.replace(".", "/")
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


@pytest.fixture(scope="module")
def compiled(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the output directory of `make compiled`, which uses the wheel in $WHEEL if that is set."""
    directory = tmp_path_factory.mktemp("compiled")
    shell(f"{MAKE} compiled COMPILED={directory}")
    return directory


@pytest.mark.long("runs benchmarks and generators, or downloads packages")
@pytest.mark.parametrize("target", SHORT_RUNS)
def test_short_run_succeeds(target: str, checkout: Path, request: pytest.FixtureRequest) -> None:
    variables, expected = SHORT_RUNS[target]
    if target in {"bench", "instructions"}:
        variables += f" -o compiled COMPILED={request.getfixturevalue('compiled')}"

    output = shell(f"{MAKE} {target} {variables}", checkout)

    assert expected in output
    if target == "bench" and shutil.which("micromamba") and os.environ.get("ACCORD_HTTP3") != "0":
        assert re.search(r"\| x Caddy \|\n.*\n(\| \d+ KiB \|.*\n){3}", output)


@pytest.mark.long("runs benchmarks and generators, or downloads packages")
@pytest.mark.parametrize("target", GENERATORS)
def test_generator_reproduces_the_committed_files(target: str, checkout: Path) -> None:
    shell(f"{MAKE} {target}", checkout)

    assert shell("git diff --stat", checkout) == ""


@pytest.mark.long("runs benchmarks and generators, or downloads packages")
def test_lock_pins_the_dependencies_with_hashes(checkout: Path) -> None:
    shell("cd requirements; rm run.txt dev.txt tools.txt release.txt audit.txt; cd ..; make lock", checkout)

    examples = {"run": "uvloop", "dev": "pytest", "tools": "locust", "release": "auditwheel", "uv": "uv"}
    examples["audit"] = "pip-audit"
    for name, package in examples.items():
        assert re.search(
            rf"^{package}==.*\n +--hash", (checkout / f"requirements/{name}.txt").read_text(), re.M
        )


@pytest.mark.long("runs benchmarks and generators, or downloads packages")
@pytest.mark.parametrize("target", DEMOS)
def test_demo_serves_on_the_documented_port(target: str) -> None:
    """The namespaces keep port 8080 private, and end all processes when curl has finished."""
    curl = "curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors http://127.0.0.1:8080"
    script = f"ip link set lo up; {MAKE} {target} >/dev/null 2>&1 & {curl}"

    output = shell(f"unshare --map-root-user --net --pid --fork --mount-proc sh -ec '{script}'")

    assert output.strip() in {"a", "b", "c"}
