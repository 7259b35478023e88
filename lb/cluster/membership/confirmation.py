"""
Decides which members have not confirmed a change.

A member that is cut off keeps serving with its old state, so silence never counts as confirmation. The
only exception is a member that has announced its own clean stop, and has not been seen since.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

from lb.cluster.log.registry_store import DISK_FULL, DISK_HUNG
from lb.cluster.membership.calls import StatusReport, StopRecord
from lb.errors import error_reason
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_format import DATA_FORMAT
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

STOPS_FILE: Final = "stopped-members.json"
OUT_OF_CONTACT_S: Final = 2.0  # A member that has been silent for this long has missed four pings.


@dataclass(frozen=True, slots=True)
class Unconfirmed:
    """The members that lack a change (`behind`), and those that may lack it (`unreachable`), by name."""

    behind: tuple[str, ...] = ()
    unreachable: tuple[str, ...] = ()


def find_unconfirmed(
    members: Iterable[str], stopped: Collection[str], answers: Mapping[str, bool]
) -> Unconfirmed:
    """
    Return the members that may still serve clients without a change.

    Args:
        members: The names of all members, whether or not they are live.
        stopped: The members that were stopped cleanly.
        answers: Whether it has applied the change, for each member that has responded.
    """
    return Unconfirmed(
        behind=tuple(sorted(name for name, has_applied in answers.items() if not has_applied)),
        unreachable=tuple(sorted({*members}.difference(answers, stopped))),
    )


def expected_answers(
    contacts: Iterable[tuple[str, float]], reports: Mapping[str, StatusReport], now: float
) -> dict[str, bool]:
    """
    Return whether it can apply changes, for each member that is in contact.

    Args:
        contacts: The name of each connected member, and the time of the last contact with it.
        reports: The latest status report of each member, by name.
        now: The event loop's time, in seconds.
    """
    stuck = {
        name
        for name, report in reports.items()
        if report.identity.halted or report.disk_problem in (DISK_FULL, DISK_HUNG)
    }
    since = now - OUT_OF_CONTACT_S
    return {name: name not in stuck for name, last_contact in contacts if last_contact >= since}


class StopRecords:
    """
    Which members were stopped cleanly.

    Members exchange their records in their status reports, and the one with the higher counter wins.
    The records are not in the replicated log, because a member must be able to stop without a quorum.
    """

    def __init__(self, data_dir: str | Path) -> None:
        self.records: dict[int, StopRecord] = {}  # By member ID.
        self._saved: dict[int, StopRecord] = {}
        self._path = Path(data_dir) / STOPS_FILE

    def is_stopped(self, member: int) -> bool:
        """Return whether the last thing known about a member is that it has stopped cleanly."""
        return bool(self._get(member).boot_id)

    def on_stop(self, member: int, boot_id: str) -> None:
        """Record that the process with `boot_id` has announced the member's stop."""
        self.records[member] = StopRecord(self._get(member).counter + 1, boot_id)

    def on_contact(self, member: int, boot_id: str) -> None:
        """Record a member's return, unless the connection is to the process that is still exiting."""
        record = self._get(member)
        if record.boot_id not in ("", boot_id):
            self.records[member] = StopRecord(record.counter + 1)

    def merge(self, reported: Mapping[int, StopRecord]) -> None:
        """Adopt another member's newer records. Of two that are equally new, a return wins."""
        for member, record in reported.items():
            self.records[member] = max(
                self._get(member), record, key=lambda each: (each.counter, not each.boot_id)
            )

    def retain(self, members: Collection[int]) -> None:
        """Forget all IDs except `members`."""
        self.records = {member: record for member, record in self.records.items() if member in members}

    def _get(self, member: int) -> StopRecord:
        return self.records.get(member, StopRecord())

    async def load(self) -> None:
        """Read the saved records. If they are unreadable, the other members supply them."""
        try:
            rows = await asyncio.to_thread(AtomicFileIo().read_checksummed, self._path, DATA_FORMAT)
            self._saved = {member: StopRecord(counter, boot_id) for member, counter, boot_id in rows or ()}
        except (OSError, CorruptFileError, TypeError, ValueError) as error:
            log.warning("ignoring %s: %s", self._path, error_reason(error))
        self.records = dict(self._saved)

    async def save(self) -> None:
        """Write the records if they have changed. A failure is logged once."""
        if self.records == self._saved:
            return
        self._saved = dict(self.records)
        rows = [(member, each.counter, each.boot_id) for member, each in self._saved.items()]
        data = encode_checksummed(DATA_FORMAT, rows)
        try:
            await asyncio.to_thread(AtomicFileIo().replace, self._path, data)
        except (OSError, NotDurableError) as error:
            log.warning("cannot write %s: %s", self._path, error_reason(error))
