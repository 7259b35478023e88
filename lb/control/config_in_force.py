"""The config in force, in a form that the next controller goes on from.

It rides in the edition that the supervisor keeps: a controller that was restarted serves what
was in force, not what may stand in the file by now. That edition is read here too.
"""

from __future__ import annotations

import hashlib
import logging
import os
from dataclasses import dataclass, replace
from functools import cached_property

import orjson

from lb.config.load import Loaded
from lb.control.admin.other_members import config_hash
from lb.control.parser_process import config_to_plain, loaded_from_plain, loaded_to_plain
from lb.ipc import link
from lb.ipc.edition import Edition, FormatError, unpack

log = logging.getLogger(__name__)

PART = "control/config"


@dataclass(frozen=True)
class ConfigInForce:
    """
    `generation` counts the configs of this instance's life; `since` is wall time.

    `path` is this instance's own file, `source` where most of the config comes from. `undone` is
    the digest of files that somebody went back from: those are not to come again by themselves.
    """

    loaded: Loaded
    generation: int
    path: str
    since: float
    undone: str = ""

    @property
    def source(self) -> str:
        """The file, or what was rolled out in its place."""
        rollout = self.loaded.rollout
        return self.path if rollout is None else f"rollout {rollout.id} ({rollout.name})"

    def followed_by(self, loaded: Loaded, since: float, undone: str) -> ConfigInForce:
        """Return what is in force next; what is the same object is not written out again."""
        after = ConfigInForce(loaded, self.generation + 1, self.path, since, undone)
        if loaded.config is self.loaded.config:
            vars(after).update(plain_config=self.plain_config, hash=self.hash)
        return after

    @cached_property
    def plain_config(self) -> orjson.Fragment:
        """The config itself, as JSON."""
        return orjson.Fragment(orjson.dumps(config_to_plain(self.loaded.config)))

    @cached_property
    def part(self) -> bytes:
        """It as a part of an edition, of which there are many while it is in force."""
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
        """What other members know it by."""
        return config_hash(self.loaded.config, os.path.dirname(os.path.abspath(self.path)))

    def write_out(self) -> None:
        """Make `part` and `hash`, which take a while with thousands of upstreams."""
        _ = self.part, self.hash

    def with_workers(self, count: int) -> ConfigInForce:
        """Return it with so many workers as there are; an upgrade is what may change them."""
        node = self.loaded.config.node
        if count in (0, node.worker_count()):
            return self
        config = self.loaded.config.model_copy(
            update={"node": node.model_copy(update={"workers": count})}
        )
        return replace(self, loaded=replace(self.loaded, config=config))

    @classmethod
    def from_part(cls, body: bytes) -> ConfigInForce:
        """Undo `part`."""
        plain = orjson.loads(body)
        return cls(
            loaded=loaded_from_plain(plain["loaded"]),
            generation=plain["generation"],
            path=plain["source"],
            since=plain["since"],
            undone=plain["undone"],
        )


def kept_edition(fds: list[int]) -> Edition | None:
    """Read the edition that the supervisor kept, if it did."""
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
    """Return our pseudonym in Via: nobody learns a host's name from it."""
    return f"lb-{hashlib.sha256((group + name).encode()).hexdigest()[:8]}"
