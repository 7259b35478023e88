"""
Builds the release artifacts and smoke-tests each one. `make release` runs this script.

Compiled wheels are built for the interpreter paths in RELEASE_PYTHONS. If that is unset, they are
built for conda-forge's interpreters if micromamba is installed, or else for this one.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import bundle
from release_tools import OUT, ROOT, WORK, install, make_tarball, run, sha256_hex
from smoke_test import smoke_test

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
DEBIAN_RELEASES = {"3.11": "12", "3.13": "13"}  # Python version -> the Debian release that ships it
# conda's linker command would embed a path of the build machine in each library.
LINKER = "gcc -pthread -shared"
CURRENT_PYTHON = "{}.{}".format(*sys.version_info)
# The artifacts of a complete release, and what each one needs to be built.
PREREQUISITES = {
    **{f"*-cp{each.replace('.', '')}-*.whl": f"Python {each}" for each in PYTHONS},
    **{f"*+deb{release}_*.deb": f"Python {each}" for each, release in DEBIAN_RELEASES.items()},
    "*-linux-*.tar.gz": f"micromamba and Python {bundle.PYTHON}",
    "*-image-*.tar": "the standalone bundle and apt-get",
}


def main() -> None:
    """Build every artifact that this machine can, and report the missing ones."""
    shutil.rmtree(OUT, ignore_errors=True)
    OUT.mkdir(parents=True)
    pythons = find_pythons()
    tools = create_venv("tools", Path(sys.executable), "auditwheel>=6", "patchelf>=0.17").parent
    requirements = OUT / "requirements.txt"
    requirements.write_text("".join(f"{line}\n" for line in pinned_requirements("run.txt")))
    results: dict[Path, str] = {}

    any_python = next(iter(pythons.values()))
    pure_wheel = build("wheel", create_venv("pure", any_python, *build_requirements()), compiled=False)
    sdist = build("sdist", WORK / "pure/bin/python", compiled=False)
    results[pure_wheel] = check_wheel(any_python, pure_wheel)
    results[sdist] = check_sdist(any_python, sdist)
    wheels = {}
    for version, python in pythons.items():
        raw = build("wheel", create_venv(f"build-{version}", python, *build_requirements()), compiled=True)
        path = {"PATH": f"{tools}:{os.environ['PATH']}"}
        run(tools / "auditwheel", "repair", "--wheel-dir", WORK / "repaired", raw, environ=path)
        raw.unlink()
        [repaired] = (WORK / "repaired").iterdir()
        wheel = wheels[version] = Path(shutil.move(repaired, OUT))
        results[wheel] = check_compiled_wheel(python, wheel, tests=version == CURRENT_PYTHON)
        if version in DEBIAN_RELEASES:
            package = build_deb(python, wheel, DEBIAN_RELEASES[version])
            results[package] = check_deb(package)
    if shutil.which("micromamba") and bundle.PYTHON in wheels:
        bundle_dir = bundle.build_bundle(wheels[bundle.PYTHON])
        archive = OUT / f"{bundle_dir.name}-linux-{os.uname().machine}.tar.gz"
        archive.write_bytes(make_tarball(bundle_dir, f"{bundle_dir.name}/"))
        results[archive] = check_bundle(archive)
        if shutil.which("apt-get"):
            file = bundle.build_image(bundle_dir)
            results[file] = check_in_chroot(WORK / "image", f"/{bundle.INSTALL_DIR}/python/bin/python3")
    sums = "".join(f"{sha256_hex(path.read_bytes())}  {path.name}\n" for path in sorted(OUT.iterdir()))
    (OUT / "SHA256SUMS").write_text(sums)
    for file, result in results.items():
        print(f"{file.stat().st_size / 1e6:6.1f} MB  {file.name}  {result}")
    for pattern, prerequisite in PREREQUISITES.items():
        if not any(OUT.glob(pattern)):
            print(f"not built: {pattern} requires {prerequisite}")
    if CURRENT_PYTHON not in wheels:
        print(f"tests skipped: no wheel was built for Python {CURRENT_PYTHON}, which runs the tests")


def find_pythons() -> dict[str, Path]:
    """Return an interpreter for each version that gets a compiled wheel."""
    paths = [Path(name).absolute() for name in os.environ.get("RELEASE_PYTHONS", "").split()]
    if not paths and not shutil.which("micromamba"):
        paths.append(Path(sys.executable))
    if not paths:
        for version in PYTHONS:
            directory = ROOT / "out/pythons" / version
            paths.append(directory / "bin/python")
            if not paths[-1].exists():
                options = ("--prefix", directory, "--channel", "conda-forge", f"python={version}")
                run("micromamba", "create", "--yes", "--quiet", *options)
    code = "import sys; print('%d.%d' % sys.version_info[:2])"
    return {run(path, "-c", code).strip(): path for path in paths}


def create_venv(name: str, python: Path, *requirements: str | Path) -> Path:
    """Create a virtual environment with only `requirements`, and return its Python."""
    directory = WORK / name
    shutil.rmtree(directory, ignore_errors=True)
    run(python, "-m", "venv", "--without-pip", directory)
    install(directory / "bin/python", *requirements)
    return directory / "bin/python"


def pinned_requirements(name: str) -> list[str]:
    """Return the tested versions without hashes. uvx and pipx would otherwise use the newest."""
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    return [line.rstrip(" \\") for line in lines if re.match("[a-z]", line)]


def build_requirements() -> list[str]:
    """Return the pinned build requirements, including the runtime ones that mypyc reads."""
    compilers = [line for line in pinned_requirements("dev.txt") if re.match("(mypy|setuptools)=", line)]
    return [*compilers, *pinned_requirements("run.txt")]


def build(kind: str, python: Path, *, compiled: bool) -> Path:
    """Build a wheel or the sdist, and return its path."""
    before = {*OUT.iterdir()}
    environ = {"ACCORD_COMPILE": str(int(compiled)), "LDSHARED": LINKER}
    run(python, "-m", "hatchling", "build", "-t", kind, "-d", OUT, environ=environ)
    [created] = {*OUT.iterdir()} - before
    return created


def check_wheel(python: Path, wheel: Path) -> str:
    """Install a wheel in a clean environment with the tested versions, and smoke-test it."""
    created = create_venv("smoke-test", python, "--constraint", OUT / "requirements.txt", wheel)
    return smoke_test([str(created.parent / "lb")])


def check_compiled_wheel(python: Path, wheel: Path, *, tests: bool) -> str:
    """Smoke-test a compiled wheel. With `tests`, also run `make test-compiled` against it."""
    output = check_wheel(python, wheel)
    if "(compiled)" not in output:
        sys.exit(f"{wheel.name} is not compiled; `lb version` printed: {output}")
    if tests:
        print(run("make", "test-compiled", f"WHEEL={wheel}"), file=sys.stderr)
        output += "; passed `make test-compiled`"
    return output


def check_sdist(python: Path, sdist: Path) -> str:
    """Build a wheel from the sdist, and smoke-test it."""
    unpacked = unpack(sdist)
    command = ("-m", "hatchling", "build", "-t", "wheel", "-d", "dist")
    run(WORK / "pure/bin/python", *command, cwd=unpacked, environ={"ACCORD_COMPILE": "0"})
    [wheel] = (unpacked / "dist").iterdir()
    return check_wheel(python, wheel)


def build_deb(python: Path, wheel: Path, release: str) -> Path:
    """Build the package for a Debian release, and return its path."""
    command = ("packaging/debian/build.sh", sys.prefix, OUT)
    environ = {"WHEEL": str(wheel), "PYTHON": str(python), "RELEASE": release}
    output = run(*command, environ=environ)
    return Path(output.splitlines()[-1])


def check_deb(package: Path) -> str:
    """Install a package in a minimal chroot of its Debian release, and smoke-test it there."""
    [release] = re.findall(r"deb(\d+)_", package.name)
    suite = {"12": "bookworm", "13": "trixie"}[release]
    root = WORK / suite
    run("rm", "-rf", root)
    install_command = f'chroot "$1" apt-get install --yes --no-install-recommends /{package.name}'
    hooks = (f"copy-in {package} /", install_command)
    run("mmdebstrap", "--variant=apt", *(f"--customize-hook={each}" for each in hooks), suite, root)
    return check_in_chroot(root, "/usr/lib/accord-lb/bin/python")


def check_bundle(archive: Path) -> str:
    """Unpack the bundle outside its build directory, and smoke-test it."""
    return smoke_test([str(unpack(archive) / "lb")])


def unpack(archive: Path) -> Path:
    """Extract an archive to a fresh location, and return its single top-level directory."""
    destination = WORK / "unpacked"
    run("rm", "-rf", destination)
    destination.mkdir()
    run("tar", "--extract", "--file", archive, "--directory", destination)
    [top_level] = destination.iterdir()
    return top_level


def check_in_chroot(root: Path, python: str) -> str:
    """Smoke-test the `lb` in the root file system `root`, using chroot."""
    shutil.copy(ROOT / "packaging/smoke_test.py", root / "smoke_test.py")
    for name in ("dev", "proc"):  # A container engine would provide these.
        (root / name).mkdir(exist_ok=True)
    script = (
        'mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev"'
        ' && exec chroot "$0" "$1" /smoke_test.py /usr/bin/lb'
    )
    try:
        return run("unshare", "--mount", "sh", "-c", script, root, python).splitlines()[-1]
    finally:
        (root / "smoke_test.py").unlink()


if __name__ == "__main__":
    main()
