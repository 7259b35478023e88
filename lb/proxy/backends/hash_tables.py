"""
Builds the table of a `hash` upstream in small steps, before the snapshot that needs it is installed.

The endpoints that will be usable are only predicted here. A balancer takes a prepared table only if it is for
exactly its own candidates, and otherwise builds one at once, so a wrong prediction never moves a key.
"""

from collections.abc import Iterator, Mapping, Sequence

from lb.balance import Balancer
from lb.balance.consistent_hash import ConsistentHash, weights_by_seed
from lb.balance.health import eligible_endpoints
from lb.balance.outlier import Ejection
from lb.model import Endpoint, Health, Upstream
from lb.proxy.backends.endpoint import LiveEndpoint


def prepare_hash_table(
    balancer: Balancer[LiveEndpoint],
    policy: Upstream,
    endpoints: Sequence[Endpoint],
    health: Mapping[str, Health],
    ejections: Mapping[str, Ejection],
) -> Iterator[None]:
    """Prepare the successor of `balancer`, and yield after each step. See `LiveUpstream.install`."""
    if not isinstance(balancer, ConsistentHash):
        return
    own = [each for each in endpoints if each.address and not each.serves]
    with_health = [
        (each, health.get(each.id, Health.CHECKING) if policy.checked else Health.UNCHECKED) for each in own
    ]
    ejected = [each for each in own if each.id in ejections] if ejections else []
    in_use = balancer.candidate_ids()
    previous = {each for each in own if (each.key, each.address) in in_use}
    yield None
    usable, _ = eligible_endpoints(
        with_health,
        policy.panic_threshold,
        ejected,
        previous,
        can_wait=policy.limits.wait_for_backend,
        has_later_tier=bool(policy.later_tiers),
    )
    yield None
    serving = [each for each in usable if not each.backup] or usable
    yield from balancer.prepare(weights_by_seed([(each.key, each.address, each.weight) for each in serving]))
