"""A config as the operator wrote it, from which another version of Accord can load the same config."""

from lb.config.source.rollout import StoredRollout
from lb.support.fast_dataclass import dataclass


@dataclass(frozen=True, slots=True)
class WrittenConfig:
    """
    The texts that a config was loaded from. It passes between versions, so never rename a field.

    Attributes:
        files: The text of each config file, by its absolute path.
        matches: The names that each glob pattern of `include` matched, by the absolute pattern.
        rollout: The rollout that replaced the shared sections of the files.
        plugins: The source of each file in `plugins.dirs`, or "" if the config does not use the file.
    """

    files: dict[str, str]
    matches: dict[str, list[str]]
    rollout: StoredRollout | None
    plugins: dict[str, str]
