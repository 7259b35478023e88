"""The GitHub workflows, and the make targets that sign and publish a release."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml  # type: ignore[import-untyped]

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, ask, free_ports, until

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

WORKFLOWS = sorted((ROOT / ".github/workflows").glob("*.yml"))
ACTIONLINT = shutil.which("actionlint") or shutil.which(ROOT / "out/actionlint/bin/actionlint")
VERSION = "9.8.0rc1"
# Writes a placeholder for each compiled file, and real but tiny images.
BUILD = """
import gzip, bundle, release
for pattern in release.missing_files(release.OUT):
    (release.OUT / pattern.replace("*", "accord")).touch()
for name, architecture in release.ARCHITECTURES.items():
    bundle.write_image(gzip.compress(name.encode()), release.OUT / f"accord-image-{name}.tar", architecture)
"""


@pytest.mark.parametrize("path", WORKFLOWS, ids=lambda path: path.name)
def test_workflow_only_calls_make_targets_and_pinned_actions(path: Path) -> None:
    workflow = yaml.safe_load(path.read_text())

    assert workflow["permissions"] == {"contents": "read"}
    for job in workflow["jobs"].values():
        for step in job["steps"]:
            if "uses" in step:
                assert re.fullmatch(r"[\w/-]+@[0-9a-f]{40}", step["uses"])
            elif "strategy" not in job:
                [(makefile, target)] = re.findall(r"\Amake (?:-f (\S+) )?([a-z-]+)\Z", step["run"])
                assert re.search(rf"^{target}:.*##", (ROOT / (makefile or "Makefile")).read_text(), re.M)


def test_ci_workflow_runs_the_same_targets_as_the_ci_script() -> None:
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["check"]
    commands = re.findall(
        r"^make (?:--\S+ \S+ (?:--output-sync )?)?(.+)", (ROOT / ".ci/run").read_text(), re.M
    )
    expected = set(" ".join(commands).split()) - {"compiled", "test-packages"}  # `test-ci` depends on them.

    assert [step["run"] for step in job["steps"] if "run" in step] == ["make ${{ matrix.targets }}"]
    assert set(" ".join(job["strategy"]["matrix"]["targets"]).split()) == expected


def test_ci_workflow_tests_the_newest_supported_python() -> None:
    job = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]["newest-python"]
    minors = re.findall(r"Python :: 3\.(\d+)", (ROOT / "pyproject.toml").read_text())

    assert job["container"]["image"].startswith(f"python:3.{max(map(int, minors))}-")


@pytest.mark.long("needs actionlint or a container registry")
@pytest.mark.skipif(ACTIONLINT is None, reason="`make test-integration` installs it with micromamba")
def test_workflows_pass_actionlint() -> None:
    subprocess.run([str(ACTIONLINT), *WORKFLOWS], cwd=ROOT, check=True, timeout=WAIT_TIMEOUT_S)


def shell(command: str, directory: Path, **environ: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["bash", "-ec", command],
        cwd=directory,
        env={**os.environ, "MAKEFLAGS": "", "PYTHON": sys.executable, **environ},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
        check=False,
    )


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a minimal checkout in which a release of `VERSION` has been built."""
    for name in ("packaging", "tools"):
        shutil.copytree(ROOT / name, tmp_path / name)
    for name in ("Makefile", ".python-version"):
        shutil.copy(ROOT / name, tmp_path)
    for name, text in {
        "lb/__init__.py": f'__version__ = "{VERSION}"\n',
        "CHANGELOG.md": f"# Changelog\n\n## {VERSION}\n\n### Fixes\n\nNew notes.\n\n## 9.7.0\n\nOld notes.\n",
        f"out/release/accord_lb-{VERSION}.tar.gz": "source",
        "out/release/accord.whl": "wheel",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    commit = "git -c user.name=a -c user.email=a@example.com commit --allow-empty --message one"
    script = (
        f'git init; {commit}; cd packaging; $PYTHON -c "$BUILD"; cd ../out/release; sha256sum a* >SHA256SUMS'
    )
    shell(script, tmp_path, BUILD=BUILD).check_returncode()
    return tmp_path


@pytest.mark.parametrize("key", ["$PWD/key", "$(cat key)"], ids=["path", "content"])
def test_documented_command_verifies_a_signed_release(checkout: Path, key: str) -> None:
    page = (ROOT / "docs/reference/installation.md").read_text()
    [verify] = re.findall(r"^ssh-keygen -Y verify [^`]+", page, re.MULTILINE)
    release = checkout / "out/release"

    signed = shell(
        f'ssh-keygen -q -t ed25519 -N "" -f key; RELEASE_KEY="{key}" make -f packaging/Makefile sign',
        checkout,
    )

    assert signed.returncode == 0, signed.stderr
    assert "PRIVATE KEY" not in signed.stdout + signed.stderr
    (release / f"accord_lb-{VERSION}.tar.gz").unlink()  # Users download only the files that they need.
    assert shell(verify, release).returncode == 0
    (release / "accord.whl").write_text("modified")
    assert shell(verify, release).returncode != 0
    assert shell(f"sha256sum accord.whl >SHA256SUMS\n{verify}", release).returncode != 0


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("RELEASE_KEY= make -f packaging/Makefile sign", "RELEASE_KEY is not set"),
        ("TAG=v1.0.0 make -f packaging/Makefile sign", f"the tag is v1.0.0, but the version is {VERSION}"),
        ("echo modified >out/release/accord.whl; make -f packaging/Makefile sign", "accord.whl: FAILED"),
        (
            "rm out/release/*+deb13_arm64.deb; make -f packaging/Makefile sign",
            "the release has no *+deb13_arm64.deb",
        ),
        (
            "rm out/release/SHA256SUMS; make -f packaging/Makefile sign",
            "run `make -f packaging/Makefile release` first",
        ),
    ],
)
def test_wrong_release_is_not_signed(checkout: Path, command: str, message: str) -> None:
    result = shell(command, checkout)

    assert result.returncode != 0
    assert message in result.stderr


def test_release_rejects_another_python_and_keeps_the_previous_files(checkout: Path) -> None:
    before = sorted((checkout / "out/release").iterdir())
    (checkout / ".python-version").write_text("3.9\n")

    result = shell(f"{sys.executable} packaging/release.py", checkout)

    assert result.returncode == 1
    assert "need Python 3.9, so nothing was built" in result.stderr
    assert sorted((checkout / "out/release").iterdir()) == before != []


@pytest.mark.parametrize(
    ("source", "is_reported"),
    [
        ("import os\nos.getpid()", False),
        ("import os\nos.NO_SUCH_FLAG", True),
        ("from os import NO_SUCH_FLAG", True),
        ('import os\nif hasattr(os, "NO_SUCH_FLAG"): os.NO_SUCH_FLAG', False),
        ("def read(socket): socket.recv(1)", False),
    ],
)
def test_names_that_the_interpreter_lacks_are_reported(
    tmp_path: Path, source: str, is_reported: bool
) -> None:
    (tmp_path / "module.py").write_text(source)

    result = shell(f"{sys.executable} packaging/check_interpreter.py {tmp_path}", ROOT)

    assert result.returncode == is_reported
    assert ("this Python has no os.NO_SUCH_FLAG" in result.stderr) == is_reported


def test_publish_passes_the_files_and_the_notes_to_gh(checkout: Path) -> None:
    """A script stands in for `gh`, which would need GitHub."""
    (checkout / "gh").write_text('#!/bin/sh\necho "$@" >arguments; cp "$8" notes\n')
    (checkout / "gh").chmod(0o755)

    result = shell('PATH="$PWD:$PATH" make -f packaging/Makefile publish', checkout)

    assert result.returncode == 0, result.stderr
    arguments = (checkout / "arguments").read_text().split()
    assert arguments[:3] == ["release", "create", f"v{VERSION}"]
    assert {"--prerelease", *map(str, (checkout / "out/release").iterdir())} <= set(arguments)
    assert (checkout / "notes").read_text().strip() == "### Fixes\n\nNew notes."


# Replaces the placeholders with tiny packages, creates a signing key, and builds the repository.
BUILD_APT = r"""
rm out/release/*.deb; mkdir -p tree/DEBIAN; mkdir -m 700 gnupg
for name in 12_amd64 12_arm64 13_amd64 13_arm64; do
  printf 'Package: accord-lb\nVersion: 9.8.0+deb%s\nArchitecture: %s\nMaintainer: %s\nDescription: test\n' \
    "${name%_*}" "${name#*_}" "$MAINTAINER" > tree/DEBIAN/control
  dpkg-deb --build tree "out/release/accord-lb_9.8.0+deb$name.deb"
done
(cd out/release; sha256sum a* > SHA256SUMS)
gpg --homedir gnupg --batch --passphrase "" --quick-generate-key test ed25519 sign never
key=$(gpg --homedir gnupg --armor --export-secret-keys); gpgconf --homedir gnupg --kill gpg-agent
APT_KEY=$key make -f packaging/Makefile apt-repository
"""
# Stands in for `gh`, and fails to download unless the release has the archive.
GH = """#!/bin/sh
case $2 in list) echo "$RELEASES";; download) cp "out/release/$4" "$6";; esac
"""
# Downloads the package with an apt that has its own state, and none of the system's settings.
APT_DOWNLOAD = """
cd "$(mktemp -d -p .)"; mkdir -p lists/partial empty; touch status
echo "deb [signed-by=$KEY] $SITE/apt $SUITE main" > sources.list
cat > apt.conf <<END
Dir { State "$PWD"; State::status "$PWD/status"; Cache "$PWD"; Etc "$PWD"; Etc::Parts "$PWD/empty"; };
APT { Architecture "$ARCH"; Architectures "$ARCH"; Sandbox::User "$(id -un)"; };
Acquire::http::Proxy "DIRECT";
END
export APT_CONFIG=$PWD/apt.conf
apt-get update --error-on=any >&2; apt-get download accord-lb >&2; ls *.deb
"""


@pytest.mark.long("needs apt-ftparchive and gpg")
def test_apt_gets_the_package_for_its_release_and_rejects_a_modified_repository(checkout: Path) -> None:
    built = shell(BUILD_APT, checkout, MAINTAINER="A Tester <tester@example.com>")
    assert built.returncode == 0, built.stderr
    assert "PRIVATE KEY" not in built.stdout + built.stderr
    assert add_repository_to_site(checkout, '[{"tagName": "v9.8.0"}]').returncode == 0
    site = checkout / "site"
    [port] = free_ports(1)
    command = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", str(port)]

    def download(suite: str, architecture: str) -> subprocess.CompletedProcess[str]:
        source = {"SITE": f"http://127.0.0.1:{port}", "KEY": str(site / "apt/accord-lb.gpg")}
        return shell(APT_DOWNLOAD, checkout, SUITE=suite, ARCH=architecture, **source)

    with subprocess.Popen(command, cwd=site) as server:
        try:
            until(lambda: ask(port, "/").status == 200, "the web server")
            assert download("bookworm", "amd64").stdout == "accord-lb_9.8.0+deb12_amd64.deb\n"
            assert download("trixie", "arm64").stdout == "accord-lb_9.8.0+deb13_arm64.deb\n"
            package = site / "apt/pool/bookworm/accord-lb_9.8.0_amd64.deb"
            package.write_bytes(package.read_bytes()[::-1])
            assert "Hash Sum mismatch" in download("bookworm", "amd64").stderr
            release = site / "apt/dists/trixie/InRelease"
            release.write_text(release.read_text().replace("Label: Accord", "Label: Other"))
            assert "is not signed" in download("trixie", "arm64").stderr
        finally:
            server.terminate()


@pytest.mark.long("needs apt-ftparchive and gpg")
def test_package_without_a_maintainer_address_is_not_published(checkout: Path) -> None:
    result = shell(BUILD_APT, checkout, MAINTAINER="The Accord authors")

    assert result.returncode != 0
    assert "set DEB_MAINTAINER" in result.stderr


def add_repository_to_site(checkout: Path, releases: str) -> subprocess.CompletedProcess[str]:
    (checkout / "gh").write_text(GH)
    script = 'chmod +x gh; mkdir -p site; PATH="$PWD:$PATH" $PYTHON packaging/apt_repository.py site'
    return shell(script, checkout, RELEASES=releases)


def test_site_is_deployed_without_the_apt_repository_only_before_the_first_release(checkout: Path) -> None:
    assert add_repository_to_site(checkout, "[]").returncode == 0
    assert add_repository_to_site(checkout, '[{"tagName": "v9.8.0"}]').returncode != 0


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[str]:
    """Run a container registry that requires the login `user` and `x`, and return its address."""
    [port] = free_ports(1)
    (tmp_path / "htpasswd").write_text("user:$2b$04$SN0izNPKYBm.w1ANKU/gtOCxF.wHhjOIKNLdcdspW8IdyLAGJ7LDm\n")
    config = {
        "version": 0.1,
        "storage": {"inmemory": {}},
        "http": {"addr": f"127.0.0.1:{port}"},
        "auth": {"htpasswd": {"realm": "test", "path": str(tmp_path / "htpasswd")}},
    }
    (tmp_path / "registry.yml").write_text(yaml.safe_dump(config))
    with subprocess.Popen(["docker-registry", "serve", tmp_path / "registry.yml"]) as process:
        try:
            until(lambda: ask(port, "/v2/").status == 401, "the registry")
            yield f"127.0.0.1:{port}"
        finally:
            process.terminate()


@pytest.mark.long("needs actionlint or a container registry")
def test_published_image_has_both_architectures(checkout: Path, registry: str) -> None:
    settings = checkout / ".config/containers/registries.conf"
    settings.parent.mkdir(parents=True)
    settings.write_text(f'[[registry]]\nlocation = "{registry}"\ninsecure = true\n')
    login = {"HOME": str(checkout), "REGISTRY_USER": "user", "REGISTRY_PASSWORD": "x"}

    result = shell(
        f"make -f packaging/Makefile publish-image IMAGE={registry}/Owner/Accord", checkout, **login
    )

    assert result.returncode == 0, result.stderr
    for architecture in ("amd64", "arm64"):
        image = f"docker://{registry}/owner/accord:{VERSION}"
        inspect = f"skopeo --override-arch {architecture} inspect --config --creds user:x {image}"
        assert json.loads(shell(inspect, checkout, **login).stdout)["architecture"] == architecture
