"""Temporary backend overrides (intents), which expire and restore the previous values."""

from dataclasses import replace
from typing import Any

import pytest

from lb.model import State
from lb.registry.commands import ApplyFile, BackendFields, EndOverrides, PatchBackend, RefusalCode
from lb.registry.serialize import to_dict
from lb.registry.state import Registry
from lb.registry.timed_changes import DUE_MAX, OverrideTimers, fields_ending_at, iter_overrides
from lb.registry.values import Actor, BackendEntry
from registry.harness import (
    BASE,
    A,
    B,
    app,
    apply_accepted,
    intents_due,
    patch,
    put,
    refusal_code,
    remove,
    run,
    with_backends,
)

DRAINING = BackendFields(state=State.DRAINING)
DISABLED = BackendFields(state=State.DISABLED)
AT = 1_000.5  # The time at which the kit's commands are proposed.


def over(registry: Registry, now: float) -> Registry:
    """Expire the overrides that a leader would expire at `now`."""
    return apply_accepted(registry, EndOverrides(by=put(A).by, at=now, due=intents_due(registry, now)))


def of(registry: Registry, key: str = A) -> BackendEntry:
    return app(registry).backends[key]


def test_temporary_drain_expires() -> None:
    registry = apply_accepted(with_backends(A, B), patch(A, DRAINING, duration_s=60.0))
    assert of(registry).state is State.DRAINING
    assert of(registry).until == AT + 60

    assert intents_due(registry, AT + 59.9) == ()
    after = over(registry, AT + 60)

    assert (of(after).state, of(after).until) == (State.ACTIVE, None)
    assert after.revision == registry.revision + 1


class ObservedRegistry:
    """A registry and a member that observes its overrides."""

    def __init__(self) -> None:
        self.registry = with_backends(A, B)
        self.clock = OverrideTimers()

    def say(self, command: PatchBackend, now: float) -> None:
        self.registry, reply = run(self.registry, command)
        self.clock.note_change(command, reply, now)

    def due(self, now: float) -> list[str]:
        """Return the fields that revert at `now`."""
        expired = self.clock.expired_overrides(iter_overrides(self.registry), now, wall=AT + now)
        return [name for _, key, until in expired for name in fields_ending_at(of(self.registry, key), until)]


@pytest.mark.parametrize("apart", [3_600.0, 0.0, -3_600.0])
def test_override_duration_is_independent_of_the_proposers_clock(apart: float) -> None:
    watched = ObservedRegistry()
    watched.say(patch(A, DRAINING, duration_s=10.0, at=AT + 5 + apart), now=5.0)

    assert not watched.due(14.9)
    assert watched.due(15.0)


@pytest.mark.parametrize("apart", [7_200.0, -7_200.0])
def test_weight_override_from_a_skewed_clock_does_not_shorten_a_drain(apart: float) -> None:
    watched = ObservedRegistry()
    watched.say(patch(A, DRAINING, duration_s=3_600.0), now=0.0)
    watched.say(patch(A, BackendFields(weight=5), duration_s=60.0, at=AT + 9 + apart), now=9.0)

    assert [watched.due(now) for now in (68.0, 69.0, 3_599.0)] == [[], ["weight"], ["weight"]]
    assert "state" in watched.due(3_600.0)


def test_repeated_drain_may_shorten_the_duration() -> None:
    watched = ObservedRegistry()
    watched.say(patch(A, DRAINING, duration_s=3_600.0), now=0.0)
    watched.say(patch(A, DRAINING, duration_s=60.0, at=AT + 9), now=9.0)

    assert watched.due(69.0)


def test_stacked_overrides_restore_the_original_values() -> None:
    registry = apply_accepted(
        with_backends(A, B),
        patch(A, DRAINING, duration_s=60.0),
        patch(A, BackendFields(state=State.DISABLED, weight=5), duration_s=10.0),
    )

    after = of(over(registry, AT + 10))

    assert (after.state, after.weight) == (State.ACTIVE, 1)


@pytest.mark.parametrize("is_drain_first", [True, False])
@pytest.mark.parametrize(
    ("drain_s", "weight_s", "between"), [(60.0, 900.0, (State.ACTIVE, 5)), (900.0, 60.0, (State.DRAINING, 1))]
)
def test_each_field_has_its_own_end(
    drain_s: float, weight_s: float, between: tuple[State, int], is_drain_first: bool
) -> None:
    commands = [
        patch(A, DRAINING, duration_s=drain_s),
        patch(A, BackendFields(weight=5), duration_s=weight_s),
    ]
    registry = apply_accepted(with_backends(A, B), *(commands if is_drain_first else commands[::-1]))
    first = over(registry, AT + 60)
    last = of(over(first, AT + 900))

    assert (of(registry).until, of(registry).ends) == (
        AT + drain_s,
        {"state": AT + drain_s, "weight": AT + weight_s},
    )
    assert (of(first).state, of(first).weight, of(first).until) == (*between, AT + 900)
    assert (last.state, last.weight, last.until, last.other_ends, last.set_by) == (
        State.ACTIVE,
        1,
        None,
        {},
        {},
    )


@pytest.mark.parametrize("drain_s", [None, 900.0])
def test_each_field_keeps_its_own_note(drain_s: float | None) -> None:
    def notes(registry: Registry) -> dict[str, str]:
        return {name: of(registry).change_of(name).by.note for name in of(registry).exceptional_fields}

    registry = apply_accepted(
        with_backends(A, B),
        patch(A, DRAINING, duration_s=drain_s, by=Actor(note="disk")),
        patch(A, BackendFields(weight=5), duration_s=60.0, by=Actor(note="load")),
        patch(A, BackendFields(labels={"a": "b"}), by=Actor(note="label")),
    )

    assert notes(registry) == {"state": "disk", "weight": "load"}
    assert notes(over(registry, AT + 60)) == notes(apply_accepted(registry, put(A))) == {"state": "disk"}
    assert notes(apply_accepted(registry, patch(A, DISABLED, by=Actor(note="gone"))))["state"] == "gone"


@pytest.mark.parametrize("state", list(State))
def test_a_drain_has_its_note_again_after_temporary_states(state: State) -> None:
    registry = apply_accepted(
        with_backends(A, B),
        patch(A, DRAINING, by=Actor(note="disk")),
        patch(A, BackendFields(state=state), duration_s=30.0, by=Actor(note="trial")),
        patch(A, BackendFields(state=state), duration_s=60.0, by=Actor(note="longer trial")),
        patch(A, BackendFields(weight=5), by=Actor(note="load")),
    )

    resumed = of(over(registry, AT + 60))
    replaced = of(apply_accepted(registry, patch(A, DRAINING, by=Actor(note="fan"))))

    assert of(registry).change_of("state").by.note == "longer trial"
    assert (resumed.change_of("state").by.note, resumed.change_of("state").at) == ("disk", AT + 60)
    assert list(resumed.set_by) == ["state"]
    assert (replaced.change_of("state").by.note, replaced.set_by) == ("fan", {})


def test_overrides_share_their_end_while_a_member_is_older() -> None:
    registry = apply_accepted(
        replace(with_backends(A, B), feature_level=2),
        patch(A, DRAINING, duration_s=3_600.0),
        patch(A, BackendFields(weight=5), duration_s=60.0),
    )

    assert intents_due(registry, AT + 60) == ()
    assert not to_dict(of(registry)).keys() & {"other_ends", "set_by"}
    after = of(over(registry, AT + 3_600))
    assert (after.state, after.weight) == (State.ACTIVE, 1)


def test_overrides_expired_per_command_are_limited() -> None:
    keys = [f"h{n}:80" for n in range(DUE_MAX + 1)]
    start = with_backends(A, *keys)
    drained = {key: replace(app(start).backends[key], until=1.0, revert_to={"weight": 2}) for key in keys}
    upstream = replace(app(start), backends={**app(start).backends, **drained})
    registry = replace(start, upstreams={"app": upstream})

    once = over(registry, AT)
    assert len(intents_due(once, AT)) == 1
    assert intents_due(over(once, AT), AT) == ()


@pytest.mark.parametrize(
    ("meanwhile", "state", "weight"),
    [
        (patch(A, DRAINING), State.DRAINING, 1),
        (patch(A, BackendFields(weight=7)), State.ACTIVE, 7),
        (put(A), State.ACTIVE, 1),
        (put(A, DISABLED), State.DISABLED, 1),
    ],
)
def test_permanent_change_survives_expiry_of_an_override(meanwhile: Any, state: State, weight: int) -> None:
    begun = patch(A, BackendFields(state=State.DRAINING, weight=3), duration_s=60.0)
    registry = apply_accepted(with_backends(A, B), begun, meanwhile)

    after = of(over(registry, AT + 60))

    assert (after.state, after.weight, after.until) == (state, weight, None)


def test_weight_changed_by_a_file_survives_expiry_of_an_override() -> None:
    description = of(with_backends(A, B))
    registry = apply_accepted(with_backends(A, B), patch(A, BackendFields(weight=3), duration_s=60.0))
    view = app(registry).last_applied
    assert view is not None
    before = tuple(view.declared.values())
    after = tuple(type(each)(each.address, weight=9) for each in before)
    registry = apply_accepted(registry, ApplyFile(declared=after, base=view.version, **BASE))

    assert of(over(registry, AT + 60)).weight == 9
    assert description.weight == 1


def test_override_expiry_never_leaves_an_upstream_without_backends() -> None:
    registry = apply_accepted(
        with_backends(A, B),
        patch(A, DRAINING),
        patch(A, BackendFields(state=State.ACTIVE), duration_s=60.0),
        remove(B),
    )

    after = of(over(registry, AT + 60))

    assert (after.state, after.until) == (State.ACTIVE, None)


@pytest.mark.parametrize(
    ("fields", "lasts"),
    [
        (DRAINING, 0),
        (DRAINING, 367 * 86_400.0),
        (DRAINING, True),
        (BackendFields(labels={"a": "b"}), 60.0),
        (BackendFields(ttl=15.0), 60.0),
    ],
)
def test_invalid_temporary_override_is_refused(fields: BackendFields, lasts: float) -> None:
    assert refusal_code(with_backends(A, B), patch(A, fields, duration_s=lasts)) is RefusalCode.INVALID
