"""Traffic splits that are set at runtime and override a route's split in the config file."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from lb.registry.commands import Command, Outcome, Refusal, RefusalCode, Reply
from lb.registry.state import Registry
from lb.registry.validate import QUOTED_LENGTH_MAX, is_valid_name
from lb.registry.values import ChangeStamp, Split
from lb.support.fast_dataclass import dataclass, replace

SPLITS_MAX = 4_096
SHARES_MAX = 64  # Per route.
SUM_TOLERANCE = 1e-6  # Tolerance when checking that the shares sum to 1.


@dataclass(frozen=True, slots=True, kw_only=True)
class SetSplit(Command):
    """Split a route's traffic among upstreams. Empty `shares` reverts to the config file."""

    kind: ClassVar[str] = "set-split"
    targets_upstream: ClassVar[bool] = False

    upstream: str = ""
    route: str
    shares: tuple[tuple[str, float], ...] = ()


def set_split(registry: Registry, command: SetSplit) -> tuple[Registry, Reply]:
    """Apply a `SetSplit` command."""
    route, before = command.route, registry.splits.get(command.route)
    if refusal := _check_if_match(command, before) or check_shares(route, command.shares):
        return registry, Reply(Outcome.REFUSED, registry.revision, refusal)
    if before is None and len(registry.splits) >= SPLITS_MAX:
        refusal = Refusal(RefusalCode.TOO_MANY, f"the limit of {SPLITS_MAX} traffic splits has been reached")
        return registry, Reply(Outcome.REFUSED, registry.revision, refusal)
    if command.shares == (before.shares if before else ()):
        etag = before.changed.revision if before else 0
        return registry, Reply(Outcome.UNCHANGED, registry.revision, etag=etag)
    revision = registry.revision + 1
    splits = {name: split for name, split in registry.splits.items() if name != route}
    if command.shares:
        splits[route] = Split(command.shares, ChangeStamp(command.by, revision, command.at))
    after = replace(registry, revision=revision, splits=splits)
    return after, Reply(Outcome.CHANGED, revision, etag=revision)


def _check_if_match(command: SetSplit, before: Split | None) -> Refusal | None:
    wanted = command.if_match
    if wanted is None or (before and (wanted == "*" or before.changed.revision in wanted)):
        return None
    return Refusal(
        RefusalCode.PRECONDITION_FAILED,
        f"the traffic split of route {command.route[:QUOTED_LENGTH_MAX]} does not match the "
        "expected revision",
        "read the current split, and retry with the new revision if the change is still needed",
    )


def check_shares(route: str, pairs: Sequence[tuple[str, float]]) -> Refusal | None:
    """Validate (upstream, fraction) pairs for a route. Return a refusal, or None if valid."""
    names = [name for name, _ in pairs]
    shares = [share for _, share in pairs]
    if not is_valid_name(route) or not all(map(is_valid_name, names)):
        return Refusal(RefusalCode.INVALID, "the route and upstreams must have valid names")
    if len(set(names)) < len(names) or len(names) > SHARES_MAX:
        return Refusal(
            RefusalCode.INVALID, f"a split must list at most {SHARES_MAX} upstreams, without duplicates"
        )
    if not all(type(share) in (int, float) and 0 <= share <= 1 for share in shares):
        return Refusal(RefusalCode.INVALID, "each percentage must be from 0% to 100%")
    if shares and not abs(sum(shares) - 1) <= SUM_TOLERANCE:
        return Refusal(
            RefusalCode.INVALID,
            f"the percentages add up to {sum(shares) * 100:g}%",
            "the percentages must add up to 100%",
        )
    return None
