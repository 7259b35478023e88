"""Event counters for runs, which show that every kind of fault was actually injected."""

from collections import Counter
from dataclasses import dataclass, field

from simulator.plan import POINTS, FaultKind

LINK_FAULTS = (
    "message lost",
    "message twice",
    "message late",
    "message overtook",
    "message cut off",
    "message on a slow link",
)
DISK_FAULTS = ("write lost", "write kept", "write torn", "torn write cut off")
ARMED = {FaultKind.CRASH_AT}  # Counted by crash point instead.

FAULTS = (
    *LINK_FAULTS,
    *DISK_FAULTS,
    *(strike.value for strike in FaultKind if strike not in ARMED),
    *(f"crash {point}" for point in POINTS),
)


@dataclass(slots=True)
class RunCounters:
    """Counters of one run or a sum of runs. `fired` counts the injected faults by kind."""

    runs: int = 0
    events: int = 0
    fired: Counter[str] = field(default_factory=Counter)
    seen: Counter[str] = field(default_factory=Counter)  # Elections, snapshots, calls and so on.

    def add(self, other: RunCounters) -> None:
        """Add another's counts."""
        self.runs += other.runs
        self.events += other.events
        self.fired.update(other.fired)
        self.seen.update(other.seen)


def report(total: RunCounters, seconds: float) -> str:
    """Format all counters as a table, including faults that were never injected."""
    pace = f" in {seconds:.1f} s: {total.runs / seconds * 60:,.0f} runs/min" if seconds else ""
    pace += f", {total.events / seconds:,.0f} events/s" if seconds else ""
    lines = [f"{total.runs:,} runs, {total.events:,} events{pace}", "faults that fired:"]
    lines += [f"  {fault:36} {total.fired[fault]:10,}" for fault in FAULTS]
    others = sorted(set(total.fired) - set(FAULTS))
    lines += [f"  {fault:36} {total.fired[fault]:10,}" for fault in others]
    lines.append("what happened:")
    lines += [f"  {what:36} {count:10,}" for what, count in sorted(total.seen.items())]
    return "\n".join(lines)
