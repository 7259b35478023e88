"""
Checks that this Python has every name that Accord uses from the modules that wrap system libraries.

Portable builds, such as the one in the standalone bundle, are compiled against an old libc and omit
newer functions and constants. A smoke test does not reach every use, so
`make -f packaging/Makefile release` runs `python packaging/check_interpreter.py lb plugins` with each
interpreter. A name is optional in a file that tests for it with `hasattr`.
"""

from __future__ import annotations

import ast
import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

MODULES = {
    "compression.zstd",
    "errno",
    "fcntl",
    "mmap",
    "os",
    "resource",
    "select",
    "signal",
    "socket",
    "ssl",
    "time",
}


def missing_names(path: Path) -> Iterator[str]:
    """Yield an error message for each name that the source file `path` uses and this Python lacks."""
    source = path.read_text(encoding="utf-8")
    nodes = list(ast.walk(ast.parse(source)))
    imported = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    for node in nodes:
        match node:
            case ast.Attribute(value=ast.Name(id=module), attr=name) if module in imported & MODULES:
                names = [name]
            case ast.ImportFrom(module=str(module)) if module in MODULES:
                names = [alias.name for alias in node.names]
            case _:
                continue
        for name in names:
            if (
                not hasattr(importlib.import_module(module), name)
                and f'hasattr({module}, "{name}")' not in source
            ):
                yield (
                    f"{path}:{node.lineno}: this Python has no {module}.{name}, so this line would fail. "
                    "Add a fallback to lb/support/linux.py."
                )


if __name__ == "__main__":
    files = sorted(path for directory in sys.argv[1:] for path in Path(directory).rglob("*.py"))
    sys.exit("\n".join(error for path in files for error in missing_names(path)) or 0)
