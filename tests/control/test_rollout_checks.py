"""A member objects to a rollback only if the config itself does not load there."""

import asyncio

import pytest

from lb.cluster.log.registry_store import WriteNotStored
from lb.control.reload.rollout_checks import CheckRollout, RolloutChecks
from lb.errors import OperatorError


@pytest.mark.parametrize(
    ("error", "problem"),
    [(OperatorError("a key file is missing"), "a key file is missing"), (WriteNotStored("no space"), "")],
)
def test_a_full_disk_is_no_objection_to_a_config(error, problem):
    async def validate(name, config):
        raise error

    checks = RolloutChecks(None, validate, lambda: 0)

    assert asyncio.run(checks.check_locally(CheckRollout("config", "text"))).problem == problem
