"""Persists the last resolved addresses of backend hostnames, in case DNS is down at startup."""

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from lb.discovery.resolver import Resolver
from lb.errors import error_reason
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.support.aligned_timers import sleep_aligned

log = logging.getLogger(__name__)

NAMES_FILE: Final = "dns-cache.json"
NAMES_FORMAT: Final = 1
WRITE_INTERVAL_S: Final = 5.0


class AddressCache:
    """Reads and writes `dns-cache.json` in the data_dir."""

    def __init__(self, data_dir: str | Path) -> None:
        self._path = Path(data_dir) / NAMES_FILE
        self._disk = AtomicFileIo()
        self._written: Mapping[str, list[str]] = {}

    def read(self) -> Mapping[str, list[str]]:
        """Return the stored addresses, or none if the file is unusable. DNS is queried anyway."""
        try:
            body = self._disk.read_checksummed(self._path, NAMES_FORMAT) or {}
            self._written = {str(name): list(map(str, body[name])) for name in body}
        except (OSError, CorruptFileError, TypeError) as error:
            log.warning("cannot load %s: %s", self._path, error_reason(error))
        return self._written

    def is_stale(self, resolver: Resolver) -> bool:
        """Whether the resolver's addresses differ from the stored ones."""
        return resolver.lasting_addresses() != self._written

    async def persist_loop(self, resolver: Resolver) -> None:
        """Periodically persist the resolver's addresses if they have changed, until cancelled."""
        while True:
            await sleep_aligned(WRITE_INTERVAL_S)
            if self.is_stale(resolver):
                await asyncio.to_thread(self.write, resolver.lasting_addresses())

    def write(self, names: Mapping[str, list[str]]) -> None:
        """Write the addresses in the calling thread. Disk failures are reported elsewhere."""
        if names == self._written:
            return
        try:
            self._disk.replace(self._path, encode_checksummed(NAMES_FORMAT, names))
        except (OSError, NotDurableError) as error:
            log.debug("cannot write %s: %s", self._path, error_reason(error))
            return
        self._written = names
