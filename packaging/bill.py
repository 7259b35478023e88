"""
Prints the bill of materials, in CycloneDX's form: what a fix of others may be needed in.

It lists what the Python that runs it has installed, and what is named as `conda/openssl@3.5.2`.
"""

from __future__ import annotations

import json
import sys
from importlib.metadata import distributions


def component(named: str) -> dict[str, str]:
    """Return one part, by its package URL without the scheme."""
    name, _, version = named.rpartition("/")[2].partition("@")
    return {"type": "library", "name": name, "version": version, "purl": f"pkg:{named}"}


if __name__ == "__main__":
    installed = {f"pypi/{each.name.lower()}@{each.version}" for each in distributions()}
    parts = [component(each) for each in sorted({*installed, *sys.argv[1:]})]
    bill = {"bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1, "components": parts}
    print(json.dumps(bill, indent=1))
