"""
Builds the optional HTTP/3 binding for the Python that runs this script, which needs Cython.

If the system has the headers of a recent ngtcp2 and nghttp3, the binding uses the system's libraries.
Otherwise the newest in Debian 13's backports are downloaded and copied next to the binding. They are not
pinned, because Debian removes a backport when it publishes the next one.
GnuTLS always comes from the system that runs the binding.
Unknown arguments, such as -fsanitize=address, go to the C compiler. CC and CPPFLAGS apply as usual.
"""

import argparse
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import debian_archive

ROOT = Path(__file__).resolve().parent.parent
SOURCES = ("lb/net/quic.pyx", "lb/net/quic_libraries.pxd")
LIBRARY_DIR = "quic.libs"  # The binding looks for its libraries here first.
DEBIAN_ARCHITECTURES = {"x86_64-linux-gnu": "amd64", "aarch64-linux-gnu": "arm64"}
# The package in Debian 13's backports -> the library in it. These libraries also run on Debian 12.
QUIC_LIBRARIES = {
    "libngtcp2-16": "libngtcp2.so.16",
    "libngtcp2-crypto-gnutls8": "libngtcp2_crypto_gnutls.so.8",
    "libnghttp3-9": "libnghttp3.so.9",
}
QUIC_HEADERS = ("libngtcp2-dev", "libngtcp2-crypto-gnutls-dev", "libnghttp3-dev")
# The binding is linked against Debian 12's GnuTLS, so that it needs nothing newer.
GNUTLS_PACKAGES = ("libgnutls30", "libgnutls28-dev")
# Older versions have assertions that can fail and abort the worker.
HEADERS_PROBE = """\
#include <nghttp3/nghttp3.h>
#include <ngtcp2/ngtcp2_crypto_gnutls.h>
#if NGTCP2_VERSION_NUM < 0x011601 || NGHTTP3_VERSION_NUM < 0x010f00
#error
#endif
"""
NO_LIBRARIES = (
    "The libraries for HTTP/3 are missing, so it cannot be built. Install the development packages of"
    " ngtcp2 1.22.1 or newer with its GnuTLS helper, nghttp3 1.15 or newer, and GnuTLS. On Ubuntu for x86-64"
    " or ARM64, you can instead install debian-archive-keyring, and the build then downloads Debian's."
)
COMPILER_FLAGS = (
    *("-O2", "-shared", "-fPIC", "-fstack-protector-strong", "-Wl,-z,relro,-z,now"),
    # Unlike RUNPATH, RPATH also applies to the libraries' own dependencies.
    f"-Wl,--disable-new-dtags,-rpath,$ORIGIN/{LIBRARY_DIR}",
)


def source_stamp() -> str:
    """Return the text by which a binding shows that it was built from the current source and libraries."""
    digest = hashlib.sha256(b"".join((ROOT / name).read_bytes() for name in SOURCES) + HEADERS_PROBE.encode())
    return f"accord-source-{digest.hexdigest()}"


def is_current(binding: Path) -> bool:
    """Whether the built `binding` has the current source."""
    return source_stamp().encode() in binding.read_bytes()


def compiler() -> list[str]:
    """Return the C compiler's command. Exit if it or Python's headers are missing."""
    command = shlex.split(os.environ.get("CC") or "cc")
    include = sysconfig.get_path("include")
    if not shutil.which(command[0]) or not Path(include, "Python.h").exists():
        sys.exit(
            "A C compiler or Python's headers are missing, so HTTP/3 cannot be built."
            " On Debian, install gcc, libc6-dev and python3-dev."
        )
    return [*command, *shlex.split(os.environ.get("CPPFLAGS", "")), f"-I{include}"]


def has_recent_headers(*flags: str) -> bool:
    """Whether the C compiler finds recent enough headers, with the additional arguments `flags`."""
    command = [*compiler(), *flags, "-E", "-"]
    probe = subprocess.run(command, input=HEADERS_PROBE, text=True, capture_output=True, check=False)
    return probe.returncode == 0


def download_libraries(downloads: Path) -> tuple[Path, Path]:
    """Unpack Debian's packages below `downloads`, if necessary. Return the headers and the libraries."""
    triplet = sysconfig.get_config_var("MULTIARCH")
    if triplet not in DEBIAN_ARCHITECTURES or not debian_archive.can_download():
        sys.exit(NO_LIBRARIES)
    architecture = DEBIAN_ARCHITECTURES[triplet]
    root = downloads / architecture
    headers = root / "usr/include"
    if not (root / "packages.txt").exists() or not has_recent_headers(f"-I{headers}"):
        shutil.rmtree(root, ignore_errors=True)
        urls = [
            *debian_archive.unpack(
                [*QUIC_LIBRARIES, *QUIC_HEADERS], "13", architecture, root, backports=True
            ),
            *debian_archive.unpack(GNUTLS_PACKAGES, "12", architecture, root),
        ]
        if not has_recent_headers(f"-I{headers}"):
            sys.exit(
                f"Debian's mirror has only outdated libraries, so HTTP/3 was not built: {' '.join(urls)}"
            )
        (root / "packages.txt").write_text("\n".join(urls) + "\n")  # This marks the download as complete.
    return headers, root / "usr/lib" / triplet


def copied_package_urls(root: Path) -> list[str]:
    """Return the package URLs of the libraries that a build copies from the unpacked packages in `root`."""
    urls = (root / "packages.txt").read_text().split()
    return [url for url in urls if url.removeprefix("deb/debian/").partition("@")[0] in QUIC_LIBRARIES]


def copy_licences(root: Path, packages: Sequence[str], destination: Path) -> None:
    """Copy the copyright files of Debian packages that are unpacked in `root`."""
    destination.mkdir(exist_ok=True)
    for package in packages:
        shutil.copy(root / "usr/share/doc" / package / "copyright", destination / f"{package}.txt")


def build(output: Path, downloads: Path | None, flags: Sequence[str] = ()) -> Path:
    """
    Build the binding into the directory `output`, and return its path.

    `downloads` keeps Debian's packages between builds. If it is None, the system's libraries are used.
    """
    command = compiler()
    binding, bundled = output / f"quic{sysconfig.get_config_var('EXT_SUFFIX')}", output / LIBRARY_DIR
    # A failed build must not leave the old binding, and running processes must keep their files intact.
    binding.unlink(missing_ok=True)
    shutil.rmtree(bundled, ignore_errors=True)
    output.mkdir(parents=True, exist_ok=True)
    if downloads:
        headers, libraries = download_libraries(downloads)
        # The map keeps the location of the headers out of the binding, which must be reproducible.
        command += [f"-I{headers}", f"-L{libraries}", f"-ffile-prefix-map={headers}=."]
        bundled.mkdir()
        for name in QUIC_LIBRARIES.values():
            shutil.copy(libraries / name, bundled)
        copy_licences(headers.parents[1], [*QUIC_LIBRARIES], bundled / "licenses")
    with TemporaryDirectory() as directory:
        source, stamp = Path(directory, "quic.c"), source_stamp()
        run(sys.executable, "-m", "cython", "-I", ".", SOURCES[0], "-o", source)
        with source.open("a") as file:
            file.write(f'\nconst char accord_source_stamp[] = "{stamp}";\n')
        command += [*COMPILER_FLAGS, f"-ffile-prefix-map={directory}=.", *flags]
        run(*command, source, "-lngtcp2", "-lngtcp2_crypto_gnutls", "-lnghttp3", "-lgnutls", "-o", binding)
    return binding


def run(*command: str | Path) -> None:
    """Run a command in the source directory. Exit if it fails."""
    if status := subprocess.run(command, cwd=ROOT, check=False).returncode:
        sys.exit(f"{command[0]} exited with status {status}, so HTTP/3 was not built")


def main() -> None:
    """Build the binding and print its path, or check one."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--output", type=Path, default=ROOT / "lb/net", help="the binding's directory")
    parser.add_argument("--downloads", type=Path, default=ROOT / "out/http3", help="where to keep packages")
    parser.add_argument("--always-download", action="store_true", help="ignore the system's libraries")
    parser.add_argument("--check", type=Path, metavar="BINDING", help="only fail if this binding is stale")
    options, flags = parser.parse_known_args()
    if options.check:
        if not is_current(options.check):
            sys.exit(f"{options.check} was built from other source or older libraries; run `make http3`")
        return
    use_system = not options.always_download and has_recent_headers()
    print(build(options.output.absolute(), None if use_system else options.downloads.absolute(), flags))


if __name__ == "__main__":
    main()
