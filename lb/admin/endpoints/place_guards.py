"""Refuses the drain of a machine or a zone that would stop an upstream."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.endpoints.place_selection import Selection
from lb.admin.peers.peer_calls import members_using_upstream
from lb.admin.peers.tier_lock import holding_tier_lock
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.tiers import TierCover, with_tier_advice
from lb.ipc.snapshots.backend_endpoints import endpoints_of
from lb.model import Health
from lb.registry.describe import summarize_changes
from lb.registry.group_changes import refusal_of_drain
from lb.registry.values import Actor

FORCE_HINT: Final = "add, enable or promote another backend first, or retry with --force"


@asynccontextmanager
async def checked_drain(
    instance: ControllerApi, selection: Selection, by: Actor, *, is_dry_run: bool
) -> AsyncIterator[set[str]]:
    """
    Check a drain, which must be proposed within the block. Yield the upstreams that other tiers cover.

    Raises:
        ApiProblem: The drain could miss a part of the place, or would stop an upstream in use.
    """
    covered = await _check_drain(instance, selection)
    if is_dry_run or not covered:
        yield covered
        return
    async with holding_tier_lock(instance, by):
        yield await _check_drain(instance, selection)  # The previous holder may have drained such a tier.


async def _check_drain(instance: ControllerApi, selection: Selection) -> set[str]:
    if not selection.networks:
        raise ApiProblem(
            "conflict",
            f"nothing was changed, because {selection.key} does not resolve, so some backends may be missed",
            "give the machine's IP address, or drain only the backends with this name with --force",
        )
    harms = await run_in_thread(
        lambda: {name: _harm(instance, selection, name) for name in selection.backends}
    )
    cover = TierCover(instance, selection.index)
    covered = await run_in_thread(
        lambda: {name for name, harm in harms.items() if harm and cover.may_be_emptied(name)}
    )
    harmed = [
        name
        for name, harm in harms.items()
        if harm and name not in covered and await _is_in_use(instance, name)
    ]
    if harmed:
        details = [f"{harms[name]} ({summarize_changes(selection.backends[name])})" for name in harmed]
        # A machine can have thousands of upstreams, so the hint explains only the first with another tier.
        advice = await run_in_thread(lambda: next(filter(None, map(cover.why_not_covered, harmed)), ""))
        hint = with_tier_advice(advice, FORCE_HINT)
        raise ApiProblem("would-empty", f"nothing was changed: {summarize_changes(details)}", hint)
    return covered


async def _is_in_use(instance: ControllerApi, upstream: str) -> bool:
    if upstream in instance.config.upstream:
        return True
    return bool(await members_using_upstream(instance, upstream, force=False))


def _harm(instance: ControllerApi, selection: Selection, upstream: str) -> str:
    """Return what the drain would do to an upstream that it needs `force` for, or ""."""
    configured = instance.config.upstream.get(upstream)
    active_min = configured.active_min if configured else 0.0
    if refusal := refusal_of_drain(
        selection.registry, upstream, selection.whole.get(upstream, ()), active_min
    ):
        return refusal.detail
    # The registry knows neither endpoints nor their health. These have (host name served, kind of endpoint).
    before: set[tuple[str, str]] = set()
    after: set[tuple[str, str]] = set()
    reader = StatusReader(instance, upstream)
    for backend in selection.registry.upstreams[upstream].backends.values():
        if not backend.is_active or (backend.host, "a healthy") in after:  # Nothing can be lost then.
            continue
        checks = reader.checks_by_address(backend)
        endpoints = list(checks) or endpoints_of(backend.address, selection.resolved)
        out = selection.registry.out_of_service.of_endpoints(backend.address, endpoints)
        leaving = selection.index.of_endpoints(backend.address, endpoints)
        for address in (each for each in endpoints if each not in out):
            kinds = {(backend.host, "an active")}
            if address in checks and checks[address].health in (Health.HEALTHY, Health.UNCHECKED):
                kinds.add((backend.host, "a healthy"))
            before |= kinds
            if address not in leaving:
                after |= kinds
    if not before - after:
        return ""
    host, kind = max(before - after)  # "an active" comes first.
    return f"{host or upstream} would be left without {kind} backend"
