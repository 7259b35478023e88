"""Refuses a reset or a restore that would leave an upstream without a backend that works."""

import asyncio
from dataclasses import replace
from typing import Final

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.controller_api import ControllerApi
from lb.registry.deploy_changes import without_undecided_backends
from lb.registry.describe import summarize_changes
from lb.registry.places import PLACES
from lb.registry.state import Registry
from lb.support.wall_clock import wall_time

CHECKED_AT_ONCE_MAX: Final = 100  # Upstreams.


async def require_working_backend(instance: ControllerApi, name: str, after: Registry) -> None:
    """Raise ApiProblem unless the upstream has a backend that works in `after`, the result of a reset."""
    if (failures := await instance.check_until_one_passes(name, after)) is not None:
        raise _no_working_backend(f"{name} was not reset", failures, "the file's")


def replaced_upstreams(instance: ControllerApi, backup: Registry) -> tuple[list[str], Registry]:
    """Return the configured upstreams whose active backends a restore changes, and roughly its result."""
    before = instance.store.registry
    places = PLACES.restore(before.places, backup.places, wall_time())
    after = replace(before, upstreams=without_undecided_backends(backup).upstreams, deploys={}, places=places)
    names = [
        name
        for name in instance.config.upstream
        if _active_addresses(before, name) != _active_addresses(after, name)
    ]
    return names, after


async def require_no_outage(instance: ControllerApi, names: list[str], after: Registry) -> None:
    """
    Raise ApiProblem if one of these upstreams works now, but would not work after a restore.

    An upstream that is down anyway does not matter, so a new machine can be restored before its backends run.
    """

    async def check(name: str) -> ApiProblem | None:
        failures = await instance.check_until_one_passes(name, after)
        if (
            failures is None
            or await instance.check_until_one_passes(name, instance.store.registry) is not None
        ):
            return None
        return _no_working_backend(f"the backup would take {name} down", failures, "the backup's")

    for start in range(0, len(names), CHECKED_AT_ONCE_MAX):
        problems = await asyncio.gather(*map(check, names[start : start + CHECKED_AT_ONCE_MAX]))
        if problem := next(filter(None, problems), None):
            raise problem


def _active_addresses(registry: Registry, name: str) -> set[str] | None:
    entry, places = registry.upstreams.get(name), registry.out_of_service
    if entry is None:
        return None
    return {each.address for each in entry.backends.values() if places.is_in_service(each)}


def _no_working_backend(consequence: str, failures: list[str], whose: str) -> ApiProblem:
    # A reason can end with advice, which is usually the same for all backends.
    parts = [each.partition("; ") for each in failures or ["no active backend has an address"]]
    advice = dict.fromkeys(advice for _, _, advice in parts if advice)
    reasons = "; ".join((summarize_changes([reason for reason, _, _ in parts]), *advice))
    return ApiProblem(
        "would-empty",
        f"{consequence}, because none of the resulting backends works: {reasons}",
        f"start {whose} backends first, or retry with --force (?force=true in the admin API)",
    )
