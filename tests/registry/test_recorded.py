"""The disk and wire formats stay stable; see `recorded`."""

import json
from typing import Any

import pytest

from lb.registry.serialize import from_dict, to_dict
from registry.harness import json_round_trip
from registry.recorded import FILE, course, defaults, kinds, largest

RECORDED: dict[str, Any] = json.loads(FILE.read_text())
HINT = "a member of another version would read or hash it otherwise; see tests/registry/recorded.py"


@pytest.mark.parametrize("name", kinds())
def test_value_serialization_matches_the_recording(name: str) -> None:
    kind = kinds()[name]
    was, by_default = RECORDED["values"].get(name, {}), RECORDED["defaults"].get(name, {})

    assert json_round_trip(to_dict(from_dict(kind, was))) == was, HINT
    assert by_default.items() <= json_round_trip(defaults(kind)).items(), HINT
    assert set(was) == set(to_dict(largest(kind))), "`make -f tools/Makefile compat-list` records what is new"


def test_no_recorded_value_type_is_removed() -> None:
    assert set(RECORDED["values"]) <= set(kinds()), HINT


def test_recorded_commands_produce_the_recorded_state() -> None:
    was = RECORDED["course"]

    assert list(course([each["command"] for each in was])) == was, HINT
