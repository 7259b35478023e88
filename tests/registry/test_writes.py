"""The rules for registry writes made through the API."""

from dataclasses import replace

import pytest

from harness.registries import new_registry
from lb.model import State
from lb.registry.commands import BackendChange, BackendFields, Command, Outcome, RefusalCode, RemoveUpstream
from lb.registry.idempotency import RESULTS_MAX, RecordedResult
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import Actor, Source
from registry.harness import (
    BASE,
    BY,
    A,
    B,
    C,
    app,
    apply_accepted,
    edit,
    first_file,
    patch,
    put,
    refusal_code,
    remove,
    run,
    with_backends,
)

# --- Revisions --------------------------------------------------------------------------------


def test_each_change_increments_the_revision() -> None:
    registry = with_backends(A, B)
    assert registry.revision == 1

    registry = apply_accepted(registry, put(C), patch(A, BackendFields(weight=3)), remove(B))

    assert registry.revision == 4
    assert app(registry).revision == 4
    assert {key: each.revision for key, each in app(registry).backends.items()} == {A: 3, C: 2}


def test_no_op_write_returns_the_current_revision() -> None:
    registry = apply_accepted(with_backends(A, B), put(C), put(C, upstream="app"))
    assert registry.revision == 2

    for command in (
        put(C),
        patch(A, BackendFields()),
        patch(A, BackendFields(weight=1, state=State.ACTIVE, backup=False, labels={})),
        edit({A: BackendFields(weight=1), B: BackendFields()}),
        edit({}),
    ):
        after, reply = run(registry, command)
        assert after is registry
        assert (reply.outcome, reply.revision) == (Outcome.UNCHANGED, 2)


def test_an_upstream_has_the_revision_of_its_own_last_change() -> None:
    registry = apply_accepted(with_backends(A), first_file(A, upstream="web"), put(B, upstream="web"))

    assert app(registry).revision == 1
    assert registry.upstreams["web"].revision == 3


def test_each_backend_shows_who_changed_it_when_and_why() -> None:
    registry = apply_accepted(with_backends(A, B), patch(A, BackendFields(weight=2), at=2_000.25))

    changed = app(registry).backends[A].changed
    assert (changed.by, changed.revision, changed.at) == (BY, 2, 2_000.25)
    assert app(registry).backends[B].changed.revision == 1


# --- PUT --------------------------------------------------------------------------------------


def test_put_adds_a_backend_by_address() -> None:
    registry, reply = run(with_backends(A), put(B))

    backend = app(registry).backends[B]
    assert reply.outcome is Outcome.CREATED
    assert reply.backend == backend
    assert reply.changes == (BackendChange(B, "added"),)
    assert (backend.address, backend.name, backend.weight) == (B, None, 1)
    assert (backend.state, backend.backup, backend.source) == (State.ACTIVE, False, Source.API)


def test_put_adds_a_backend_by_name() -> None:
    registry = apply_accepted(with_backends(A), put("blue", BackendFields(address=B, state=State.DRAINING)))

    backend = app(registry).backends["blue"]
    assert (backend.key, backend.address, backend.state) == ("blue", B, State.DRAINING)


def test_a_name_needs_an_address_the_first_time() -> None:
    registry = with_backends(A)
    assert refusal_code(registry, put("blue")) is RefusalCode.INVALID

    registry = apply_accepted(
        registry, put("blue", BackendFields(address=B)), put("blue", BackendFields(weight=2))
    )

    assert app(registry).backends["blue"].address == B


def test_a_new_address_under_the_same_name_is_a_change() -> None:
    registry = apply_accepted(with_backends(A), put("blue", BackendFields(address=B)))

    after, reply = run(registry, put("blue", BackendFields(address=C)))

    assert list(app(after).backends) == [A, "blue"]
    assert reply.changes == (BackendChange("blue", "changed", ("address",)),)


def test_backend_keyed_by_address_cannot_have_another_address() -> None:
    registry = with_backends(A)

    assert refusal_code(registry, put(A, BackendFields(address=B))) is RefusalCode.INVALID
    assert refusal_code(registry, patch(A, BackendFields(address=B))) is RefusalCode.INVALID


def test_put_resets_omitted_fields_to_defaults() -> None:
    fields = BackendFields(weight=5, backup=True, labels={"rack": "7"})
    registry = apply_accepted(with_backends(A), put(B, fields))

    registry = apply_accepted(registry, put(B, BackendFields(weight=2)))

    backend = app(registry).backends[B]
    assert (backend.weight, backend.backup, backend.labels) == (2, False, {})


def test_put_keeps_state_unless_named() -> None:
    """This ensures that registering again never undoes a drain."""
    registry = apply_accepted(with_backends(A, B), patch(B, BackendFields(state=State.DRAINING)))

    registry = apply_accepted(registry, put(B, BackendFields(weight=2)))
    assert app(registry).backends[B].state is State.DRAINING

    registry = apply_accepted(registry, put(B, BackendFields(state=State.ACTIVE)))
    assert app(registry).backends[B].state is State.ACTIVE


def test_put_on_a_file_backend_transfers_it_to_the_api() -> None:
    registry, reply = run(with_backends(A), put(A))

    assert app(registry).backends[A].source is Source.API
    assert reply.changes == (BackendChange(A, "changed", ("source",)),)
    assert registry.revision == 2


def test_patch_leaves_the_source() -> None:
    registry = apply_accepted(with_backends(A, B), patch(A, BackendFields(weight=4, state=State.DISABLED)))

    assert app(registry).backends[A].source is Source.FILE


# --- PATCH, DELETE ----------------------------------------------------------------------------


def test_patch_changes_only_the_given_fields() -> None:
    fields = BackendFields(weight=5, backup=True, labels={"rack": "7", "zone": "x"}, state=State.DRAINING)
    registry = apply_accepted(with_backends(A), put("blue", replace(fields, address=B)))

    labels = {"rack": None, "row": "2"}
    registry, reply = run(registry, patch("blue", BackendFields(weight=0, labels=labels)))

    backend = app(registry).backends["blue"]
    assert (backend.address, backend.weight, backend.backup) == (B, 0, True)
    assert (backend.state, backend.labels) == (State.DRAINING, {"zone": "x", "row": "2"})
    assert reply.changes == (BackendChange("blue", "changed", ("weight", "labels")),)


def test_removal_is_immediate() -> None:
    registry, reply = run(with_backends(A, B), remove(A))

    assert list(app(registry).backends) == [B]
    assert reply.changes == (BackendChange(A, "removed"),)


@pytest.mark.parametrize(
    "command",
    [
        patch(C, BackendFields(weight=2)),
        remove(C),
        edit({A: BackendFields(weight=2), C: BackendFields(weight=2)}),
        edit({A: BackendFields(weight=2), C: None}),
        put(A, upstream="ap"),
        patch(A, BackendFields(), upstream="ap"),
        remove(A, upstream="ap"),
        edit({}, upstream="ap"),
        RemoveUpstream(**{**BASE, "upstream": "ap"}),
    ],
)
def test_missing_target_returns_not_found(command: Command) -> None:
    assert refusal_code(with_backends(A, B), command) is RefusalCode.NOT_FOUND


def test_several_backends_change_in_one_revision() -> None:
    registry = with_backends(A, B, C)

    after, reply = run(
        registry, edit({A: BackendFields(state=State.DRAINING), B: None, C: BackendFields(weight=7)})
    )

    assert after.revision == 2
    assert reply.backend is None
    assert [(change.key, change.action) for change in reply.changes] == [
        (B, "removed"),
        (A, "changed"),
        (C, "changed"),
    ]
    assert {each.revision for each in app(after).backends.values()} == {2}


def test_multi_backend_edit_is_atomic() -> None:
    edits = {A: BackendFields(weight=9), B: BackendFields(address=C)}

    assert refusal_code(with_backends(A, B), edit(edits)) is RefusalCode.INVALID


def test_blue_becomes_green_in_one_revision() -> None:
    """Only the result is validated; no backend is active midway."""
    registry = apply_accepted(
        with_backends("10.0.0.1:80"), put("green", BackendFields(address=B, state=State.DISABLED))
    )

    apply_accepted(
        registry, edit({A: BackendFields(state=State.DRAINING), "green": BackendFields(state=State.ACTIVE)})
    )


# --- Conditions -------------------------------------------------------------------------------


def test_if_match_takes_the_upstreams_revision_or_the_backends() -> None:
    registry = apply_accepted(
        with_backends(A, B), patch(A, BackendFields(weight=2)), patch(B, BackendFields(weight=2))
    )
    assert app(registry).revision == 3

    for fit in ((3,), (2,), (9, 2), "*"):
        apply_accepted(registry, patch(A, BackendFields(weight=5), if_match=fit))
        apply_accepted(registry, put(A, BackendFields(weight=5), if_match=fit))
        apply_accepted(registry, remove(A, if_match=fit))
    for unfit in ((1,), (4,), ()):
        assert (
            refusal_code(registry, patch(A, BackendFields(), if_match=unfit))
            is RefusalCode.PRECONDITION_FAILED
        )
        assert refusal_code(registry, put(A, if_match=unfit)) is RefusalCode.PRECONDITION_FAILED
        assert refusal_code(registry, remove(A, if_match=unfit)) is RefusalCode.PRECONDITION_FAILED


def test_if_match_of_several_backends_is_the_upstreams_revision() -> None:
    registry = apply_accepted(
        with_backends(A, B), patch(A, BackendFields(weight=2)), patch(B, BackendFields(weight=2))
    )
    edits = {A: BackendFields(weight=7)}

    apply_accepted(registry, edit(edits, if_match=(3,)))
    apply_accepted(registry, edit(edits, if_match="*"))
    assert refusal_code(registry, edit(edits, if_match=(2,))) is RefusalCode.PRECONDITION_FAILED


def test_if_match_on_a_missing_backend() -> None:
    registry = with_backends(A)

    apply_accepted(registry, put(B, if_match=(1,)))  # Nothing in the upstream has changed.
    assert refusal_code(registry, put(B, if_match="*")) is RefusalCode.PRECONDITION_FAILED
    assert refusal_code(registry, put(B, if_match=(7,))) is RefusalCode.PRECONDITION_FAILED
    # A precondition is ignored if the response would be 404 anyway (RFC 9110, 13.2.1).
    assert refusal_code(registry, patch(B, BackendFields(), if_match=(7,))) is RefusalCode.NOT_FOUND
    assert refusal_code(registry, remove(B, if_match=(7,))) is RefusalCode.NOT_FOUND


def test_only_one_of_two_writes_with_the_same_if_match_succeeds() -> None:
    registry = with_backends(A, B)
    first, second = (patch(A, BackendFields(weight=weight), if_match=(1,)) for weight in (2, 3))

    registry = apply_accepted(registry, first)

    assert refusal_code(registry, second) is RefusalCode.PRECONDITION_FAILED


def test_if_none_match_creates_only() -> None:
    registry = apply_accepted(with_backends(A), put(B, if_none_match=True))

    assert refusal_code(registry, put(B, if_none_match=True)) is RefusalCode.PRECONDITION_FAILED


# --- Idempotency keys -------------------------------------------------------------------------


def test_a_retried_write_applies_once() -> None:
    command = patch(A, BackendFields(weight=2), idempotency_key="k1")
    registry, first = run(with_backends(A), command)
    registry = apply_accepted(registry, patch(A, BackendFields(weight=9)))

    # A later retry through another member is still the same write.
    elsewhere = replace(command, by=replace(BY, member="b"), at=9_999.0, active_min=0.5)
    after, again = run(registry, elsewhere)

    assert after is registry
    assert app(after).backends[A].weight == 9
    assert again.repeated
    assert (again.outcome, again.revision) == (first.outcome, first.revision)


def test_the_same_key_with_another_body_is_refused() -> None:
    registry = apply_accepted(with_backends(A), patch(A, BackendFields(weight=2), idempotency_key="k1"))

    for other in (
        patch(A, BackendFields(weight=3), idempotency_key="k1"),
        put(A, BackendFields(weight=2), idempotency_key="k1"),
        patch(A, BackendFields(weight=2), idempotency_key="k1", force=True),
        patch(A, BackendFields(weight=2), idempotency_key="k1", upstream="web"),
    ):
        assert refusal_code(registry, other) is RefusalCode.KEY_REUSED


def test_a_refusal_is_remembered_too() -> None:
    """Otherwise a late duplicate could apply after its sender was refused."""
    command = remove(A, idempotency_key="k1")
    registry, first = run(with_backends(A), command)
    assert first.refusal
    assert first.refusal.code is RefusalCode.WOULD_EMPTY

    registry = apply_accepted(registry, put(B))
    after, again = run(registry, command)

    assert A in app(after).backends
    assert again.refusal == first.refusal
    assert again.repeated


def test_each_token_has_its_own_keys() -> None:
    registry = apply_accepted(with_backends(A, B), remove(A, idempotency_key="k1"))
    other = remove(B, idempotency_key="k1", by=Actor(token="dev"), force=True)

    assert app(apply_accepted(registry, other)).backends == {}


def test_storing_a_response_creates_no_revision() -> None:
    registry = with_backends(A)

    after, reply = run(registry, patch(A, BackendFields(), idempotency_key="k1"))

    assert after.revision == registry.revision
    assert after.upstreams is registry.upstreams
    assert reply.outcome is Outcome.UNCHANGED


def test_the_last_ten_thousand_keys_are_kept() -> None:
    registry = with_backends(A)
    result, results = registry_with_answer(registry), registry.idempotency_results
    for number in range(RESULTS_MAX):
        results = results.with_result(f"/k{number}", result)
    registry = replace(registry, idempotency_results=results)

    registry, _ = apply(registry, put(B, idempotency_key="new"))

    assert len(registry.idempotency_results) == RESULTS_MAX == 10_000
    assert "/k0" not in registry.idempotency_results
    assert "/k1" in registry.idempotency_results
    assert "ops/new" in registry.idempotency_results


def registry_with_answer(registry: Registry) -> RecordedResult:
    after, _ = apply(registry, put(B, idempotency_key="x"))
    return after.idempotency_results["ops/x"]


# --- Minimum of active backends ---------------------------------------------------------------


@pytest.mark.parametrize(
    "command",
    [
        remove(A),
        patch(A, BackendFields(state=State.DRAINING)),
        patch(A, BackendFields(state=State.DISABLED)),
        patch(A, BackendFields(weight=0)),  # Weight 0 serves only sticky traffic, and no new clients.
        put(A, BackendFields(state=State.DRAINING)),
        edit({A: None}),
        edit({A: BackendFields(state=State.DRAINING)}),
    ],
)
def test_no_write_leaves_an_upstream_without_an_active_backend(command: Command) -> None:
    registry = apply_accepted(with_backends(A, B), patch(B, BackendFields(state=State.DRAINING)))

    assert refusal_code(registry, command) is RefusalCode.WOULD_EMPTY
    apply_accepted(registry, replace(command, force=True))


def test_empty_upstream_accepts_writes() -> None:
    """An upstream may start empty and be filled with inactive backends."""
    registry = apply_accepted(new_registry(), first_file())

    registry = apply_accepted(
        registry, put(A, BackendFields(state=State.DRAINING)), put(B, BackendFields(weight=0))
    )
    registry = apply_accepted(registry, patch(A, BackendFields(labels={"a": "b"})), remove(B))

    apply_accepted(registry, patch(A, BackendFields(state=State.ACTIVE)))


def test_a_backup_counts_as_active() -> None:
    registry = apply_accepted(with_backends(A), put(B, BackendFields(backup=True)))

    apply_accepted(registry, remove(A))


@pytest.mark.parametrize(
    ("share", "of", "may_drain"),
    [(0.0, 4, 3), (0.2, 5, 4), (0.21, 5, 3), (0.5, 4, 2), (0.75, 4, 1), (0.07, 100, 93), (1, 3, 0)],
)
def test_active_min_sets_the_fraction_that_must_stay_active(share: float, of: int, may_drain: int) -> None:
    addresses = [f"10.0.0.{n}:80" for n in range(of)]
    registry = with_backends(*addresses)
    drain, more = BackendFields(state=State.DRAINING), {"active_min": share}

    apply_accepted(registry, edit(dict.fromkeys(addresses[:may_drain], drain), **more))
    # The same applies to removal.
    apply_accepted(registry, edit(dict.fromkeys(addresses[:may_drain]), **more))
    too_many = edit(dict.fromkeys(addresses[: may_drain + 1], drain), **more)
    assert refusal_code(registry, too_many) is RefusalCode.WOULD_EMPTY
    too_many = edit(dict.fromkeys(addresses[: may_drain + 1]), **more)
    assert refusal_code(registry, too_many) is RefusalCode.WOULD_EMPTY
    apply_accepted(registry, replace(too_many, force=True))


def test_write_that_deactivates_nothing_is_allowed_below_active_min() -> None:
    drain = BackendFields(state=State.DRAINING)
    registry = apply_accepted(with_backends(A, B, C), edit({A: drain, B: drain}))

    registry = apply_accepted(
        registry,
        patch(C, BackendFields(weight=2), active_min=0.9),
        remove(A, active_min=0.9),
        put("10.0.0.4:80", BackendFields(state=State.DISABLED), active_min=0.9),
    )
    apply_accepted(registry, edit({C: drain, B: BackendFields(state=State.ACTIVE)}, active_min=0.9))


# --- Upstreams --------------------------------------------------------------------------------


def test_an_upstream_that_no_config_names_can_be_removed() -> None:
    registry, reply = run(with_backends(A), RemoveUpstream(**BASE))

    assert registry.upstreams == {}
    assert reply.revision == 2


def test_an_upstream_that_a_config_names_stays() -> None:
    command = RemoveUpstream(used_by=("a", "c"), **BASE)

    assert refusal_code(with_backends(A), command) is RefusalCode.UPSTREAM_IN_USE
