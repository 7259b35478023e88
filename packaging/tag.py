"""Tags this commit with its version if the release checks pass. `make tag` runs this script."""

from __future__ import annotations

import re
import subprocess
import sys

from steps import ROOT, version


def missing() -> list[str]:
    """Return the steps that must be completed before tagging."""
    found = []
    if git("status", "--porcelain"):
        found.append("there are changes that are not committed")
    if git("tag", "--list", f"v{version()}"):
        found.append(f"v{version()} is there: raise the version in lb/__init__.py")
    final = re.sub(r"rc\d+$", "", version())  # An rc uses its final version's changelog section.
    if f"\n## {final}\n" not in (ROOT / "CHANGELOG.md").read_text():
        found.append(f"CHANGELOG.md has no section {final}")
    if not (ROOT / f"tests/versions/{version()}.tar.xz").exists():
        found.append("record it for later ones: PYTHONPATH=tests python -m versions.record")
    if fragments := [each.name for each in (ROOT / "changelog.d").glob("*.*.md")]:
        found.append(f"move into it what changelog.d says: {', '.join(fragments)}")
    return found


def git(*words: str) -> str:
    """Run git and return its stdout."""
    return subprocess.run(
        ["git", *words], cwd=ROOT, check=True, capture_output=True, text=True
    ).stdout


if __name__ == "__main__":
    if problems := missing():
        sys.exit("\n".join(problems))
    git("tag", "--annotate", f"v{version()}", "--message", f"Accord {version()}")
    print(f"v{version()} is this commit; `make release` makes its files")
