"""
Makes the files of a release, and uses each before it counts: `make release`.

Compiled wheels are made for each interpreter that RELEASE_PYTHONS names by its path, else for
those of conda-forge, if micromamba is here, else for this one. RELEASE_KEY names the key of ssh's
that signs.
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
OF_DEBIAN = {"3.11": "12", "3.13": "13"}  # By the Python that each release of Debian has.
# conda's own would write a path of the machine that builds into each library.
LINKER = "gcc -pthread -shared"
OURS = "{}.{}".format(*sys.version_info)
# What a whole release has, and what it takes to make that.
NEEDS = {
    **{f"*-cp{each.replace('.', '')}-*.whl": f"Python {each}" for each in PYTHONS},
    **{f"*+deb{release}_*.deb": f"Python {each}" for each, release in OF_DEBIAN.items()},
    "*-linux-*.tar.gz": f"micromamba and Python {bundle.PYTHON}",
    "*-image-*.tar": "the folder and apt-get",
}


def main() -> None:
    """Make all that can be made here, and say what can't."""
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
        proofs[archive] = prove_folder(archive)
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
            print(f"not made: {pattern}, which needs {need}")
    if OURS not in wheels:
        print(f"not tested: no wheel is for Python {OURS}, which has what tests need")


def found_pythons() -> dict[str, Path]:
    """Return an interpreter for each version that gets a compiled wheel."""
    named = [Path(name).absolute() for name in os.environ.get("RELEASE_PYTHONS", "").split()]
    if not named and not shutil.which("micromamba"):
        named.append(Path(sys.executable))
    if not named:
        for number in PYTHONS:
            folder = ROOT / "out/pythons" / number
            named.append(folder / "bin/python")
            if not named[-1].exists():
                named_so = ("--prefix", folder, "--channel", "conda-forge", f"python={number}")
                run("micromamba", "create", "--yes", "--quiet", *named_so)
    code = "import sys; print('%d.%d' % sys.version_info[:2])"
    return {run(path, "-c", code).strip(): path for path in named}


def environment(name: str, python: Path, *requirements: str | Path) -> Path:
    """Make an environment with nothing in it but what is asked for; return its Python."""
    folder = WORK / name
    shutil.rmtree(folder, ignore_errors=True)
    run(python, "-m", "venv", "--without-pip", folder)
    install(folder / "bin/python", *requirements)
    return folder / "bin/python"


def pinned(name: str) -> list[str]:
    """Return the versions that were tested, without digests: uvx and pipx take the newest else."""
    lines = (ROOT / "requirements" / name).read_text().splitlines()
    return [line.rstrip(" \\") for line in lines if re.match("[a-z]", line)]


def builders() -> list[str]:
    """Return what builds a wheel, in the versions of the tests; mypyc reads what we run with."""
    compilers = [line for line in pinned("dev.txt") if re.match("(mypy|setuptools)=", line)]
    return [*compilers, *pinned("run.txt")]


def build(kind: str, python: Path, *, compiled: bool) -> Path:
    """Build a wheel, or the sdist; return it."""
    before = {*OUT.iterdir()}
    environ = {"ACCORD_COMPILE": str(int(compiled)), "LDSHARED": LINKER}
    run(python, "-m", "hatchling", "build", "-t", kind, "-d", OUT, environ=environ)
    [made] = {*OUT.iterdir()} - before
    return made


def prove_wheel(python: Path, wheel: Path) -> str:
    """Install a wheel as a stranger does, with the versions that were tested, and use it."""
    made = environment("proof", python, "--constraint", OUT / "requirements.txt", wheel)
    return prove([str(made.parent / "lb")])


def prove_compiled(python: Path, wheel: Path, *, tests: bool) -> str:
    """Use a compiled wheel, and with `tests` run those of what is compiled against that file."""
    said = prove_wheel(python, wheel)
    if "(compiled)" not in said:
        sys.exit(f"{wheel.name} is not compiled: {said}")
    if tests:
        print(run("make", "test-compiled", f"WHEEL={wheel}"), file=sys.stderr)
        said += "; passes the tests of what is compiled"
    return said


def prove_source(python: Path, source: Path) -> str:
    """Make a wheel of what the sdist holds, and use that."""
    unpacked = unpack(source)
    words = ("-m", "hatchling", "build", "-t", "wheel", "-d", "made")
    run(WORK / "pure/bin/python", *words, cwd=unpacked, environ={"ACCORD_COMPILE": "0"})
    [wheel] = (unpacked / "made").iterdir()
    return prove_wheel(python, wheel)


def debian(python: Path, wheel: Path, release: str) -> Path:
    """Make the package for a release of Debian."""
    words = ("packaging/debian/build.sh", sys.prefix, OUT)
    environ = {"WHEEL": str(wheel), "PYTHON": str(python), "RELEASE": release}
    said = run(*words, environ=environ)
    return Path(said.splitlines()[-1])


def prove_debian(package: Path) -> str:
    """Install a package into a small Debian of its release, and use it there."""
    [release] = re.findall(r"deb(\d+)_", package.name)
    suite = {"12": "bookworm", "13": "trixie"}[release]
    root = WORK / suite
    run("rm", "-rf", root)
    install_it = f'chroot "$1" apt-get install --yes --no-install-recommends /{package.name}'
    hooks = (f"copy-in {package} /", install_it)
    run("mmdebstrap", "--variant=apt", *(f"--customize-hook={each}" for each in hooks), suite, root)
    return prove_within(root, "/usr/lib/accord-lb/bin/python")


def prove_folder(archive: Path) -> str:
    """Unpack the folder where it was not made, and use it."""
    return prove([str(unpack(archive) / "lb")])


def unpack(archive: Path) -> Path:
    """Return the one folder that an archive holds, laid out anew."""
    elsewhere = WORK / "elsewhere"
    run("rm", "-rf", elsewhere)
    elsewhere.mkdir()
    run("tar", "--extract", "--file", archive, "--directory", elsewhere)
    [laid_out] = elsewhere.iterdir()
    return laid_out


def prove_within(root: Path, python: str) -> str:
    """Use the `lb` of a system that lies in a folder, as its only programs would."""
    shutil.copy(ROOT / "packaging/prove.py", root / "prove.py")
    for name in ("dev", "proc"):  # What a container's engine gives.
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
