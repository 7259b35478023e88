"""The example plugin `maintenance`. Unlike the built-in plugins, it has a `PublicFile` setting."""

from pathlib import Path

MAINTENANCE_PLUGIN = Path(__file__).parents[2] / "examples/maintenance-flag/plugins/maintenance.py"


def install_maintenance_plugin(parent: Path) -> str:
    """Copy the plugin to a new directory in `parent`, and return the config section that loads it."""
    copy = parent / "example-plugins" / MAINTENANCE_PLUGIN.name
    copy.parent.mkdir(0o755)
    copy.touch(0o644)
    copy.write_bytes(MAINTENANCE_PLUGIN.read_bytes())
    return f'\n[plugins]\ndirs = "{copy.parent}"\n'
