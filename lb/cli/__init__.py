"""
The `lb` command-line interface.

`root` lists all commands and imports only the one that is run, so that `lb status` does not pay for
the imports of `lb check`. Commands call the admin API through `admin_client` and print through `output`.
"""

import fcntl
import gc
import os
import sys

from lb import __version__


def main() -> None:
    """Run `lb` with the process's arguments, and exit with the command's exit code."""
    if sys.argv[1:] == ["--version"]:  # Importing click takes several times as long as starting Python.
        sys.stdout.write(f"lb {__version__}\n")
        return
    _require_linux_constants()
    gc.disable()  # Imports create little garbage. `finish_startup` enables the collector after them.
    if sys.argv[1:2] == ["run"]:
        from lb.cli.plain_run import run_if_plain  # noqa: PLC0415

        run_if_plain(sys.argv[2:])
    from lb.cli.root import run  # noqa: PLC0415

    run()


def _require_linux_constants() -> None:
    """Exit with an explanation if Python was built for another system, or against very old Linux headers."""
    needed = ((os, "O_PATH"), (fcntl, "F_SETPIPE_SZ"))
    missing = [f"{module.__name__}.{name}" for module, name in needed if not hasattr(module, name)]
    if missing:
        from lb.errors import ExitCode  # noqa: PLC0415

        sys.stderr.write(
            f"error: Accord cannot run on {sys.executable}, because this Python build lacks"
            f" {' and '.join(missing)}; use another build of Python or the standalone bundle\n"
        )
        sys.exit(ExitCode.CANNOT_START)
