"""Where commands are committed: `Store` is all that the rest of the control plane knows of it, and
`group.Group` is the one there is. Below that, see `journal_replica.AnyReplica`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from lb.errors import ExitCode, OperatorError
from lb.registry import Command, Registry, Reply

OnChange = Callable[[Registry], None]

# What is wrong with a disk that takes nothing, as members say it: it hangs, or has no room at all.
DISK_SILENT, DISK_FULL = "does not answer", "is full"


class NoQuorum(OperatorError):  # noqa: N818  # The words that people know it by.
    """The group cannot decide now: nothing was changed. Never raised by an instance alone."""

    code = "no-quorum"  # As other members hear it.
    exit_status = ExitCode.REFUSED


class UnknownOutcome(OperatorError):  # noqa: N818  # As above.
    """Sent, and not known to be committed: safe to repeat with the same idempotency key."""

    code = "unknown-outcome"  # As other members hear it.
    exit_status = ExitCode.UNKNOWN_OUTCOME


def unknown_outcome() -> UnknownOutcome:
    """Return it of a write that was sent on its way, and nothing was heard of since."""
    return UnknownOutcome(
        "the write was sent, but it is unknown whether the cluster committed it",
        "retry with the same idempotency key; the write will not be applied twice",
    )


class NotStored(OperatorError):  # noqa: N818  # As above.
    """The command could not be kept, and so was not applied: nothing was changed."""

    code = "no-quorum"  # As other members hear it.
    exit_status = ExitCode.REFUSED


class RefusedError(OperatorError):
    """The group does not do that, and `code` names the problem. Nothing was changed."""

    exit_status = ExitCode.REFUSED

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.code = code


# A proposal ended without what it was for, or may have. Who tends to things tries again later.
PROPOSAL_ERRORS: Final = (NoQuorum, NotStored, UnknownOutcome, RefusedError)


def require_fits(size: int, bytes_max: int, where: str) -> None:
    """Refuse what is too large for one entry, of a log or a store."""
    if size > bytes_max:
        raise RefusedError(
            "too-large",
            f"this change needs {size} bytes in the {where}, but the limit for one entry is "
            f"{bytes_max}",
            "split the change, for example with one PATCH /v1/upstreams/NAME per upstream",
        )


def refuse(reply: Reply) -> None:
    """Raise what the registry refuses."""
    if reply.refusal is not None:
        refusal = reply.refusal
        raise RefusedError(refusal.code.value, refusal.detail, refusal.hint)


class Store(Protocol):
    """The registry as this instance has it, and the one way to change it."""

    @property
    def registry(self) -> Registry:
        """The newest registry that is committed and applied here."""
        ...

    async def propose(self, command: Command) -> Reply:
        """
        Return once the command is committed and applied here.

        Raises NoQuorum or NotStored if it was not applied, and UnknownOutcome if that is not
        known. Cancelling the wait does not take the command back.
        """
        ...

    def subscribe(self, on_change: OnChange) -> None:
        """Have `on_change` called in the loop after each change that one routes by."""
        ...
