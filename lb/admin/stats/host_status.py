"""The state of runtime host names, which depends on both the registry and this instance's config."""

from collections import Counter
from collections.abc import Mapping
from math import inf
from typing import Final

from lb.admin import api_types as api
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.stats.backend_status import StatusReader
from lb.http.routes.runtime_hosts import HostRules
from lb.registry.hosts import INACTIVE, Host, HostState, HostTable
from lb.support.fast_dataclass import dataclass
from lb.support.wall_clock import wall_time

UNCOVERED: Final = "no certificate in the site's tls covers it"
DOWN_LISTED_MAX: Final = 10
# A name in one of these states has a problem if it has a reason. Waiting for a customer's DNS is normal.
PROBLEM_STATES: Final = (HostState.READY, HostState.FAILED, HostState.RATE_LIMITED, INACTIVE)


def host_state(name: str, host: Host, rules: HostRules, now: float) -> tuple[str, str]:
    """Return a name's state at Unix time `now`, and the reason for it or ""."""
    if reason := rules.exclusion(name, host.site):
        return INACTIVE, reason
    tls = rules.sites[host.site].tls
    if tls == "off" or rules.has_file_certificate(name, host.site):
        return HostState.READY.value, ""
    if tls == "listed":
        return HostState.FAILED.value, UNCOVERED
    return host.state(now).value, host.failure.reason if host.failure else ""


def host_dict(name: str, host: Host, rules: HostRules, now: float) -> api.Host:
    """Return a name as the API shows it."""
    state, reason = host_state(name, host, rules, now)
    is_ordered = rules.needs_certificate(name, host.site)
    return {
        "name": name,
        "site": host.site,
        "state": state,
        "reason": reason or None,
        "owner": host.owner,
        "added": int(host.added_at),
        "expires": host.certificate.not_after if is_ordered and host.certificate else None,
        "next_attempt": host.failure.next_attempt(now) if is_ordered and host.failure else None,
    }


@dataclass(frozen=True, slots=True)
class _ShardSummary:
    """
    The names of one shard by site and state. It is valid until the next certificate expires.

    `most_urgent` has the expiry time and the name of the most urgent case of each problem, by state.
    `with_own_backends` has the active names of the sites with `own_backends`.
    """

    shard: Mapping[str, str]
    rules: HostRules
    valid_until: float
    counts: Counter[tuple[str, str]]
    failing_renewals: int
    most_urgent: dict[str, tuple[float, str]]
    with_own_backends: list[str]


class HostSummarizer:
    """Summarises the names for the status and the metrics. Only changed shards are read again."""

    def __init__(self, instance: ControllerApi) -> None:
        self._instance = instance
        self._known: dict[int, _ShardSummary] = {}

    async def summary(self) -> api.HostSummary:
        """Return the current summary."""
        hosts = self._instance.store.registry.hosts
        if not hosts:
            self._known = {}
            return {"counts": [], "failing_renewals": 0, "problems": [], "down": [], "down_count": 0}
        rules, now = self._instance.snapshot.host_rules, wall_time()
        return await run_in_thread(lambda: self._summarize(hosts, rules, now))

    def _summarize(self, hosts: HostTable, rules: HostRules, now: float) -> api.HostSummary:
        shards = [self._shard(index, shard, rules, now) for index, shard in enumerate(hosts.shards)]
        counts = sum((each.counts for each in shards), Counter[tuple[str, str]]())
        problems = []
        for state in PROBLEM_STATES:
            if cases := [each.most_urgent[state] for each in shards if state in each.most_urgent]:
                _, name = min(cases)
                problems.append(host_dict(name, hosts[name], rules, now))
        down = self._names_down([name for each in shards for name in each.with_own_backends], rules)
        return {
            "counts": [
                {"site": site, "state": state, "count": count}
                for (site, state), count in sorted(counts.items())
            ],
            "failing_renewals": sum(each.failing_renewals for each in shards),
            "problems": problems,
            "down": down[:DOWN_LISTED_MAX],
            "down_count": len(down),
        }

    def _names_down(self, names: list[str], rules: HostRules) -> list[str]:
        """Return the `names` without a usable backend. Those that have no backend at all come last."""
        is_up: dict[str, bool] = {}
        for upstream in rules.divided:
            reader = StatusReader(self._instance, upstream)
            entry = self._instance.store.registry.upstreams.get(upstream)
            for backend in entry.backends.values() if entry else ():
                is_up[backend.host] = is_up.get(backend.host) or reader.status(backend).usable
        return sorted(
            (name for name in names if not is_up.get(name)), key=lambda name: (name not in is_up, name)
        )

    def _shard(self, index: int, shard: Mapping[str, str], rules: HostRules, now: float) -> _ShardSummary:
        known = self._known.get(index)
        if known is None or known.shard is not shard or known.rules is not rules or now >= known.valid_until:
            known = self._known[index] = _summarize_shard(shard, rules, now)
        return known


def _summarize_shard(shard: Mapping[str, str], rules: HostRules, now: float) -> _ShardSummary:
    counts: Counter[tuple[str, str]] = Counter()
    most_urgent: dict[str, tuple[float, str]] = {}
    valid_until, failing_renewals = inf, 0
    with_own_backends = []
    for name, row in shard.items():
        host = Host.decode(row)
        state, reason = host_state(name, host, rules, now)
        counts[host.site, state] += 1
        if state != INACTIVE and rules.sites[host.site].upstream:
            with_own_backends.append(name)
        expires = host.certificate.not_after if host.certificate else inf
        if expires > now:
            valid_until = min(valid_until, expires)
        if reason and state in PROBLEM_STATES:
            failing_renewals += state == HostState.READY
            most_urgent[state] = min((expires, name), most_urgent.get(state, (expires, name)))
    return _ShardSummary(shard, rules, valid_until, counts, failing_renewals, most_urgent, with_own_backends)
