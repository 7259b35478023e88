"""Loads built-in plugins and their libraries in the fork server, so that the workers share their memory."""

import importlib
from contextlib import suppress
from functools import cache

from lb.plugin.loader import BUILTIN_DIRS, PLUGIN_FAILURES, PluginError, exec_source_as_module

# Both functions ignore failures: a worker tries again when it needs the code, and reports the problem.
# Their arguments may also come from the previous version, which had other plugins.


@cache
def preload_plugin(name: str) -> None:
    """Run the file of a built-in plugin. A worker finds the module by the digest of its source."""
    for directory in BUILTIN_DIRS:
        if directory.is_dir():
            path = directory / f"{name}.py"
            with suppress(OSError, PluginError):
                exec_source_as_module(name, path.read_bytes(), str(path))
            return


@cache
def preload_library(module: str) -> None:
    """Import a library that a built-in plugin uses, if it is installed."""
    with suppress(*PLUGIN_FAILURES):
        importlib.import_module(module)
