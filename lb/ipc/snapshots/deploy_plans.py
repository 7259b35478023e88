"""What workers need to know about the deploys that are dividing traffic."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

import orjson

from lb.balance.canary_analysis import groups_for_percentage, slow_threshold
from lb.support.fast_dataclass import dataclass
from lb.support.json_bytes import dumps_to_keep
from lb.support.typed_json import from_json

if TYPE_CHECKING:
    from lb.registry.deploys import Deploy
    from lb.registry.state import Registry


@dataclass(frozen=True, slots=True)
class DeployPlan:
    """
    The current step of one deploy.

    Attributes:
        new_groups: The groups below this number use the backends in `new_keys`.
        slow_s: The time to first byte above which a response is slow, or 0 without a baseline.
    """

    id: int
    step: int
    new_groups: int
    new_keys: tuple[str, ...]
    split_by: str
    step_time_s: float
    slow_s: float


def deploy_plans(registry: Registry) -> dict[str, DeployPlan]:
    """Return the plans by upstream."""
    plans = {}
    for name, deploy in registry.deploys.items():
        if deploy.is_undecided and name in registry.upstreams:
            settings, backends = deploy.settings, registry.upstreams[name].backends
            baseline_ms = next((each.old.p90_ms for each in deploy.results if each.old.p90_ms), None)
            plans[name] = DeployPlan(
                deploy.id,
                deploy.step,
                groups_for_percentage(deploy.percentage),
                tuple(each.key for each in settings.select(backends.values())),
                settings.split_by,
                settings.step_time_s,
                slow_threshold(baseline_ms / 1000) if baseline_ms else 0.0,
            )
    return plans


def encode_versions(deploys: Mapping[str, Deploy]) -> bytes:
    """Encode the `versions` part of a config snapshot: `Deploy.version` by upstream."""
    return dumps_to_keep({name: deploy.version for name, deploy in deploys.items()})


def decode_deploy_plans(body: bytes) -> dict[str, DeployPlan]:
    """Decode the `deploys` part of a config snapshot."""
    return from_json(dict[str, DeployPlan], orjson.loads(body))
