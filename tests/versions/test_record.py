"""The releases' archives, and the rule that stored types change only with a conversion or a level."""

import json
import tarfile
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from lb.cluster.conversion.steps import STEPS
from lb.registry.commands import SINCE, Command
from lb.registry.values import FEATURE_LEVEL
from lb.storage.data_format import DATA_FORMAT
from registry import recorded
from versions import record
from versions.record import RELEASES, STORED_TYPES, Release, data_of, releases

RELEASED_LEVEL = 3  # The feature level of the newest release.
HINT = "increase DATA_FORMAT and add a step to lb.cluster.conversion.steps, or use a new feature level"


def own_fields(example: dict[str, Any]) -> dict[str, Any]:
    """Leave out the nested values, whose types have examples of their own."""
    return {name: type(each) if isinstance(each, dict | list) else each for name, each in example.items()}


def test_every_earlier_format_has_a_step_and_a_release() -> None:
    assert len(STEPS) == DATA_FORMAT - 1
    assert {each.format for each in RELEASES} >= set(range(1, DATA_FORMAT))


def test_stored_types_change_only_with_a_conversion_or_a_feature_level(tmp_path: Path) -> None:
    """Unlike `registry/recorded.json`, the release's own record cannot be written again."""
    if RELEASES[-1].format < DATA_FORMAT:
        return  # `cluster/conversion/test_steps.py` checks the new step.
    old, new = (
        json.loads((data_of(RELEASES[-1], tmp_path / "old") / STORED_TYPES).read_text()),
        recorded.now(),
    )

    assert list(recorded.course([each["command"] for each in old["course"]])) == old["course"], HINT
    assert old["values"].keys() <= new["values"].keys(), HINT
    for name, kind in recorded.kinds().items():
        if FEATURE_LEVEL == RELEASED_LEVEL:
            assert own_fields(new["values"][name]) == own_fields(old["values"].get(name, {})), (
                f"{name}: {HINT}"
            )
        assert old["defaults"].get(name, {}).items() <= new["defaults"][name].items(), f"{name}: {HINT}"
        assert old["values"].get(name, {}).keys() <= new["values"][name].keys(), f"{name}: {HINT}"
        if issubclass(kind, Command) and kind.needs_level <= RELEASED_LEVEL:
            ungated = {each.name for each in fields(kind) if each.metadata.get(SINCE, 1) <= RELEASED_LEVEL}
            assert ungated <= old["values"].get(name, {}).keys(), f"{name}: {HINT}"


@pytest.mark.parametrize("release", releases())
def test_no_archive_contains_code(release: Release) -> None:
    with tarfile.open(release.archive) as archive:
        assert not [name for name in archive.getnames() if name.endswith((".py", ".pyc", ".so"))]


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_a_missing_commit_fails_only_in_ci(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: type[BaseException]
) -> None:
    monkeypatch.setenv("CI", ci)

    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as caught:
        record.program_of(Release(1, "f" * 40), tmp_path)

    assert caught.type is outcome
