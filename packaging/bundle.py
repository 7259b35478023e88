"""
Builds the standalone bundle and a container image.

The bundle needs only the system's C and C++ runtimes, and its GnuTLS for HTTP/3.
"""

from __future__ import annotations

import gzip
import json
import shutil
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "tools"))

import debian_archive
import embedded_python
from architectures import PYTHON, Architecture
from build_http3 import LIBRARY_DIR
from release_tools import (
    OUT,
    ROOT,
    WORK,
    add_file,
    install_locked,
    install_wheel,
    make_tarball,
    remove_matching,
    run,
    sha256_hex,
    version,
)

INSTALL_DIR = "opt/accord-lb"
IMAGE_RELEASE = "12"
# Debian packages for the image. Without libstdc++6, log checksums are computed in pure Python.
# libcrypt1 verifies some password hashes, and gcc-12-base has the licences of GCC's libraries.
RUNTIME_PACKAGES = ("libc6", "libcrypt1", "libgcc-s1", "libstdc++6", "gcc-12-base")
# GnuTLS and its dependencies, for HTTP/3. The bundle uses the system's, so only the image has them.
GNUTLS_RUNTIME_PACKAGES = (
    *("libgnutls30", "libffi8", "libgmp10", "libhogweed6", "libidn2-0", "libnettle8", "libp11-kit0"),
    *("libtasn1-6", "libunistring2"),
)
SITE_PACKAGES = f"python/lib/python{PYTHON}/site-packages"
LAUNCHER_SCRIPT = """\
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
ENTRY_POINT_SCRIPT = f"#!/{INSTALL_DIR}/python/bin/python3\n{(ROOT / 'packaging/entry_point.py').read_text()}"


@dataclass(frozen=True)
class Http3Build:
    """The HTTP/3 binding for the bundle's Python version and one architecture."""

    binding: Path  # Its directory also has ngtcp2, nghttp3 and their licences.
    package_urls: list[str]  # The Debian packages that these libraries come from.


def build_bundle(native_python: Path, wheel: Path, http3: Http3Build, architecture: Architecture) -> Path:
    """
    Assemble the bundle with `wheel` and `http3` installed, and return its directory.

    `native_python` has the bundle's Python version and runs on this machine.
    """
    base_dir = WORK / f"accord-lb-{version()}"
    shutil.rmtree(base_dir, ignore_errors=True)
    python = base_dir / "python"
    prefix = f"/{INSTALL_DIR}/python"
    conda_urls = embedded_python.install(python, prefix, base_dir / "licenses", architecture)
    requirements = WORK / "bundled.txt"
    locks = ("requirements/run.txt", "requirements/dev.txt")
    requirements.write_text(run("awk", "-f", "packaging/bundled_requirements.awk", *locks))
    target = ("--prefix", python, "--python-platform", architecture.wheel_platform)
    install_locked(native_python, requirements, *target)
    install_wheel(native_python, wheel, *target)
    shutil.copytree(http3.binding.parent, base_dir / SITE_PACKAGES / "lb/net", dirs_exist_ok=True)
    shutil.copytree(http3.binding.with_name(LIBRARY_DIR) / "licenses", base_dir / "licenses/http3")
    embedded_python.shrink(python, architecture)
    # Drop the RECORD entries of the removed scripts, which depend on the build directory.
    run("sed", "-i", r"\|^\.\./|d", *python.glob("lib/python*/site-packages/*.dist-info/RECORD"))
    # Bytecode does not depend on the architecture.
    options = ("-q", "-j", "0", "-s", base_dir, "--invalidation-mode", "unchecked-hash")
    run(native_python, "-m", "compileall", *options, python)
    run(native_python, "-B", "packaging/slim_bytecode.py", base_dir)
    write_sbom(native_python, base_dir, [*conda_urls, *http3.package_urls])
    (base_dir / "lb").write_text(LAUNCHER_SCRIPT)
    (base_dir / "lb").chmod(0o755)
    add_documentation(base_dir)
    return base_dir


def add_documentation(base_dir: Path) -> None:
    """Add the licence, the guides, the man pages, and `conf` with the systemd units to a bundle."""
    for name in ("LICENSE", "README.md", "CHANGELOG.md", "SECURITY.md"):
        shutil.copy(ROOT / name, base_dir)
    for name in ("conf", "docs"):
        shutil.copytree(ROOT / name, base_dir / name)
    run(sys.executable, "packaging/man_page.py", base_dir / "man")


def write_sbom(native_python: Path, base_dir: Path, extra: list[str]) -> None:
    """Write the bundle's SBOM: its existing components, its Python packages and `extra`."""
    path = base_dir / "sbom.cdx.json"
    existing = json.loads(path.read_text())["components"] if path.exists() else []
    packages = [*(each["purl"].removeprefix("pkg:") for each in existing), *extra]
    environ = {"PYTHONPATH": str(base_dir / SITE_PACKAGES)}
    path.write_text(run(native_python, "-B", "-S", "packaging/sbom.py", *packages, environ=environ))


def unpack_runtime_packages(root: Path, architecture: Architecture) -> list[str]:
    """Unpack the image's Debian packages with their licences, and return their package URLs."""
    packages = (*RUNTIME_PACKAGES, *GNUTLS_RUNTIME_PACKAGES)
    urls = debian_archive.unpack(packages, IMAGE_RELEASE, architecture.debian, root)
    licences = {path.parent.name: path.read_bytes() for path in root.glob("usr/share/doc/*/copyright")}
    shutil.rmtree(root / "usr/share")
    for package, text in licences.items():
        (root / "usr/share/doc" / package).mkdir(parents=True)
        (root / "usr/share/doc" / package / "copyright").write_bytes(text)
    # Debian's copyright files refer to these for the full texts.
    shutil.copytree("/usr/share/common-licenses", root / "usr/share/common-licenses", symlinks=True)
    return urls


def build_image(native_python: Path, bundle_dir: Path, architecture: Architecture) -> Path:
    """
    Write a container image without using a container engine, and return its path.

    Podman, Docker and Skopeo can load it. It contains Debian's C and C++ runtimes and GnuTLS, the
    bundle and a service user, but no shell.
    """
    root = WORK / "image"
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir()
    debian_packages = unpack_runtime_packages(root, architecture)
    shutil.copytree(bundle_dir, root / INSTALL_DIR, symlinks=True)
    remove_matching(root / INSTALL_DIR, ("conf", "docs", "man"))
    write_sbom(native_python, root / INSTALL_DIR, debian_packages)
    for name, text in {
        "etc/passwd": "root:x:0:0::/:\nlb:x:900:900::/var/lib/lb:\n",
        "etc/ssl/certs/ca-certificates.crt": (bundle_dir / "python/ssl/cacert.pem").read_text(),
        "usr/bin/lb": ENTRY_POINT_SCRIPT,
    }.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    for name, mode in {"usr/bin/lb": 0o755, "etc/lb": 0o755, "var/lib/lb": 0o755, "tmp": 0o1777}.items():
        if not (root / name).exists():
            (root / name).mkdir(parents=True)
        (root / name).chmod(mode)
    path = OUT / f"accord-lb-{version()}-image-{architecture.name}.tar"
    return write_image(make_tarball(root), path, architecture)


def write_image(layer: bytes, path: Path, architecture: Architecture) -> Path:
    """Write a single-layer image in both the OCI layout and the `docker load` format."""
    config = {
        "architecture": architecture.debian,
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
            "ExposedPorts": {port: {} for port in ("8080/tcp", "8443/tcp", "8443/udp", "9902/tcp")},
            "Volumes": {"/var/lib/lb": {}},
        },
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{sha256_hex(gzip.decompress(layer))}"]},
    }
    with tarfile.open(path, "w") as archive:

        def blob(data: bytes, media_type: str) -> dict[str, Any]:
            add_file(archive, f"blobs/sha256/{sha256_hex(data)}", data)
            media_type = f"application/vnd.oci.image.{media_type}"
            return {"mediaType": media_type, "digest": f"sha256:{sha256_hex(data)}", "size": len(data)}

        config_descriptor = blob(json.dumps(config).encode(), "config.v1+json")
        layers = [blob(layer, "layer.v1.tar+gzip")]
        manifest = {
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": config_descriptor,
            "layers": layers,
        }
        name = f"accord-lb:{version()}"
        index = blob(json.dumps(manifest).encode(), "manifest.v1+json")
        index["annotations"] = {"org.opencontainers.image.ref.name": name}
        add_file(archive, "oci-layout", b'{"imageLayoutVersion": "1.0.0"}')
        add_file(archive, "index.json", json.dumps({"schemaVersion": 2, "manifests": [index]}).encode())
        blobs = [f"blobs/sha256/{each['digest'][7:]}" for each in (config_descriptor, *layers)]
        docker = {"Config": blobs[0], "RepoTags": [name], "Layers": blobs[1:]}
        add_file(archive, "manifest.json", json.dumps([docker]).encode())
    return path
