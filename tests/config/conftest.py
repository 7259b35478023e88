from pathlib import Path
from typing import Any

import pytest

from config.harness import ConfigDir
from harness.example_plugin import MAINTENANCE_PLUGIN
from lb.config.plugins import discovery


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ConfigDir:
    monkeypatch.chdir(tmp_path)
    return ConfigDir(tmp_path)


@pytest.fixture
def maintenance_plugin(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the example plugin available without `plugins.dirs`, which has rules of its own."""
    discover = discovery.discover_plugins

    def discover_with_example(*args: Any) -> discovery.PluginCatalogue:
        known = discover(*args)
        known.files["plugin", "maintenance"] = discovery.read_plugin_file(
            str(MAINTENANCE_PLUGIN), builtin=True
        )
        return known

    monkeypatch.setattr(discovery, "discover_plugins", discover_with_example)
