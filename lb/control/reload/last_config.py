"""Stores the names in the last active config, from which a start learns what its file has changed."""

import asyncio
import logging
import threading
from pathlib import Path

from lb.config.sections.schema import Config
from lb.edits.renamed_sites import SiteHosts, site_hosts
from lb.errors import error_reason
from lb.registry.serialize import from_dict, to_dict
from lb.storage.atomic_file import AtomicFileIo, CorruptFileError, NotDurableError, encode_checksummed
from lb.storage.data_format import DATA_FORMAT
from lb.support.fast_dataclass import dataclass

log = logging.getLogger(__name__)

LAST_CONFIG_FILE = "last-config.json"


@dataclass(frozen=True, slots=True)
class ConfigNames:
    """The sites of a config with their hosts, and its upstreams."""

    sites: SiteHosts
    upstreams: tuple[str, ...]

    @classmethod
    def of(cls, config: Config) -> ConfigNames:
        """Collect them from a config."""
        return cls(site_hosts(config), tuple(config.upstream))


class LastConfigStore:
    """`names` is the content of `last-config.json`, or None if the data directory has no valid one."""

    def __init__(self, data_dir: Path, disk: AtomicFileIo) -> None:
        self._path = data_dir / LAST_CONFIG_FILE
        self._disk = disk
        self._writing = threading.Lock()  # A cancelled caller's thread may still be writing.
        self._config: Config | None = None
        self.names: ConfigNames | None = None
        try:
            if body := self._disk.read_checksummed(self._path, DATA_FORMAT):
                self.names = from_dict(ConfigNames, body)
        except (OSError, CorruptFileError, KeyError, TypeError, ValueError, AttributeError) as error:
            log.warning(
                "cannot load %s, so this start does not notice renamed sites: %s",
                self._path,
                error_reason(error),
            )

    async def save(self, config: Config) -> None:
        """Store the names in `config`, if they have changed. A failure is only logged."""
        self._config = config
        try:
            await asyncio.shield(asyncio.to_thread(self._write))
        except (OSError, NotDurableError) as error:
            log.warning("cannot save %s: %s", self._path, error_reason(error))

    def _write(self) -> None:
        with self._writing:
            if self._config is not None and (names := ConfigNames.of(self._config)) != self.names:
                self._disk.replace(self._path, encode_checksummed(DATA_FORMAT, to_dict(names)))
                self.names = names
