"""The refusal of a reset or a restore whose backends do not work."""

from types import SimpleNamespace
from typing import Any

import pytest

from harness.registries import new_registry
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.endpoints.working_backends import require_working_backend


async def test_advice_that_applies_to_several_backends_is_given_once() -> None:
    async def fail(*_: object) -> list[str]:
        return [f"{address}: no response; try TLS; try FastCGI" for address in ("a:1", "b:1")]

    instance: Any = SimpleNamespace(check_until_one_passes=fail)

    with pytest.raises(ApiProblem, match=r"works: a:1: no response; b:1: no response; try TLS; try FastCGI$"):
        await require_working_backend(instance, "app", new_registry())
