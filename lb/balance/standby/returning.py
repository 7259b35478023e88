"""
Decides when a level that has been left is probed, and which requests are its trials.

The standby works, so a return must cost no request. Probes do the work, and a failed one need not lengthen
an ejection. Real trials exist because the probed page may stay broken after the level has recovered.
The argument `level` is the upstream's load record.
"""

from enum import Enum
from typing import Final

from lb.balance.load_figures import LEVEL_PROBED_AT, LEVEL_TRIED_AT, SELECTED_AT
from lb.balance.outlier import CONNECT_CAUSES, INCONCLUSIVE, STATUS, TIMEOUT, TRIAL_DELAY_S, Ejection
from lb.balance.record_table import Words

RETURN_PAUSE_S: Final = 1.0  # The interval between probes, and between trials that cost nothing.
RETURN_PROBES_MAX: Final = 16  # The endpoints that are probed at one time.
ANY_TRIAL_S: Final = 30.0  # After this long without a trial, any request is one.


class TrialRisk(Enum):
    """What a request loses if it is a trial that fails."""

    NONE = 1  # A TCP connection, which sends nothing before it has connected.
    UNLESS_STATUS = 2  # A request whose retry would hide an error status, but not a timeout.
    ALL = 3
    PROMISING = 4  # As UNLESS_STATUS, and its page has not failed since it worked.


def take_probe_turn(level: Words, now: float, *, is_reporter: bool) -> bool:
    """Whether this worker probes now. The one that reported the failure goes first, as it knows the page."""
    probed_at: float = level[LEVEL_PROBED_AT]
    if now < probed_at + RETURN_PAUSE_S + (0.0 if is_reporter else TRIAL_DELAY_S):
        return False
    level[LEVEL_PROBED_AT] = now
    return True


def accepts_again(ejection: Ejection, result: str) -> bool:
    """Whether even a failed probe shows that an endpoint's connections no longer fail."""
    has_connected = result not in CONNECT_CAUSES and result not in (TIMEOUT, INCONCLUSIVE)
    return has_connected and ejection.cause in CONNECT_CAUSES


def is_trial_due(level: Words, endpoint: Words, ejection: Ejection, risk: TrialRisk, now: float) -> bool:
    """Whether a request should try an ejected endpoint. If it does, set `LEVEL_TRIED_AT`."""
    if now < ejection.until:
        return False
    if risk is TrialRisk.NONE:  # No probe can stand in for it, so each endpoint needs its own.
        selected_at: float = endpoint[SELECTED_AT]
        return now >= selected_at + RETURN_PAUSE_S
    if risk is TrialRisk.PROMISING and ejection.cause == STATUS:
        return True
    tried_at: float = level[LEVEL_TRIED_AT]
    if risk is TrialRisk.UNLESS_STATUS and ejection.cause == STATUS:
        return now >= tried_at + RETURN_PAUSE_S
    return now >= max(tried_at, ejection.since) + ANY_TRIAL_S
