"""
Pins the conda-forge packages of the Python that the release build installs, by SHA-256 hash.

Run this before a release, because the standalone bundle ships these versions of Python and OpenSSL.
"""

from __future__ import annotations

import json

from architectures import ARCHITECTURES, CONDA_LOCK, PYTHON


def main() -> None:
    """Write the lock file."""
    pins = {each.conda: {PYTHON: each.resolve(f"python={PYTHON}")} for each in ARCHITECTURES.values()}
    CONDA_LOCK.write_text(json.dumps(pins, indent=2) + "\n")


if __name__ == "__main__":
    main()
