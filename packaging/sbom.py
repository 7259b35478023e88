"""
Prints a software bill of materials (SBOM) in CycloneDX format.

It lists the packages installed in the running Python, plus arguments such as `conda/openssl@3.5.2`.
"""

from __future__ import annotations

import json
import sys
from importlib.metadata import distributions


def component(package_url: str) -> dict[str, str]:
    """Return the component for a package URL that lacks its `pkg:` scheme."""
    name, _, version = package_url.rpartition("/")[2].partition("@")
    return {"type": "library", "name": name, "version": version, "purl": f"pkg:{package_url}"}


if __name__ == "__main__":
    installed = {f"pypi/{each.name.lower()}@{each.version}" for each in distributions()}
    components = [component(each) for each in sorted({*installed, *sys.argv[1:]})]
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1, "components": components}
    print(json.dumps(sbom, indent=1))
