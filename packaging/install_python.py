"""
Installs the pinned build of conda-forge's Python: `install_python.py VERSION DIRECTORY`.

The Makefile runs this with the system's older Python if that version is missing. It uses py-rattler,
because that library comes as a wheel, whereas micromamba would have to be installed by hand.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from pathlib import Path

import rattler

CONDA_LOCK = Path(__file__).resolve().parents[1] / "requirements/conda.json"


async def install(version: str, directory: Path, pins: dict[str, dict[str, list[str]]]) -> None:
    """Install the packages that `pins` lists, with their hashes, for this machine and `version`."""
    platform = str(rattler.Platform.current())
    if platform not in pins:
        sys.exit(f"Python cannot be downloaded for {platform}. Install Python {version}, and try again.")
    wanted = pins[platform][version]
    packages = await rattler.solve(["conda-forge"], wanted, virtual_packages=rattler.VirtualPackage.detect())
    if len(packages) != len(wanted):
        sys.exit(
            f"requirements/conda.json does not pin every package of Python {version}, so nothing was "
            "installed. Run packaging/lock_conda.py to generate it again."
        )
    await rattler.install(packages, directory, show_progress=False)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # No traceback; the next run completes the installation.
    asyncio.run(install(sys.argv[1], Path(sys.argv[2]).absolute(), json.loads(CONDA_LOCK.read_text())))
    os._exit(0)  # The threads of py-rattler can abort the interpreter while it shuts down.
