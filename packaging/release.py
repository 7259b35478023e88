"""
Builds the release artifacts and smoke-tests each one. `make -f packaging/Makefile release` runs this script.

Compiled wheels are built with conda-forge's Python if micromamba is installed, or else with this one.
RELEASE_ARCHITECTURES limits the build to some of "x86_64 aarch64".
DEB_MAINTAINER is the maintainer of the Debian packages, as "Name <address>".
With `--resume`, the build keeps the parts that an earlier such build of the same code has completed.
With `--part`, it builds and tests only one part, and with `--bundle` only this machine's standalone bundle.
With STRICT=1, it fails unless it has built every file, and has run the full suite.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tools"))

import bundle
import debian_archive
from architectures import ARCHITECTURES, NATIVE, PYTHON, Architecture
from build_http3 import copied_package_urls
from qualify import RELEASE
from release_parts import ReleaseParts
from release_tools import (
    OUT,
    ROOT,
    WORK,
    UncommittedError,
    check_maintainer,
    install_locked,
    install_wheel,
    make_tarball,
    run,
    sha256_hex,
)

BUILD_LOCK_FILE = ROOT / "requirements/release.txt"
BUNDLES = ROOT / "out/bundle"  # The bundles that are built on their own, rather than for a release.
PURE, MIXED_CLUSTER = "pure", "mixed-cluster"
COMPILED_PARTS = {f"{PYTHON}-{each.name}": each for each in ARCHITECTURES.values()}
PARTS = (PURE, *COMPILED_PARTS, MIXED_CLUSTER)
HTTP3_RELEASES = ("13",)  # The Debian releases whose package includes HTTP/3.
# Runs the `lb` of the root file system $0 in the current directory, with what a container engine mounts.
CHROOT_SCRIPT = """\
for path in /dev /proc "$PWD"; do /bin/mount --rbind -o X-mount.mkdir "$path" "$0$path"; done
exec /usr/bin/unshare --root "$0" --wd "$PWD" /usr/bin/lb "$@"
"""


def main() -> None:
    """Build what the command line selects."""
    parser = argparse.ArgumentParser(description="Build and test the release files.")
    parser.add_argument("--resume", action="store_true", help="keep the parts of an earlier such build")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--part", choices=PARTS, help="build and test only this part")
    choice.add_argument("--bundle", action="store_true", help="build only this machine's standalone bundle")
    choice.add_argument("--list-parts", action="store_true", help="only print the names of the parts")
    arguments = parser.parse_args()
    if "{}.{}".format(*sys.version_info) != PYTHON:
        sys.exit(f"The tests of a release need Python {PYTHON}, so nothing was built. Use that version.")
    os.environ["ACCORD_HTTP3"] = "0"  # A manylinux wheel may not depend on the system's GnuTLS.
    if "DEB_MAINTAINER" in os.environ:  # Fail now, rather than hours later when the packages are published.
        check_maintainer(os.environ["DEB_MAINTAINER"])
    if arguments.list_parts:
        print(*PARTS, sep="\n")
    elif arguments.bundle:
        print(build_bundle_alone(NATIVE))
    elif arguments.part:
        build_part(arguments.part, resume=arguments.resume)
    else:
        build_release(resume=arguments.resume)


def start_build() -> Path:
    """Check the code with the release's interpreter, install the build's tools, and return the former."""
    python = NATIVE.python() if shutil.which("micromamba") else Path(sys.executable)
    run(python, "packaging/check_interpreter.py", "lb", "plugins")
    create_venv("tools", Path(sys.executable), BUILD_LOCK_FILE)
    return python


def build_release(*, resume: bool) -> None:
    """Build every artifact that this machine can, and report the missing ones."""
    architectures = find_architectures()
    python = start_build()
    parts = ReleaseParts(RELEASE.hashes if resume else None)
    requirements = OUT / "requirements.txt"
    requirements.write_text("".join(f"{line}\n" for line in pinned_requirements("run.txt")))
    results = parts.build(PURE, partial(build_pure_files, python))
    for architecture in architectures:
        build_files = partial(build_compiled_files, python, architecture)
        results |= parts.build(f"{PYTHON}-{architecture.name}", build_files)
    bundles = {each: archive for each in architectures if (archive := released_bundle(each))}
    cluster_result = check_mixed_cluster(bundles)
    sums = "".join(f"{sha256_hex(path.read_bytes())}  {path.name}\n" for path in sorted(OUT.iterdir()))
    (OUT / "SHA256SUMS").write_text(sums)
    print_results(results)
    print(f"mixed-architecture cluster: {cluster_result}")
    gaps = [f"not built: {pattern} requires {needed}" for pattern, needed in missing_files(OUT).items()]
    if NATIVE not in architectures:
        gaps.append("full suite skipped: no wheel was built for this machine")
    for gap in gaps:
        print(gap)
    if gaps and os.environ.get("STRICT", "") not in ("", "0"):
        sys.exit("The release is incomplete, which STRICT=1 does not allow. Install what is listed above.")


def build_part(name: str, *, resume: bool) -> None:
    """Build and test all files of one of `PARTS`. Exit if this machine lacks a tool for any of them."""
    architecture = COMPILED_PARTS.get(name, NATIVE)
    require_tools(architecture)
    parts = ReleaseParts(RELEASE.hashes if resume else None)
    if name == MIXED_CLUSTER:
        # Another clone may have built the parts that contain the bundles.
        bundles = {each: released_bundle(each) or build_bundle_alone(each) for each in ARCHITECTURES.values()}
        print(f"mixed-architecture cluster: {check_mixed_cluster(bundles)}")
        return
    python = start_build()
    if name == PURE:
        print_results(parts.build(name, partial(build_pure_files, python)))
    else:
        print_results(parts.build(name, partial(build_compiled_files, python, architecture)))


def build_bundle_alone(architecture: Architecture) -> Path:
    """Build and smoke-test a standalone bundle in `BUNDLES`, without the test suite. Return its archive."""
    require_tools(architecture)
    for outdated in BUNDLES.glob(f"*-linux-{architecture.name}.tar.gz"):
        outdated.unlink()
    BUNDLES.mkdir(parents=True, exist_ok=True)
    python = start_build()
    wheel = build_compiled_wheel(python, architecture, BUNDLES)
    bundle_dir = bundle.build_bundle(python, wheel, build_http3(architecture), architecture)
    wheel.unlink()
    archive = pack_bundle(bundle_dir, architecture, BUNDLES)
    check_bundle(archive, architecture)
    return archive


def require_tools(architecture: Architecture) -> None:
    """Exit unless this machine can build every file for an architecture."""
    if missing := {*architecture.missing_tools(), *([] if shutil.which("micromamba") else ["micromamba"])}:
        sys.exit(f"Nothing was built for {architecture.name}. Install {', '.join(sorted(missing))} first.")


def released_bundle(architecture: Architecture) -> Path | None:
    """Return the archive of an architecture's standalone bundle in `OUT`, if it has been built."""
    return next(OUT.glob(f"*-linux-{architecture.name}.tar.gz"), None)


def print_results(results: Mapping[Path, str]) -> None:
    """Print the size of each file, and the result of its test."""
    for file, result in results.items():
        print(f"{file.stat().st_size / 1e6:6.1f} MB  {file.name}  {result}")


def build_pure_files(python: Path) -> dict[Path, str]:
    """Build and test the pure Python wheel and the sdist. Return the result of each one's test."""
    builder = create_venv("pure", python, BUILD_LOCK_FILE)
    wheel, sdist = (build(kind, builder, {"ACCORD_COMPILE": "0"}, OUT) for kind in ("wheel", "sdist"))
    return {wheel: check_wheel(python, wheel, NATIVE), sdist: check_sdist(python, sdist)}


def build_compiled_files(python: Path, architecture: Architecture) -> dict[Path, str]:
    """Build and test a compiled wheel and the files that contain it. Return the result of each one's test."""
    wheel = build_compiled_wheel(python, architecture, OUT)
    results = {wheel: check_compiled_wheel(python, wheel, architecture)}
    return results | dict(build_packages(python, wheel, architecture))


def missing_files(directory: Path) -> dict[str, str]:
    """Return a glob pattern for each compiled file that `directory` lacks, and what building it needs."""
    missing = {}
    embedding = f"micromamba and Python {PYTHON}"
    for each in ARCHITECTURES.values():
        prerequisites = {
            f"*-cp{PYTHON.replace('.', '')}-*_{each.name}.whl": f"Python {PYTHON}",
            **{f"*+deb{number}_{each.debian}.deb": embedding for number in debian_archive.SUITES},
            f"*-linux-{each.name}.tar.gz": embedding,
            f"*-image-{each.name}.tar": "the standalone bundle",
        }
        for pattern, prerequisite in prerequisites.items():
            if not any(directory.glob(pattern)):
                missing[pattern] = ", ".join([*each.missing_tools(), prerequisite])
    return missing


def find_architectures() -> list[Architecture]:
    """Return the selected architectures for which this machine has the tools."""
    names = os.environ.get("RELEASE_ARCHITECTURES", "").split() or list(ARCHITECTURES)
    if unknown := [name for name in names if name not in ARCHITECTURES]:
        sys.exit(f"RELEASE_ARCHITECTURES contains {unknown[0]}; use {' or '.join(ARCHITECTURES)}")
    return [ARCHITECTURES[name] for name in names if not ARCHITECTURES[name].missing_tools()]


def create_venv(name: str, python: Path, lock_file: Path, architecture: Architecture = NATIVE) -> Path:
    """Create a virtual environment with only the packages of `lock_file`, and return its Python."""
    directory = WORK / name
    shutil.rmtree(directory, ignore_errors=True)
    run(*architecture.runner, python, "-m", "venv", "--without-pip", directory)
    install_locked(directory / "bin/python", lock_file, runner=architecture.runner)
    return directory / "bin/python"


def pinned_requirements(name: str) -> list[str]:
    """Return the tested versions without hashes. uvx and pipx would otherwise use the newest."""
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    return [line.rstrip(" \\") for line in lines if re.match("[a-z]", line)]


def build(kind: str, python: Path, environ: dict[str, str], output: Path) -> Path:
    """Build a wheel or the sdist in the directory `output`, and return its path."""
    before = {*output.iterdir()}
    run(python, "-m", "hatchling", "build", "-t", kind, "-d", output, environ=environ)
    [created] = {*output.iterdir()} - before
    return created


def build_compiled_wheel(python: Path, architecture: Architecture, output: Path) -> Path:
    """Build a manylinux wheel in the directory `output` with the native interpreter `python`."""
    builder = create_venv("build", python, BUILD_LOCK_FILE)
    tools, directory, unrepaired = WORK / "tools/bin", WORK / "repaired", WORK / "unrepaired"
    run("rm", "-rf", directory, unrepaired)  # An interrupted build may have left a wheel there.
    unrepaired.mkdir()
    environ = {"ACCORD_COMPILE": "1", **architecture.compiler_environment()}
    raw = build("wheel", builder, environ, unrepaired)
    path = {"PATH": f"{tools}:{os.environ['PATH']}"}
    run(tools / "auditwheel", "repair", "--wheel-dir", directory, raw, environ=path)
    [repaired] = directory.iterdir()
    return Path(shutil.move(repaired, output / repaired.name))


def build_http3(architecture: Architecture) -> bundle.Http3Build:
    """Build the HTTP/3 binding in the environment of `build_compiled_wheel`."""
    directory = WORK / "http3"
    shutil.rmtree(directory, ignore_errors=True)  # Earlier downloads may lack security fixes.
    command = (WORK / "build/bin/python", "tools/build_http3.py", "--always-download")
    options = ("--output", directory / "built", "--downloads", directory)
    binding = run(*command, *options, environ=architecture.compiler_environment()).splitlines()[-1]
    return bundle.Http3Build(Path(binding), copied_package_urls(directory / architecture.debian))


def build_packages(python: Path, wheel: Path, architecture: Architecture) -> Iterator[tuple[Path, str]]:
    """Build and test the files that contain `wheel`. Yield each one with the result of its test."""
    if not shutil.which("micromamba"):
        return
    http3 = build_http3(architecture)
    for release in debian_archive.SUITES:
        binding = http3 if release in HTTP3_RELEASES else None
        package = build_deb(wheel, binding, release, architecture)
        yield package, check_deb(package, release, architecture)
    bundle_dir = bundle.build_bundle(python, wheel, http3, architecture)
    archive = pack_bundle(bundle_dir, architecture, OUT)
    yield archive, check_bundle(archive, architecture)
    image = bundle.build_image(python, bundle_dir, architecture)
    yield image, check_image(image, architecture)


def pack_bundle(bundle_dir: Path, architecture: Architecture, output: Path) -> Path:
    """Write the archive of a standalone bundle to the directory `output`, and return its path."""
    archive = output / f"{bundle_dir.name}-linux-{architecture.name}.tar.gz"
    archive.write_bytes(make_tarball(bundle_dir, f"{bundle_dir.name}/"))
    return archive


def smoke_test(command: Sequence[str | Path], architecture: Architecture, *, http3: bool) -> str:
    """
    Smoke-test the `lb` that `command` starts, and return its version.

    If `http3` is true, it must serve HTTP/3. Otherwise it must say how to get HTTP/3.
    """
    script = (sys.executable, "packaging/smoke_test.py", *(["--http3"] if http3 else []))
    return run(*architecture.runner, *script, *command).strip()


def check_bundle(archive: Path, architecture: Architecture) -> str:
    """Smoke-test a standalone bundle with Debian's GnuTLS, which this machine lacks if it is emulated."""
    root = WORK / "gnutls"
    shutil.rmtree(root, ignore_errors=True)
    debian_archive.unpack(bundle.GNUTLS_RUNTIME_PACKAGES, bundle.IMAGE_RELEASE, architecture.debian, root)
    libraries = f"LD_LIBRARY_PATH={root}/usr/lib/{architecture.name}-linux-gnu"
    return smoke_test(("/usr/bin/env", libraries, unpack(archive) / "lb"), architecture, http3=True)


def check_image(image: Path, architecture: Architecture) -> str:
    """Smoke-test the files of a container image, and run it in Podman unless it needs emulation."""
    output = check_in_chroot(WORK / "image", architecture, http3=True)
    if not architecture.is_native:
        return output
    engine = run(sys.executable, "packaging/image_smoke_test.py", image).strip()
    return f"{output}; ran in {engine}"


def check_wheel(python: Path, wheel: Path, architecture: Architecture) -> str:
    """Install a wheel in a clean environment with the tested versions, and smoke-test it."""
    created = create_venv("smoke-test", python, ROOT / "requirements/run.txt", architecture)
    # `--exact` removes the packages that the wheel does not declare, so the test fails if it needs one.
    install_wheel(created, wheel, "--exact", runner=architecture.runner)
    return smoke_test([created.parent / "lb"], architecture, http3=False)


def check_compiled_wheel(python: Path, wheel: Path, architecture: Architecture) -> str:
    """Smoke-test a compiled wheel, and run the full suite on it unless it needs emulation."""
    output = check_wheel(python if architecture.is_native else architecture.python(), wheel, architecture)
    if "(compiled)" not in output:
        sys.exit(f"{wheel.name} is not compiled; `lb version` printed: {output}")
    if not architecture.is_native:
        return output
    print(run("make", "test-full", "ACCORD_HTTP3=1", f"WHEEL={wheel}"), file=sys.stderr)
    return f"{output}; passed test-full"


def check_sdist(python: Path, sdist: Path) -> str:
    """Build a wheel from the sdist, and smoke-test it."""
    unpacked = unpack(sdist)
    command = ("-m", "hatchling", "build", "-t", "wheel", "-d", "dist")
    run(WORK / "pure/bin/python", *command, cwd=unpacked, environ={"ACCORD_COMPILE": "0"})
    [wheel] = (unpacked / "dist").iterdir()
    return check_wheel(python, wheel, NATIVE)


def build_deb(wheel: Path, http3: bundle.Http3Build | None, release: str, architecture: Architecture) -> Path:
    """Build the package for a Debian release, and return its path."""
    command = ("packaging/debian/build.sh", sys.prefix, OUT)
    environ = {"WHEEL": str(wheel), "RELEASE": release}
    environ |= {"ARCH": architecture.debian, "STRIP": architecture.tool("strip")}
    environ["HTTP3_BINDING"] = str(http3.binding) if http3 else ""
    environ["HTTP3_PACKAGES"] = " ".join(http3.package_urls) if http3 else ""
    if not architecture.is_native:
        environ["WHEEL_PLATFORM"] = architecture.wheel_platform
    output = run(*command, environ=environ)
    return Path(output.splitlines()[-1])


def check_deb(package: Path, release: str, architecture: Architecture) -> str:
    """Install a package in a minimal chroot of its Debian release, and smoke-test it there."""
    suite = debian_archive.SUITES[release]
    root = WORK / suite
    run("rm", "-rf", root)
    # This machine's apt installs the dependencies, because an emulated apt needs many minutes.
    dependencies = re.sub(r"\(.*?\)|\s", "", run("dpkg-deb", "--field", package, "Depends"))
    options = ("--variant=essential", f"--architectures={architecture.debian}", f"--include={dependencies}")
    hooks = (f"copy-in {package} /", f'chroot "$1" dpkg --install /{package.name}')
    # mmdebstrap looks for QEMU only in the system's settings, but the runner provides it.
    options += ("--skip=check/qemu", *(f"--customize-hook={each}" for each in hooks))
    run(*architecture.runner, "mmdebstrap", *options, suite, root)
    return check_in_chroot(root, architecture, http3=release in HTTP3_RELEASES)


def check_mixed_cluster(bundles: Mapping[Architecture, Path]) -> str:
    """Run two native members and one emulated member from the standalone bundles, and return the result."""
    commands = {each: unpack(archive) / "lb" for each, archive in bundles.items()}
    if len(commands) < len(ARCHITECTURES):
        return "not tested, because it needs the standalone bundles of both architectures"
    [emulated] = [each for each in commands if not each.is_native]
    members = (commands[NATIVE], commands[NATIVE], commands[emulated])
    return run(*emulated.runner, sys.executable, "packaging/cluster_smoke_test.py", *members).strip()


def unpack(archive: Path) -> Path:
    """Extract an archive to a fresh location, and return its single top-level directory."""
    destination = WORK / "unpacked" / archive.name
    run("rm", "-rf", destination)
    destination.mkdir(parents=True)
    run("tar", "--extract", "--file", archive, "--directory", destination)
    [top_level] = destination.iterdir()
    return top_level


def check_in_chroot(root: Path, architecture: Architecture, *, http3: bool) -> str:
    """Smoke-test the `lb` in the root file system `root`. The test's clients run outside it."""
    command = ("/usr/bin/unshare", "--mount", "/bin/sh", "-ec", CHROOT_SCRIPT, root)
    return smoke_test(command, architecture, http3=http3)


if __name__ == "__main__":
    try:
        main()
    except UncommittedError as error:
        sys.exit(f"{error}, so the build cannot be resumed; commit them, or leave out RESUME=1")
