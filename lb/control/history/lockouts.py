"""Reports the start and the end of the lockouts of `login_limit` in the log and in the change history."""

import logging
from collections.abc import Callable, Iterator, Mapping
from time import monotonic
from typing import Final

from lb.admin.controller_api import ControllerApi
from lb.ipc.worker_messages import LockoutsQuery
from lb.registry.describe import summarize_changes
from lb.support.aligned_timers import sleep_aligned

log = logging.getLogger(__name__)

POLL_S: Final = 2.0
# Anyone can cause lockouts, and they must not push the operators' changes out of the history.
RECORDS_BURST_MAX: Final = 30
RECORD_INTERVAL_S: Final = 900.0

Lockouts = Mapping[str, str]  # The place in the config of the plugin that locks out each client.


def describe_lockout_changes(before: Lockouts, now: Lockouts) -> Iterator[str]:
    """Yield one line for the lockouts that have started, and one for those that have ended."""
    if started := [f"client {each} is locked out by {now[each]}" for each in now if each not in before]:
        yield summarize_changes(started)
    if ended := [f"client {each} is no longer locked out" for each in before if each not in now]:
        yield summarize_changes(ended)


class LockoutReporter:
    """Compares the lockouts with those that were last reported. `record` adds a text to the history."""

    def __init__(self, record: Callable[[str], None]) -> None:
        self._record = record
        self._logged: Lockouts = {}
        self._recorded: Lockouts = {}
        self._rested_at = 0.0  # The monotonic time from which a whole burst is allowed again.

    async def run(self, instance: ControllerApi) -> None:
        """Poll the workers until cancelled."""
        while True:
            await sleep_aligned(POLL_S)
            rows = await instance.query_workers(LockoutsQuery())
            self.update({each["client"]: each["config_path"] for each in rows}, monotonic())

    def update(self, lockouts: Lockouts, now: float) -> None:
        """Report the differences. Beyond its limit, the history gets them later, in fewer entries."""
        for text in describe_lockout_changes(self._logged, lockouts):
            log.info("%s", text)
        self._logged = lockouts
        if self._rested_at - now < RECORDS_BURST_MAX * RECORD_INTERVAL_S:
            for text in describe_lockout_changes(self._recorded, lockouts):
                self._record(text)
                self._rested_at = max(self._rested_at, now) + RECORD_INTERVAL_S
            self._recorded = lockouts
