"""
Builds the optional HTTP/3 binding into `lb/net/`, for the Python that runs this script.

ngtcp2 and nghttp3 come from Debian 13's packages, which are unpacked under `out/` without changing this
machine's package lists. Their libraries are copied next to the binding. GnuTLS comes from the system.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
WORK = ROOT / "out/http3"
APT_SOURCES = """\
deb http://deb.debian.org/debian trixie main
deb http://deb.debian.org/debian-security trixie-security main
"""
PACKAGES = (
    *("libngtcp2-16", "libngtcp2-dev", "libngtcp2-crypto-gnutls8", "libngtcp2-crypto-gnutls-dev"),
    *("libnghttp3-9", "libnghttp3-dev"),
)
SONAMES = ("libngtcp2.so.16", "libngtcp2_crypto_gnutls.so.8", "libnghttp3.so.9")


def run(*command: str | Path, cwd: Path = ROOT) -> None:
    """Run a command, and fail if it fails."""
    subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.DEVNULL)


def unpack_libraries() -> Path:
    """Download and unpack `PACKAGES`, and return their `/usr`. apt verifies Debian's signatures."""
    shutil.rmtree(WORK, ignore_errors=True)
    (WORK / "lists/partial").mkdir(parents=True)
    (WORK / "sources.list").write_text(APT_SOURCES)
    settings = {
        "Dir::Cache": WORK,
        "Dir::Etc::SourceList": WORK / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State::Lists": WORK / "lists",
        "Dir::State::status": "/dev/null",
    }
    apt = ("apt-get", *(f"--option={name}={value}" for name, value in settings.items()))
    run(*apt, "update", "--error-on=any")
    run(*apt, "download", *PACKAGES, cwd=WORK)
    for package in WORK.glob("*.deb"):
        run("dpkg-deb", "--extract", package, WORK)
    return WORK / "usr"


def main() -> None:
    """Build the binding. Any arguments are passed to the C compiler."""
    usr, bundled = unpack_libraries(), ROOT / "lb/net/quic.libs"
    libraries = usr / "lib" / sysconfig.get_config_var("MULTIARCH")
    shutil.rmtree(bundled, ignore_errors=True)
    bundled.mkdir()
    for name in SONAMES:
        shutil.copy(libraries / name, bundled)
    run(sys.executable, "-m", "cython", "-I", ".", "lb/net/quic.pyx", "-o", WORK / "quic.c")
    run(
        *("cc", "-O2", "-shared", "-fPIC", "-fstack-protector-strong", *sys.argv[1:], WORK / "quic.c"),
        *(f"-I{usr}/include", f"-I{sysconfig.get_path('include')}", f"-L{libraries}"),
        *("-lngtcp2", "-lngtcp2_crypto_gnutls", "-lnghttp3", "-lgnutls"),
        # Unlike RUNPATH, RPATH also applies to the libraries' own dependencies.
        "-Wl,--disable-new-dtags,-rpath,$ORIGIN/quic.libs",
        *("-o", f"lb/net/quic{sysconfig.get_config_var('EXT_SUFFIX')}"),
    )


if __name__ == "__main__":
    main()
