"""Predicts what a reload of a file would do, from data that any `read` token can get (`lb config diff`)."""

from collections.abc import Mapping, Sequence
from math import inf

from lb.config.load import LoadedConfig
from lb.config.sections.schema import Config
from lb.edits.comparison import (
    NOT_SERVED,
    Destination,
    Routing,
    compare,
    find_displaced_hosts,
    without_superseded_splits,
)
from lb.edits.file_edits import (
    AppliedRecord,
    LoadedLists,
    Records,
    plan_apply_file_commands,
    plan_rollout_commands,
    predict_registry,
)
from lb.edits.host_map import Requests
from lb.edits.undone_commands import UndoneCommand, find_undone_commands
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.runtime_hosts import describe_host, is_runtime_pattern
from lb.model import runtime_pattern
from lb.registry.commands import RefusalCode, Reply
from lb.registry.hosts import site_of_row
from lb.registry.state import Registry
from lb.registry.values import Actor
from lb.support.fast_dataclass import dataclass, replace

ADDRESSES_LISTED_MAX = 5  # For each upstream. Those that differ come first.


@dataclass(frozen=True, slots=True)
class Baseline:
    """
    The state on which the result of an instance's next reload depends, apart from its config.

    Attributes:
        registry: Only the parts that a `read` token may see.
        inheriting_routes: The routes that have their site's destination, which a dumped config does not show.
        differing_members: The other members that run a different config.
    """

    member: str
    registry: Registry
    records: Mapping[str, AppliedRecord]
    inheriting_routes: tuple[str, ...] = ()
    differing_members: tuple[str, ...] = ()

    @classmethod
    def of(
        cls, member: str, config: Config, registry: Registry, records: Records, differing: Sequence[str] = ()
    ) -> Baseline:
        """Collect the state of an instance."""
        active = registry.active_rollout  # Its config can hold secrets.
        public = Registry(
            registry.id,
            registry.revision,
            upstreams=registry.upstreams,
            members=registry.members,
            rollouts=(replace(active, config="", votes={}, rollback_data={}),) if active else (),
            hosts=registry.hosts,
            splits=registry.splits,
            maintenance=registry.maintenance,
            deploys=registry.deploys,
            primaries=registry.primaries,
            places=registry.places,
            feature_level=registry.feature_level,
        )
        return cls(member, public, records, inheriting_routes(config), tuple(differing))


@dataclass(frozen=True, slots=True)
class TrafficChange:
    """
    Where some requests go before and after a reload.

    `requests` is empty for the host's default route, and `listeners` has those on which the change occurs.
    """

    host: str
    requests: str
    listeners: tuple[str, ...]
    before: str
    after: str


@dataclass(frozen=True, slots=True)
class Preview:
    """
    The predicted result of a reload, or of a rollout while one is active.

    `refused` and `skipped` have the reason for each upstream whose list would not be applied.
    """

    traffic: list[TrafficChange]
    undone: list[UndoneCommand]
    refused: dict[str, str]
    skipped: dict[str, str]


def inheriting_routes(config: Config) -> tuple[str, ...]:
    """Return the routes that have the destination of their site."""
    return tuple(name for name, each in config.route.items() if each.inherits_destination)


def preview_reload(baseline: Baseline, running: Config, wanted: Config, now: float) -> Preview:
    """Return what happens if the instance that runs `running` loads `wanted` at Unix time `now`."""
    registry, lists = baseline.registry, LoadedLists.from_loaded(LoadedConfig(wanted, (), ""), now)
    is_rollout = registry.active_rollout is not None
    if is_rollout:
        after, replies = predict_registry(
            replace(registry, rollouts=()), plan_rollout_commands(lists.file, registry)
        )
    else:
        by = Actor(member=baseline.member)
        commands = plan_apply_file_commands(baseline.records, lists, registry, by=by, at=now)
        after, replies = predict_registry(registry, commands)
    old = Routing(running, registry)
    new = Routing(wanted, without_superseded_splits(after, running, wanted, inf))
    refused, skipped = {}, {}
    for name, reply in replies.items():
        if reply.refusal is not None and (is_rollout or reply.refusal.code is not RefusalCode.CONFLICT):
            refused[name] = reply.refusal.detail
        elif reply.refusal is not None or reply.skipped:
            skipped[name] = _skip_reason(reply, baseline.member)
    return Preview(find_traffic_changes(old, new), find_undone_commands(old, new), refused, skipped)


def _skip_reason(reply: Reply, member: str) -> str:
    if reply.refusal is not None:
        return reply.refusal.detail
    return f"its serial is too low, or member {member} has not loaded the cluster's list"


def find_traffic_changes(old: Routing, new: Routing) -> list[TrafficChange]:
    """Return the hosts and routes whose requests go elsewhere in `new` than in `old`."""
    labels = _label_switching_hosts(old, new)
    with_names = {
        runtime_pattern(site_of_row(row)) for shard in old.registry.hosts.shards for row in shard.values()
    }
    with_names &= {*map(runtime_pattern, old.hosts.rules.sites.keys() & new.hosts.rules.sites.keys())}
    listeners: dict[tuple[str, Requests, str, str], list[str]] = {}
    for each in compare(old, new, labels):
        if each.is_moved or _effect(old, each.before) == _effect(new, each.after):
            continue
        before = _describe_destination(old, each.before, _addresses(new, each.after))
        after = _describe_destination(new, each.after, _addresses(old, each.before))
        for host in each.hosts:
            if host in with_names or not is_runtime_pattern(host):
                key = labels.get(host) or describe_host(host), each.requests, before, after
                listeners.setdefault(key, []).append(each.listener)
    return [
        TrafficChange(host, str(requests), tuple(dict.fromkeys(names)), before, after)
        for (host, requests, before, after), names in sorted(listeners.items())
    ]


def _label_switching_hosts(old: Routing, new: Routing) -> dict[str, str]:
    """Group the runtime names that their site starts or stops serving, and label one name of each group."""
    labels = {}
    for serving, other in ((old, new), (new, old)):
        routed = set(other.hosts.rules.config.routed)
        for site, names in find_displaced_hosts(serving, other).items():
            groups: dict[str, list[str]] = {}
            for name in names:
                pattern = next((each for each in patterns_that_cover(name) if each in routed), "")
                groups.setdefault(pattern, []).append(name)
            for first, *rest in groups.values():
                labels[first] = (
                    f"{first} and {len(rest):,} more runtime hosts of site {site}" if rest else first
                )
    return labels


def _effect(routing: Routing, destination: Destination) -> object:
    """Return a value that is equal for two destinations if `_describe_destination` shows no difference."""
    if destination.redirect:
        return destination.redirect.target, destination.is_in_maintenance
    upstreams = {
        name: (share, routing.serving(name), routing.regular(name)) for name, share in destination.shares
    }
    return upstreams, destination.files, destination.status, destination.is_in_maintenance


def _addresses(routing: Routing, destination: Destination) -> list[frozenset[str]]:
    return [routing.serving(name) for name, _ in destination.shares]


def _describe_destination(routing: Routing, destination: Destination, others: list[frozenset[str]]) -> str:
    if destination is NOT_SERVED:
        return "not served"
    mode = ", in maintenance mode" if destination.is_in_maintenance else ""
    if destination.redirect:
        return f"a redirect to {destination.redirect.target}{mode}"
    parts = [f"files in {destination.files}"] if destination.files else []
    parts += [f"a fixed response ({destination.status})"] if destination.status else []
    for name, share in destination.shares:
        addresses = sorted(routing.serving(name), key=lambda each: (any(each in x for x in others), each))
        regular = routing.regular(name)
        shown = (x if x in regular else f"{x} as a backup" for x in addresses[:ADDRESSES_LISTED_MAX])
        listed = ", ".join(shown) or "no active backend"
        if len(addresses) > ADDRESSES_LISTED_MAX:
            listed += f" and {len(addresses) - ADDRESSES_LISTED_MAX:,} more"
        parts.append(f"{name} ({listed})" if share == 1 else f"{share * 100:g}% {name} ({listed})")
    return ", ".join(parts) + mode
