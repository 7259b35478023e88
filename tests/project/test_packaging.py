"""Packaging files: their configs are valid, and their probes use addresses that Accord serves."""

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from textwrap import dedent

import pytest

from harness.tested_build import SCRIPT_PYTHON
from lb import __version__
from lb.config.load import load
from lb.config.sections.schema import Config

ROOT = Path(__file__).resolve().parents[2]
PACKAGING = ROOT / "packaging"
SECRET = {"LB_CLUSTER_SECRET": "x" * 40, "POD_IP": "10.1.2.3"}


def config_in(name: str, workdir: Path) -> Config:
    """Load the `lb.toml` that is embedded in a YAML file as a block scalar."""
    text = (PACKAGING / name).read_text()
    [block] = re.findall(r"\| *\n((?:(?: {4,}.*)?\n)+)", text)
    path = workdir / "lb.toml"
    # In a pod, this is the hostname.
    text = dedent(block).replace("[instance]", '[instance]\nname = "lb-0"')
    path.write_text(text)
    return load(str(path), SECRET).config


def test_the_instances_of_a_cluster_find_each_other_and_are_probed(tmp_path: Path) -> None:
    text = (PACKAGING / "kubernetes.yaml").read_text()
    config = config_in("kubernetes.yaml", tmp_path)
    ports = dict(re.findall(r"name: (\w+), containerPort: (\d+)", text))
    [replicas] = re.findall(r"replicas: (\d+)", text)
    [wait_timeout_s] = re.findall(r"terminationGracePeriodSeconds: (\d+)", text)

    assert config.cluster is not None
    assert list(config.cluster.members) == [f"lb-{number}" for number in range(int(replicas))]
    assert config.cluster.address.endswith(f":{ports['cluster']}")
    assert config.admin.probe_address == f"0.0.0.0:{ports['probe']}"
    assert config.listener["web"].address == [f":{ports['web']}"]
    assert int(wait_timeout_s) > config.instance.shutdown_delay + config.instance.drain_timeout


def test_a_pod_requests_the_memory_that_the_reference_reports(tmp_path: Path) -> None:
    config = config_in("kubernetes.yaml", tmp_path)
    [requested] = re.findall(
        r"requests: \{cpu: \w+, memory: (\d+)Mi\}", (PACKAGING / "kubernetes.yaml").read_text()
    )
    reference = (ROOT / "docs/reference/performance.md").read_text()
    [idle] = re.findall(r"Accord with two workers, idle \| (\d+)", reference)

    assert config.instance.workers == 2
    # An instance grows until its histories are full, and connections need memory too.
    assert int(requested) >= 2 * int(idle) + config.cache.memory / 2**20


def test_the_pods_are_spread_over_nodes() -> None:
    text = (PACKAGING / "kubernetes.yaml").read_text()
    [constraint] = re.findall(r"- topologyKey: kubernetes.io/hostname\n((?: {10}.*\n)+)", text)
    [labels] = re.findall(r" labels: (.*)", text)

    assert "maxSkew: 1\n" in constraint
    assert "whenUnsatisfiable: DoNotSchedule" in constraint
    assert f"matchLabels: {labels}" in constraint


def test_compose_file_config_is_valid(tmp_path: Path) -> None:
    assert config_in("compose.yaml", tmp_path).admin.probe_address == "0.0.0.0:9902"


def test_compose_discovery_example_connects_the_agent_to_the_instance(tmp_path: Path) -> None:
    text = (PACKAGING / "compose-discovery.yaml").read_text()
    config = config_in("compose-discovery.yaml", tmp_path)

    assert f"docker --admin {config.admin.address}\n" in text
    assert re.findall(r"lb\.upstream: (\w+)", text) == list(config.upstream)
    assert text.count("docker.sock:") == 1, "only the agent gets the Docker socket"


@pytest.mark.parametrize("name", ["build.sh", "postinst", "prerm", "postrm"])
def test_scripts_of_the_debian_package_can_be_run(name: str) -> None:
    assert (PACKAGING / "debian" / name).stat().st_mode & 0o111


def test_image_uses_the_release_bundle_and_compiles_nothing() -> None:
    text = (PACKAGING / "Containerfile").read_text()
    [added] = re.findall(r"^(?:ADD|COPY) (?!--from)(.+) \S+$", text, re.MULTILINE)

    assert fnmatch(f"accord-lb-{__version__}-linux-x86_64.tar.gz", added)
    assert fnmatch(f"accord-lb-{__version__}-linux-aarch64.tar.gz", added)
    assert '-linux-"$(uname -m)".tar.gz' in text, "both bundles unpack into the same directory"
    assert not fnmatch(f"accord_lb-{__version__}.tar.gz", added), "that is the source"
    assert not re.search("pip|gcc", text)
    assert re.findall(r"apt-get install (?:--\S+ )*(.+?) &&", text) == ["libgnutls30"]


@pytest.mark.long("needs a cross compiler and QEMU")
@pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("qemu-aarch64-static") or not shutil.which("aarch64-linux-gnu-gcc"),
    reason="needs root and the tools that `make test-integration` installs",
)
def test_emulated_program_can_execute_another_one(tmp_path: Path) -> None:
    """The supervisor executes its children, which QEMU alone does not support."""
    source = "#include <unistd.h>\nint main(int n, char **v) { return n > 1 ? execl(v[0], v[0], NULL) : 42; }"
    program = tmp_path / "program"
    subprocess.run(["aarch64-linux-gnu-gcc", "-xc", "-o", program, "-"], input=source, text=True, check=True)

    command = [*SCRIPT_PYTHON, str(PACKAGING / "emulate.py"), "aarch64", str(program), "again"]

    assert subprocess.run(command, check=False, timeout=60).returncode == 42


@pytest.mark.slow
def test_cluster_smoke_test_passes_only_if_every_member_runs() -> None:
    lb = str(Path(sys.executable).with_name("lb"))
    script = [*SCRIPT_PYTHON, str(PACKAGING / "cluster_smoke_test.py")]

    working, broken = (
        subprocess.run([*script, lb, lb, last], capture_output=True, text=True, check=False)
        for last in (lb, "/bin/false")
    )

    assert working.returncode == 0, working.stderr
    assert broken.returncode == 1
    assert "did not reach this state: all members are voters" in broken.stderr


def test_sbom_lists_installed_and_declared_packages() -> None:
    words = [*SCRIPT_PYTHON, str(PACKAGING / "sbom.py"), "deb/debian/libc6@2.36-9"]
    sbom = json.loads(subprocess.run(words, capture_output=True, check=True).stdout)
    versions = {each["name"]: each["version"] for each in sbom["components"]}

    assert (versions["libc6"], versions["uvloop"]) == ("2.36-9", version("uvloop"))


@pytest.mark.heavy
@pytest.mark.slow
@pytest.mark.parametrize(
    ("binding", "required", "outcome"),
    [
        ("missing", "", "1 skipped"),
        ("missing", "1", "built without HTTP/3"),
        ("broken", "", "cannot be loaded"),
        ("stale", "", "was built from other source"),
    ],
)
def test_http3_tests_are_skipped_only_if_the_binding_is_absent_and_optional(
    tmp_path: Path, binding: str, required: str, outcome: str
) -> None:
    """A plugin makes `lb.net.quic` come from the temporary directory, whatever the checkout has."""
    (tmp_path / "redirect.py").write_text(
        f"import lb.config.load, lb.ipc.event_loop\nlb.net.__path__[:] = [{str(tmp_path)!r}]\n"
    )
    if binding != "missing":
        (tmp_path / ("quic.so" if binding == "broken" else "quic.py")).write_text("# An old binding.\n")
    environ = {**os.environ, "ACCORD_HTTP3": required, "PYTHONPATH": str(tmp_path)}
    environ.pop("PYTEST_XDIST_WORKER", None)
    test = f"{__file__}::test_binding_loads_recent_libraries"
    command = [sys.executable, "-m", "pytest", "-p", "redirect", "-p", "no:cacheprovider", test]

    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)

    assert outcome in done.stdout
    assert (done.returncode == 0) == ("skipped" in outcome)


@pytest.mark.http3
def test_binding_loads_recent_libraries() -> None:
    """The setup of every HTTP/3 test has already checked the binding's source."""
    loaded = import_module("lb.net.quic").library_versions()

    for name, minimum in {"ngtcp2": (1, 22, 1), "nghttp3": (1, 15, 0)}.items():
        assert tuple(map(int, re.findall(r"\d+", loaded[name]))) >= minimum


def test_release_inputs_are_pinned_by_hash() -> None:
    for name in ("release.txt", "uv.txt"):
        text = (ROOT / "requirements" / name).read_text()
        assert len(re.findall(r"^\w.*==.*\n +--hash=sha256:", text, re.M)) == len(
            re.findall(r"^\w", text, re.M)
        )
    platforms = json.loads((ROOT / "requirements/conda.json").read_text())

    assert set(platforms) == {"linux-64", "linux-aarch64"}
    for version_name, pins in (each for versions in platforms.values() for each in versions.items()):
        assert any(pin.startswith(f"python=={version_name}.") for pin in pins)
        assert all(re.search(r",sha256=[0-9a-f]{64}\]$", pin) for pin in pins)


def test_packages_include_the_optional_libraries() -> None:
    words = [
        "awk",
        "-f",
        "packaging/bundled_requirements.awk",
        "requirements/run.txt",
        "requirements/dev.txt",
    ]
    lines = subprocess.run(words, capture_output=True, text=True, check=True, cwd=ROOT).stdout
    bundled = set(re.findall(r"^([\w-]+)==", lines, re.MULTILINE))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

    for wanted in (project["dependencies"], *project["optional-dependencies"].values()):
        assert {each.partition(">")[0] for each in wanted} <= bundled
    assert not {"hatchling", "pytest"} & bundled


@pytest.mark.slow
def test_bundle_has_the_unit_the_readme_and_valid_man_pages(tmp_path: Path) -> None:
    script = "import bundle, pathlib, sys; bundle.add_documentation(pathlib.Path(sys.argv[1]))"
    subprocess.run([*SCRIPT_PYTHON, "-c", script, tmp_path], cwd=PACKAGING, check=True)
    commands, keys = ((tmp_path / "man" / name).read_text() for name in ("man1/lb.1", "man5/lb.toml.5"))

    assert (tmp_path / "README.md").is_file()
    assert (tmp_path / "conf/lb.service").is_file()
    for command in ("lb run", "lb backend drain", "lb top", "lb explain"):
        assert f'.SS "{command} ' in commands, command
    for key in ("site.host", "upstream.health.path", "cluster.secret_file"):
        assert f".B {key}\n" in keys, key
    if shutil.which("groff"):
        words = ["groff", "-man", "-Tutf8", "-ww", "-z"]
        for page in (commands, keys):
            assert subprocess.run(words, input=page, capture_output=True, text=True, check=True).stderr == ""


@pytest.mark.needs("git")
def test_version_is_assigned_only_to_a_complete_release(tmp_path: Path) -> None:
    """Runs in a copy, because the checkout may have uncommitted changes."""
    scripts = [f"packaging/{name}.py" for name in ("qualify", "release_tools", "tag")]
    for name in (*scripts, "lb/__init__.py", "CHANGELOG.md", ".gitignore"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "changelog.d").mkdir()
    (tmp_path / "lb/__init__.py").write_text('__version__ = "9.8.0rc1"\n')
    who = ("-c", "user.name=a", "-c", "user.email=a@example.com")

    def git(*words: str) -> str:
        command = ["git", *who, *words]
        return subprocess.run(command, cwd=tmp_path, check=True, capture_output=True, text=True).stdout

    def tag() -> str:
        environ = {**os.environ, "GIT_COMMITTER_NAME": "a", "GIT_COMMITTER_EMAIL": "a@example.com"}
        words = [*SCRIPT_PYTHON, str(tmp_path / "packaging/tag.py")]
        return subprocess.run(words, capture_output=True, text=True, check=False, env=environ).stderr

    def qualify_with_stand_ins() -> None:
        script = "from qualify import *; qualify({Step(each.name, 'true', each.tests): () for each in STEPS})"
        subprocess.run([*SCRIPT_PYTHON, "-c", script], cwd=tmp_path / "packaging", check=True)
        assert "uncommitted changes" in tag(), "the tagged commit must contain its evidence"
        git("add", "packaging/qualification.json")
        git("commit", "--quiet", "--message", "results")

    git("init", "--quiet")
    assert "uncommitted changes" in tag()
    git("add", "--all")
    git("commit", "--quiet", "--message", "one")
    assert "no section 9.8.0rc1" in tag()
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n\n## 9.8.0rc1 (not yet released)\n\nNews.\n")
    assert 'remove "(not yet released)"' in tag()
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n\n## 9.8.0rc1\n\nNews.\n")
    git("commit", "--quiet", "--all", "--message", "two")
    assert "step soak: it has not run" in tag()
    qualify_with_stand_ins()
    (tmp_path / "lb/new.py").touch()
    git("add", "--all")
    git("commit", "--quiet", "--message", "three")
    assert "step soak: it ran before the last change to lb" in tag()
    qualify_with_stand_ins()
    assert tag() == ""
    assert git("tag") == "v9.8.0rc1\n"
    assert "increase the version" in tag()
