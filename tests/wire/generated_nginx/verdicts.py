"""Judges how Accord has handled a request."""

from typing import NamedTuple

from wire.generated_nginx.evidence import RESPONSE, Evidence
from wire.generated_nginx.on_purpose import on_purpose
from wire.generated_nginx.remarks import remark_about

SAME = "same"
CLOSED = "closed"
OPENED = "OPENED"
UNLISTED = "UNLISTED"


class Verdict(NamedTuple):
    """`kind` is one of the constants, or an excuse. `aspect` is what differs, and `detail` shows how."""

    kind: str
    aspect: str = ""
    detail: str = ""

    @property
    def fails(self) -> bool:
        return self.kind in (OPENED, UNLISTED)


def judge(evidence: Evidence) -> list[Verdict]:
    """Return a verdict for each difference, or else a single one."""
    if evidence.is_closed:
        return [Verdict(CLOSED)]
    return [
        Verdict(_kind(evidence, aspect), aspect, "" if aspect == RESPONSE else f"{old!r} became {new!r}")
        for aspect, (old, new) in evidence.differences().items()
    ] or [Verdict(SAME)]


def _kind(evidence: Evidence, aspect: str) -> str:
    if excuse := on_purpose(evidence, aspect):
        return f"on purpose: {excuse}"
    if evidence.old.is_refusal and evidence.new.is_served:
        return OPENED  # No remark excuses this.
    if remark := remark_about(evidence, aspect):
        return f"listed: {remark}"
    return UNLISTED
