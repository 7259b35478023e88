"""
The description of a response that Accord generates itself. `local_reply` serialises it.

This module is not compiled, so that plugins can copy, extend and encode a `Reply` in every build.
"""

# Not compiled: plugins create, copy and encode its data class.

from dataclasses import dataclass
from typing import Any, Final

_BODY_TYPES: Final = (str, bytes, type(None))


@dataclass(frozen=True, slots=True)
class Reply:
    """
    A response that Accord generates itself. Plugins create one with `reply`.

    `outcome` is written to the access log field of the same name.
    """

    status: int
    outcome: str
    detail: str = ""
    headers: tuple[tuple[str, str], ...] = ()
    body: str | bytes | None = None

    def __post_init__(self) -> None:
        # Compiled code accepts only the declared types. A plugin that passes others, for example to
        # `dataclasses.replace`, must fail in its own hook and not later in the proxy.
        if not (
            isinstance(self.status, int)
            and isinstance(self.outcome, str)
            and isinstance(self.detail, str)
            and isinstance(self.body, _BODY_TYPES)
        ):
            raise TypeError(
                "a reply's status must be an integer, its outcome and detail must be strings, and its"
                " body must be a string, bytes or None"
            )
        if self.headers != ():
            pairs = [(str(name), str(value)) for name, value in self.headers]
            object.__setattr__(self, "headers", tuple(pairs))


class _MutableReply:
    """A class with the same slots as `Reply`, so that its instances can become one."""

    __slots__ = Reply.__slots__


def make_reply(
    status: int, outcome: str, detail: str, headers: tuple[tuple[str, str], ...], body: str | bytes | None
) -> Reply:
    """Return a `Reply` several times as fast as its constructor does. The types are not checked."""
    draft: Any = _MutableReply()
    draft.status = status
    draft.outcome = outcome
    draft.detail = detail
    draft.headers = headers
    draft.body = body
    draft.__class__ = Reply
    reply: Reply = draft
    return reply


AWAITS_ROLLOUT: Final = Reply(503, "internal_error", "this instance has not applied its cluster's config")
