"""Lets a release build resume. Each architecture is one part of the build."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from release_tools import OUT, WORK, run, sha256_hex, write_json

RECORD = WORK / "parts.json"


class ReleaseParts:
    """
    Builds the parts of a release in `OUT`. Creating it removes every file there that is not reused.

    Args:
        inputs: Returns the hashes of everything that the build depends on. A part is reused only if they and
            its files are unchanged. Without it, nothing is reused, now or later.
    """

    def __init__(self, inputs: Callable[[], dict[str, str]] | None) -> None:
        self._inputs = inputs
        self._hashes = inputs() if inputs else None
        recorded = json.loads(RECORD.read_text()) if inputs and RECORD.exists() else {}
        self._parts: dict[str, Any] = {
            name: part
            for name, part in recorded.items()
            if part["hashes"] == self._hashes
            and all(_digest(OUT / file) == digest for file, digest in part["files"].items())
        }
        write_json(RECORD, self._parts)
        OUT.mkdir(parents=True, exist_ok=True)
        reused = {OUT / file for part in self._parts.values() for file in part["files"]}
        run("rm", "-rf", *(set(OUT.iterdir()) - reused))

    def build(self, name: str, build_and_test: Callable[[], dict[Path, str]]) -> dict[Path, str]:
        """Return the test result of each of a part's files. Call `build_and_test` unless it is reused."""
        if name in self._parts:
            print(f"Reusing the files for {name}", file=sys.stderr)
            return {OUT / file: result for file, result in self._parts[name]["results"].items()}
        before = set(OUT.iterdir())
        results = build_and_test()
        if self._inputs and self._inputs() == self._hashes:
            self._parts[name] = {
                "hashes": self._hashes,
                "files": {path.name: _digest(path) for path in set(OUT.iterdir()) - before},
                "results": {path.name: result for path, result in results.items()},
            }
            write_json(RECORD, self._parts)
        return results


def _digest(path: Path) -> str | None:
    return sha256_hex(path.read_bytes()) if path.is_file() else None
