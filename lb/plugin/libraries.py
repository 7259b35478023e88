"""Imports the optional libraries that some plugins need."""

import importlib
from typing import Any


def library(module: str, package: str = "") -> Any:
    """Import an optional library. Raise ValueError if it is not installed."""
    try:
        return importlib.import_module(module)
    except ImportError:
        raise missing_package_error(package or module) from None


def missing_package_error(package: str) -> ValueError:
    """Return the error for a missing optional library. `package` is its name on PyPI."""
    return ValueError(
        f"the Python package {package} is not installed, so the plugin cannot be loaded;"
        f" run `pip install {package}` in Accord's Python environment"
    )
