"""
Pins the conda-forge packages of each Python that the release build installs, by SHA-256 hash.

Run this before a release, because the standalone bundle ships these versions of Python and OpenSSL.
"""

from __future__ import annotations

import json

from architectures import ARCHITECTURES, CONDA_LOCK, PYTHONS, Architecture
from release_tools import WORK, run


def resolve(architecture: Architecture, version: str) -> list[str]:
    """Return a match specification with a hash for the newest Python `version` and each dependency."""
    command = ("micromamba", "create", "--dry-run", "--json", "--platform", architecture.conda)
    plan = run(*command, "--prefix", WORK / "unused", "--channel", "conda-forge", f"python={version}")
    return sorted(
        "{name}=={version}[build={build},sha256={sha256}]".format_map(package)
        for package in json.loads(plan)["actions"]["LINK"]
    )


def main() -> None:
    """Write the lock file."""
    pins = {
        each.conda: {version: resolve(each, version) for version in PYTHONS}
        for each in ARCHITECTURES.values()
    }
    CONDA_LOCK.write_text(json.dumps(pins, indent=2) + "\n")


if __name__ == "__main__":
    main()
