"""
Decides how a restore in batches continues. `lb.cluster.operations.host_restorer` proposes its commands.

The progress is not stored separately: a command has been applied if its idempotency key is recorded.
"""

import re
from collections.abc import Callable, Iterator
from itertools import takewhile
from typing import Final

from lb.registry.commands import Outcome, Refusal, RefusalCode, Reply, Restore, command_digest
from lb.registry.host_commands import RestoreHosts, keep_newer_hosts
from lb.registry.hosts import HostTable
from lb.registry.revision_bump import REVISION_BUMP
from lb.registry.state import Registry
from lb.support.fast_dataclass import dataclass

FIRST_BATCH_KEY: Final = re.compile(r".*/[0-9a-f]{64}-0")  # See `host_batches`.


@dataclass(frozen=True, slots=True)
class PendingRestore:
    """
    The batches that must follow the `Restore` command with this idempotency cache key and digest.

    `before` has the host names from just before that command, which reveal any later changes.
    """

    key: str
    digest: str
    batches: tuple[RestoreHosts, ...]
    before: HostTable

    @staticmethod
    def of(first: Restore, batches: list[RestoreHosts], before: HostTable) -> PendingRestore:
        """Describe the result of `split_restore`, whose commands must have idempotency keys."""
        assert first.idempotency_key, "internal error: a restore in batches has no idempotency key"
        return PendingRestore(first.idempotency_cache_key, command_digest(first), tuple(batches), before)

    def begun_at(self, registry: Registry) -> int | None:
        """Return the revision after the first command, or None if its success is not on record."""
        result = registry.idempotency_results.get(self.key)
        return result.revision if result and result.digest == self.digest and not result.code else None

    def remaining_commands(self, latest: Callable[[], Registry]) -> Iterator[RestoreHosts]:
        """Yield the commands that complete the restore. `latest` returns the current registry."""
        for batch in self.batches:
            registry = latest()
            if batch.idempotency_cache_key not in registry.idempotency_results:
                yield from keep_newer_hosts(batch, self.before, registry.hosts)

    def is_superseded(self, registry: Registry, begun_at: int) -> bool:
        """Whether another restore or a recovery has followed, whose names the batches must not replace."""
        if registry.revision >= begun_at + REVISION_BUMP:
            return True
        # A restore in batches does not bump the revision if it changes only host names.
        later = takewhile(self.key.__ne__, reversed(list(registry.idempotency_results)))
        own = self.batches[0].idempotency_cache_key
        return any(key != own for key in filter(FIRST_BATCH_KEY.fullmatch, later))

    @staticmethod
    def superseded_reply(registry: Registry) -> Reply:
        """Return the reply that ends a restore for which `is_superseded` holds."""
        detail = "another restore, a recovery or a migration began before all host names were restored"
        return Reply(Outcome.REFUSED, registry.revision, Refusal(RefusalCode.CONFLICT, detail))
