"""During an upgrade, new workers run the previous version's built-in plugins until the config is loaded."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from versions.record import archives, program_of


@pytest.mark.parametrize("archive", archives(), ids=lambda each: each.name)
def test_names_that_released_plugins_import_still_exist(archive: Path, tmp_path: Path) -> None:
    imported = {
        (node.module, each.name)
        for plugin in program_of(archive, tmp_path / "release").glob("plugins/*.py")
        for node in ast.walk(ast.parse(plugin.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("lb.")
        for each in node.names
    }

    # With `fromlist`, a name may also be a submodule.
    missing = [
        (module, name) for module, name in imported if not hasattr(__import__(module, fromlist=[name]), name)
    ]

    assert ("lb.plugin", "Plugin") in imported
    assert not missing
