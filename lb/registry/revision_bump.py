"""
Bumps the revision after a rollback to an older state, so that revisions are never reused.

ETags and fencing tokens are revisions. A cluster that resumes from a backup, a disk image or a
single survivor cannot know which revisions were issued since, so it skips far ahead. The distance
depends on the time, so two recoveries from the same state issue different revisions.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import ClassVar

from lb.registry.commands import Command, Outcome, Reply
from lb.registry.state import Registry
from lb.registry.values import UpstreamEntry
from lb.support.fast_dataclass import dataclass, replace

REVISION_BUMP = 1_000_000
REVISIONS_PER_S = 1_000  # Assumed upper bound on a cluster's sustained rate of revisions.


@dataclass(frozen=True, slots=True, kw_only=True)
class BumpRevision(Command):
    """Bump the revision well past `highest_known`, the highest one known. This invalidates all ETags."""

    kind: ClassVar[str] = "bump-revision"
    targets_upstream: ClassVar[bool] = False

    upstream: str = ""
    highest_known: int = 0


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
    yield from (purge.at for purge in registry.purges)
    for each in (registry.members, registry.splits, registry.blocks):
        yield from (value.changed.at for value in each.values())


def apply_revision_bump(registry: Registry, command: BumpRevision) -> tuple[Registry, Reply]:
    """Apply a `BumpRevision` command."""
    revision = revision_above_any_issued(registry, command.at, command.highest_known)
    return set_all_etag_revisions(registry, revision), Reply(Outcome.CHANGED, revision)


def set_all_etag_revisions(registry: Registry, revision: int) -> Registry:
    """Set `revision` on the registry and everything with an ETag, invalidating older ETags."""

    def restamp(upstream: UpstreamEntry) -> UpstreamEntry:
        backends = {
            key: replace(entry, changed=replace(entry.changed, revision=revision))
            for key, entry in upstream.backends.items()
        }
        return replace(upstream, revision=revision, backends=backends)

    upstreams = {name: restamp(upstream) for name, upstream in registry.upstreams.items()}
    splits = {
        route: replace(split, changed=replace(split.changed, revision=revision))
        for route, split in registry.splits.items()
    }
    return replace(registry, revision=revision, upstreams=upstreams, splits=splits)
