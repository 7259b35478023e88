"""
Finds the addresses that commands have taken out of service in an upstream, and records who did so.

A backend's own stamp cannot tell that: a later edit of its weight overwrites it, and a removal deletes it.
"""

from collections.abc import Iterable, Mapping
from enum import StrEnum

from lb.model import State
from lb.registry.values import ChangeStamp, UpstreamEntry


class Withdrawal(StrEnum):
    """How an address was taken out of service."""

    DRAINED = "drained"
    DISABLED = "disabled"
    ZERO_WEIGHT = "zero-weight"
    REMOVED = "removed"  # The cluster's list still has it.
    READDRESSED = "readdressed"  # The cluster's list has it for a backend that now has another address.
    RETIRED = "retired"


def find_withdrawals(entry: UpstreamEntry) -> dict[str, Withdrawal]:
    """Return the addresses that get no traffic because of a command or a deploy."""
    listed = entry.last_applied.declared if entry.last_applied else {}
    found = {
        each.address: Withdrawal.READDRESSED if key in entry.backends else Withdrawal.REMOVED
        for key, each in listed.items()
        if key not in entry.backends or entry.backends[key].address != each.address
    }
    for key, each in entry.backends.items():
        if each.state is not State.ACTIVE:
            found[each.address] = Withdrawal.DRAINED if each.state is State.DRAINING else Withdrawal.DISABLED
        elif not each.weight and (key not in listed or listed[key].weight):
            found[each.address] = Withdrawal.ZERO_WEIGHT
    if entry.retirement is not None:
        found |= dict.fromkeys(entry.retirement.retired, Withdrawal.RETIRED)
    for each in entry.backends.values() if found else ():
        if each.is_active:
            found.pop(each.address, None)
    return found


def stamp_withdrawals(
    before: UpstreamEntry, after: UpstreamEntry, changed_keys: Iterable[str], stamp: ChangeStamp
) -> Mapping[str, ChangeStamp]:
    """Return `UpstreamEntry.withdrawn` for `after`, which the write `stamp` has made from `before`."""
    is_same_list = before.last_applied is after.last_applied and before.retirement is after.retirement
    if is_same_list and not any(_may_concern_withdrawal(before, after, key) for key in changed_keys):
        return before.withdrawn  # Agents register thousands of backends, one write at a time.
    previous = find_withdrawals(before)
    return {
        address: before.withdrawn.get(address, stamp) if previous.get(address) is kind else stamp
        for address, kind in find_withdrawals(after).items()
        if kind is not Withdrawal.RETIRED  # `Retirement` records their deploys.
    }


def _may_concern_withdrawal(before: UpstreamEntry, after: UpstreamEntry, key: str) -> bool:
    listed = after.last_applied.declared if after.last_applied else {}
    versions = filter(None, (before.backends.get(key), after.backends.get(key)))
    return key in listed or any(not each.is_active or each.address in before.withdrawn for each in versions)
