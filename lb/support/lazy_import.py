"""Deferred imports of large libraries that many configs never need."""

import sys
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from typing import Any


class LazyModule:
    """
    Stands in for the module `name`, and imports it when an attribute is first read.

    An attribute may also be a submodule. Put the real import under `if TYPE_CHECKING`, and this object
    in the `else` branch. Unlike `importlib.util.LazyLoader`, it defers the parent packages too.
    """

    def __init__(self, name: str) -> None:
        self.__name__ = name

    def __getattr__(self, attribute: str) -> Any:
        if attribute.startswith("__"):  # Introspection must not cause the import.
            raise AttributeError(attribute)
        module = import_module(self.__name__)
        value = getattr(module, attribute, None) or import_module(f"{self.__name__}.{attribute}")
        setattr(self, attribute, value)
        return value


def defer_package_init(name: str, version: str) -> None:
    """
    Let the submodules of the package `name` be imported without running its `__init__.py`.

    That file runs, unchanged, when any of its names is first read, so the package behaves as usual.
    `version` is the package's `__version__`, which its submodules may import.
    """
    spec = None if name in sys.modules else find_spec(name)
    if spec is None or (loader := spec.loader) is None:
        return
    package = module_from_spec(spec)

    def load(attribute: str) -> Any:
        if find_spec(f"{name}.{attribute}") is not None:  # `from package import submodule` asks first.
            raise AttributeError(attribute)
        del vars(package)["__getattr__"]
        try:
            loader.exec_module(package)
        except ImportError, OSError:  # For example, no descriptor is free. The next use tries again.
            vars(package)["__getattr__"] = load
            raise
        return getattr(package, attribute)

    vars(package).update(__getattr__=load, __version__=version)
    sys.modules[name] = package
