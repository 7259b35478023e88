"""An install from a lock file never resolves anything, and it notices an incomplete lock file."""

import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import threading
import venv
import zipfile
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from harness.tested_build import SCRIPT_PYTHON
from project.source_tree import ROOT
from project.test_makefile import write_programs

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

SCRIPT = "packaging/install_locked.sh"
UV = f"{sys.prefix}/bin/uv"
# The patterns of the files that can install packages for a build, a test run or a release.
BUILD_FILES = (
    *("Makefile", "*/Makefile", "hatch_build.py", ".ci/*", ".github/workflows/*", "tools/**/*.py"),
    *("packaging/**/*.sh", "packaging/**/*.py", "packaging/*file", "packaging/*.yaml"),
)
# An install command of pip, uv, npm or pnpm, in a shell or as a Python tuple.
INSTALL = re.compile(r"\b(pip3?|p?npm)\b.*\b(install|sync)\b", re.IGNORECASE)
# The options that keep such a command from choosing versions in an index.
NO_INDEX = re.compile(r"--no-index|--frozen-lockfile")
# An option that passes a requirements file to any command.
FILE_OPTION = re.compile(r'--(with-)?(requirement|constraint)s?\b|\binstall\b.* -[rc] |"-r"')
# A comment, a call of the script, or a command that only writes or reads lock files.
HARMLESS = re.compile(r"^#|install_locked\.sh|INSTALL_LOCKED|\$\(LOCK\)|pip-audit .*--disable-pip")
# The lines that may resolve, and why each one is not an install from a lock file.
EXCEPTIONS = {
    '"$directory/bin/pip" install --quiet "$@"': "it installs other projects' programs by name",
    '"$directory/bin/pip" install --quiet --no-compile "$@"': "it installs other projects' programs by name",
    "@$(DJANGO)/bin/pip install --quiet --requirement $< 'psycopg[binary]>=3.2'": "the example has ranges",
}


def can_resolve(line: str) -> bool:
    """Return whether a line may install packages that an index chooses."""
    uses_index = INSTALL.search(line) and not NO_INDEX.search(line)
    return bool(uses_index or FILE_OPTION.search(line)) and not HARMLESS.search(line)


def test_every_install_from_a_lock_file_uses_the_script() -> None:
    paths = {path for pattern in BUILD_FILES for path in ROOT.glob(pattern)} - {ROOT / SCRIPT}
    lines = (line.strip(" \t\\") for path in paths for line in path.read_text().splitlines())

    assert set(filter(can_resolve, lines)) == set(EXCEPTIONS), f"install a lock file only with {SCRIPT}"


@pytest.mark.parametrize(
    "line",
    [
        "@$(BIN)/pip install --quiet --require-hashes --requirement $<",
        "@$(BIN)/pip --python $(BUILDER)/bin/python install -r $<",
        "RUN pip3 install --no-deps -r requirements/run.txt",
        "$(PIP) install -r requirements/run.txt",
        "pip install --no-index --find-links wheels -r requirements/run.txt",
        "uv pip sync requirements/run.txt",
        "uv run --with-requirements requirements/tools.txt locust",
        '*("-r", lock_file),',
        'run(UV, "pip", "install", "-r", lock_file)',
        'options = ("--constraint", ROOT / "requirements/run.txt")',
        'npm install --prefix "out/$1"',
    ],
)
def test_direct_install_is_recognised(line: str) -> None:
    assert can_resolve(line)


class Index(ThreadingHTTPServer):
    """A package index (PEP 503) that records the projects that an installer requests."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), partial(IndexHandler, directory=str(directory)))
        self.directory = directory
        self.requested: set[str] = set()

    def publish(self, name: str, version: str, *metadata: str) -> str:
        """Add a wheel with these extra lines of metadata, and return its line for a lock file."""
        lines = ("Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata)
        files = {
            "METADATA": "".join(f"{line}\n" for line in lines),
            "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
            "RECORD": "",
        }
        stream = io.BytesIO()
        with zipfile.ZipFile(stream, "w") as wheel:
            for file, text in files.items():
                wheel.writestr(f"{name}-{version}.dist-info/{file}", text)
        return self._add(name, version, "-py3-none-any.whl", stream.getvalue())

    def publish_source(self, name: str, version: str, build_tool: str) -> str:
        """Add a source distribution that needs `build_tool`, and return its line for a lock file."""
        text = f'[build-system]\nrequires = ["{build_tool}"]\nbuild-backend = "{build_tool}"\n'.encode()
        info = tarfile.TarInfo(f"{name}-{version}/pyproject.toml")
        info.size = len(text)
        stream = io.BytesIO()
        with tarfile.open(fileobj=stream, mode="w:gz") as archive:
            archive.addfile(info, io.BytesIO(text))
        return self._add(name, version, ".tar.gz", stream.getvalue())

    def _add(self, name: str, version: str, suffix: str, data: bytes) -> str:
        (self.directory / name).mkdir(parents=True, exist_ok=True)
        (self.directory / name / f"{name}-{version}{suffix}").write_bytes(data)
        return f"{name}=={version} --hash=sha256:{hashlib.sha256(data).hexdigest()}"


class IndexHandler(SimpleHTTPRequestHandler):
    """Serves a directory's listing as a project's page."""

    server: Index

    def do_GET(self) -> None:
        self.server.requested.add(self.path.split("/")[1])
        super().do_GET()


@dataclass(frozen=True)
class Environment:
    """An empty virtual environment, and an installer that knows only the test's index."""

    directory: Path
    command: tuple[str, ...]

    def install(self, *pins: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Install a lock file that has these lines, with these environment variables."""
        lock_file = self.directory / "lock.txt"
        lock_file.write_text("\n".join(pins))
        return subprocess.run(
            [ROOT / SCRIPT, lock_file, *self.command],
            env={"PIP_CONFIG_FILE": os.devnull, "UV_NO_CONFIG": "1", **variables},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def installed(self) -> set[str]:
        """Return each installed package as NAME-VERSION."""
        return {path.stem for path in self.directory.glob("lib/python*/site-packages/*.dist-info")}


@pytest.fixture
def index(tmp_path: Path) -> Iterator[Index]:
    with Index(tmp_path / "index") as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture(params=["pip", pytest.param("uv", marks=pytest.mark.needs(UV))])
def environment(request: pytest.FixtureRequest, tmp_path: Path, index: Index) -> Environment:
    directory = tmp_path / "venv"
    venv.create(directory, symlinks=True)
    python = ("--python", f"{directory}/bin/python")
    commands = {
        "pip": (sys.executable, "-m", "pip", *python, "install", "--disable-pip-version-check"),
        "uv": (UV, "pip", "install", *python),
    }
    options = ("--no-cache-dir", "--index-url", f"http://127.0.0.1:{index.server_port}")
    return Environment(directory, (*commands[request.param], *options))


@pytest.fixture
def pins(index: Index) -> dict[str, str]:
    """Publish an application that needs a library with an extra, as locust does. Return each one's pin."""
    extra = ("Provides-Extra: client", 'Requires-Dist: optional; extra == "client"')
    pins = {
        "application": index.publish("application", "1.0", "Requires-Dist: library[client]>=1"),
        "library": index.publish("library", "1.0", *extra),
        "optional": index.publish("optional", "1.0"),
    }
    index.publish("library", "1.1", *extra)
    return pins


@pytest.mark.slow
def test_newer_release_does_not_affect_an_install(environment: Environment, pins: dict[str, str]) -> None:
    """Before version 23.3, pip's resolver chooses the newest `library[client]` despite the pin."""
    result = environment.install(*pins.values())

    assert result.returncode == 0, result.stderr
    assert environment.installed() == {"application-1.0", "library-1.0", "optional-1.0"}


@pytest.mark.heavy
@pytest.mark.slow
@pytest.mark.parametrize("unpinned", ["library", "optional"])
def test_incomplete_lock_file_fails_without_resolving(
    environment: Environment, index: Index, pins: dict[str, str], unpinned: str
) -> None:
    """Only an extra needs `optional`, so `pip check` would not notice that it is missing."""
    del pins[unpinned]

    result = environment.install(*pins.values())

    assert result.returncode == 1
    assert unpinned in result.stderr
    assert "make -f tools/Makefile lock" in result.stderr
    assert index.requested == set(pins)


@pytest.mark.slow
def test_lock_file_without_hashes_fails(environment: Environment, index: Index) -> None:
    index.publish("library", "1.0")

    result = environment.install("library==1.0")

    assert result.returncode == 1
    assert "--require-hashes" in result.stderr
    assert environment.installed() == set()


@pytest.mark.slow
def test_build_tools_are_resolved_only_if_source_builds_are_allowed(
    environment: Environment, index: Index
) -> None:
    pin = index.publish_source("library", "1.0", build_tool="backend")

    result = environment.install(pin)

    assert result.returncode == 1
    assert "ALLOW_SOURCE_BUILDS=1" in result.stderr
    assert index.requested == {"library"}

    result = environment.install(pin, ALLOW_SOURCE_BUILDS="1")

    assert "ALLOW_SOURCE_BUILDS" not in result.stderr
    assert index.requested == {"library", "backend"}


@pytest.mark.needs("git")
@pytest.mark.parametrize("unpinned", [[], ["libnew==1.0[build=h0_0,sha256=00]"]], ids=["whole", "cut"])
def test_python_is_installed_only_if_its_conda_pins_are_complete(tmp_path: Path, unpinned: list[str]) -> None:
    """This micromamba prints the plan of a dry run, and otherwise only creates a file."""
    pins = json.loads((ROOT / "requirements/conda.json").read_text())["linux-64"]["3.14"]
    pin = re.compile(r"(?P<name>.+)==(?P<version>.+)\[build=(?P<build>.+),sha256=(?P<sha256>.+)\]")
    packages = [match.groupdict() for match in pin.finditer("\n".join([*pins, *unpinned]))]
    (tmp_path / "plan").write_text(json.dumps({"actions": {"LINK": packages}}))
    script = f'cd {tmp_path}; case "$*" in *--dry-run*) cat plan ;; *--no-deps*) touch installed ;; esac'
    write_programs(tmp_path, {"micromamba": script})
    code = "from architectures import ARCHITECTURES; ARCHITECTURES['x86_64'].install_python('unused')"

    result = subprocess.run(
        [*SCRIPT_PYTHON, "-c", code],
        cwd=ROOT / "packaging",
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert ("does not pin libnew" in result.stderr) == bool(unpinned)
    assert (tmp_path / "installed").exists() == (result.returncode == 0) == (not unpinned)
