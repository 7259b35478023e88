"""
Bumps the revision after a rollback to an older state, so that revisions are never reused.

ETags and fencing tokens are revisions. A cluster that resumes from a backup, a disk image or a
single survivor cannot know which revisions were issued since, so it skips far ahead. The distance
depends on the time, so two recoveries from the same state issue different revisions.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from lb.registry.commands import Command, Outcome, RegistryView, Reply, command_type
from lb.registry.state import RESTORED_TABLES, TABLES, Registry

REVISION_BUMP = 1_000_000
REVISIONS_PER_S = 1_000  # Assumed upper bound on a cluster's sustained rate of revisions.


@command_type("bump-revision")
class BumpRevision(Command):
    """Bump the revision well past `highest_known`, the highest one known. This invalidates all ETags."""

    highest_known: int = 0

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return f"revision bumped to {reply.revision}"


def revision_above_any_issued(registry: Registry, at: float, highest_known: int = 0) -> int:
    """Return a revision above any issued between this state and wall-clock time `at`."""
    elapsed = max(0.0, at - max(_change_times(registry), default=at))
    return max(registry.revision, highest_known) + REVISION_BUMP + int(elapsed * REVISIONS_PER_S)


def _change_times(registry: Registry) -> Iterator[float]:
    """Yield the modification times in the state, which is at least as recent as the latest."""
    for upstream in registry.upstreams.values():
        yield from (entry.changed.at for entry in upstream.backends.values())
        if upstream.last_applied is not None:
            yield upstream.last_applied.changed.at
    yield from (lock.at for lock in registry.locks.values())
    yield from (member.changed.at for member in registry.members.values())
    yield from (row.changed.at for table in TABLES for row in table.rows(registry).values())


def apply_revision_bump(registry: Registry, command: BumpRevision) -> tuple[Registry, Reply]:
    """Apply a `BumpRevision` command."""
    revision = revision_above_any_issued(registry, command.at, command.highest_known)
    return set_all_etag_revisions(registry, revision), Reply(Outcome.CHANGED, revision)


def set_all_etag_revisions(registry: Registry, revision: int) -> Registry:
    """Set `revision` on the registry and everything with an ETag, invalidating older ETags."""

    def restamp(items: Mapping[str, Any]) -> dict[str, Any]:
        return {
            key: replace(each, changed=replace(each.changed, revision=revision))
            for key, each in items.items()
        }

    upstreams = {
        name: replace(upstream, revision=revision, backends=restamp(upstream.backends))
        for name, upstream in registry.upstreams.items()
    }
    tables: dict[str, Any] = {table.name: restamp(table.rows(registry)) for table in RESTORED_TABLES}
    return replace(registry, revision=revision, upstreams=upstreams, **tables)
