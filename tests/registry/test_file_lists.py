"""How the registry applies or skips the backend list of a config file."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from harness.registries import new_registry
from lb.model import State
from lb.registry.commands import ApplyFile, BackendChange, BackendFields, Outcome, RefusalCode, SyncFile
from lb.registry.state import Registry
from lb.registry.values import Actor, FileBackend, Source
from registry.harness import BASE, A, C, app, apply_accepted, patch, put, refusal_code, remove, run

NEW = new_registry()


def file_backends(text: str) -> tuple[FileBackend, ...]:
    """Parse a backend list: `a=1 b=3+` is a with weight 1 and backup b with weight 3."""
    backends = []
    for word in text.split():
        name, _, weight = word.partition("=")
        backup = weight.endswith("+")
        backends.append(FileBackend(f"{name}:80", name, int(weight.rstrip("+") or 1), backup))
    return tuple(backends)


def file(backends: str | None, **more: Any) -> ApplyFile:
    """Build the edit of a single instance, which needs no base."""
    declared = None if backends is None else file_backends(backends)
    more.setdefault("is_standalone", True)
    return ApplyFile(declared=declared, **BASE | more)


def holds(registry: Registry) -> str:
    """Return the upstream's backends in the notation of `file_backends`."""
    return written(app(registry).backends)


def cluster_list(registry: Registry) -> str:
    """Return the last-applied backend list in the notation of `file_backends`."""
    last_applied = app(registry).last_applied
    return "nothing" if last_applied is None else written(last_applied.declared)


def written(backends: Mapping[str, Any]) -> str:
    return " ".join(f"{key}={each.weight}{'+' * each.backup}" for key, each in sorted(backends.items()))


# --- The first file ---------------------------------------------------------------------------


def test_a_new_upstream_is_taken_from_the_file() -> None:
    registry, reply = run(NEW, file("a=1 b=3+"))

    assert reply.outcome is Outcome.CREATED
    assert [(change.key, change.action) for change in reply.changes] == [("a", "added"), ("b", "added")]
    assert holds(registry) == cluster_list(registry) == "a=1 b=3+"
    assert {each.source for each in app(registry).backends.values()} == {Source.FILE}


def test_a_new_upstream_may_start_empty() -> None:
    registry, reply = run(NEW, file(""))

    assert (reply.outcome, reply.revision) == (Outcome.CREATED, 1)
    assert (holds(registry), cluster_list(registry)) == ("", "")


def test_file_without_a_backends_key_leaves_backends_unchanged() -> None:
    registry, reply = run(NEW, file(None))
    assert (reply.outcome, cluster_list(registry)) == (Outcome.CREATED, "nothing")

    registry = apply_accepted(registry, put(A))
    after, reply = run(registry, file(None))

    assert after is registry
    assert reply.outcome is Outcome.UNCHANGED


def test_an_empty_list_removes_and_no_list_does_not() -> None:
    registry = apply_accepted(NEW, file("a b"))

    assert holds(apply_accepted(registry, file(None))) == "a=1 b=1"
    assert refusal_code(registry, file("")) is RefusalCode.WOULD_EMPTY
    assert holds(apply_accepted(registry, file("", force=True))) == ""


def test_first_backend_list_is_merged_with_api_backends() -> None:
    registry = apply_accepted(NEW, file(None), put("x", BackendFields(address=C)))

    registry = apply_accepted(registry, file("a b"))

    assert holds(registry) == "a=1 b=1 x=1"


# --- A change applies once --------------------------------------------------------------------


def test_a_change_is_applied_and_the_list_moves() -> None:
    registry = apply_accepted(NEW, file("a b c"))

    registry, reply = run(registry, file("a=5 c d"))

    assert reply.changes == (
        BackendChange("b", "removed"),
        BackendChange("a", "changed", ("weight",)),
        BackendChange("d", "added"),
    )
    assert registry.revision == 2  # All changes from one file form one command.
    assert holds(registry) == cluster_list(registry) == "a=5 c=1 d=1"


def test_the_order_in_the_file_is_no_change() -> None:
    registry = apply_accepted(NEW, file("a b"))

    after, reply = run(registry, file("b a"))

    assert after is registry
    assert reply.outcome is Outcome.UNCHANGED


def test_change_applies_once_when_several_instances_report_it() -> None:
    registry = apply_accepted(NEW, file("a b"), file("a=5 b c"))
    registry = apply_accepted(registry, patch("a", BackendFields(weight=9)), remove("c"))

    after, reply = run(registry, file("a=5 b c"))

    assert after is registry
    assert (reply.outcome, reply.skipped) == (Outcome.UNCHANGED, False)


def test_crash_between_commit_and_saving_state_is_harmless() -> None:
    """The change is proposed again and recognized as already applied."""
    change = file("a=5")
    registry = apply_accepted(NEW, file("a b"), change, patch("a", BackendFields(state=State.ACTIVE)))

    after, _ = run(registry, change)

    assert after is registry


# --- Compare-and-set --------------------------------------------------------------------------

MEMBER = Actor(member="m")
FIRST, CURRENT = (1, 10.0), (3, 30.0)  # Two versions that have the same list.


@pytest.mark.parametrize(
    ("backends", "fields", "result", "serial"),
    [
        ("green", {"base": CURRENT}, "green", 5),
        ("green", {"base": FIRST}, "blue", 5),
        ("blue red", {"base": FIRST}, "blue", 5),
        ("green", {"base": (3, 7.0)}, "blue", 5),  # The same revision of another cluster.
        ("green", {}, "blue", 5),
        ("green", {"serial": 6}, "green", 6),
        ("green", {"serial": 5}, "blue", 5),
        ("green", {"serial": 5, "base": CURRENT}, "green", 5),
        ("green", {"serial": 4, "base": CURRENT}, "blue", 5),
        ("green", {"serial": 0, "base": CURRENT}, "blue", 5),
        ("blue", {"serial": 6}, "blue", 6),
        ("blue", {"serial": 4}, "blue", 5),
        ("green", {"serial": 4, "is_standalone": True}, "green", 4),
        ("green", {"unconfirmed_since": 30.0}, "green", 5),
        ("green", {"unconfirmed_since": 31.0}, "blue", 5),  # A new machine with the same name.
        ("green", {"unconfirmed_since": 20.0, "at": 25.0}, "blue", 5),  # A delayed proposal.
        ("green", {"unconfirmed_since": 30.0, "by": Actor(member="other")}, "blue", 5),
    ],
)
def test_an_edit_is_compared_by_serial_and_then_by_version(
    backends: str, fields: dict[str, Any], result: str, serial: int
) -> None:
    history = ("blue", 10.0), ("green", 20.0), ("blue", 30.0)
    registry = apply_accepted(NEW, *(file(text, by=MEMBER, at=at, serial=5) for text, at in history))

    after, reply = run(
        registry, file(backends, **{"is_standalone": False, "by": MEMBER, "at": 40.0} | fields)
    )

    applied = after.applied_list("app")
    assert applied is not None
    assert holds(after) == cluster_list(after) == f"{result}=1"
    assert (reply.skipped, applied.serial) == (result != backends, serial)
    assert (applied.version == CURRENT) == (result == "blue")


# --- File and API -----------------------------------------------------------------------------


def test_the_file_never_writes_state() -> None:
    registry = apply_accepted(NEW, file("a b"), patch("a", BackendFields(state=State.DRAINING)))

    registry = apply_accepted(registry, file("a=5 b"))

    backend = app(registry).backends["a"]
    assert (backend.weight, backend.state, backend.source) == (5, State.DRAINING, Source.FILE)


def test_file_removes_only_backends_that_it_still_owns() -> None:
    registry = apply_accepted(NEW, file("a b c"), put("a", BackendFields(weight=2, ttl=15.0)))
    registry = apply_accepted(registry, patch("b", BackendFields(weight=2)))

    registry, reply = run(registry, file("c"))

    assert reply.changes == (BackendChange("b", "removed"),)
    assert holds(registry) == "a=2 c=1"
    assert cluster_list(registry) == "c=1"


def test_changing_only_the_list_creates_a_revision() -> None:
    registry = apply_accepted(NEW, file("a b"), put("a", BackendFields(ttl=15.0)))

    after, reply = run(registry, file("b"))

    assert cluster_list(after) == "b=1"
    assert (reply.outcome, reply.revision) == (Outcome.CHANGED, registry.revision + 1)
    assert app(after).revision == app(registry).revision
    last_applied = app(after).last_applied
    assert last_applied
    assert last_applied.changed.revision == after.revision


def test_what_was_set_through_the_api_survives_an_edit_of_something_else() -> None:
    registry = apply_accepted(NEW, file("a b c"), patch("a", BackendFields(weight=9)), remove("b"), put(A))

    registry = apply_accepted(registry, file("a=1+ b c=4"))

    assert holds(registry) == f"{A}=1 a=9+ c=4"


def test_file_may_list_a_backend_created_through_the_api() -> None:
    """The file takes the backend over, so it also removes it."""
    registry = apply_accepted(NEW, file("a"), put("b", BackendFields(address="b:80", weight=7)))

    registry = apply_accepted(registry, file("a b=3"))
    assert app(registry).backends["b"].weight == 3
    assert app(registry).backends["b"].source is Source.FILE

    registry = apply_accepted(registry, file("a"))
    assert holds(registry) == "a=1"


def test_editing_a_backend_removed_through_the_api_recreates_it() -> None:
    registry = apply_accepted(NEW, file("a b"), remove("b"))
    assert holds(apply_accepted(registry, file("a=2 b"))) == "a=2"

    registry = apply_accepted(registry, file("a b=2"))

    assert holds(registry) == "a=1 b=2"
    assert app(registry).backends["b"].source is Source.FILE


def test_file_can_change_the_address_of_a_named_backend() -> None:
    registry = apply_accepted(NEW, file("a b"))
    moved = (FileBackend("c:80", "a"), *file_backends("b"))

    registry, reply = run(registry, replace(file(""), declared=moved))

    assert reply.changes == (BackendChange("a", "changed", ("address",)),)


# --- Minimum of active backends ---------------------------------------------------------------


def test_file_is_validated_on_its_result_and_refused_atomically() -> None:
    registry = apply_accepted(NEW, file("a b"), patch("a", BackendFields(state=State.DRAINING)))

    assert refusal_code(registry, file("a=7 c=0")) is RefusalCode.WOULD_EMPTY
    assert cluster_list(registry) == "a=1 b=1"
    assert holds(apply_accepted(registry, file("a=7 c=0", force=True))) == "a=7 c=0"
    apply_accepted(registry, file("c"))  # No backend is active midway, but c is at the end.


def test_a_refused_file_can_be_proposed_again() -> None:
    registry = apply_accepted(NEW, file("a b"), put(A), patch(A, BackendFields(state=State.DISABLED)))
    again = file("")
    assert refusal_code(registry, again) is RefusalCode.WOULD_EMPTY

    registry = apply_accepted(registry, patch(A, BackendFields(state=State.ACTIVE)), again)

    assert holds(registry) == f"{A}=1"


def test_a_file_keeps_active_min() -> None:
    registry = apply_accepted(NEW, file("a b c d"))

    assert refusal_code(registry, file("a", active_min=0.5)) is RefusalCode.WOULD_EMPTY
    apply_accepted(registry, file("a b", active_min=0.5))


# --- lb reload --reapply ----------------------------------------------------------------------


def test_sync_sets_the_list_to_the_given_file() -> None:
    registry = apply_accepted(NEW, file("a b", serial=3), patch("b", BackendFields(weight=9)), put(A))

    registry, reply = run(registry, SyncFile(declared=file_backends("a=2 b c"), **BASE))

    assert cluster_list(registry) == "a=2 b=1 c=1"
    assert holds(registry) == f"{A}=1 a=2 b=9 c=1"
    assert [change.key for change in reply.changes] == ["a", "c"]


def test_sync_refuses_to_empty_an_upstream() -> None:
    registry = apply_accepted(NEW, file("a b"))

    assert refusal_code(registry, SyncFile(declared=(), **BASE)) is RefusalCode.WOULD_EMPTY


def test_sync_creates_an_unknown_upstream() -> None:
    registry = apply_accepted(NEW, SyncFile(declared=file_backends("a"), **BASE))

    assert holds(registry) == "a=1"
