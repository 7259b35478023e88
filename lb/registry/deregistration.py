"""
Lets an explicit removal of leased backends pass the `would-empty` and `active_min` guards.

The address of a deregistered backend may soon belong to another application, so it must go even if
it is the last one. The member that proposes the command decides this and sets `force`.
"""

from __future__ import annotations

from dataclasses import replace

from lb.registry.commands import Command, PatchUpstream, RemoveBackend, command_digest
from lb.registry.state import Registry


def removed_backend_keys(command: Command) -> tuple[str, ...]:
    """Return the keys of the backends that a command removes, if it does nothing else."""
    if isinstance(command, RemoveBackend):
        return (command.key,)
    if isinstance(command, PatchUpstream) and all(fields is None for _, fields in command.edits):
        return tuple(key for key, _ in command.edits)
    return ()


def force_if_deregistration(registry: Registry, command: Command) -> Command:
    """Return the command with `force` set if it only removes leased backends, else unchanged."""
    keys = removed_backend_keys(command)
    if not keys:
        return command
    forced = replace(command, force=True)
    result = registry.idempotency_results.get(command.idempotency_cache_key)
    if result is not None:  # A retry must equal the first attempt, even after the removal.
        return forced if result.digest == command_digest(forced) else command
    upstream = registry.upstreams.get(command.upstream)
    entries = [upstream.backends.get(key) if upstream else None for key in keys]
    return forced if all(entry is not None and entry.ttl for entry in entries) else command
