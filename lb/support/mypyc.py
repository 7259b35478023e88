"""Support for the compiler (see `hatch_build.py`), without a runtime dependency on it."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from mypy_extensions import mypyc_attr as mypyc_attr  # noqa: PLC0414  # Re-exported.
else:

    def mypyc_attr(**_: bool):  # noqa: D103  # Only mypyc reads it; a no-op at runtime.
        return lambda made: made


def copy_attributes_of_subclasses(cls: Any) -> None:
    """
    Make `copy` and `pickle` keep the attributes that a subclass adds to `cls`, as they do in pure Python.

    A compiled class saves only the attributes that it has declared itself.
    """
    if hasattr(cls, "__mypyc_attrs__"):
        declared = cls.__getstate__
        cls.__getstate__ = lambda self: {**declared(self), **getattr(self, "__dict__", {})}
