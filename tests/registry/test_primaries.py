"""The record of an upstream's primary."""

from typing import Any

import pytest

from harness.registries import new_registry
from lb.registry.commands import Command, Outcome
from lb.registry.primaries import ForgetPrimary, OpenPrimary, SetPrimary
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import Actor

A, B = "10.0.0.1:5432", "10.0.0.2:5432"
ABOUT: dict[str, Any] = {"upstream": "db", "by": Actor("ops", "a"), "at": 2_000.0}


def after(*commands: Command) -> Registry:
    registry = new_registry()
    for command in commands:
        registry, reply = apply(registry, command)
        assert reply.outcome is Outcome.CHANGED
    return registry


@pytest.mark.parametrize(
    "late",
    [
        SetPrimary(endpoint=A, epoch=1, **ABOUT),
        OpenPrimary(epoch=1, **ABOUT),
        ForgetPrimary(epoch=1, **ABOUT),
    ],
    ids=lambda each: each.kind,
)
def test_decision_about_a_replaced_record_has_no_effect(late: Command) -> None:
    registry = after(SetPrimary(endpoint=A, **ABOUT), SetPrimary(endpoint=B, **ABOUT))
    assert apply(registry, late)[0] is registry


def test_only_another_endpoint_closes_the_record() -> None:
    registry = after(SetPrimary(endpoint=A, **ABOUT), OpenPrimary(epoch=1, **ABOUT))
    assert apply(registry, SetPrimary(endpoint=A, **ABOUT))[0].primaries["db"].open
    assert not apply(registry, SetPrimary(endpoint=B, **ABOUT))[0].primaries["db"].open


@pytest.mark.parametrize(("last", "switches"), [(A, 0), (B, 1)])
def test_gap_without_a_primary_is_no_switch_by_itself(last: str, switches: int) -> None:
    registry = after(*(SetPrimary(endpoint=each, **ABOUT) for each in (A, "", last)))
    assert registry.primaries["db"].switches == switches
