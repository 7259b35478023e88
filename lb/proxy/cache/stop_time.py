"""Works out how long an instance was stopped, so that its cached responses keep ageing meanwhile."""

# Not compiled: only the controller runs it.

from typing import Final, NamedTuple

CLOCK_STEP_S_MAX: Final = 1.0  # The wall clock may fall behind by this much, because NTP corrects it.


class Clocks(NamedTuple):
    """
    The clocks at one moment, in seconds.

    Attributes:
        uptime: The time since the machine booted. It includes any suspension, and cannot be set.
        boot_id: Identifies that boot, or is "" if a sandbox hides it.
    """

    wall: float
    uptime: float
    monotonic: float
    boot_id: str

    def is_same_boot(self, other: Clocks) -> bool:
        """Whether the machine has certainly not booted between the two moments."""
        return bool(self.boot_id) and self.boot_id == other.boot_id


def seconds_stopped(stop: Clocks, start: Clocks) -> float | None:
    """Return the time between a stop and the next start, or None if the wall clock has gone back."""
    has_other_id = bool(stop.boot_id and start.boot_id) and start.boot_id != stop.boot_id
    has_booted = has_other_id or start.uptime < stop.uptime
    at_least = start.uptime if has_booted else start.uptime - stop.uptime
    seconds = start.wall - stop.wall
    return None if seconds < at_least - CLOCK_STEP_S_MAX else max(seconds, at_least)
