"""Each cell of `feature_matrix.toml` names tests that exist, or gives a reason why it needs none."""

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest

from lb.config.sections.admin import ROLES

pytestmark = pytest.mark.pure_only("checks the files of the checkout")

TESTS = Path(__file__).parents[1]
MATRIX: dict[str, dict[str, Any]] = tomllib.loads((TESTS / "feature_matrix.toml").read_text())
DEFAULT_FILE = "e2e/faults/test_feature_interactions.py"
COLUMNS = {
    *("reload", "rollout", "upgrade", "restore", "lost_quorum", "external_store"),
    *("cache", "sticky_sessions", "roles"),
}


def is_test(name: str) -> bool:
    file, _, function = name.rpartition("::")
    path = TESTS / (file or DEFAULT_FILE)
    pattern = rf"^(async )?def {re.escape(function)}\("
    return (
        function.startswith("test_") and path.is_file() and bool(re.search(pattern, path.read_text(), re.M))
    )


def is_filled(cell: Any) -> bool:
    if isinstance(cell, dict):
        return cell.keys() == {"reason"} and cell["reason"].endswith(".")
    return bool(cell) and all(map(is_test, [cell] if isinstance(cell, str) else cell))


@pytest.mark.parametrize("feature", MATRIX)
def test_each_cell_has_tests_or_a_reason(feature: str) -> None:
    cells = dict(MATRIX[feature])
    assert cells.keys() == COLUMNS
    roles = cells.pop("roles")
    assert roles.keys() <= {"all", *ROLES}
    assert "all" in roles or roles.keys() == set(ROLES)

    assert {name: cell for name, cell in (cells | roles).items() if not is_filled(cell)} == {}


@pytest.mark.parametrize("cell", ["", [], "test_absent", "absent.py::test_absent", "get", {"reason": ""}])
def test_empty_or_outdated_cell_is_detected(cell: object) -> None:
    assert not is_filled(cell)
