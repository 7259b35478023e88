"""Reads the facts about an upstream that decide whether a message is sent, and how urgent it is."""

from collections.abc import Iterable
from dataclasses import replace

from lb.admin.controller_api import ControllerApi
from lb.admin.stats.backend_status import StatusReader
from lb.admin.stats.figures import Figures
from lb.admin.views import upstream_entry
from lb.alarms.impact import UpstreamState
from lb.alarms.outage import Checks
from lb.alarms.upstream_watch import UpstreamWatch
from lb.config.sections.plugin_sections import iter_plugin_entries
from lb.config.sections.schema import Config
from lb.http.paths import names_acme_challenges
from lb.model import Health
from lb.registry.state import Registry


def upstreams_in_maintenance(config: Config, registry: Registry) -> set[str]:
    """Return the upstreams whose routes are all in maintenance mode, apart from those for ACME challenges."""
    if not registry.maintenance:
        return set()
    closed: set[str] = set()
    in_use = set(config.with_tiers(each.upstream for each in config.listener.values() if each.upstream))
    by_route = {name: set(config.destinations(route)) for name, route in config.route.items()}
    for name in registry.splits.keys() & by_route.keys():
        by_route[name].update(config.with_tiers(dict(registry.splits[name].shares)))
    for (table, owner, *_), entry in iter_plugin_entries(config.plugins, config.listener, config.route):
        if (service := entry.service_upstream) is not None:  # Its checks reach no later tier.
            (by_route[str(owner)] if table == "route" else in_use).add(service)
    for name, route in config.route.items():
        if route.site in registry.maintenance and not route.skips_maintenance:
            closed |= by_route[name]
        elif not route.path or not all(map(names_acme_challenges, route.path)):
            in_use |= by_route[name]
    return closed - in_use


def upstreams_with_unsampled_clients(config: Config, figures: Figures) -> set[str]:
    """
    Return the upstreams whose clients may be failing, although the outage detectors do not see them.

    The detectors get no samples of TCP connections, of `forward_auth` checks, or of upstreams with a primary.
    """
    unsampled = config.upstreams_by_use()[0] | {
        name for name, each in config.upstream.items() if each.primary
    }
    counts = (
        figures.recent.sum_by("lb_requests_total", "upstream"),
        figures.recent.sum_by("lb_failovers_total", "failover"),
        figures.totals.sum_by("lb_backend_requests_in_flight", "upstream"),
        figures.totals.sum_by("lb_queue_length", "upstream"),
    )
    found = {name for name in unsampled if any((name,) in each for each in counts)}
    # A failed check is counted under the protected route, and not under the service's upstream.
    has_errors = any(
        code.startswith("5") or code == "499"
        for (code,) in figures.recent.sum_by("lb_requests_total", "code")
    )
    return found | config.auth_upstreams() if has_errors else found


def is_out_of_service(registry: Registry, subject: str) -> bool:
    """Return whether the backend `UPSTREAM/KEY` was drained, removed or given no weight."""
    upstream, _, key = subject.partition("/")
    entry = registry.upstreams.get(upstream)
    backend = entry.backends.get(key) if entry else None
    return backend is None or not registry.out_of_service.is_in_service(backend)


def read_checks(instance: ControllerApi, upstream: str) -> Checks:
    """Return the state of an upstream's health checks. An ejection does not change it."""
    reader = StatusReader(instance, upstream)
    checks: Checks = "failing"
    for each in map(reader.status, upstream_entry(instance, upstream).backends.values()):
        if each.usable or (each.ejected and each.health != Health.UNHEALTHY):
            if each.last_check is None and each.health != Health.CHECKING:
                return "none"
            if each.last_check and each.last_check["ok"]:
                return "passing"
            checks = "undecided"
    return checks


def read_states(
    instance: ControllerApi, watch: UpstreamWatch, names: Iterable[str], now: float, *, holds_address: bool
) -> dict[str, UpstreamState]:
    """Return this member's view of these upstreams at the monotonic time `now`. Call this in a thread."""
    config = instance.config
    return {
        name: replace(
            watch.state(
                name,
                read_checks(instance, name),
                now,
                has_checks=(health := config.upstream[name].health) is not None and health.active,
                expects_clients=holds_address or name in watch.with_unsampled_clients,
            ),
            forced=tuple(instance.forced().get(name, ())),
        )
        if name in config.upstream
        else UpstreamState(is_configured=False, checks="failing")
        for name in names
    }
