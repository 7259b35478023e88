"""
Works out which pool serves an upstream that has a standby, and why the earlier pools do not.

The events, the status, `lb explain` and the dashboard all ask this module. It reads the workers' config
snapshot and applies their rule, `unusable_reason`, so it agrees with them.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from lb.balance.failover import unusable_reason
from lb.balance.outlier import Ejection
from lb.ipc.snapshots.config_snapshot import (
    EJECTIONS,
    HEALTH,
    ConfigSnapshot,
    decode_ejections,
    decode_health,
    decode_upstream,
    upstream_bodies,
)
from lb.model import FAILING, Endpoint, Health, State

_Row = tuple[Endpoint, Health, Ejection | None]
_Phrase = tuple[str, str]  # What is said of one backend, and of several.

_STATE_PHRASES: Final = {
    State.DRAINING: ("is drained", "are drained"),
    State.DISABLED: ("is disabled or forced down", "are disabled or forced down"),
}
# By the keys of `ejections.CAUSES`, whose words compare one backend with others, and do not suit a pool.
_EJECTION_CAUSES: Final = {
    "connect": ("connections to it fail", "connections to them fail"),
    "reset": ("it closes or resets connections", "they close or reset connections"),
    "timeout": ("its responses time out", "their responses time out"),
    "protocol": ("its responses are not valid HTTP", "their responses are not valid HTTP"),
    "tls": ("TLS handshakes with it fail", "TLS handshakes with them fail"),
    "status": ("it returns errors", "they return errors"),
    "abandoned": ("clients disconnect before it responds", "clients disconnect before they respond"),
}


class Tier(NamedTuple):
    """
    The state of one upstream in a chain. The reasons name it, because they follow the name of a standby.

    Attributes:
        reason: Why none of its backends is usable, or "".
        regular_reason: Why none of its regular backends is usable, or "".
        usable: The number of usable backends in its pool that would serve, the regular one or the backups.
        is_pending: All of those backends await their first health check.
    """

    name: str
    reason: str
    regular_reason: str
    usable: int
    is_pending: bool

    @property
    def uses_backups(self) -> bool:
        """Whether only its backups are usable."""
        return bool(self.regular_reason) and not self.reason


class Serving(NamedTuple):
    """
    The `tier` that takes an upstream's requests, or None if none is usable, and the tiers before it.

    If `has_login_checks`, the upstream also gets the checks of `forward_auth`, which stay in the first tier.
    """

    skipped: tuple[Tier, ...]
    tier: Tier | None
    has_login_checks: bool = False

    @property
    def is_on_standby(self) -> bool:
        """Whether backups or a later tier serve."""
        return self.tier is not None and (bool(self.skipped) or self.tier.uses_backups)

    @property
    def pool(self) -> str:
        """The words for the pool that serves, or "" if none is usable."""
        if self.tier is None:
            return ""
        upstream = f"upstream {self.tier.name}"
        pool = f"the backups of {upstream}" if self.tier.uses_backups else upstream
        return f"{pool} (except for login checks)" if self.skipped and self.has_login_checks else pool

    @property
    def reason(self) -> str:
        """Why the pools before that one are not usable, or "" if it is the first."""
        reasons = [each.reason for each in self.skipped]
        if self.tier is not None and self.tier.uses_backups:
            reasons.append(self.tier.regular_reason)
        return "; ".join(reasons)


def find_serving(tiers: Sequence[Tier], *, has_login_checks: bool = False) -> Serving:
    """Return the earliest usable tier of a chain."""
    for index, tier in enumerate(tiers):
        if not tier.reason:
            return Serving(tuple(tiers[:index]), tier, has_login_checks)
    return Serving(tuple(tiers), None, has_login_checks)


def assess_tier(
    name: str, endpoints: Sequence[Endpoint], health: Mapping[str, Health], ejections: Mapping[str, Ejection]
) -> Tier:
    """Return the state of an upstream. `health` and `ejections` are its own, by endpoint ID."""
    rows = [(each, health.get(each.id, Health.UNCHECKED), ejections.get(each.id)) for each in endpoints]
    usable = [row for row in rows if _is_usable(row)]
    usable_regular = [row for row in usable if not row[0].backup]
    serving = usable_regular or usable
    reason = regular_reason = ""
    if not usable:
        reason = _describe_unusable(name, rows, "backend") or f"{name} has no backends"
    if not usable_regular:
        regular = [row for row in rows if not row[0].backup]
        regular_reason = (
            _describe_unusable(name, regular, "regular backend") or f"{name} has no regular backends"
        )
    is_pending = bool(serving) and all(status is Health.CHECKING for _, status, _ in serving)
    return Tier(name, reason, regular_reason, len({each.key for each, _, _ in serving}), is_pending)


def _is_usable(row: _Row) -> bool:
    endpoint, health, ejection = row
    return not unusable_reason([(endpoint, health, ejection is not None)])


def _describe_unusable(name: str, rows: Sequence[_Row], regular_noun: str) -> str:
    """Count the backends by what is wrong with them, as in "2 backends of shop are drained and ..."."""
    groups: defaultdict[tuple[str, _Phrase], set[str]] = defaultdict(set)
    for row in rows:
        endpoint = row[0]
        groups["backup" if endpoint.backup else regular_noun, _phrase_for(row)].add(endpoint.key)
    return " and ".join(
        f"1 {noun} of {name} {singular}" if len(keys) == 1 else f"{len(keys)} {noun}s of {name} {plural}"
        for (noun, (singular, plural)), keys in groups.items()
    )


def _phrase_for(row: _Row) -> _Phrase:
    endpoint, health, ejection = row
    if endpoint.state in _STATE_PHRASES:
        return _STATE_PHRASES[endpoint.state]
    if not endpoint.address:
        return "has no usable address", "have no usable address"
    if endpoint.weight and health in FAILING:
        return "fails its health check", "fail their health check"
    if endpoint.weight and ejection is not None:
        singular, plural = _EJECTION_CAUSES.get(ejection.cause, ("its requests fail", "their requests fail"))
        return f"is ejected because {singular}", f"are ejected because {plural}"
    return "has weight 0", "have weight 0"


class ServingPools:
    """Applies `find_serving` to the latest snapshot, on demand. Several threads may call it."""

    def __init__(self) -> None:
        self._last: tuple[ConfigSnapshot, Mapping[str, Serving]] | None = None
        self._decoded: dict[bytes, tuple[Endpoint, ...]] = {}  # The parts that the last call needed.

    def of(self, snapshot: ConfigSnapshot) -> Mapping[str, Serving]:
        """Return the result for each upstream that has a standby."""
        if not snapshot.standbys:
            self._last, self._decoded = None, {}
            return {}
        last = self._last
        if last is None or last[0].parts is not snapshot.parts:
            last = self._last = snapshot, self._compute(snapshot)
        return last[1]

    def _compute(self, snapshot: ConfigSnapshot) -> Mapping[str, Serving]:
        health = decode_health(snapshot.parts[HEALTH])
        ejections = decode_ejections(snapshot.parts.get(EJECTIONS, b"{}"))
        chains = {name: (name, *later) for name, later in snapshot.standbys.items()}
        earlier, decoded, tiers = self._decoded, {}, {}
        for name in {name for chain in chains.values() for name in chain}:
            endpoints: list[Endpoint] = []
            for body in upstream_bodies(snapshot, name):
                decoded[body] = earlier.get(body) or decode_upstream(body).endpoints
                endpoints += decoded[body]
            tiers[name] = assess_tier(name, endpoints, health.get(name, {}), ejections.get(name, {}))
        self._decoded = decoded
        return {
            name: find_serving(
                [tiers[each] for each in chain], has_login_checks=name in snapshot.login_services
            )
            for name, chain in chains.items()
        }
