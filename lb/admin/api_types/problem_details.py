"""
The admin API's errors as RFC 9457 problem details, each with a code, status and title.

The codes are a public interface: the CLI maps them to exit codes, and scripts branch on them.
"""

from typing import Any

from lb.errors import AccordError
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class ProblemKind:
    """The HTTP status and title of a problem code."""

    status: int
    title: str


PROBLEM_KINDS = {
    "bad-request": ProblemKind(400, "Bad request"),
    "invalid": ProblemKind(400, "Invalid change"),
    "unauthorized": ProblemKind(401, "Authentication required"),
    "insufficient-role": ProblemKind(403, "The token's role does not allow this operation"),
    "host-not-allowed": ProblemKind(403, "Host header not allowed"),
    "origin-not-allowed": ProblemKind(403, "Origin header not allowed"),
    "forbidden": ProblemKind(403, "Not allowed from this address"),
    "not-found": ProblemKind(404, "Not found"),
    "method-not-allowed": ProblemKind(405, "Method not allowed"),
    "request-timeout": ProblemKind(408, "Timed out reading the request body"),
    "would-empty": ProblemKind(409, "Too few active backends would remain"),
    "upstream-in-use": ProblemKind(409, "The upstream is still in a config"),
    "conflict": ProblemKind(409, "The request conflicts with the current state"),
    "missing-prerequisite": ProblemKind(409, "The config lacks a setting that the request requires"),
    "name-taken": ProblemKind(409, "The member name is already in use"),
    "removed": ProblemKind(409, "The member was removed from the cluster"),
    "registry-full": ProblemKind(409, "The cluster's backend list (registry) is full"),
    "rollout-in-progress": ProblemKind(409, "Another rollout is in progress"),
    "rollout-finished": ProblemKind(409, "The rollout has already finished"),
    "rollout-aborted": ProblemKind(409, "The rollout was aborted"),
    "rollout-active": ProblemKind(409, "A rollout is active and overrides the config file"),
    "no-previous-config": ProblemKind(409, "No previous config is available"),
    "host-refused": ProblemKind(422, "The config does not allow this host name for the site"),
    "host-taken": ProblemKind(409, "The host name belongs to another site or token"),
    "lock-held": ProblemKind(409, "The lock is held by another owner"),
    "lock-lost": ProblemKind(409, "The lock was lost"),
    "needs-upgrade": ProblemKind(409, "Some members must be upgraded first"),
    "store-migrated": ProblemKind(409, "The registry was migrated to another store"),
    "unsupported-with-store": ProblemKind(409, "Not supported with an external store"),
    "compacted": ProblemKind(410, "The requested revisions are not available"),
    "precondition-failed": ProblemKind(412, "Precondition failed"),
    "too-large": ProblemKind(413, "The request body is too large"),
    "not-json": ProblemKind(415, "The request body must be JSON"),
    "key-reused": ProblemKind(422, "The Idempotency-Key was already used for a different request"),
    "config-invalid": ProblemKind(422, "The config file is not valid"),
    "too-many-attempts": ProblemKind(429, "Too many invalid tokens"),
    "internal-error": ProblemKind(500, "Internal error"),
    "no-quorum": ProblemKind(503, "The cluster has no quorum"),
    "busy": ProblemKind(503, "The instance is busy"),
    "not-applied": ProblemKind(503, "The change could not be applied"),
    "unknown-outcome": ProblemKind(504, "The change may or may not have been committed"),
}


class ApiProblem(AccordError):  # noqa: N818  # "Problem" is RFC 9457's term.
    """
    An error response, which any code called by a handler can raise. `code` is a `PROBLEM_KINDS`
    key.
    """

    def __init__(self, code: str, detail: str, hint: str = "", **extensions: Any) -> None:
        super().__init__(detail, hint)
        assert code in PROBLEM_KINDS, code
        self.code = code
        self.extensions = extensions

    @property
    def status(self) -> int:
        return PROBLEM_KINDS[self.code].status

    def to_dict(self) -> dict[str, Any]:
        """Return the response body, including any extension members in `extensions`."""
        kind = PROBLEM_KINDS[self.code]
        return {
            "type": f"urn:accord:{self.code}",
            "code": self.code,
            "title": kind.title,
            "status": kind.status,
            "detail": self.message,
            "hint": self.hint,
            **self.extensions,
        }


class BadRequest(ApiProblem):
    """The `bad-request` problem: the form of a request is invalid."""

    def __init__(self, detail: str, hint: str = "") -> None:
        super().__init__("bad-request", detail, hint)
