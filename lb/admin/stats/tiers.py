"""Decides whether the other tiers of a `failover` chain can serve all clients of an upstream."""

from collections.abc import Callable, Iterable
from functools import cached_property

from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import StatusReader
from lb.config.sections.schema import Config
from lb.ipc.snapshots.worker_config import has_health_check
from lb.model import Health
from lb.registry.place_index import NO_PLACES, PlaceIndex
from lb.registry.state import Registry
from lb.registry.values import BackendEntry


def first_tiers(config: Config, registry: Registry) -> set[str]:
    """Return the upstreams at which requests start. In a loop, such an upstream is also a standby."""
    names = {each.upstream or config.implicit_upstream() for each in config.listener.values()}
    for name, route in config.route.items():
        names.update(route.upstream_names())
        if split := registry.splits.get(name):
            names.update(dict(split.shares))
    return {name for name in config.upstream if name in names} | config.auth_upstreams()


class TierCover:
    """
    Tells which upstreams are covered: every chain with such an upstream has another tier that can serve.

    A standby covers a first tier, and a first tier covers its idle standby. The answers come from this
    instance's config and health results. Create a new object for each query.

    Args:
        leaving: A place that is about to be drained. Its endpoints cover nothing.
    """

    def __init__(self, instance: ControllerApi, leaving: PlaceIndex = NO_PLACES) -> None:
        self._instance = instance
        self._config = instance.config
        self._registry = instance.store.registry
        self._leaving = leaving
        self._usable: dict[str, bool] = {}
        self._passing: dict[str, bool] = {}

    def is_covered(self, upstream: str) -> bool:
        """Return whether the upstream's clients are served without it, as far as this instance knows."""
        return self._is_covered_by(upstream, self._is_usable)

    def may_be_emptied(self, upstream: str) -> bool:
        """
        Return whether a drain may take the upstream's last backend without `force`.

        That takes proof, so a tier without a health check does not count.
        """
        return self._is_replaceable(upstream) and self._is_covered_by(upstream, self._passes_check)

    def why_not_covered(self, upstream: str) -> str:
        """Return why the other tiers do not permit a drain, and the remedy, or "" if they do not matter."""
        chains = self._chains.get(upstream, [])
        if not self._is_replaceable(upstream) or all(len(chain) == 1 for chain in chains):
            return ""
        if upstream in self._config.auth_upstreams():
            return (
                f"no other tier counts for {upstream}, because login checks never fail over:"
                " give it a spare backend with backup = true"
            )
        others = [[tier for tier in chain if tier != upstream] for chain in chains]
        failing = [tiers for tiers in others if not any(map(self._passes_check, tiers))]
        if not failing or not all(failing):  # Some clients have no other tier, so no repair would help.
            return ""
        tier = failing[0][0]
        start = f"upstream {tier} does not count as a replacement for {upstream}"
        if not has_health_check(self._config.upstream[tier].health):
            return f'{start}, because it has no health check: give it one, such as health.path = "/healthz"'
        return (
            f"{start}, because it would have no backend in service that passes its health check:"
            f" see `lb backend list {tier}`, and repair or enable one"
        )

    def _is_replaceable(self, upstream: str) -> bool:
        """No other tier replaces the operator's own minimum, or the backends that a rollback needs."""
        configured, deploy = self._config.upstream.get(upstream), self._registry.deploys.get(upstream)
        if configured is None or configured.active_min:
            return False
        return deploy is None or not deploy.is_undecided

    def _is_covered_by(self, upstream: str, can_serve: Callable[[str], bool]) -> bool:
        chains = self._chains.get(upstream)
        if not chains:
            return False
        return all(any(can_serve(tier) for tier in chain if tier != upstream) for chain in chains)

    @cached_property
    def _chains(self) -> dict[str, list[list[str]]]:
        """The sequences of tiers that requests follow, by each upstream in them."""
        config = self._config
        if not any(each.failover for each in config.upstream.values()):
            return {}
        starts = first_tiers(config, self._registry)
        # No request of this instance reaches the others, but another member's may start there.
        starts |= config.upstream.keys() - config.with_tiers(starts)
        chains = [config.with_tiers([name]) for name in starts]
        chains += ([name] for name in config.auth_upstreams())  # A login check never fails over.
        by_upstream: dict[str, list[list[str]]] = {}
        for chain in chains:
            for name in chain:
                by_upstream.setdefault(name, []).append(chain)
        return by_upstream

    def _backends(self, tier: str) -> Iterable[BackendEntry]:
        entry = self._registry.upstreams.get(tier)
        return () if entry is None else entry.backends.values()

    def _is_usable(self, tier: str) -> bool:
        if tier not in self._usable:
            reader = StatusReader(self._instance, tier)
            self._usable[tier] = any(reader.status(each).usable for each in self._backends(tier))
        return self._usable[tier]

    def _passes_check(self, tier: str) -> bool:
        if tier not in self._passing:
            reader = StatusReader(self._instance, tier)
            self._passing[tier] = any(self._backend_passes(reader, each) for each in self._backends(tier))
        return self._passing[tier]

    def _backend_passes(self, reader: StatusReader, backend: BackendEntry) -> bool:
        if not backend.is_active or not reader.status(backend).usable:
            return False
        endpoints = reader.endpoint_dicts(backend)
        leaving = self._leaving.of_endpoints(backend.address, [each["address"] for each in endpoints])
        for each in endpoints:
            is_excluded = each["ejected"] or each["out_of_service"] or each["address"] in leaving
            # An endpoint that has begun to fail stays healthy for a few more checks.
            has_passed = each["last_check"] is not None and each["last_check"]["ok"]
            if each["health"] == Health.HEALTHY and has_passed and not is_excluded:
                return True
        return False


def with_tier_advice(advice: str, hint: str) -> str:
    """Put a result of `TierCover.why_not_covered` before the general hint of a refused drain."""
    return f"{advice}; otherwise, {hint}" if advice else hint
