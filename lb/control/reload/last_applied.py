"""
Stores the records of the backend lists that this instance has loaded. `lb.edits.file_edits` describes them.

The record of an upstream is retained if the upstream, or its backend list, is removed from the
file. If the same list is added again, it does not count as an edit.
"""

import asyncio
import threading
from collections.abc import Mapping
from pathlib import Path

from lb.control.reload.last_config import LastConfigStore
from lb.edits.file_edits import (
    AppliedRecord,
    Records,
)
from lb.errors import StartError, error_reason
from lb.registry.serialize import from_dict, to_dict
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_dir import LAST_APPLIED_FILE
from lb.storage.data_format import DATA_FORMAT
from lb.support.json_types import JsonDict

UPSTREAMS_MAX = 10_000  # Maximum records, including upstreams no longer in the file.


class LastAppliedStore:
    """
    The `records` of all upstreams, stored as `last-applied.json` in the data_dir.

    `warning` is set if the file was corrupt. The instance then behaves like a new one.
    `last_config` has the names in the same config, which are stored beside it.
    """

    def __init__(
        self, path: Path, upstreams: Mapping[str, AppliedRecord], disk: AtomicFileIo, warning: str = ""
    ) -> None:
        self._path = path
        self.records: Records = dict(upstreams)  # Replaced by each change.
        self._encoded: dict[str, tuple[AppliedRecord, JsonDict]] = {}  # Encoding all is slow.
        self._disk = disk
        self._writing = threading.Lock()  # A cancelled caller's thread may still be writing.
        self.warning = warning
        self.last_config = LastConfigStore(path.parent, disk)

    @classmethod
    def open(cls, data_dir: str | Path, disk: AtomicFileIo | None = None) -> LastAppliedStore:
        """Load the record if it exists. Raise StartError if the file cannot be read."""
        disk = disk or AtomicFileIo()
        path = Path(data_dir) / LAST_APPLIED_FILE
        try:
            body = disk.read_checksummed(path, DATA_FORMAT) or {}
            return cls(path, {name: from_dict(AppliedRecord, each) for name, each in body.items()}, disk)
        except OSError as error:
            raise StartError(
                f"cannot read {path}: {error.strerror}", "make the file readable, or remove it"
            ) from error
        except (CorruptFileError, KeyError, TypeError, ValueError, AttributeError) as error:
            reason = str(error) if isinstance(error, CorruptFileError) else repr(error)
            warning = (
                f"cannot load {path}: {reason}; the record of the last-applied config is "
                "lost; `lb status` shows any backend list that is not applied as a result"
            )
            return cls(path, {}, disk, warning)

    async def update(self, updates: Records) -> list[str]:
        """Change records and save them. Return a warning if they could only be changed in memory."""
        if not updates:
            return []
        records = {name: each for name, each in self.records.items() if name not in updates}
        records |= updates  # Append, so that upstreams no longer in the file are evicted first.
        while len(records) > UPSTREAMS_MAX:
            del records[next(iter(records))]
        self.records = records
        try:
            await asyncio.shield(asyncio.to_thread(self._save))
        except (OSError, NotDurableError) as error:
            # After a restart, the edit is proposed again with its old base, which cannot undo a newer one.
            return [f"cannot save the last-applied config: {error_reason(error)}"]
        return []

    def _save(self) -> None:
        with self._writing:
            records, known = self.records, self._encoded
            self._encoded = {
                name: known[name] if name in known and known[name][0] is each else (each, to_dict(each))
                for name, each in records.items()
            }
            body = {name: plain for name, (_, plain) in self._encoded.items()}
            self._disk.replace(self._path, encode_checksummed(DATA_FORMAT, body))
