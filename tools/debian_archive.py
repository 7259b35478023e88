"""
Downloads and unpacks Debian packages of any release and architecture, without installing them.

apt runs with a private state, so it needs no root, and the system's sources, package lists and
caches do not change. It verifies the packages with the keys in `debian-archive-keyring`.
"""

import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

SUITES = {"12": "bookworm", "13": "trixie"}
# Debian also signs each release with the key of the previous one, so Debian 12's keys suffice for 13.
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
SOURCES = """\
deb [signed-by={keyring}] http://deb.debian.org/debian {suite} main
deb [signed-by={keyring}] http://deb.debian.org/debian-security {suite}-security main
"""
BACKPORTS = "deb [signed-by={keyring}] http://deb.debian.org/debian {suite}-backports main\n"
# apt reads this after the system's settings, whose proxy still applies. The system's hooks would
# change its caches, and its pins would select other versions.
SETTINGS = """\
#clear APT::Architectures;
#clear APT::Default-Release;
#clear APT::Update;
APT::Architecture "{architecture}";
APT::Architectures {{ "{architecture}"; }};
Acquire::Languages "none";
Acquire::Retries "3";
Dir::Cache "{state}";
Dir::Etc::Preferences "/dev/null";
Dir::Etc::PreferencesParts "/dev/null";
Dir::Etc::SourceList "{state}/sources.list";
Dir::Etc::SourceParts "/dev/null";
Dir::State "{state}";
Dir::State::Lists "{state}/lists";
Dir::State::status "/dev/null";
"""


def can_download() -> bool:
    """Whether this machine has apt and Debian's keys."""
    return shutil.which("apt-get") is not None and KEYRING.exists()


def unpack(
    packages: Iterable[str], release: str, architecture: str, destination: Path, *, backports: bool = False
) -> list[str]:
    """
    Unpack the newest versions of `packages` into `destination`, without their dependencies.

    `release` is a key of `SUITES`, and `architecture` is Debian's name for one. If `backports` is true,
    the packages come from that release's backports. Return the package URLs for an SBOM, such as
    `deb/debian/libc6@2.36-9`. Exit if a download or a signature check fails.
    """
    sources = BACKPORTS if backports else SOURCES
    with TemporaryDirectory() as directory:
        state = Path(directory)
        (state / "lists/partial").mkdir(parents=True)
        (state / "sources.list").write_text(sources.format(keyring=KEYRING, suite=SUITES[release]))
        (state / "apt.conf").write_text(SETTINGS.format(architecture=architecture, state=state))
        apt = ("apt-get", "--config-file", state / "apt.conf")
        _run(*apt, "update", "--error-on=any", cwd=state)
        _run(*apt, "download", *packages, cwd=state)
        destination.mkdir(parents=True, exist_ok=True)
        urls = []
        for package in sorted(state.glob("*.deb")):
            _run("dpkg-deb", "--extract", package, destination.absolute(), cwd=state)
            show = ("--show", "--showformat=deb/debian/${Package}@${Version}")
            urls.append(_run("dpkg-deb", *show, package, cwd=state))
        return urls


def _run(*command: str | Path, cwd: Path) -> str:
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    if result.returncode:
        sys.exit(f"{result.stderr}{command[0]} failed, so Debian's packages could not be unpacked")
    return result.stdout
