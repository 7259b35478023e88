"""
The `lb` command-line interface.

`root` lists all commands and imports only the one that is run, so that `lb status` does not pay for
the imports of `lb check`. Commands call the admin API through `admin_client` and print through `output`.
"""

from __future__ import annotations

import signal

from lb.cli.root import lb


def main() -> None:
    """Run `lb` with the process's arguments, and exit with the command's exit code."""
    # The parent may have left SIGCHLD ignored, which would discard our children's exit statuses.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    lb(prog_name="lb")
