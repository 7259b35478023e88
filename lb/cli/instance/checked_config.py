"""The result of `lb check`, whether it judged as the service or as the calling user."""

from collections.abc import Mapping
from dataclasses import dataclass

from lb.config.load import LoadedConfig


@dataclass(frozen=True, slots=True)
class CheckedConfig:
    """A config without errors, and its variables. Unless `is_complete`, a warning says what was skipped."""

    loaded: LoadedConfig
    environ: Mapping[str, str]
    is_complete: bool = True
