"""
Compares the members' views of an upstream: whom a problem affects, and whether it was repaired.

A member that reports no problem may merely lack requests, so both answers need positive evidence.
This module does no I/O.
"""

from collections.abc import Collection, Mapping
from typing import Final, Literal

from lb.alarms.outage import SILENCE_S, SUSPICION_S, Checks
from lb.support.fast_dataclass import dataclass

NEVER_S: Final = 1e9  # The age of something that has not happened. JSON has no infinity.
# An alarm ends because its problem was repaired, its upstream or health check was removed, or the evidence
# has stopped.
Ending = Literal["resolved", "removed", "unchecked", "silent"]


@dataclass(frozen=True, slots=True)
class UpstreamState:
    """
    One member's view of an upstream. Times are ages in seconds, because the members' clocks may differ.

    Attributes:
        has_checks: The config gives the upstream a health check.
        expects_clients: The member holds a virtual address, or has clients whose failures it does not count.
        needs_page: See `OutageDetector`.
        down_s: The age of the first failure of the current outage, or 0.
        worked_s: The age of the last working page, unless the upstream is down.
        responded_s: The age of the last response with any status.
        failed_s: The age of the last failure that was evidence of an outage.
        requests: The requests of the last minute, of which `failed` have failed.
        forced: The keys of the backends whose health is overridden on the member.
    """

    is_configured: bool = True
    in_maintenance: bool = False
    checks: Checks = "none"
    has_checks: bool = False
    expects_clients: bool = False
    needs_page: bool = False
    down_s: float = 0.0
    worked_s: float = NEVER_S
    responded_s: float = NEVER_S
    failed_s: float = NEVER_S
    requests: int = 0
    failed: int = 0
    forced: tuple[str, ...] = ()

    @property
    def has_failing_requests(self) -> bool:
        """Whether the last minute had more than stray failures."""
        return self.failed_s < SUSPICION_S or 2 * self.failed > self.requests

    @property
    def has_affected_clients(self) -> bool:
        """Whether an outage on this member matters to clients."""
        return self.expects_clients or self.has_failing_requests

    @property
    def passes_checks(self) -> bool:
        """Whether a backend is in service, and passes its health checks if it has any."""
        return self.checks in ("passing", "none")


MemberStates = Mapping[str, UpstreamState]  # By member.


@dataclass(frozen=True, slots=True)
class Impact:
    """
    Whom a problem of an upstream affects.

    Attributes:
        members: The affected members, or none if all may be affected.
        is_harmless: No client depends on those members.
        requests: Their requests of the last minute, of which `failed` have failed.
    """

    members: tuple[str, ...] = ()
    is_harmless: bool = False
    requests: int = 0
    failed: int = 0


def reported_impact(reporters: Collection[str], states: MemberStates) -> Impact:
    """Return the impact of a problem on just the members that report it."""
    own = [each for name, each in states.items() if name in reporters]
    is_partial = bool(own) and any(
        each.is_configured for name, each in states.items() if name not in reporters
    )
    return Impact(
        members=tuple(sorted(reporters)) if is_partial else (),
        is_harmless=is_partial and not any(each.has_affected_clients for each in own),
        requests=sum(each.requests for each in own),
        failed=sum(each.failed for each in own),
    )


def outage_impact(reporters: Collection[str], states: MemberStates) -> Impact:
    """Return the impact of an outage. It affects all members, unless one can show that it is spared."""
    own = [each for name, each in states.items() if name in reporters]
    others = [each for name, each in states.items() if name not in reporters and each.is_configured]
    if unchecked := [each for each in own if each.down_s and each.checks != "failing"]:
        # The health checks miss this fault, so only a page can show that another member does not have it.
        recent_s = min(SUSPICION_S, *(each.down_s / 2 for each in unchecked))
        is_spared = any(each.worked_s < recent_s and not each.has_failing_requests for each in others)
    else:
        is_spared = any(each.passes_checks for each in others)
    return reported_impact(reporters if is_spared else states, states)


def outage_ending(states: Collection[UpstreamState], absent_s: float, *, needs_page: bool) -> Ending | None:
    """
    Return how an outage that requests revealed has ended, or None while that is unknown.

    Args:
        absent_s: For how long no member has reported it. A restarted member has forgotten its evidence.
        needs_page: See `OutageDetector`.
    """
    failed_s = min(each.failed_s for each in states)
    recent_s = min(failed_s, absent_s + SUSPICION_S)
    if any(each.worked_s <= recent_s for each in states):
        return "resolved"
    if not needs_page and any(each.responded_s <= recent_s or each.checks == "passing" for each in states):
        return "resolved"
    return "silent" if SILENCE_S <= failed_s < NEVER_S or absent_s >= SILENCE_S else None
