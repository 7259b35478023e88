"""Deferred imports of large libraries that many configs never need."""

from importlib import import_module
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
