"""Changing the traffic splits of several routes with one command."""

from typing import Any

import pytest

from harness.registries import new_registry
from lb.registry import splits
from lb.registry.commands import Outcome, RefusalCode
from lb.registry.splits import SetSplits, Shares
from lb.registry.state_machine import apply
from lb.registry.values import Actor
from registry.harness import apply_accepted, refusal_code

BY = Actor(token="deploy", member="a")
BLUE, GREEN = (("blue", 1.0),), (("green", 1.0),)
EMPTY = new_registry()


def switch(*changes: tuple[str, Shares], **more: Any) -> SetSplits:
    return SetSplits(splits=changes, by=BY, at=1.0, **more)


def test_routes_change_in_one_revision() -> None:
    before = apply_accepted(EMPTY, switch(("a", BLUE), ("b", BLUE), ("c", BLUE), ("d", GREEN)))
    command = switch(("a", GREEN), ("b", ()), ("d", GREEN))

    after = apply_accepted(before, command)

    assert after.revision == 2
    assert {route: (each.shares, each.changed.revision) for route, each in after.splits.items()} == {
        "a": (GREEN, 2),
        "c": (BLUE, 1),
        "d": (GREEN, 2),
    }
    assert apply(after, command)[1].outcome is Outcome.UNCHANGED


@pytest.mark.parametrize(
    ("command", "code"),
    [
        (switch(("a", GREEN), ("b", (("green", 0.5),))), RefusalCode.INVALID),
        (switch(("a", GREEN), ("a", BLUE)), RefusalCode.INVALID),
        (switch(), RefusalCode.INVALID),
        (switch(("a", GREEN), ("b", GREEN), if_match=(1,)), RefusalCode.PRECONDITION_FAILED),
        (switch(("a", GREEN), ("b", GREEN), ("c", GREEN)), RefusalCode.TOO_MANY),
    ],
)
def test_one_refused_route_refuses_all(
    command: SetSplits, code: RefusalCode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(splits.SPLITS, "rows_max", 2)
    before = apply_accepted(EMPTY, switch(("a", BLUE)))

    assert refusal_code(before, command) is code
    assert apply(before, command)[0] is before
