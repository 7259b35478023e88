"""
Keeps a late edit of the config file from undoing a deploy.

Until a file has caught up with an upstream's deploys, no edit brings back an address that they retired.
A file has caught up when an edit lists the deployed backends, and no retired address. Accord then forgets
the retired addresses, so a revert applies. `docs/reference/changes.md` has the rules for operators.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from lb.registry.commands import RefusalCode, RefusalError
from lb.registry.upstream_edit import UpstreamEdit
from lb.registry.values import BackendEntry, ChangeStamp, Retirement, RetiringDeploy

RETIRED_MAX = 1_000  # Addresses per upstream. Those of the latest deploy are kept even if they are more.
NAMED_MAX = 5  # Addresses that one refusal names.


def record_retirement(edit: UpstreamEdit, deploy: RetiringDeploy, deployed: Iterable[BackendEntry]) -> None:
    """Record the addresses that a deploy takes out of service in `edit`, and the backends that stay."""
    serving = _enabled_addresses(edit.backends())
    retired = dict(edit.retirement.retired) if edit.retirement else {}
    retired |= dict.fromkeys(_enabled_addresses(edit.before.backends.values()), deploy.started.revision)
    retired = _newest({address: id_ for address, id_ in retired.items() if address not in serving})
    deploys = _deploys_in(retired, (*(edit.retirement.deploys if edit.retirement else ()), deploy))
    addresses = tuple(sorted(_enabled_addresses(deployed)))
    edit.retirement = Retirement(retired, addresses, deploys) if retired else None


def merge_retirements(first: Retirement | None, second: Retirement | None) -> Retirement | None:
    """Return the retired addresses of both, with the deployed addresses of `first` if it exists."""
    if first is None or second is None:
        return first or second
    retired = _newest({**second.retired, **first.retired})
    return replace(first, retired=retired, deploys=_deploys_in(retired, (*second.deploys, *first.deploys)))


def _deploys_in(retired: Mapping[str, int], deploys: Iterable[RetiringDeploy]) -> tuple[RetiringDeploy, ...]:
    by_id = {each.started.revision: each for each in deploys}
    return tuple(by_id[id_] for id_ in sorted(by_id.keys() & retired.values()))


def _newest(retired: Mapping[str, int]) -> dict[str, int]:
    """Apply `RETIRED_MAX`. The result does not depend on the order of `retired`."""
    ordered = sorted(retired.items(), key=lambda item: (-item[1], item[0]))
    latest = sum(id_ == ordered[0][1] for _, id_ in ordered)
    return dict(ordered[: max(RETIRED_MAX, latest)])


def check_no_revival(edit: UpstreamEdit) -> None:
    """Raise `RefusalError` with the code CONFLICT if a staged list brings back a retired address."""
    if revived := _find_revived(edit):
        id_ = max(revived.values())
        named = [address for address in revived if revived[address] == id_][:NAMED_MAX]
        more = f" (and {len(revived) - len(named)} more)" if len(revived) > len(named) else ""
        deploy = edit.retirement.deploy_of(named[0]) if edit.retirement else None
        action = f"tried before it was {deploy.failure}" if deploy and deploy.failure else "retired"
        raise RefusalError(
            RefusalCode.CONFLICT,
            f"it would bring back {', '.join(named)}{more}, which deploy {id_} of {edit.name} {action}",
        )


def note_edit(edit: UpstreamEdit, stamp: ChangeStamp) -> None:
    """Forget the retired addresses if the edit that is staged has caught up with the deploys."""
    if edit.last_applied is None or not lists_deployed_backends(edit):
        return
    edit.retirement = None
    if not _changes_content(edit):
        # Without a new version, a member that gets the refused file late could now apply it.
        edit.last_applied = replace(edit.last_applied, changed=stamp, origin="file")


def note_override(edit: UpstreamEdit, stamp: ChangeStamp) -> None:
    """Like `note_edit`, for a list that an operator has forced, and which may be unchanged."""
    if _find_revived(edit):
        edit.retirement = None
    elif _changes_content(edit):
        note_edit(edit, stamp)


def _changes_content(edit: UpstreamEdit) -> bool:
    before, after = edit.before.last_applied, edit.last_applied
    return (before and before.declared) != (after and after.declared)


def lists_deployed_backends(edit: UpstreamEdit) -> bool:
    """
    Whether the staged list has the deployed addresses, and no retired one.

    It need not have backends that a file cannot own (leases), or that operators have taken out of service.
    """
    if edit.retirement is None or edit.last_applied is None:
        return False
    listed = {each.address for each in edit.last_applied.declared.values()}
    permanent = _enabled_addresses(each for each in edit.before.backends.values() if not each.ttl)
    retired = edit.retirement.retired.keys() - _enabled_addresses(edit.backends())
    return permanent.intersection(edit.retirement.deployed) <= listed and listed.isdisjoint(retired)


def _find_revived(edit: UpstreamEdit) -> dict[str, int]:
    if edit.retirement is None:
        return {}
    returning = _enabled_addresses(edit.backends()) - _enabled_addresses(edit.before.backends.values())
    retired = edit.retirement.retired
    return {address: retired[address] for address in sorted(returning) if address in retired}


def _enabled_addresses(backends: Iterable[BackendEntry]) -> set[str]:
    return {each.address for each in backends if each.is_enabled}
