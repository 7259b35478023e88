"""
Builds the release artifacts and smoke-tests each one. `make release` runs this script.

Compiled wheels are built for the interpreter paths in RELEASE_PYTHONS. If that is unset, they are
built for conda-forge's interpreters if micromamba is installed, or else for this one. RELEASE_KEY
names the SSH key that signs the checksums.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import bundle
from prove import prove
from steps import OUT, ROOT, WORK, digest, install, packed, run

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
OF_DEBIAN = {"3.11": "12", "3.13": "13"}  # Python version -> the Debian release that ships it
# conda's linker command would embed a path of the build machine in each library.
LINKER = "gcc -pthread -shared"
OURS = "{}.{}".format(*sys.version_info)
# The artifacts of a complete release, and what each one needs to be built.
NEEDS = {
    **{f"*-cp{each.replace('.', '')}-*.whl": f"Python {each}" for each in PYTHONS},
    **{f"*+deb{release}_*.deb": f"Python {each}" for each, release in OF_DEBIAN.items()},
    "*-linux-*.tar.gz": f"micromamba and Python {bundle.PYTHON}",
    "*-image-*.tar": "the standalone bundle and apt-get",
}


def main() -> None:
    """Build every artifact that this machine can, and report the missing ones."""
    shutil.rmtree(OUT, ignore_errors=True)
    OUT.mkdir(parents=True)
    pythons = found_pythons()
    tools = environment("tools", Path(sys.executable), "auditwheel>=6", "patchelf>=0.17").parent
    requirements = OUT / "requirements.txt"
    requirements.write_text("".join(f"{line}\n" for line in pinned("run.txt")))
    proofs: dict[Path, str] = {}

    anyone = next(iter(pythons.values()))
    plain = build("wheel", environment("pure", anyone, *builders()), compiled=False)
    source = build("sdist", WORK / "pure/bin/python", compiled=False)
    proofs[plain] = prove_wheel(anyone, plain)
    proofs[source] = prove_source(anyone, source)
    wheels = {}
    for number, python in pythons.items():
        raw = build("wheel", environment(f"build-{number}", python, *builders()), compiled=True)
        path = {"PATH": f"{tools}:{os.environ['PATH']}"}
        run(tools / "auditwheel", "repair", "--wheel-dir", WORK / "repaired", raw, environ=path)
        raw.unlink()
        [repaired] = (WORK / "repaired").iterdir()
        wheel = wheels[number] = Path(shutil.move(repaired, OUT))
        proofs[wheel] = prove_compiled(python, wheel, tests=number == OURS)
        if number in OF_DEBIAN:
            package = debian(python, wheel, OF_DEBIAN[number])
            proofs[package] = prove_debian(package)
    if shutil.which("micromamba") and bundle.PYTHON in wheels:
        laid_out = bundle.folder(wheels[bundle.PYTHON])
        archive = OUT / f"{laid_out.name}-linux-{os.uname().machine}.tar.gz"
        archive.write_bytes(packed(laid_out, f"{laid_out.name}/"))
        proofs[archive] = verify_bundle(archive)
        if shutil.which("apt-get"):
            file = bundle.image(laid_out)
            proofs[file] = prove_within(WORK / "image", f"/{bundle.HOME}/python/bin/python3")
    sums = "".join(f"{digest(path.read_bytes())}  {path.name}\n" for path in sorted(OUT.iterdir()))
    (OUT / "SHA256SUMS").write_text(sums)
    if key := os.environ.get("RELEASE_KEY"):
        run("ssh-keygen", "-Y", "sign", "-f", key, "-n", "accord-lb", OUT / "SHA256SUMS")
    for file, proof in proofs.items():
        print(f"{file.stat().st_size / 1e6:6.1f} MB  {file.name}  {proof}")
    for pattern, need in NEEDS.items():
        if not any(OUT.glob(pattern)):
            print(f"not built: {pattern} requires {need}")
    if OURS not in wheels:
        print(f"tests skipped: no wheel was built for Python {OURS}, which runs the tests")


def found_pythons() -> dict[str, Path]:
    """Return an interpreter for each version that gets a compiled wheel."""
    named = [Path(name).absolute() for name in os.environ.get("RELEASE_PYTHONS", "").split()]
    if not named and not shutil.which("micromamba"):
        named.append(Path(sys.executable))
    if not named:
        for number in PYTHONS:
            directory = ROOT / "out/pythons" / number
            named.append(directory / "bin/python")
            if not named[-1].exists():
                named_so = ("--prefix", directory, "--channel", "conda-forge", f"python={number}")
                run("micromamba", "create", "--yes", "--quiet", *named_so)
    code = "import sys; print('%d.%d' % sys.version_info[:2])"
    return {run(path, "-c", code).strip(): path for path in named}


def environment(name: str, python: Path, *requirements: str | Path) -> Path:
    """Create a virtual environment with only `requirements`, and return its Python."""
    directory = WORK / name
    shutil.rmtree(directory, ignore_errors=True)
    run(python, "-m", "venv", "--without-pip", directory)
    install(directory / "bin/python", *requirements)
    return directory / "bin/python"


def pinned(name: str) -> list[str]:
    """Return the tested versions without hashes. uvx and pipx would otherwise use the newest."""
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    return [line.rstrip(" \\") for line in lines if re.match("[a-z]", line)]


def builders() -> list[str]:
    """Return the pinned build requirements, including the runtime ones that mypyc reads."""
    compilers = [line for line in pinned("dev.txt") if re.match("(mypy|setuptools)=", line)]
    return [*compilers, *pinned("run.txt")]


def build(kind: str, python: Path, *, compiled: bool) -> Path:
    """Build a wheel or the sdist, and return its path."""
    before = {*OUT.iterdir()}
    environ = {"ACCORD_COMPILE": str(int(compiled)), "LDSHARED": LINKER}
    run(python, "-m", "hatchling", "build", "-t", kind, "-d", OUT, environ=environ)
    [made] = {*OUT.iterdir()} - before
    return made


def prove_wheel(python: Path, wheel: Path) -> str:
    """Install a wheel in a clean environment with the tested versions, and smoke-test it."""
    made = environment("proof", python, "--constraint", OUT / "requirements.txt", wheel)
    return prove([str(made.parent / "lb")])


def prove_compiled(python: Path, wheel: Path, *, tests: bool) -> str:
    """Smoke-test a compiled wheel. With `tests`, also run `make test-compiled` against it."""
    said = prove_wheel(python, wheel)
    if "(compiled)" not in said:
        sys.exit(f"{wheel.name} is not compiled; `lb version` printed: {said}")
    if tests:
        print(run("make", "test-compiled", f"WHEEL={wheel}"), file=sys.stderr)
        said += "; passed `make test-compiled`"
    return said


def prove_source(python: Path, source: Path) -> str:
    """Build a wheel from the sdist, and smoke-test it."""
    unpacked = unpack(source)
    words = ("-m", "hatchling", "build", "-t", "wheel", "-d", "made")
    run(WORK / "pure/bin/python", *words, cwd=unpacked, environ={"ACCORD_COMPILE": "0"})
    [wheel] = (unpacked / "made").iterdir()
    return prove_wheel(python, wheel)


def debian(python: Path, wheel: Path, release: str) -> Path:
    """Build the package for a Debian release, and return its path."""
    words = ("packaging/debian/build.sh", sys.prefix, OUT)
    environ = {"WHEEL": str(wheel), "PYTHON": str(python), "RELEASE": release}
    said = run(*words, environ=environ)
    return Path(said.splitlines()[-1])


def prove_debian(package: Path) -> str:
    """Install a package in a minimal chroot of its Debian release, and smoke-test it there."""
    [release] = re.findall(r"deb(\d+)_", package.name)
    suite = {"12": "bookworm", "13": "trixie"}[release]
    root = WORK / suite
    run("rm", "-rf", root)
    install_it = f'chroot "$1" apt-get install --yes --no-install-recommends /{package.name}'
    hooks = (f"copy-in {package} /", install_it)
    run("mmdebstrap", "--variant=apt", *(f"--customize-hook={each}" for each in hooks), suite, root)
    return prove_within(root, "/usr/lib/accord-lb/bin/python")


def verify_bundle(archive: Path) -> str:
    """Unpack the bundle outside its build directory, and smoke-test it."""
    return prove([str(unpack(archive) / "lb")])


def unpack(archive: Path) -> Path:
    """Extract an archive to a fresh location, and return its single top-level directory."""
    elsewhere = WORK / "elsewhere"
    run("rm", "-rf", elsewhere)
    elsewhere.mkdir()
    run("tar", "--extract", "--file", archive, "--directory", elsewhere)
    [laid_out] = elsewhere.iterdir()
    return laid_out


def prove_within(root: Path, python: str) -> str:
    """Smoke-test the `lb` in the root file system `root`, using chroot."""
    shutil.copy(ROOT / "packaging/prove.py", root / "prove.py")
    for name in ("dev", "proc"):  # A container engine would provide these.
        (root / name).mkdir(exist_ok=True)
    words = (
        'mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev"'
        ' && exec chroot "$0" "$1" /prove.py /usr/bin/lb'
    )
    try:
        return run("unshare", "--mount", "sh", "-c", words, root, python).splitlines()[-1]
    finally:
        (root / "prove.py").unlink()


if __name__ == "__main__":
    main()
