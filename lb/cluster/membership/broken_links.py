"""
Finds the pairs of working voters that cannot reach each other. This module does no I/O.

The leader may reach both, so the cluster works, but it survives fewer failures than its size suggests.
"""

from collections.abc import Collection, Mapping
from typing import Final

from lb.cluster.log.status import UNRESPONSIVE_MS
from lb.cluster.membership.calls import StatusReport

# The reports about a member that has just failed or returned contradict each other for a few rounds.
LASTING_S: Final = 8.0

Link = tuple[str, str]  # The names of two members, in alphabetical order.


class BrokenLinks:
    """`found` has the links that have been broken for `LASTING_S`."""

    def __init__(self) -> None:
        self.found: tuple[Link, ...] = ()
        self._since: dict[Link, float] = {}

    def observe(
        self, own_name: str, voters: Collection[str], reports: Mapping[str, StatusReport], now: float
    ) -> None:
        """Update `found` from the `reports` of the members that respond. `now` is monotonic time."""
        working = {own_name, *reports} | {
            name
            for report in reports.values()
            for name, each in report.progress.items()
            if each.last_contact_ms is not None and each.last_contact_ms <= UNRESPONSIVE_MS
        }
        unreached = {name: report.unreached_voters for name, report in reports.items()}
        unreached[own_name] = unreached_voters(own_name, voters, reports)
        working -= {name for name, report in reports.items() if report.identity.halted}
        links = {
            (min(name, other), max(name, other))
            for name, others in unreached.items()
            for other in others
            if {name, other} <= working.intersection(voters)
        }
        self._since = {link: self._since.get(link, now) for link in links}
        self.found = tuple(sorted(link for link, since in self._since.items() if now - since >= LASTING_S))


def unreached_voters(own_name: str, voters: Collection[str], responding: Collection[str]) -> tuple[str, ...]:
    """Return the voters that do not respond to this one. A learner rarely asks them, so it names none."""
    return tuple(sorted(set(voters).difference(responding, [own_name]))) if own_name in voters else ()
