"""Finds the requests that still run on a machine or in a zone, although their backend is no longer there."""

import asyncio
from collections import Counter
from collections.abc import Iterable

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.endpoints.place_selection import Selection
from lb.admin.peers.cluster_figures import ALL_INSTANCES, ClusterFigures
from lb.admin.peers.peer_calls import former_endpoints_of_members
from lb.admin.views import removed_backends_in_flight, unreachable_members
from lb.ipc.snapshots.backend_endpoints import needs_resolving
from lb.ipc.worker_messages import FormerEndpoint
from lb.telemetry.metrics import MetricsSnapshot


async def find_last_requests(
    instance: ControllerApi, figures: ClusterFigures, selection: Selection
) -> api.RemovedBackends:
    """Ask every member about the backends that have been removed from a place, or have moved away."""
    # Unlike the query, the counters include the old workers of an upgrade and the members of older versions.
    stats, former = await asyncio.gather(
        figures.stats(ALL_INSTANCES, fresh=True), former_endpoints_of_members(instance)
    )
    return {
        "backends": await run_in_thread(lambda: _removed(stats.figures.totals, selection)),
        "moved": _moved(former, selection),
        "unreachable": unreachable_members(instance, stats.members.received),
    }


def _removed(reading: MetricsSnapshot, selection: Selection) -> dict[str, list[str]]:
    """Return, by upstream, the removed backends whose last requests may run in the selected place."""
    found: dict[str, list[str]] = {}
    for name, entry in selection.registry.upstreams.items():
        for key in (each["address"] for each in removed_backends_in_flight(reading, name, entry)):
            # Only its key remains of a removed backend, and a name does not show where that was.
            if ":" not in key or needs_resolving(key) or selection.index.of_address(key):
                found.setdefault(name, []).append(key)
    return found


def _moved(former: Iterable[FormerEndpoint], selection: Selection) -> list[api.MovedBackend]:
    """Return the requests in the selected place whose backend has only other addresses now."""
    counts: Counter[tuple[str, str, str]] = Counter()
    for each in former:
        name, key = each["upstream"], each["key"]
        entry = selection.registry.upstreams.get(name)
        if entry is None or key not in entry.backends or not selection.index.of_address(each["address"]):
            continue
        if key not in selection.backends.get(name, ()):
            counts[name, key, each["address"]] += each["in_flight"]
    return [
        {"upstream": name, "backend": key, "address": address, "in_flight": count}
        for (name, key, address), count in counts.items()
    ]
