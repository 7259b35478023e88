"""What is left of a drain on this instance, which the workers' counters for whole backends cannot tell."""

from collections import defaultdict
from collections.abc import Mapping, Sequence

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi
from lb.admin.stats.served_backends import served_entry
from lb.ipc.snapshots.backend_endpoints import needs_resolving
from lb.ipc.worker_messages import DrainingEndpoint, DrainQuery
from lb.model import State


async def query_draining_endpoints(instance: ControllerApi, upstream: str) -> list[DrainingEndpoint] | None:
    """Return the workers' draining endpoints that have requests, or None if some may be missing."""
    lists = await instance.query_workers(DrainQuery(upstream))
    status = instance.status()
    if status.has_old_workers or len(lists) < sum(each.up for each in status.workers):
        return None
    return [endpoint for each in lists for endpoint in each]


def add_drain_progress(
    instance: ControllerApi,
    upstream: str,
    views: Mapping[str, api.BackendView],
    draining: Sequence[DrainingEndpoint],
) -> None:
    """Add the open WebSockets to the `views` of an upstream's backends, and the share of their places."""
    entry, places = served_entry(instance, upstream), instance.store.registry.out_of_service
    by_key: defaultdict[str, list[DrainingEndpoint]] = defaultdict(list)
    for each in draining:
        by_key[each["key"]].append(each)
    for key, view in views.items():
        backend, endpoints = entry.backends.get(key) if entry else None, by_key[key]
        if backend and backend.state is State.ACTIVE:
            # An endpoint that has only left its DNS name drains too, but without a time limit.
            endpoints = [each for each in endpoints if places.of_address(each["address"])]
            if places.rows and needs_resolving(backend.address):
                view["draining"] = sum(each["in_flight"] for each in endpoints)
        if websockets := _open_websockets(endpoints):
            view["websockets"] = websockets


def _open_websockets(endpoints: Sequence[DrainingEndpoint]) -> api.OpenWebSockets | None:
    with_websockets = [each for each in endpoints if each["websockets"]]
    if not with_websockets:
        return None
    deadlines = [each["closed_in_s"] for each in with_websockets if each["closed_in_s"] is not None]
    return {
        "count": sum(each["websockets"] for each in with_websockets),
        "closing_in_s": round(min(each["closing_in_s"] for each in with_websockets), 1),
        "closed_in_s": round(max(deadlines), 1) if len(deadlines) == len(with_websockets) else None,
    }
