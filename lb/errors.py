"""Whose fault it is: the client's, a backend's, the operator's, or ours.

Every error that may reach a person derives from `AccordError`, says what happened in one
line, and where there is a cure says that too. `retry` and the replies read the classes here
and nothing else.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Final

from lb.linux import journal_reads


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
}


class AccordError(Exception):
    """Anything foreseeable. `hint` is the cure, in the imperative, or empty."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    @property
    def brief(self) -> str:
        """The message where one line is all there is: in the log, in a table."""
        return self.message.partition("\n")[0]


class ClientError(AccordError):
    """The client sent what we cannot or will not pass on; `status` is the answer it gets."""

    def __init__(self, status: int, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.status = status


class BackendError(AccordError):
    """A backend refused, died, stalled or sent what cannot be passed on."""


class OperatorError(AccordError):
    """What was asked for cannot be done as things stand; `exit_status` is what `lb` returns."""

    exit_status = ExitCode.FAILURE


class UsageError(OperatorError):
    """The words on the command line make no sense together."""

    exit_status = ExitCode.USAGE


class StartError(OperatorError):
    """This instance cannot start: a port, a data_dir or a permission is in the way."""

    exit_status = ExitCode.CANNOT_START


class OurError(AccordError):
    """A broken promise inside Accord: a bug, logged with its traceback, never blamed on others."""


def reason_of(error: BaseException) -> str:
    """Say why something failed as people read it: without a number where the system has words."""
    return getattr(error, "strerror", None) or str(error)


def told(error: AccordError) -> str:
    """Write what is wrong and its cure, as the standard error has it."""
    text = error.message.rstrip("\n")
    if "\n" not in text:  # Errors of a config, and only they, have lines and say where they are.
        text = f"lb: {text}"
    if error.hint:
        text = f"{text}\n    {error.hint}"
    if journal_reads(2):  # That each line is an error, as sd-daemon(3) has it.
        text = "\n".join(f"<3>{line}" for line in text.splitlines())
    return text
