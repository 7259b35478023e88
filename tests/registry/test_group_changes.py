"""The commands that drain or enable a machine, together with deploys and timed changes."""

from lb.model import State
from lb.registry.commands import PatchUpstream, RefusalCode
from lb.registry.group_changes import changeable_backends, refusal_of_drain, state_commands
from lb.registry.state import Registry
from lb.registry.validate import EDITS_MAX
from registry.harness import BASE, A, B, C, app, apply_accepted, patch, with_backends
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

    assert refusal_of_drain(running, "app", [A], 0.0) is None
    assert refusal_of_drain(running, "app", [A, B], 0.0).code is RefusalCode.WOULD_EMPTY


def test_a_group_may_have_more_backends_than_one_command() -> None:
    keys = [f"10.9.0.1:{port}" for port in range(1, EDITS_MAX + 2)]
    registry = with_backends(A, *keys)

    after = apply_accepted(registry, *state_commands(TEMPLATE, keys, State.DRAINING, None))

    assert refusal_of_drain(registry, "app", keys, 0.0) is None
    assert [key for key, each in app(after).backends.items() if each.is_active] == [A]
