"""Builds the standalone bundle, which needs only the C and C++ runtimes, and a container image."""

from __future__ import annotations

import gzip
import json
import os
import shutil
import tarfile
from pathlib import Path
from typing import Any

from steps import OUT, ROOT, WORK, add, digest, install, packed, remove, run, version

PYTHON = "3.13"
MACHINES = {"x86_64": "amd64", "aarch64": "arm64"}  # uname -> OCI architecture
HOME = "opt/accord-lb"
# The oldest glibc with wheels for all dependencies, rather than the build machine's.
GLIBC = "2_28"
# Debian packages for the image. Without the last, log checksums are computed in pure Python.
LIBRARIES = ("libc6", "libgcc-s1", "libstdc++6")
# Parts of the Python distribution that the daemon does not need: two thirds of its size.
UNUSED = (
    *("bin/[!p]*", "bin/p[!y]*", "bin/py[!t]*", "bin/python*-config", "conda-meta", "etc", "include"),
    *("man", "share", "ssl/misc", "x86_64-conda*", "lib/*.a", "lib/cmake", "lib/pkgconfig"),
    *("lib/itcl*", "lib/libtcl*", "lib/libtk*", "lib/tcl*", "lib/tdbc*", "lib/thread*", "lib/tk*"),
    *("lib/libgomp*", "lib/libitm*", "lib/libpython*", "lib/libquadmath*", "lib/sqlite*"),
    *("lib/terminfo", "lib/python*/config-*", "lib/python*/ensurepip", "lib/python*/idlelib"),
    *("lib/python*/lib-dynload/_t[ek]*", "lib/python*/test", "lib/python*/tkinter"),
    *("lib/python*/turtledemo", "lib/python*/site-packages/pip*", "lib/**/__pycache__"),
    *(".lock", "lib/python*/pydoc_data", "lib/python*/site-packages/pygments/lexers/[a-z]*"),
)
START = """\
#!/bin/sh
# Runs Accord with the bundled Python. Unless SSL_CERT_FILE is set, it uses the system's CA
# certificates, or the bundled ones if the system has none.
here=$(dirname "$(readlink -f "$0")")
for file in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt \\
  /etc/ssl/ca-bundle.pem /etc/ssl/cert.pem "$here/python/ssl/cacert.pem"; do
  if [ -z "$SSL_CERT_FILE" ] && [ -r "$file" ]; then export SSL_CERT_FILE="$file"; fi
done
exec "$here/python/bin/python3" -P -m lb.cli "$@"
"""
COMMAND = f"""\
#!/{HOME}/python/bin/python3
from lb.cli import main

main()
"""


def build_bundle(wheel: Path) -> Path:
    """Assemble the bundle with `wheel` installed, and return its directory."""
    top = WORK / f"accord-lb-{version()}"
    shutil.rmtree(top, ignore_errors=True)
    python = top / "python"
    run(
        *("micromamba", "create", "--yes", "--quiet", "--copy", "--prefix", python),
        *("--relocate-prefix", f"/{HOME}/python", "--channel", "conda-forge", f"python={PYTHON}"),
    )
    program = python / "bin/python3"
    brought = WORK / "brought.txt"
    locks = ("requirements/run.txt", "requirements/dev.txt")
    brought.write_text(run("awk", "-f", "packaging/brought.awk", *locks))
    platform = ("--python-platform", f"{os.uname().machine}-manylinux_{GLIBC}")
    install(program, *platform, "--require-hashes", "--no-deps", "--requirement", brought)
    install(program, "--no-deps", wheel)
    of_conda = [json.loads(path.read_text()) for path in (python / "conda-meta").glob("*.json")]
    remove(python, UNUSED)
    # Drop the RECORD entries of the removed scripts, which depend on the build directory.
    run("sed", "-i", r"\|^\.\./|d", *python.glob("lib/python*/site-packages/*.dist-info/RECORD"))
    # Debug symbols are two thirds of some libraries.
    libraries = [each for each in python.rglob("*.so*") if each.is_file() and is_elf(each)]
    run("strip", "--strip-unneeded", *libraries, program.resolve())
    # Otherwise the modules that compileall imports would get timestamp-based bytecode.
    how = ("-q", "-j", "0", "-s", top, "--invalidation-mode", "unchecked-hash")
    run(program, "-m", "compileall", *how, python, environ={"PYTHONDONTWRITEBYTECODE": "1"})
    write_bill(top, [f"conda/{each['name']}@{each['version']}" for each in of_conda])
    (top / "lb").write_text(START)
    (top / "lb").chmod(0o755)
    shutil.copy(ROOT / "LICENSE", top)
    return top


def is_elf(path: Path) -> bool:
    """Whether a file is an ELF binary rather than a linker script."""
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def write_bill(top: Path, more: list[str]) -> None:
    """Write the bundle's SBOM: its existing components, its Python packages and `more`."""
    path = top / "sbom.cdx.json"
    had = json.loads(path.read_text())["components"] if path.exists() else []
    named = [*(each["purl"].removeprefix("pkg:") for each in had), *more]
    path.write_text(run(top / "python/bin/python3", "-B", "packaging/bill.py", *named))


def image(laid_out: Path) -> Path:
    """
    Write a container image without using a container engine, and return its path.

    Podman, Docker and Skopeo can load it. It contains Debian's C and C++ runtimes, the bundle and a
    service user, but no shell.
    """
    root = WORK / "image"
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    run("apt-get", "download", *LIBRARIES, cwd=root)
    of_debian = []
    for package in [*root.glob("*.deb")]:
        named = ("--show", "--showformat=deb/debian/${Package}@${Version}")
        of_debian.append(run("dpkg-deb", *named, package))
        run("dpkg-deb", "--extract", package, root)
        package.unlink()
    shutil.rmtree(root / "usr/share")
    shutil.copytree(laid_out, root / HOME, symlinks=True)
    write_bill(root / HOME, of_debian)
    for name, text in {
        "etc/passwd": "root:x:0:0::/:\nlb:x:900:900::/var/lib/lb:\n",
        "etc/ssl/certs/ca-certificates.crt": (laid_out / "python/ssl/cacert.pem").read_text(),
        "usr/bin/lb": COMMAND,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    for name, mode in {"usr/bin/lb": 0o755, "etc/lb": 0o755, "var/lib/lb": 0o755, "tmp": 0o1777}.items():
        if not (root / name).exists():
            (root / name).mkdir(parents=True)
        (root / name).chmod(mode)
    return written(packed(root), OUT / f"accord-lb-{version()}-image-{os.uname().machine}.tar")


def written(layer: bytes, path: Path) -> Path:
    """Write a single-layer image in both the OCI layout and the `docker load` format."""
    config = {
        "architecture": MACHINES[os.uname().machine],
        "os": "linux",
        "config": {
            "User": "900",
            "Env": [
                "PATH=/usr/bin",
                "LANG=C.UTF-8",
                "STATE_DIRECTORY=/var/lib/lb",
                "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt",
            ],
            "Entrypoint": ["lb"],
            "Cmd": ["run", "-c", "/etc/lb/lb.toml"],
            "ExposedPorts": {"8080/tcp": {}, "9902/tcp": {}},
            "Volumes": {"/var/lib/lb": {}},
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest(gzip.decompress(layer))}"]},
    }
    with tarfile.open(path, "w") as archive:

        def blob(octets: bytes, kind: str) -> dict[str, Any]:
            add(archive, f"blobs/sha256/{digest(octets)}", octets)
            kind = f"application/vnd.oci.image.{kind}"
            return {"mediaType": kind, "digest": f"sha256:{digest(octets)}", "size": len(octets)}

        described = blob(json.dumps(config).encode(), "config.v1+json")
        layers = [blob(layer, "layer.v1.tar+gzip")]
        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": described,
            "layers": layers,
        }
        name = f"accord-lb:{version()}"
        index = blob(json.dumps(manifest).encode(), "manifest.v1+json")
        index["annotations"] = {"org.opencontainers.image.ref.name": name}
        add(archive, "oci-layout", b'{"imageLayoutVersion": "1.0.0"}')
        add(archive, "index.json", json.dumps({"schemaVersion": 2, "manifests": [index]}).encode())
        blobs = [f"blobs/sha256/{each['digest'][7:]}" for each in (described, *layers)]
        docker = {"Config": blobs[0], "RepoTags": [name], "Layers": blobs[1:]}
        add(archive, "manifest.json", json.dumps([docker]).encode())
    return path
