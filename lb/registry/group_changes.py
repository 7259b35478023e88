"""
What the drain of a machine or a zone does to the backends of one upstream.

It must pass the same guards as a drain of each backend. Below the feature level of `places`, it is one.
"""

from collections.abc import Iterable, Iterator
from dataclasses import fields, replace
from itertools import batched

from lb.model import State
from lb.registry.commands import (
    BackendCommand,
    BackendFields,
    PatchBackend,
    PatchUpstream,
    Refusal,
    RefusalError,
)
from lb.registry.deploy_changes import is_replaced
from lb.registry.ownership import check_can_roll_back
from lb.registry.state import Registry
from lb.registry.upstream_edit import UpstreamEdit, check_active_min
from lb.registry.validate import EDITS_MAX
from lb.registry.values import BackendEntry


def refusal_of_drain(
    registry: Registry, upstream: str, keys: Iterable[str], active_min: float
) -> Refusal | None:
    """Return the refusal that a drain of all of these backends would get, if any."""
    edit = UpstreamEdit(upstream, registry.upstreams[upstream], registry.lease_generation)
    for key in keys:
        edit.put(key, replace(edit.before.backends[key].with_overrides({}, {}), state=State.DRAINING))
    try:
        check_can_roll_back(registry, edit)
        for part in edit.by_host():
            check_active_min(part, active_min, registry.out_of_service)
    except RefusalError as error:
        return error.refusal
    return None


def stays_retired(registry: Registry, upstream: str, backend: BackendEntry) -> bool:
    """
    Whether a change to a group must leave a backend alone, because a deploy has replaced its version.

    That includes a drain, which would make the deploy's drain an operator's and so erase the evidence.
    """
    deploy = registry.deploys.get(upstream)
    if backend.is_enabled:
        return False
    if backend.drained_by_deploy or is_replaced(deploy, backend):
        return True
    if deploy is None or not deploy.has_taken_over or deploy.reset_revision or backend.backup:
        return False
    # A deploy does not record an old backend that an operator has drained while it was running.
    is_older = backend.revision < deploy.changed.revision
    return is_older and not deploy.settings.select([backend])


def changeable_backends(registry: Registry, upstream: str, keys: Iterable[str]) -> list[BackendEntry]:
    """Return the backends among `keys` that still exist, and that no deploy has retired."""
    entry = registry.upstreams.get(upstream)
    found = (entry.backends.get(key) for key in keys) if entry else ()
    return [each for each in found if each and not stays_retired(registry, upstream, each)]


def state_commands(
    template: PatchUpstream, keys: Iterable[str], state: State, duration_s: float | None
) -> Iterator[BackendCommand]:
    """Yield the commands that give backends a state. Only a command for one backend can have a duration."""
    edit = BackendFields(state=state)
    if duration_s is None:
        for batch in batched(keys, EDITS_MAX, strict=False):
            yield replace(template, edits=tuple((key, edit) for key in batch))
    else:
        common = {each.name: getattr(template, each.name) for each in fields(BackendCommand)}
        yield from (PatchBackend(key=key, fields=edit, duration_s=duration_s, **common) for key in keys)
