"""
Keeps the processes of `make test-full` from importing the checkout's uncompiled `lb`.

`make compiled` installs this module so that every interpreter of its environment imports it at
startup. A test that puts the checkout on PYTHONPATH then fails, instead of testing the wrong build.
"""

import os
import sys
from importlib.machinery import PathFinder


class CheckoutGuard:
    """An import hook that finds nothing itself."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        """Raise ImportError if `name` is `lb`, and would be imported from a checkout."""
        spec = PathFinder.find_spec(name) if name == "lb" else None
        root = os.path.dirname(os.path.dirname(spec.origin)) if spec and spec.origin else ""
        if root and os.path.exists(os.path.join(root, "hatch_build.py")):
            raise ImportError(f"the `lb` in {root} is not compiled; put IMPORT_PATH on PYTHONPATH instead")


sys.meta_path.insert(0, CheckoutGuard)
