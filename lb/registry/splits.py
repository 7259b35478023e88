"""Traffic splits that are set at runtime and override a route's split in the config file."""

from collections.abc import Mapping
from typing import ClassVar

from lb.registry.commands import InvalidCommandError, RegistryView, Reply, command_type
from lb.registry.describe import summarize_changes
from lb.registry.table import Row, Table, TableCommand
from lb.registry.validate import is_valid_name
from lb.registry.values import ChangeStamp
from lb.support.fast_dataclass import dataclass

SPLITS_MAX = 4_096
SHARES_MAX = 64  # Maximum shares per route.
ROUTES_MAX = 256  # Maximum routes per command.
SUM_TOLERANCE = 1e-6  # Tolerance when checking that the shares sum to 1.

Shares = tuple[tuple[str, float], ...]  # Pairs of an upstream and its fraction of the traffic.


@dataclass(frozen=True, slots=True)
class Split(Row):
    """The runtime traffic split of a route. Its fractions sum to 1."""

    shares: Shares


def _check_split(route: str, split: Split) -> None:
    names = [name for name, _ in split.shares]
    shares = [share for _, share in split.shares]
    if not is_valid_name(route) or not all(map(is_valid_name, names)):
        raise InvalidCommandError("the route and upstreams must have valid names")
    if len(set(names)) < len(names) or len(names) > SHARES_MAX:
        raise InvalidCommandError(f"a split must list at most {SHARES_MAX} upstreams, without duplicates")
    if not all(type(share) in (int, float) and 0 <= share <= 1 for share in shares):
        raise InvalidCommandError("each percentage must be from 0% to 100%")
    if not abs(sum(shares) - 1) <= SUM_TOLERANCE:
        raise InvalidCommandError(
            f"the percentages add up to {sum(shares) * 100:g}%", "the percentages must add up to 100%"
        )


def _describe_shares(route: str, shares: Shares) -> str:
    listed = ", ".join(f"{share * 100:g}% to {name}" for name, share in shares)
    return f"traffic split of route {route} set to {listed or 'the config file values'}"


SPLITS = Table(
    name="splits",
    row_name="traffic split",
    row_type=Split,
    rows_max=SPLITS_MAX,
    check_row=_check_split,
    describe_row=lambda route, split: _describe_shares(route, split.shares),
)


@command_type("set-splits")
class SetSplits(TableCommand):
    """
    Change the traffic splits of one or more routes in one revision, or change none of them.

    `splits` pairs each route with its shares; a route without shares reverts to the config file.
    `if_match` must hold for every route.
    """

    table: ClassVar[Table[Split]] = SPLITS

    splits: tuple[tuple[str, Shares], ...]

    def edits(self, registry: RegistryView, stamp: ChangeStamp) -> Mapping[str, Split | None]:
        edits = {route: Split(shares, changed=stamp) if shares else None for route, shares in self.splits}
        if not 0 < len(edits) == len(self.splits) <= ROUTES_MAX or not all(map(is_valid_name, edits)):
            detail = f"a change must list 1 to {ROUTES_MAX} valid route names, without duplicates"
            raise InvalidCommandError(detail)
        return edits

    def describe(self, reply: Reply, registry: RegistryView) -> str:
        return summarize_changes([_describe_shares(route, shares) for route, shares in self.splits])
