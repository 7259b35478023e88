"""Decides the exit code for each error response of the admin API, for all commands."""

from typing import Final

from lb.errors import ExitCode

# The problem codes whose HTTP status does not determine the exit code.
BY_PROBLEM_CODE: Final = {
    "busy": ExitCode.UNREACHABLE,
    "no-quorum": ExitCode.NO_QUORUM,
    "not-applied": ExitCode.REFUSED,
    "host-refused": ExitCode.REFUSED,
    "key-reused": ExitCode.REFUSED,
    "lock-held": ExitCode.LOCK_HELD,
    "lock-lost": ExitCode.LOCK_HELD,
    "missing-prerequisite": ExitCode.MISSING,
    "needs-upgrade": ExitCode.MISSING,
    "no-previous-config": ExitCode.MISSING,
}
BY_STATUS: Final = {
    **dict.fromkeys((400, 413, 415), ExitCode.USAGE),
    **dict.fromkeys((401, 403), ExitCode.DENIED),
    **dict.fromkeys((404, 410), ExitCode.MISSING),
    **dict.fromkeys((408, 429, 502, 503, 504), ExitCode.UNREACHABLE),
    **dict.fromkeys((409, 412), ExitCode.REFUSED),
    422: ExitCode.INVALID_CONFIG,
}
# The same request may succeed a moment later, although nobody has changed anything.
TEMPORARY: Final = frozenset({ExitCode.UNREACHABLE, ExitCode.NO_QUORUM, ExitCode.UNKNOWN_OUTCOME})


def exit_code_for_problem(status: int, code: str, *, is_write: bool) -> ExitCode:
    """
    Return the exit code for an error response.

    Args:
        status: The HTTP status.
        code: The problem code. It is empty if a proxy in front of the admin API has sent the response.
        is_write: The request may have changed something.
    """
    # A proxy also reports a server error if it has lost the connection after forwarding the request.
    if is_write and (code == "unknown-outcome" or (status >= 500 and not code)):
        return ExitCode.UNKNOWN_OUTCOME
    return BY_PROBLEM_CODE.get(code) or BY_STATUS.get(status, ExitCode.FAILURE)
