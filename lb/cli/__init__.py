"""
The `lb` command-line interface.

`root` lists all commands and imports only the one that is run, so that `lb status` does not pay for
the imports of `lb check`. Commands call the admin API through `admin_client` and print through `output`.
"""

from __future__ import annotations

import gc
import sys

from lb import __version__


def main() -> None:
    """Run `lb` with the process's arguments, and exit with the command's exit code."""
    if sys.argv[1:] == ["--version"]:  # Importing click takes several times as long as starting Python.
        sys.stdout.write(f"lb {__version__}\n")
        return
    gc.disable()  # Imports create little garbage. The root command enables the collector after them.
    from lb.cli.root import run  # noqa: PLC0415

    run()
