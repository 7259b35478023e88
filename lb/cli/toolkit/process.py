"""How every command starts and fails. This module does not import click (see `lb.cli.plain_run`)."""

import errno
import gc
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from lb.errors import AccordError, OperatorError, error_reason

WRITE_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


def reset_sigchld() -> None:
    """Stop ignoring SIGCHLD if the parent did, because that would discard our children's exit statuses."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)


def finish_startup() -> None:
    """Prepare the process to run a command whose modules have been imported."""
    if not gc.isenabled():  # `main` has disabled it for the imports.
        gc.freeze()  # Python would otherwise search all modules for garbage, now and when it exits.
        gc.enable()
    for stream in (sys.stdout, sys.stderr):
        # An address or a note may contain characters that the terminal cannot encode.
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")


@contextmanager
def exit_on_expected_errors() -> Iterator[None]:
    """Turn the errors that an operator can fix into a message and an exit status, without a traceback."""
    try:
        yield
    except AccordError as error:
        _exit_with(error)
    except OSError as error:
        if error.filename is not None:
            _exit_with(OperatorError(f"cannot access {os.fsdecode(error.filename)}: {error_reason(error)}"))
        if error.errno not in WRITE_ERRNOS:
            raise
        # Discard buffered output, or flushing it at exit would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        _exit_with(OperatorError(f"cannot write the output: {error.strerror}"))


def _exit_with(error: AccordError) -> NoReturn:
    from lb.cli.toolkit.output import print_error  # noqa: PLC0415  # It imports click.

    print_error(error)
    sys.exit(error.exit_status if isinstance(error, OperatorError) else 1)
