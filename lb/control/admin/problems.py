"""RFC 9457 problems: every error of the admin API, its status and its title.

A code here is part of the contract: the CLI turns it into an exit status, scripts branch on it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from lb.errors import AccordError


@dataclass(frozen=True, slots=True)
class ProblemKind:
    """What all problems of one code share."""

    status: int
    title: str


KINDS = {
    "bad-request": ProblemKind(400, "The request makes no sense"),
    "invalid": ProblemKind(400, "This cannot be written"),
    "unauthorized": ProblemKind(401, "Who are you?"),
    "insufficient-role": ProblemKind(403, "This token may not do that"),
    "host-not-allowed": ProblemKind(403, "The Host is not one of ours"),
    "origin-not-allowed": ProblemKind(403, "The Origin is not this host"),
    "forbidden": ProblemKind(403, "Not allowed from here"),
    "not-found": ProblemKind(404, "There is no such thing"),
    "method-not-allowed": ProblemKind(405, "Not with this method"),
    "request-timeout": ProblemKind(408, "The body did not come in time"),
    "would-empty": ProblemKind(409, "No active backend would be left"),
    "upstream-in-use": ProblemKind(409, "A config still names it"),
    "conflict": ProblemKind(409, "Not as things stand"),
    "name-taken": ProblemKind(409, "A member of that name is there"),
    "removed": ProblemKind(409, "It was removed from the group"),
    "registry-full": ProblemKind(409, "The registry is full"),
    "rollout-in-progress": ProblemKind(409, "Another rollout is not over yet"),
    "rollout-finished": ProblemKind(409, "This rollout is past that"),
    "rollout-aborted": ProblemKind(409, "Not every instance can go by it"),
    "rollout-active": ProblemKind(409, "A rollout is in force, not the file"),
    "no-previous-config": ProblemKind(409, "There is nothing to go back to"),
    "lock-held": ProblemKind(409, "Somebody else holds the lock"),
    "lock-lost": ProblemKind(409, "The lock is no longer yours"),
    "needs-upgrade": ProblemKind(409, "Not every member knows this yet"),
    "store-migrated": ProblemKind(409, "It is written to elsewhere now"),
    "unsupported-with-store": ProblemKind(409, "Not where a store has the log"),
    "compacted": ProblemKind(410, "These revisions are not here"),
    "precondition-failed": ProblemKind(412, "It has changed, or is there already"),
    "too-large": ProblemKind(413, "The body is too large"),
    "not-json": ProblemKind(415, "A body must be JSON"),
    "key-reused": ProblemKind(422, "The Idempotency-Key was used for something else"),
    "config-invalid": ProblemKind(422, "The config file is not valid"),
    "too-many-attempts": ProblemKind(429, "Too many wrong tokens"),
    "internal-error": ProblemKind(500, "We made a mistake"),
    "no-quorum": ProblemKind(503, "The group has no quorum"),
    "busy": ProblemKind(503, "Too much of this is going on already"),
    "not-applied": ProblemKind(503, "It could not be put into effect"),
    "unknown-outcome": ProblemKind(504, "It is not known whether this was committed"),
}


class ApiProblem(AccordError):  # noqa: N818 - RFC 9457's own word.
    """One answer that is an error; raised anywhere below the admin's handlers."""

    def __init__(self, code: str, detail: str, hint: str = "", **more: Any) -> None:
        super().__init__(detail, hint)
        assert code in KINDS, code
        self.code = code
        self.more = more

    @property
    def status(self) -> int:
        return KINDS[self.code].status

    def as_plain(self) -> dict[str, Any]:
        """The body: type, code, title, status, detail, hint, and what else belongs to this code."""
        kind = KINDS[self.code]
        return {
            "type": f"urn:accord:{self.code}",
            "code": self.code,
            "title": kind.title,
            "status": kind.status,
            "detail": self.message,
            "hint": self.hint,
            **self.more,
        }
