"""
Exception classes by responsibility: the client, a backend, the operator, or Accord itself.

Every error that a person may see derives from `AccordError`. It has a one-line message, and a hint
if there is a fix. Retry decisions and error responses depend only on these classes.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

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
    DENIED = 12
    NO_QUORUM = 13
    MISSING = 14
    SKIPPED = 15


class ExitCodeMeaning(NamedTuple):
    """What an exit code means, and whether it helps to run the same command again."""

    text: str
    try_again: str


# The source of every list of exit codes in the documentation.
EXIT_CODE_MEANINGS: Final[Mapping[ExitCode, ExitCodeMeaning]] = {
    ExitCode.OK: ExitCodeMeaning("The command succeeded.", "No"),
    ExitCode.FAILURE: ExitCodeMeaning(
        "The command failed, or the condition that it checks is not met.", "Only to repeat a check"
    ),
    ExitCode.USAGE: ExitCodeMeaning(
        "The command line is invalid, or the admin API rejected one of its values.", "No"
    ),
    ExitCode.INVALID_CONFIG: ExitCodeMeaning(
        "The config file or a plugin is invalid, so nothing was changed.", "No"
    ),
    ExitCode.UNREACHABLE: ExitCodeMeaning(
        "The admin API is unreachable or busy, or `lb import` has closed routes.",
        "Yes, except for `lb import`",
    ),
    ExitCode.REFUSED: ExitCodeMeaning("Accord refused the change.", "No"),
    ExitCode.UNKNOWN_OUTCOME: ExitCodeMeaning(
        "The change was sent, but it is unknown whether it was applied.", "Only if it was not applied"
    ),
    ExitCode.CANNOT_START: ExitCodeMeaning(
        "Accord cannot start, for example because a port or the data directory is in use.", "No"
    ),
    ExitCode.LOCK_HELD: ExitCodeMeaning(
        "`lb lock run` did not get the lock, so it did not run its command.", "Yes"
    ),
    ExitCode.ROLLED_BACK: ExitCodeMeaning(
        "`lb deploy` found a fault in the new backends, and rolled back.", "No"
    ),
    ExitCode.ABORTED: ExitCodeMeaning(
        "The deploy was aborted, for example because its backends did not become healthy.", "No"
    ),
    ExitCode.UNCONFIRMED: ExitCodeMeaning(
        "The change was committed, but it is not known to have taken effect on every instance.",
        "No, the change stays committed",
    ),
    ExitCode.DENIED: ExitCodeMeaning(
        "Authentication failed, or the credentials do not permit the command.", "No"
    ),
    ExitCode.NO_QUORUM: ExitCodeMeaning("The cluster has no quorum, so the request had no effect.", "Yes"),
    ExitCode.MISSING: ExitCodeMeaning(
        "Something that the command names or requires does not exist, such as a backend or a setting.", "No"
    ),
    ExitCode.SKIPPED: ExitCodeMeaning(
        "`lb reload` applied the file, except for a backend list that is outdated, has a retired address, or"
        " waits for a quorum.",
        "No, follow the advice in the output first",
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
    """
    A request is invalid or cannot be forwarded.

    `status` is the HTTP status to return, and `limit` is the exceeded key of the listener's `limits`, if any.
    """

    def __init__(self, status: int, message: str, hint: str = "", limit: str = "") -> None:
        super().__init__(message, hint)
        self.status = status
        self.limit = limit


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


class InterpreterGoneError(OperatorError):
    """The running instance cannot start any process, as after a reinstallation in another place."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"the Python interpreter of the running instance, {path}, is gone, so the instance can neither"
            " upgrade nor reload",
            "restart the instance with the installed version; if it is a service, first check the path in"
            " its unit",
        )


class UnconfirmedError(OperatorError):
    """A change is committed, but the command has stopped waiting for it to take effect on every instance."""

    exit_status = ExitCode.UNCONFIRMED


class BusyError(OperatorError):
    """The instance has no capacity for the request at the moment, and nothing changed."""

    exit_status = ExitCode.UNREACHABLE


class MissingError(OperatorError):
    """Something that the command names or requires does not exist."""

    exit_status = ExitCode.MISSING


class ChangeRefusedError(OperatorError):
    """The change is not permitted in the current state."""

    exit_status = ExitCode.REFUSED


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
