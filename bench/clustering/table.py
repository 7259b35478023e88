"""A table that compares the measurements of several clusters."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass

from clustering.cluster_fixtures import ThreeMemberCluster


@dataclass(frozen=True)
class Row:
    """One table row. `aim` is the target maximum, or the minimum if `least` is set."""

    what: str
    unit: str
    aim: float | None
    values: dict[str, float]
    least: bool = False

    def result(self) -> str:
        """Return whether Accord meets the target, as text for the table."""
        value = self.values.get("accord")
        if self.aim is None or value is None:
            return ""
        return "yes" if (value >= self.aim if self.least else value <= self.aim) else "NO"


class Table:
    """The measurements of each cluster."""

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}

    def note(
        self,
        trio: ThreeMemberCluster,
        what: str,
        value: float,
        unit: str,
        *,
        aim: float | None = None,
        least: bool = False,
    ) -> None:
        """Record one measurement and print it immediately."""
        row = self._rows.setdefault(what, Row(what, unit, aim, {}, least))
        row.values[trio.name] = value
        print(f"  {trio.name}: {what}: {value:,.2f} {unit}", file=sys.stderr)

    def value(self, trio: ThreeMemberCluster, what: str) -> float:
        """Return a recorded measurement."""
        return self._rows[what].values[trio.name]

    def text(self) -> str:
        """Return the table as Markdown."""
        names = list(dict.fromkeys(name for row in self._rows.values() for name in row.values))
        lines = [f"| | aim | {' | '.join(names)} | reached |", "|---" * (len(names) + 3) + "|"]
        for row in self._rows.values():
            aim = "" if row.aim is None else f"{'≥' if row.least else '≤'} {row.aim:,g} {row.unit}"
            values = [f"{row.values[name]:,.2f} {row.unit}" if name in row.values else "" for name in names]
            lines.append(f"| {row.what} | {aim} | {' | '.join(values)} | {row.result()} |")
        return "\n".join(lines)


def percentile(values: Sequence[float], share: float) -> float:
    """Return the quantile of `values` at `share`, a fraction between 0 and 1."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]
