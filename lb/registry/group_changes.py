"""
Drains or enables backends of several upstreams with the ordinary commands for one upstream.

No command spans upstreams, so the caller tries all of them first, and undoes them if one loses a race.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields, replace

from lb.model import State
from lb.registry.commands import BackendCommand, BackendFields, PatchBackend, PatchUpstream
from lb.registry.deploy_changes import is_replaced, new_backends
from lb.registry.state import Registry
from lb.registry.values import BackendEntry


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
    return is_older and backend not in new_backends(registry.upstreams[upstream], deploy)


def changeable_backends(registry: Registry, upstream: str, keys: Iterable[str]) -> list[BackendEntry]:
    """Return the backends among `keys` that still exist, and that no deploy has retired."""
    entry = registry.upstreams.get(upstream)
    found = (entry.backends.get(key) for key in keys) if entry else ()
    return [each for each in found if each and not stays_retired(registry, upstream, each)]


def with_state(template: PatchUpstream, backends: Iterable[BackendEntry], state: State) -> PatchUpstream:
    """Return the command that gives the backends `state`, so that the safeguards judge them together."""
    return replace(template, edits=tuple((each.key, BackendFields(state=state)) for each in backends))


def as_timed(command: PatchUpstream, duration_s: float) -> list[PatchBackend]:
    """Return a command for each backend of `command`, because only those commands can have a duration."""
    common = {each.name: getattr(command, each.name) for each in fields(BackendCommand)}
    return [
        PatchBackend(key=key, fields=edit, duration_s=duration_s, **common)
        for key, edit in command.edits
        if edit is not None
    ]


def undo_commands(template: PatchUpstream, before: list[BackendEntry]) -> list[BackendCommand]:
    """Return the commands that bring back the states in `before`, with the rest of any timed change."""
    forced = replace(template, force=True)
    lasting = tuple(
        (each.key, BackendFields(state=State(each.revert_to.get("state", each.state)))) for each in before
    )
    commands: list[BackendCommand] = [replace(forced, edits=lasting)]
    for each in before:
        if "state" in each.revert_to and each.until is not None and each.until > template.at:
            commands += as_timed(with_state(forced, [each], each.state), each.until - template.at)
    return commands
