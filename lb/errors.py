"""
Exception classes by responsibility: the client, a backend, the operator, or Accord itself.

Every error that a person may see derives from `AccordError`. It has a one-line message, and a hint
if there is a fix. Retry decisions and error responses depend only on these classes.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from lb.support.linux import is_journal_stream


class ExitCode(IntEnum):
    """The exit codes of `lb`. Scripts depend on them, so a code never changes its meaning."""

    OK = 0
    FAILURE = 1
    USAGE = 2
    INVALID_CONFIG = 3
    UNREACHABLE = 4
    REFUSED = 5
    UNKNOWN_OUTCOME = 6
    CANNOT_START = 7
    LOCK_HELD = 8
    ROLLED_BACK = 9
    ABORTED = 10
    UNCONFIRMED = 11


# The source of every list of exit codes in the documentation.
EXIT_CODE_MEANINGS: Final[Mapping[ExitCode, str]] = {
    ExitCode.OK: "The command succeeded.",
    ExitCode.FAILURE: "The command failed, or the condition that it checks is not met.",
    ExitCode.USAGE: "The command line is invalid, or the admin API rejected one of its values.",
    ExitCode.INVALID_CONFIG: "The config file or a plugin is invalid, so nothing was changed.",
    ExitCode.UNREACHABLE: "The admin API is unreachable, or it rejected the credentials.",
    ExitCode.REFUSED: "The change was refused, or the cluster has no quorum.",
    ExitCode.UNKNOWN_OUTCOME: "The change was sent, but it is unknown whether it was applied.",
    ExitCode.CANNOT_START: (
        "Accord cannot start, for example because a port or the data directory is in use."
    ),
    ExitCode.LOCK_HELD: "Another owner holds the lock, so `lb lock run` did not run its command.",
    ExitCode.ROLLED_BACK: "`lb deploy` found a fault in the new backends, and rolled back.",
    ExitCode.ABORTED: "The deploy was aborted, for example because its backends did not become healthy.",
    ExitCode.UNCONFIRMED: (
        "The change was committed, but an instance that may still be serving has not confirmed it."
    ),
}


class AccordError(Exception):
    """The base class of expected errors. `hint` gives the fix in the imperative, or is empty."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    @property
    def summary(self) -> str:
        """The first line of the message, for logs and tables."""
        return self.message.partition("\n")[0]


class ClientError(AccordError):
    """A request is invalid or cannot be forwarded. `status` is the HTTP status to return."""

    def __init__(self, status: int, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.status = status


class BackendError(AccordError):
    """A backend refused a connection, failed, stalled or sent an invalid response."""


class OperatorError(AccordError):
    """An operator's request cannot be carried out. `exit_status` is the exit code of `lb`."""

    exit_status = ExitCode.FAILURE


class UsageError(OperatorError):
    """The command line is invalid."""

    exit_status = ExitCode.USAGE


class ExistsError(OperatorError):
    """A file already exists, and replacing it was not requested."""


class StartError(OperatorError):
    """The instance cannot start, for example because of a port, the data_dir or a permission."""

    exit_status = ExitCode.CANNOT_START


class UnconfirmedError(OperatorError):
    """A command has waited for all instances, and one of them has not confirmed the change."""

    exit_status = ExitCode.UNCONFIRMED


class InternalError(AccordError):
    """An internal invariant is violated. This is a bug, and is logged with its traceback."""


def error_reason(error: BaseException) -> str:
    """Return a readable reason for an error: its `strerror` if it has one, without the errno."""
    return getattr(error, "strerror", None) or str(error)


def format_cli_error(error: AccordError) -> str:
    """Format an error and its hint for stderr."""
    text = error.message.rstrip("\n")
    if "\n" not in text:  # Only config errors have several lines, and they give their own location.
        text = f"lb: {text}"
    if error.hint:
        text = f"{text}\n    {error.hint}"
    if is_journal_stream(2):  # Mark each line with the error priority; see sd-daemon(3).
        text = "\n".join(f"<3>{line}" for line in text.splitlines())
    return text
