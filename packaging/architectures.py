"""
The CPU architectures of a release, and how to build for one that this machine does not have.

Every build step runs on the build machine's own Python. Only the C compiler and `strip` target the
other architecture, and only the tests run under emulation.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from release_tools import ROOT, WORK, run, sha256_hex

# The oldest glibc with wheels for all dependencies, rather than the build machine's.
GLIBC = "2_28"
PYTHON = (ROOT / ".python-version").read_text().strip()  # The only version that gets a compiled wheel.
CONDA_LOCK = ROOT / "requirements/conda.json"  # Written by lock_conda.py.


@dataclass(frozen=True)
class Architecture:
    """A CPU architecture, with the name that each tool uses for it."""

    name: str  # As `uname -m` and wheels spell it.
    debian: str  # OCI images use the same name.
    conda: str

    @property
    def is_native(self) -> bool:
        """Whether this machine has the architecture."""
        return self.name == os.uname().machine

    @property
    def wheel_platform(self) -> str:
        """The value of uv's `--python-platform` option."""
        return f"{self.name}-manylinux_{GLIBC}"

    @property
    def runner(self) -> tuple[str | Path, ...]:
        """The prefix for a command that runs programs of this architecture."""
        return () if self.is_native else (sys.executable, ROOT / "packaging/emulate.py", self.name)

    def tool(self, name: str) -> str:
        """Return the command for `gcc` or `strip` that targets this architecture."""
        return name if self.is_native else f"{self.name}-linux-gnu-{name}"

    def missing_tools(self) -> list[str]:
        """Return the missing programs that are needed to build and test for this architecture."""
        needed = () if self.is_native else (self.tool("gcc"), f"qemu-{self.name}-static", "micromamba")
        return [name for name in needed if not shutil.which(name)]

    def resolve(self, *specifications: str) -> list[str]:
        """Return a match specification with a hash for each given conda-forge package and each dependency."""
        command = ("micromamba", "create", "--dry-run", "--json", "--platform", self.conda)
        plan = run(*command, "--prefix", WORK / "unused", "--channel", "conda-forge", *specifications)
        return sorted(
            "{name}=={version}[build={build},sha256={sha256}]".format_map(package)
            for package in json.loads(plan)["actions"]["LINK"]
        )

    def install_python(self, directory: Path, *options: str) -> None:
        """Install the pinned build of conda-forge's Python in `directory`. `options` go to micromamba."""
        pins = json.loads(CONDA_LOCK.read_text())[self.conda][PYTHON]
        # With `--no-deps`, micromamba would leave out an unpinned dependency without an error.
        if unpinned := [each.partition("==")[0] for each in self.resolve(*pins) if each not in pins]:
            sys.exit(
                f"requirements/conda.json does not pin {', '.join(unpinned)}, so Python {PYTHON} "
                f"cannot be installed for {self.conda}. Run packaging/lock_conda.py to generate it again."
            )
        run(
            *("micromamba", "create", "--yes", "--quiet", "--no-pyc", "--platform", self.conda),
            *("--prefix", directory, *options, "--channel", "conda-forge", "--no-deps", *pins),
        )

    def python(self) -> Path:
        """Return conda-forge's interpreter. Install it on first use."""
        # The name of the directory changes with the pins, so that no outdated copy is reused.
        directory = ROOT / "out/pythons" / sha256_hex(CONDA_LOCK.read_bytes())[:12] / self.name / PYTHON
        if not (directory / "bin/python").exists():
            self.install_python(directory)
        return directory / "bin/python"

    def compiler_environment(self) -> dict[str, str]:
        """Return the variables that make a native Python compile for this architecture."""
        # conda's linker command would embed a path of the build machine in each library.
        environ = {"LDSHARED": f"{self.tool('gcc')} -pthread -shared"}
        if self.is_native:
            return environ
        prefix = self.python().parent.parent
        # The module describes the target's ABI. It is copied so that the build cannot import the
        # rest of the target's standard library.
        [module] = prefix.glob(f"lib/python{PYTHON}/_sysconfigdata__linux_{self.name}-linux-gnu.py")
        directory = WORK / f"sysconfig-{self.name}"
        directory.mkdir(parents=True, exist_ok=True)
        shutil.copy(module, directory)
        return environ | {
            "CC": self.tool("gcc"),
            "CPPFLAGS": f"-I{prefix}/include/python{PYTHON}",
            "PYTHONPATH": str(directory),
            "_PYTHON_SYSCONFIGDATA_NAME": module.stem,
            "_PYTHON_HOST_PLATFORM": f"linux-{self.name}",
        }


ARCHITECTURES = {
    each.name: each
    for each in (
        Architecture("x86_64", "amd64", "linux-64"),
        Architecture("aarch64", "arm64", "linux-aarch64"),
    )
}
NATIVE = ARCHITECTURES[os.uname().machine]
