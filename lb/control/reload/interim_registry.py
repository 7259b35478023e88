"""
Lets the workers use the result of commands that a new config needs, before the cluster has committed them.

An upstream that returns to the config still has its former backends in the registry, and a site that a start
has renamed is not in maintenance mode there yet. Without a quorum, that can last for long.
"""

from collections.abc import Mapping, Sequence
from dataclasses import field

from lb.edits.file_edits import predict_registry
from lb.edits.renamed_sites import plan_shared_maintenance
from lb.registry.commands import ApplyFile, SyncFile
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.support.fast_dataclass import dataclass, replace


@dataclass(slots=True)
class InterimRegistry:
    """
    The commands that are undecided. Replace this object to change them.

    Attributes:
        returning: The edited lists of the upstreams that the previous config did not have.
        predecessors: The result of `find_predecessors` for the config of the start.
    """

    returning: Sequence[ApplyFile | SyncFile] = ()
    predecessors: Mapping[str, list[str]] = field(default_factory=dict)
    _last: tuple[Registry, Registry] | None = field(default=None, init=False)

    def __bool__(self) -> bool:
        return bool(self.returning or self.predecessors)

    def apply_to(self, registry: Registry) -> Registry:
        """Return `registry` as it will be after the commands, but with its own revision."""
        if not self:
            return registry
        if self._last is None or self._last[0] is not registry:  # Snapshots reuse the parts of one object.
            after = predict_registry(registry, self.returning)[0] if self.returning else registry
            for command in plan_shared_maintenance(self.predecessors, registry.maintenance, "", 0.0):
                after, _ = apply(after, command)
            self._last = registry, replace(after, revision=registry.revision)
        return self._last[1]
