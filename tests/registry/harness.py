"""Shorthand for registry commands, and the invariants checked after each command."""

import json
from collections.abc import Mapping
from typing import Any

from harness.registries import new_registry
from lb.registry.commands import (
    ApplyFile,
    BackendFields,
    Command,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RefusalCode,
    RemoveBackend,
    Reply,
)
from lb.registry.revision_bump import REVISION_BUMP
from lb.registry.serialize import to_dict
from lb.registry.state import Registry, registry_from_dict
from lb.registry.state_machine import apply
from lb.registry.timed_changes import Override, OverrideTimers, iter_overrides
from lb.registry.values import Actor, FileBackend, UpstreamEntry

A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"
BY = Actor(token="ops", member="a", source="api", note="why not")
BASE: dict[str, Any] = {"upstream": "app", "by": BY, "at": 1_000.5}


def put(key: str, fields: BackendFields | None = None, **more: Any) -> PutBackend:
    return PutBackend(key=key, fields=fields or BackendFields(), **BASE | more)


def patch(key: str, fields: BackendFields, **more: Any) -> PatchBackend:
    return PatchBackend(key=key, fields=fields, **BASE | more)


def remove(key: str, **more: Any) -> RemoveBackend:
    return RemoveBackend(key=key, **BASE | more)


def edit(edits: Mapping[str, BackendFields | None], **more: Any) -> PatchUpstream:
    return PatchUpstream(edits=tuple(edits.items()), **BASE | more)


def first_file(*addresses: str, **more: Any) -> ApplyFile:
    backends = tuple(map(FileBackend, addresses))
    return ApplyFile(declared=backends, **BASE | more)


def with_backends(*addresses: str) -> Registry:
    """A registry at revision 1 whose upstream `app` came from a file."""
    return apply_accepted(new_registry(), first_file(*addresses))


def run(registry: Registry, *commands: Command) -> tuple[Registry, Reply]:
    """Apply the commands, checking invariants after each; return the last reply."""
    replies = []
    for command in commands:
        before, (registry, reply) = registry, apply(registry, command)
        check(before, registry, reply)
        replies.append(reply)
    return registry, replies[-1]


def apply_accepted(registry: Registry, *commands: Command) -> Registry:
    """Apply the commands and assert that none is refused."""
    for command in commands:
        registry, reply = run(registry, command)
        assert reply.outcome is not Outcome.REFUSED, reply.refusal
    return registry


def intents_due(registry: Registry, wall: float) -> tuple[Override, ...]:
    """Return the expired overrides as seen by a leader that did not observe them being set."""
    return OverrideTimers().expired_overrides(iter_overrides(registry), 0.0, wall)


def refusal_code(registry: Registry, command: Command) -> RefusalCode:
    after, reply = run(registry, command)
    assert reply.refusal is not None, reply
    assert (after.upstreams, after.revision) == (registry.upstreams, registry.revision)
    return reply.refusal.code


def check(before: Registry, after: Registry, reply: Reply) -> None:
    """Assert the invariants that hold after every command."""
    assert not reply.failed, reply.refusal
    assert reply.revision == after.revision or reply.repeated
    raised = after.revision - before.revision
    assert raised in (0, 1) or raised >= REVISION_BUMP  # See `revision_bump`.
    assert (reply.refusal is not None) == (reply.outcome is Outcome.REFUSED)
    assert registry_from_dict(json_round_trip(to_dict(after))) == after
    for entry in after.upstreams.values():
        assert entry.revision <= after.revision
        for key, backend in entry.backends.items():
            assert key == backend.key
            assert backend.revision <= entry.revision


def json_round_trip(plain: Any) -> Any:
    return json.loads(json.dumps(plain))


def app(registry: Registry) -> UpstreamEntry:
    return registry.upstreams["app"]


def refusal_code_fast(registry: Registry, command: Command) -> RefusalCode:
    """Like `refusal_code`, but without serializing a large registry."""
    after, reply = apply(registry, command)
    assert after is registry
    assert reply.refusal
    assert not reply.failed, reply.refusal
    return reply.refusal.code
