"""An upstream's backends as they are shown: draining while their machine or zone is out of service."""

from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from lb.admin.controller_api import ControllerApi
from lb.ipc.snapshots.backend_endpoints import Resolved, endpoints_of
from lb.model import UPSTREAMS_MAX
from lb.registry.place_index import PlaceIndex
from lb.registry.values import UpstreamEntry
from lb.support.fast_dataclass import replace
from lb.support.memo import memoise


class _Served(NamedTuple):
    stored: UpstreamEntry
    resolved: Resolved
    served: UpstreamEntry


# Without this, a request for one backend among thousands would examine all of them.
_KNOWN: Final[WeakKeyDictionary[PlaceIndex, dict[str, _Served]]] = WeakKeyDictionary()


def served_entry(instance: ControllerApi, upstream: str) -> UpstreamEntry | None:
    """Return an upstream's registry entry, with `PlaceIndex.as_served` applied to its backends."""
    registry = instance.store.registry
    stored = registry.upstreams.get(upstream)
    if stored is None or not registry.places:
        return stored
    places, resolved = registry.out_of_service, instance.resolved()
    by_upstream = _KNOWN.setdefault(places, {})
    known = by_upstream.get(upstream)
    if known is None or known.stored is not stored or known.resolved is not resolved:
        backends = {
            key: places.as_served(each, endpoints_of(each.address, resolved))
            for key, each in stored.backends.items()
        }
        known = _Served(stored, resolved, replace(stored, backends=backends))
        memoise(by_upstream, upstream, known, UPSTREAMS_MAX)
    return known.served
