"""The wheel contains the whole package and runs once installed."""

import os
import re
import runpy
import signal
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest
import trustme
from hatchling.build import get_requires_for_build_wheel
from packaging.requirements import Requirement

from harness.daemons.daemon import WAIT_TIMEOUT_S, ask, free_ports, until

pytestmark = pytest.mark.pure_only("builds and installs its own wheel")

ROOT = Path(__file__).resolve().parents[2]


def clean_environment() -> dict[str, str]:
    """Return an environment with no references to the checkout."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("LB_")}
    environment.pop("PYTHONPATH", None)
    environment["ACCORD_COMPILE"] = "0"  # `make test-full` covers the compiled wheel.
    environment["ACCORD_HTTP3"] = "0"
    return environment


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command outside the checkout. Return its output, or fail with its error message."""
    done = subprocess.run(
        [str(word) for word in command],
        capture_output=True,
        text=True,
        cwd=cwd,
        env=clean_environment(),
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the sdist and the wheel."""
    directory = tmp_path_factory.mktemp("dist")
    run(sys.executable, "-m", "hatchling", "build", "-d", directory, cwd=ROOT)
    return directory


def the_one(directory: Path, pattern: str) -> Path:
    [found] = directory.glob(pattern)
    return found


@pytest.fixture(scope="module")
def wheel(built: Path) -> Path:
    return the_one(built, "accord_lb-*.whl")


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """
    Return the bin directory of a clean virtual environment with only the wheel installed.

    Dependencies come from the test environment, later on the path than the wheel. No network is
    needed, and a file that is missing from the wheel still causes a failure.
    """
    directory = tmp_path_factory.mktemp("env")
    venv.create(directory, with_pip=False, symlinks=True)
    python = directory / "bin" / "python"
    options = ("--no-deps", "--no-index", "--quiet", "--disable-pip-version-check")
    run(sys.executable, "-m", "pip", "--python", python, "install", *options, wheel, cwd=directory)
    site = the_one(directory, "lib/python*/site-packages")
    # addsitedir would also process the editable install's .pth file. That is harmless after the
    # wheel, but a plain path entry avoids it.
    (site / "test_dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return directory / "bin"


def test_the_wheel_holds_package_plugins_and_sample(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())

    assert {"lb/__init__.py", "lb/py.typed", "lb/_conf/lb.toml", "lb/_plugins/README.md"} <= names
    assert any(name.startswith("lb/admin/web/") and name.endswith(".html") for name in names)
    tops = {name.split("/")[0] for name in names}
    assert tops == {"lb", next(top for top in tops if top.endswith(".dist-info"))}
    assert any(name.endswith("/licenses/LICENSE") for name in names)


def test_wheel_contains_every_module(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        names = set(archive.namelist())

    ours = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("lb/**/*.py")}
    assert ours <= names


def test_packages_have_the_source_of_the_http3_binding_but_never_a_built_one(tmp_path: Path) -> None:
    """This copy has no .gitignore, which would also exclude the built files."""
    sources = ("lb/net/quic.pyx", "lb/net/quic_libraries.pxd")
    scripts = ("tools/build_http3.py", "tools/debian_archive.py")
    others = ("pyproject.toml", "hatch_build.py", "README.md", "LICENSE", "lb/__init__.py", "conf", "plugins")
    run("cp", "--recursive", "--parents", *sources, *scripts, *others, tmp_path, cwd=ROOT)
    (tmp_path / "lb/net/quic.libs").mkdir()
    (tmp_path / "lb/net/quic.libs/libngtcp2.so.16").touch()
    (tmp_path / "lb/net/quic.cpython-314-x86_64-linux-gnu.so").touch()

    run(sys.executable, "-m", "hatchling", "build", cwd=tmp_path)

    with (
        tarfile.open(the_one(tmp_path, "dist/*.tar.gz")) as sdist,
        zipfile.ZipFile(the_one(tmp_path, "dist/*-py3-none-any.whl")) as wheel,
    ):
        in_sdist = [name.partition("/")[2] for name in sdist.getnames()]
        assert {*sources, *scripts} <= {*in_sdist}
        assert not [name for name in (*in_sdist, *wheel.namelist()) if re.search(r"\.so\b", name)]


def test_build_fails_if_http3_is_requested_but_cannot_be_built(tmp_path: Path) -> None:
    environment = clean_environment() | {"ACCORD_HTTP3": "1", "CC": "no-such-compiler"}
    environment["PYTHONSAFEPATH"] = "1"  # pipx sets it, and the build script must still start.
    command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(tmp_path)]

    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)

    assert done.returncode != 0
    assert "install gcc" in done.stderr
    assert not [*tmp_path.iterdir()]


@pytest.mark.heavy
def test_installation_without_http3_says_how_to_get_it(installed: Path, tmp_path: Path) -> None:
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(tmp_path / "tls.pem")
    (tmp_path / "lb.toml").write_text(
        '[listener.web]\naddress = ":8443"\ntls = { cert = "tls.pem", key = "tls.pem" }\nhttp3 = true\n'
        '[upstream.app]\nbackends = "127.0.0.1:3000"\n'
    )

    done = subprocess.run(
        [installed / "lb", "check"], cwd=tmp_path, capture_output=True, text=True, check=False
    )

    assert done.returncode != 0
    assert "ACCORD_HTTP3=1 pipx install" in done.stdout + done.stderr
    assert run(installed / "lb", "version", cwd=tmp_path).endswith(", without HTTP/3\n")


def test_no_attribute_name_collides_with_a_c_macro() -> None:
    """Attributes get a `_` prefix in C, where `__unix` and `__linux` are macros for 1."""
    hook = runpy.run_path(str(ROOT / "hatch_build.py"))
    compiled = [*hook["data_path_modules"](ROOT), *hook["consensus_modules"](ROOT)]

    taken = re.compile(r"self\._(?:unix|linux|i386)\b")
    assert not [name for name in compiled if taken.search((ROOT / name).read_text())]


@pytest.mark.parametrize(
    ("asked", "compiler", "wanted"),
    [("", "cc", True), ("", "no-such-compiler", False), ("0", "cc", False), ("1", "none", True)],
)
def test_package_is_compiled_where_possible(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, asked: str, compiler: str, wanted: bool
) -> None:
    (tmp_path / "Python.h").touch()
    (tmp_path / "cc").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("ACCORD_COMPILE", asked)
    monkeypatch.setattr(sysconfig, "get_config_var", {"CC": f"{compiler} -pthread"}.get)
    monkeypatch.setattr(sysconfig, "get_path", {"include": str(tmp_path)}.get)

    assert runpy.run_path(str(ROOT / "hatch_build.py"))["should_compile"]() is wanted


def test_only_tested_compiler_versions_build_the_wheel() -> None:
    """A newer mypy may reject the source, and users would get the slow, uncompiled build."""
    hook = runpy.run_path(str(ROOT / "hatch_build.py"))
    tried = re.findall(r"^mypy==(\S+)", (ROOT / "requirements/dev.txt").read_text(), re.MULTILINE)
    mypy = Requirement(hook["COMPILER_REQUIREMENTS"][0])

    assert mypy.name == "mypy"
    assert mypy.specifier.contains(tried[0])
    assert not mypy.specifier.contains("99.0")


@pytest.mark.parametrize(("version", "cause"), [("3.11.2", "needs Python >=3.14"), ("3.15.1", "glibc 2.39")])
def test_unsuitable_python_is_refused(monkeypatch: pytest.MonkeyPatch, version: str, cause: str) -> None:
    monkeypatch.setattr("platform.python_version", lambda: version)
    monkeypatch.setattr("platform.libc_ver", lambda: ("glibc", "2.36"))
    monkeypatch.setenv("PATH", "")
    monkeypatch.chdir(ROOT)

    with pytest.raises(SystemExit, match=f"{cause}.*--python python3.14"):
        get_requires_for_build_wheel()


def test_build_dependencies_match_runtime_dependencies(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a wheel from pip's isolated build is slower than the benchmarked one."""
    monkeypatch.setenv("ACCORD_COMPILE", "1")
    monkeypatch.setenv("ACCORD_HTTP3", "1")
    monkeypatch.chdir(ROOT)

    asked = {Requirement(each).name for each in get_requires_for_build_wheel()}

    assert {"cython", "mypy", "orjson", "uvloop"} <= asked


def test_the_sdist_is_enough_to_build_from(built: Path, tmp_path: Path) -> None:
    with tarfile.open(the_one(built, "accord_lb-*.tar.gz")) as archive:
        archive.extractall(tmp_path)
    unpacked = the_one(tmp_path, "accord_lb-*")

    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path, cwd=unpacked)

    with (
        zipfile.ZipFile(the_one(tmp_path, "*.whl")) as again,
        zipfile.ZipFile(the_one(built, "*.whl")) as first,
    ):
        assert sorted(again.namelist()) == sorted(first.namelist())


def test_the_installed_package_is_the_one_that_runs(installed: Path, tmp_path: Path) -> None:
    where = run(installed / "python", "-c", "import lb; print(lb.__file__)", cwd=tmp_path)

    assert Path(where.strip()).is_relative_to(installed.parent)


def test_the_installed_command_writes_and_checks_a_file(installed: Path, tmp_path: Path) -> None:
    lb = installed / "lb"

    assert run(lb, "version", cwd=tmp_path).strip()
    run(lb, "init", cwd=tmp_path)
    assert (tmp_path / "lb.toml").exists()
    run(lb, "check", cwd=tmp_path)


@pytest.mark.heavy
def test_the_installed_command_serves_reloads_and_stops(installed: Path, tmp_path: Path) -> None:
    """`make -f packaging/Makefile release` runs the same check on each artifact."""
    output = run(sys.executable, ROOT / "packaging/smoke_test.py", installed / "lb", cwd=tmp_path)

    assert output.startswith("lb ")


@pytest.mark.parametrize(
    "main", ["lb.supervisor", "lb.control.__main__", "lb.proxy.worker", "lb.cli.demo.demo"]
)
def test_the_installed_processes_can_be_imported(installed: Path, tmp_path: Path, main: str) -> None:
    run(installed / "python", "-c", f"import {main}", cwd=tmp_path)


def test_the_installed_demo_serves_and_stops_clean(installed: Path, tmp_path: Path) -> None:
    """Ctrl-C signals the whole process group. All processes exit, and the status is success."""
    port, admin, toys = free_ports(3)
    words = ("--port", port, "--admin-port", admin, "--backend-port", toys)
    with (tmp_path / "said").open("wb") as output:
        demo = subprocess.Popen(
            [str(installed / "lb"), "demo", *map(str, words)],
            cwd=tmp_path,
            env=clean_environment(),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            until(lambda: ask(admin, "/readyz").status == 200, "the demo is ready")
            until(
                lambda: {ask(port).text.strip() for _ in range(6)} == {"a", "b", "c"}, "all three toys answer"
            )
            assert "<html" in ask(admin, "/").text
            os.killpg(demo.pid, signal.SIGINT)
            assert demo.wait(WAIT_TIMEOUT_S) == 0, (tmp_path / "said").read_text()
        finally:
            if demo.poll() is None:
                os.killpg(demo.pid, signal.SIGKILL)
                demo.wait()
            print((tmp_path / "said").read_text())  # pytest shows this output on failure.
    until(lambda: not group_members(demo.pid), "nothing of it is left")
    assert "Traceback" not in (tmp_path / "said").read_text()


def group_members(group: int) -> list[int]:
    """Return processes of a process group that still run."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                state, _, of_group = (entry / "stat").read_text().rpartition(")")[2].split()[:3]
            except OSError:
                continue
            if int(of_group) == group and state != "Z":
                found.append(int(entry.name))
    return found
