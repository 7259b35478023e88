"""
The `RegistryStore` interface through which the control plane commits commands, and its errors.

`member.ClusterMember` is the only implementation. It delegates to a `raft_replica.RaftReplica`.
"""

from collections.abc import Callable
from typing import Final, Protocol

from lb.errors import ExitCode, OperatorError
from lb.registry.commands import Command, Reply
from lb.registry.state import Registry

OnChange = Callable[[Registry], None]

# The disk problems that members report to each other. The values are part of the peer protocol.
DISK_HUNG: Final = "unresponsive"
DISK_FULL: Final = "full"
DISK_NEARLY_FULL: Final = "nearly-full"


class NoQuorum(OperatorError):  # noqa: N818  # Named after the familiar term.
    """The cluster cannot commit now, and nothing changed. Never raised when standalone."""

    code = "no-quorum"  # The error code sent to peers.
    exit_status = ExitCode.NO_QUORUM


class UnknownOutcome(OperatorError):  # noqa: N818
    """A write may or may not have committed. Retrying with the same idempotency key is safe."""

    code = "unknown-outcome"  # The error code sent to peers.
    exit_status = ExitCode.UNKNOWN_OUTCOME


def unknown_outcome_error() -> UnknownOutcome:
    """Return the error for a write that was sent but never confirmed."""
    return UnknownOutcome(
        "the write was sent, but it is unknown whether the cluster committed it",
        "retry with the same idempotency key; the write will not be applied twice",
    )


class WriteNotStored(OperatorError):  # noqa: N818
    """The command could not be stored, so it was not applied and nothing changed."""

    code = "no-quorum"  # The error code sent to peers.
    exit_status = ExitCode.REFUSED


class WriteNotStoredNow(WriteNotStored):
    """The command was not stored for a reason that passes by itself, such as a full queue."""

    exit_status = ExitCode.UNREACHABLE


class RefusedError(OperatorError):
    """The cluster rejected the request, and nothing changed. `code` identifies the problem."""

    exit_status = ExitCode.REFUSED

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.code = code


# The errors of a proposal that failed or may have failed. Background tasks retry after these.
PROPOSAL_ERRORS: Final = (NoQuorum, WriteNotStored, UnknownOutcome, RefusedError)


def check_entry_size(size: int, bytes_max: int, where: str) -> None:
    """Raise RefusedError if `size` bytes exceed the entry limit of the log or store `where`."""
    if size > bytes_max:
        raise RefusedError(
            "too-large",
            f"this change needs {size} bytes in the {where}, but the limit for one entry is {bytes_max}",
            "split the change, for example with one PATCH /v1/upstreams/NAME per upstream",
        )


def raise_if_refused(reply: Reply) -> None:
    """Raise RefusedError if the registry rejected the command."""
    if reply.refusal is not None:
        refusal = reply.refusal
        raise RefusedError(refusal.code.value, refusal.detail, refusal.hint)


class RegistryStore(Protocol):
    """Read access to the local registry, and the only way to change it."""

    @property
    def registry(self) -> Registry:
        """The newest registry that is committed and applied here."""

    async def propose(self, command: Command) -> Reply:
        """
        Return once the command is committed and applied here.

        Raises NoQuorum or WriteNotStored if it was not applied, and UnknownOutcome if that is not
        known. Cancelling the wait does not take the command back.
        """

    def subscribe(self, on_change: OnChange) -> None:
        """
        Register a callback that runs on the event loop after each change that affects routing.
        """
