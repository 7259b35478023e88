"""
The Python interpreter that the standalone bundle, the container image and the Debian package include.

`embedded_python.py ARCHITECTURE ROOT PREFIX` installs it below ROOT for a Debian package, and prints
the package URLs of its components.
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

from architectures import ARCHITECTURES, Architecture
from release_tools import remove_matching, run

# Parts of the Python distribution that the daemon does not need: two thirds of its size.
UNUSED_FILES = (
    *("bin/[!p]*", "bin/p[!y]*", "bin/py[!t]*", "bin/python*-config", "conda-meta", "etc", "include"),
    *("man", "share", "ssl/misc", "*-conda*", "lib/*.a", "lib/cmake", "lib/pkgconfig"),
    *("lib/itcl*", "lib/libtcl*", "lib/libtk*", "lib/tcl*", "lib/tdbc*", "lib/thread*", "lib/tk*"),
    *("lib/libgomp*", "lib/libitm*", "lib/libpython*", "lib/libquadmath*", "lib/sqlite*"),
    *("lib/terminfo", "lib/python*/config-*", "lib/python*/ensurepip", "lib/python*/idlelib"),
    *("lib/python*/lib-dynload/_t[ek]*", "lib/python*/test", "lib/python*/tkinter"),
    *("lib/python*/turtledemo", "lib/python*/site-packages/pip*", "lib/**/__pycache__"),
    *(".lock", "bin/python3.1", "lib/python*/pydoc_data"),
)
# Operators install their CAs and their TLS policy here, for all programs of a Debian system.
DEBIAN_TLS_FILES = {
    "cert.pem": "/etc/ssl/certs/ca-certificates.crt",
    "certs": "/etc/ssl/certs",
    "openssl.cnf": "/etc/ssl/openssl.cnf",
}


def install(directory: Path, prefix: str, licences: Path, architecture: Architecture) -> list[str]:
    """Install Python in `directory`, to be run from `prefix`. Return the package URLs of its components."""
    architecture.install_python(directory, "--copy", "--relocate-prefix", prefix)
    packages = [json.loads(path.read_text()) for path in sorted((directory / "conda-meta").glob("*.json"))]
    for package in packages:
        if (texts := Path(package["extracted_package_dir"], "info/licenses")).exists():
            shutil.copytree(texts, licences / package["name"])
    shutil.copytree(directory / "share/licenses", licences, dirs_exist_ok=True)  # GCC's runtime.
    return [f"conda/{each['name']}@{each['version']}" for each in packages]


def shrink(directory: Path, architecture: Architecture) -> None:
    """Remove the unused files, and the debug symbols, which are two thirds of some libraries."""
    remove_matching(directory, UNUSED_FILES)
    libraries = [each for each in directory.rglob("*.so*") if each.is_file() and is_elf(each)]
    run(architecture.tool("strip"), "--strip-unneeded", *libraries, (directory / "bin/python3").resolve())


def is_elf(path: Path) -> bool:
    """Whether a file is an ELF binary rather than a linker script."""
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def install_for_debian(root: Path, prefix: str, architecture: Architecture) -> list[str]:
    """Install a small Python that uses the system's TLS settings. Return its package URLs."""
    directory = root / prefix.lstrip("/")
    urls = install(directory, prefix, directory / "licenses", architecture)
    shrink(directory, architecture)
    shutil.rmtree(directory / "ssl")
    (directory / "ssl").mkdir()
    for name, target in DEBIAN_TLS_FILES.items():
        (directory / "ssl" / name).symlink_to(target)
    return urls


def main() -> None:
    """Install the interpreter of a Debian package."""
    debian_name, root, prefix = sys.argv[1:]
    if not shutil.which("micromamba"):
        sys.exit("No package was built, because its Python needs micromamba. Install that, and try again.")
    [architecture] = [each for each in ARCHITECTURES.values() if each.debian == debian_name]
    print(*install_for_debian(Path(root), prefix, architecture))


if __name__ == "__main__":
    main()
