"""Reads an instance's stored rollout for a load, and explains what to do if the load then fails."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from lb.config.source.diagnostics import PROBLEMS_MAX, ConfigErrors, Problem
from lb.config.source.rollout import ROLLOUT_FILE, StoredRollout, read_stored_rollout


class RolloutReader:
    """The `rolled_out` argument of `load`. `rollout` is what the last call has found."""

    def __init__(self) -> None:
        self.rollout: StoredRollout | None = None
        self._file = ""

    def __call__(self, data_dir: str) -> StoredRollout | None:
        """Return the rollout that is stored in `data_dir`, if any."""
        self._file = os.path.join(data_dir, ROLLOUT_FILE)
        self.rollout = read_stored_rollout(data_dir)
        return self.rollout

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Add the remedies to errors with a rollout, because `lb rollout` needs a running instance."""
        try:
            yield
        except ConfigErrors as errors:
            if self.rollout is None:
                raise
            message = (
                f"the instance cannot start with rollout {self.rollout.id} ({self.rollout.name}), which is"
                " stored here, and its own config file may lack the rollout's protection"
            )
            hint = (
                "fix the errors above, if necessary by editing this file below its first line, and give the"
                " other instances the same edit with `lb rollout apply`; or, to detach, copy its settings"
                " into the instance's config file, delete it, start, and run `lb rollout detach`"
            )
            remedies = Problem(self._file, 0, 0, message, hint=hint)
            raise ConfigErrors([*errors.problems[: PROBLEMS_MAX - 1], remedies], errors.count + 1) from None
