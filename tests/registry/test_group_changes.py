"""The commands that drain or enable a machine, together with deploys and timed changes."""

from __future__ import annotations

from lb.model import State
from lb.registry.commands import PatchUpstream, RefusalCode
from lb.registry.group_changes import changeable_backends, undo_commands, with_state
from lb.registry.state import Registry
from registry.harness import BASE, A, B, C, app, apply_accepted, patch, refusal_code, with_backends
from registry.test_deploys import DRAINED, TO_SUCCESS, advance, start

TEMPLATE = PatchUpstream(edits=(), **BASE)


def changeable(registry: Registry) -> list[str]:
    return [each.key for each in changeable_backends(registry, "app", [A, B, C])]


def test_an_old_backend_that_was_drained_during_a_deploy_stays_drained() -> None:
    running = apply_accepted(with_backends(A, B), start(C), patch(A, DRAINED))
    assert changeable(running) == [A, B, C]

    done = advance(running, *TO_SUCCESS)

    assert A in app(done).backends
    assert changeable(apply_accepted(done, patch(C, DRAINED, force=True))) == [C]


def test_a_group_cannot_take_all_old_backends_from_a_running_deploy() -> None:
    running = apply_accepted(with_backends(A, B), start(C))
    command = with_state(TEMPLATE, changeable_backends(running, "app", [A, B]), State.DRAINING)

    assert refusal_code(running, command) is RefusalCode.WOULD_EMPTY


def test_an_undo_restores_lasting_and_timed_states() -> None:
    before = apply_accepted(with_backends(A, B, C), patch(A, DRAINED, duration_s=60.0))
    backends = changeable_backends(before, "app", [A, B])
    drained = apply_accepted(before, with_state(TEMPLATE, backends, State.DRAINING))

    after = apply_accepted(drained, *undo_commands(TEMPLATE, backends))

    for old in backends:
        new = app(after).backends[old.key]
        assert (new.state, new.until, new.revert_to) == (old.state, old.until, old.revert_to)
