"""
The active config, in a form from which a restarted controller can resume.

It is stored in the config snapshot that the supervisor holds, so a restarted controller serves the
config that was active rather than the current contents of the file. This module also reads that
config snapshot.
"""

from __future__ import annotations

import hashlib
import logging
import os
from dataclasses import dataclass, replace
from functools import cached_property

import orjson

from lb.admin.member_views import config_hash
from lb.config.load import Loaded
from lb.control.parser_process import config_to_plain, loaded_from_plain, loaded_to_plain
from lb.ipc import channel as link
from lb.ipc.config_snapshot import Edition, FormatError, unpack

log = logging.getLogger(__name__)

PART = "control/config"


@dataclass(frozen=True)
class ConfigInForce:
    """
    The active config and its metadata.

    Attributes:
        generation: The number of configs activated since the instance started.
        path: This instance's own config file. See also `source`.
        since: When the config was activated, in Unix time.
        undone: The digest of config files that an operator rolled back. They are not reloaded
            automatically.
    """

    loaded: Loaded
    generation: int
    path: str
    since: float
    undone: str = ""

    @property
    def source(self) -> str:
        """Where most of the config comes from: the file path, or the rollout that replaces it."""
        rollout = self.loaded.rollout
        return self.path if rollout is None else f"rollout {rollout.id} ({rollout.name})"

    def followed_by(self, loaded: Loaded, since: float, undone: str) -> ConfigInForce:
        """Return the next generation, reusing the serialised config if it is the same object."""
        after = ConfigInForce(loaded, self.generation + 1, self.path, since, undone)
        if loaded.config is self.loaded.config:
            vars(after).update(plain_config=self.plain_config, hash=self.hash)
        return after

    @cached_property
    def plain_config(self) -> orjson.Fragment:
        """The config serialised as JSON."""
        return orjson.Fragment(orjson.dumps(config_to_plain(self.loaded.config)))

    @cached_property
    def part(self) -> bytes:
        """This object as a config snapshot part. Cached, since many config snapshots include it."""
        plain = {
            "loaded": loaded_to_plain(self.loaded, self.plain_config),
            "generation": self.generation,
            "source": self.path,
            "since": self.since,
            "undone": self.undone,
        }
        return orjson.dumps(plain)

    @cached_property
    def hash(self) -> str:
        """The hash by which cluster members compare their configs."""
        return config_hash(self.loaded.config, os.path.dirname(os.path.abspath(self.path)))

    def write_out(self) -> None:
        """Precompute `part` and `hash`, which is slow with thousands of upstreams."""
        _ = self.part, self.hash

    def with_workers(self, count: int) -> ConfigInForce:
        """Return this config with the actual worker count, which an upgrade may change."""
        node = self.loaded.config.node
        if count in (0, node.worker_count()):
            return self
        config = self.loaded.config.model_copy(
            update={"node": node.model_copy(update={"workers": count})}
        )
        return replace(self, loaded=replace(self.loaded, config=config))

    @classmethod
    def from_part(cls, body: bytes) -> ConfigInForce:
        """Deserialise the result of `part`."""
        plain = orjson.loads(body)
        return cls(
            loaded=loaded_from_plain(plain["loaded"]),
            generation=plain["generation"],
            path=plain["source"],
            since=plain["since"],
            undone=plain["undone"],
        )


def kept_edition(fds: list[int]) -> Edition | None:
    """Read the config snapshot held by the supervisor, or return None. Closes `fds`."""
    if not fds:
        return None
    try:
        return unpack(link.unseal(fds[0]))
    except FormatError as error:
        log.warning("cannot read the running config; loading the config file instead: %s", error)
        return None
    finally:
        link.close_all(fds)


def via_of(group: str, name: str) -> str:
    """Return this instance's pseudonym for the Via header, which hides its hostname."""
    return f"lb-{hashlib.sha256((group + name).encode()).hexdigest()[:8]}"
