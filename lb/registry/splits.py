"""Traffic splits that are set at runtime and override a route's split in the config file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import ClassVar

from lb.registry.commands import Command, IfMatch, Outcome, Refusal, RefusalCode, Reply
from lb.registry.state import Registry
from lb.registry.validate import QUOTED_LENGTH_MAX, is_valid_name
from lb.registry.values import ChangeStamp, Split
from lb.support.fast_dataclass import dataclass, replace

SPLITS_MAX = 4_096
SHARES_MAX = 64  # Maximum shares per route.
ROUTES_MAX = 256  # Maximum routes per command.
SUM_TOLERANCE = 1e-6  # Tolerance when checking that the shares sum to 1.

Shares = tuple[tuple[str, float], ...]  # Pairs of an upstream and its fraction of the traffic.


@dataclass(frozen=True, slots=True, kw_only=True)
class SetSplits(Command):
    """
    Change the traffic splits of one or more routes in one revision, or change none of them.

    `splits` pairs each route with its shares; a route without shares reverts to the config file.
    `if_match` must hold for every route.
    """

    kind: ClassVar[str] = "set-splits"
    targets_upstream: ClassVar[bool] = False

    upstream: str = ""
    splits: tuple[tuple[str, Shares], ...]


def set_splits(registry: Registry, command: SetSplits) -> tuple[Registry, Reply]:
    """Apply a `SetSplits` command."""
    changes, before = command.splits, registry.splits
    if refusal := _check_changes(before, changes, command.if_match):
        return registry, Reply(Outcome.REFUSED, registry.revision, refusal)
    wanted = dict(changes)
    if all(shares == (before[route].shares if route in before else ()) for route, shares in changes):
        etag = max((before[route].changed.revision for route in wanted if route in before), default=0)
        return registry, Reply(Outcome.UNCHANGED, registry.revision, etag=etag)
    revision = registry.revision + 1
    stamp = ChangeStamp(command.by, revision, command.at)
    splits = {route: split for route, split in before.items() if route not in wanted}
    # Unchanged routes get the new revision too, so that one ETag matches all of them.
    splits |= {route: Split(shares, stamp) for route, shares in changes if shares}
    after = replace(registry, revision=revision, splits=splits)
    return after, Reply(Outcome.CHANGED, revision, etag=revision)


def _check_changes(
    before: Mapping[str, Split], changes: Sequence[tuple[str, Shares]], if_match: IfMatch
) -> Refusal | None:
    for route, shares in changes:
        if refusal := _check_if_match(route, before.get(route), if_match) or check_shares(route, shares):
            return refusal
    routes = {route for route, _ in changes}
    if not 0 < len(routes) == len(changes) <= ROUTES_MAX:
        return Refusal(
            RefusalCode.INVALID, f"a change must list 1 to {ROUTES_MAX} routes, without duplicates"
        )
    added = sum(route not in before for route in routes)
    if added and len(before) + added > SPLITS_MAX:
        return Refusal(RefusalCode.TOO_MANY, f"the limit of {SPLITS_MAX} traffic splits has been reached")
    return None


def _check_if_match(route: str, before: Split | None, wanted: IfMatch) -> Refusal | None:
    if wanted is None or (before and (wanted == "*" or before.changed.revision in wanted)):
        return None
    return Refusal(
        RefusalCode.PRECONDITION_FAILED,
        f"the traffic split of route {route[:QUOTED_LENGTH_MAX]} does not match the expected revision",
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
