"""
Finds the commands that an edited config would undo for requests that it still serves.

State belongs to the name of its upstream, site or route, and a new name gets none of it. An edit is therefore
judged by its effect on requests. `docs/reference/changes.md` has the rule for operators.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import product
from math import isclose
from typing import Final

from lb.edits.comparison import (
    NO_UPSTREAM,
    NOT_SERVED,
    Comparison,
    Destination,
    Routing,
    compare,
    find_displaced_hosts,
)
from lb.edits.host_map import ANY_HOST
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.runtime_hosts import ANY_NAME, describe_host, is_runtime_pattern
from lb.registry.describe import describe_author, format_time
from lb.registry.safeguards.withdrawals import Withdrawal, find_withdrawals
from lb.registry.splits import SUM_TOLERANCE, Shares
from lb.registry.state import Registry
from lb.registry.values import BackendEntry, ChangeStamp, UpstreamEntry
from lb.support.cached_method import cached_method
from lb.support.fast_dataclass import dataclass, replace

# For each kind of withdrawal, the command that causes it and the one that ends it.
_COMMANDS: Final = {
    Withdrawal.DRAINED: ("drain {upstream} {key}", "enable {upstream} {key}"),
    Withdrawal.DISABLED: ("disable {upstream} {key}", "enable {upstream} {key}"),
    Withdrawal.ZERO_WEIGHT: ("set {upstream} {key} --weight 0", "set {upstream} {key} --weight 1"),
    Withdrawal.REMOVED: ("remove {upstream} {key}", "add {upstream} {address}"),
    Withdrawal.READDRESSED: ("set {upstream} {key} --address", "set {upstream} {key} --address {address}"),
}


@dataclass(frozen=True, slots=True)
class UndoneCommand:
    """
    A command that an edit would undo.

    Attributes:
        effect: What would happen to the requests, as a clause that follows `host`.
        command: The command with its author and time.
        remedy: How to make the edit without undoing the command.
        host: The first host that is affected, with the path and the listener if they matter.
    """

    effect: str
    command: str
    remedy: str
    host: str = ""

    @property
    def detail(self) -> str:
        """A sentence that names the host and the command."""
        return f"{self.host} would {self.effect}, which undoes {self.command}"


def find_undone_commands(old: Routing, new: Routing) -> list[UndoneCommand]:
    """Return each command that the change from `old` to `new` undoes, once."""
    check = _Check(old, new)
    if not check.has_runtime_state():
        return []
    found: dict[str, UndoneCommand] = {}
    for each in compare(old, new, follow_redirects=True):
        if each.after is not NOT_SERVED and not each.is_removed:
            for undone in check.find(each):
                if (key := undone.command + undone.remedy) not in found:
                    found[key] = replace(undone, host=_describe_requests(each))
    return [*found.values(), *_lost_runtime_hosts(old, new)]


class _Check:
    """Applies the rules to the comparisons of one edit. Thousands of routes can share an upstream."""

    def __init__(self, old: Routing, new: Routing) -> None:
        self._old, self._new = old, new
        self._withdrawn_in: dict[str, set[str]] = {}  # The upstreams that keep each address out of service.
        agents = {each.name for each in old.config.admin.tokens if each.role == "register"}
        for name in old.config.upstream:
            by_agents = _withdrawn_by_agents(old.entry(name), agents)
            for address, kind in old.withdrawals(name).items():
                if address in by_agents:
                    continue  # Otherwise an agent could keep any address out of the operator's config.
                # A file that catches up with a deploy may use its old addresses as it likes.
                if kind is not Withdrawal.RETIRED or address in new.withdrawals(name):
                    self._withdrawn_in.setdefault(address, set()).add(name)

    @cached_method
    def _permanent(self, name: str) -> set[str]:
        return _permanent_addresses(self._old.entry(name))

    def has_runtime_state(self) -> bool:
        """Return whether there is anything to undo, which is much faster than a comparison."""
        registry = self._old.registry
        if (
            self._withdrawn_in
            or registry.maintenance
            or registry.splits
            or registry.primaries
            or registry.hosts
        ):
            return True
        is_deploying = any(each.is_running for each in registry.deploys.values())
        entries = map(self._old.entry, self._old.config.upstream)
        return is_deploying or any(_added_backends(each) or _commanded_backups(each) for each in entries)

    def find(self, comparison: Comparison) -> Iterator[UndoneCommand]:
        """Yield the commands that these requests would lose."""
        before, after = comparison.before, comparison.after
        in_use = frozenset(dict(before.shares)), frozenset(dict(after.shares))
        # An upstream with 0% counts too, because a later `lb split set` would not be checked.
        named = (before.upstreams, after.upstreams), (before.auth_upstreams, after.auth_upstreams)
        reached = self._old.with_tiers(before.upstreams), self._new.with_tiers(after.upstreams)
        pairs = dict.fromkeys([*named, reached])
        for previous, targets in (in_use, *pairs):
            yield from self._revivals(comparison, previous, targets)
        for previous, targets in pairs:
            for name in sorted(previous - targets) if targets - previous else ():
                yield from self._find_upstream_loss(name, targets, self._may_be_rename(comparison, name))
            yield from self._find_promotions(previous, targets)
        yield from self._lost_maintenance(comparison)
        yield from self._lost_split(before, after)

    # Addresses that return to service

    def _revivals(
        self, comparison: Comparison, previous: frozenset[str], targets: frozenset[str]
    ) -> Iterator[UndoneCommand]:
        for target in sorted(targets):
            is_familiar = any(target in each for each in comparison.host_upstreams)
            for address in self._find_returning(previous, target):
                names = self._withdrawn_in[address]
                holders = names & previous
                # If the host already uses the address through `target`, a command for another of its
                # upstreams was not meant for `target`.
                if not holders and not (is_familiar and address in self._old.serving(target)):
                    holders = {name for each in comparison.host_upstreams for name in names & each}
                if self._old.withdrawals(target).get(address) is Withdrawal.RETIRED:
                    holders = holders - {
                        target
                    }  # `safeguards.retirement` decides about an upstream's own list.
                holders = {name for name in holders if not self._is_reused(name, address, target)}
                if holders:
                    yield self._describe_revival(
                        target if target in holders else min(holders), address, target
                    )

    def _is_reused(self, holder: str, address: str, target: str) -> bool:
        """
        Whether a server in `target` has got the address of one that a deploy of `holder` has ended.

        A lease shows that. So does a holder with only leases, which has no list that could be outdated.
        """
        return (
            self._old.withdrawals(holder)[address] is Withdrawal.RETIRED
            and (address in self._find_leased(target) or not self._permanent(holder))
            and address not in self._find_known(holder)
        )

    @cached_method
    def _find_leased(self, target: str) -> set[str]:
        return {each.address for each in self._new.entry(target).backends.values() if each.ttl}

    @cached_method
    def _find_known(self, name: str) -> set[str]:
        return {each.address for each in self._old.entry(name).backends.values()}

    @cached_method
    def _find_returning(self, previous: frozenset[str], target: str) -> list[str]:
        """Return the addresses that some upstream has withdrawn, and that `target` would newly reach."""
        candidates = (each for each in self._new.serving(target) if each in self._withdrawn_in)
        return sorted(
            each for each in candidates if all(each not in self._old.serving(name) for name in previous)
        )

    @cached_method
    def _describe_revival(self, holder: str, address: str, target: str) -> UndoneCommand:
        command, reversal = describe_withdrawal(
            self._old.registry, holder, address, self._old.withdrawals(holder)[address]
        )
        export = f"list the backends that `lb upstream export {holder}` prints"
        if holder == target:
            remedies = [export]
        elif self._has_failed(holder, address):  # The file already has the list that an export prints.
            remedies = [self._keep_name(holder), f"leave {address} out of {target}"]
            remedies.append(f"deploy it to {holder} again first")
        elif not reversal:
            remedies = [self._keep_name(holder), export]
        elif address in self._old.serving(target):
            remedies = [self._keep_name(holder), f"drain {address} in {target} first"]
        else:
            remedies = [self._keep_name(holder), f"leave {address} out of {target}"]
        if reversal:
            remedies.append(f"run {reversal} first")
        return UndoneCommand(f"reach {address} through upstream {target}", command, ", or ".join(remedies))

    def _has_failed(self, upstream: str, address: str) -> bool:
        """Whether the address was retired because its deploy was rolled back or aborted."""
        retirement = self._old.entry(upstream).retirement
        deploy = retirement.deploy_of(address) if retirement else None
        return deploy is not None and bool(deploy.failure)

    def _keep_name(self, upstream: str) -> str:
        remedy = f'keep these requests on upstream {upstream} with `upstream = "{upstream}"`'
        if upstream in self._new.config.upstream:
            return remedy
        key = f'"{upstream}"' if "." in upstream else upstream
        return f"{remedy} and a table `[upstream.{key}]`"

    # Other state

    @cached_method
    def _shares_address(self, name: str, target: str) -> bool:
        """Whether `target` has a server of the old upstream `name`. Otherwise it is another service."""
        known = self._find_known(name)
        return any(each.address in known for each in self._new.entry(target).backends.values())

    def _may_be_rename(self, comparison: Comparison, name: str) -> bool:
        """Whether an upstream without backends could be the upstream `name` under a new name."""
        if comparison.is_moved and ANY_HOST in comparison.hosts:
            # Only the backends can relate two listeners, and a rename would have kept the list.
            applied = self._old.entry(name).last_applied
            return not (applied and applied.declared)
        # The requests of a removed route fall to another one, which the edit need not touch.
        old, new, successor = self._old.config.route, self._new.config.route, comparison.after.route
        is_route_removed = comparison.before.route in old and comparison.before.route not in new
        return not (is_route_removed and successor in old and old[successor] == new[successor])

    @cached_method
    def _find_upstream_loss(
        self, name: str, targets: frozenset[str], may_be_rename: bool
    ) -> list[UndoneCommand]:
        """Return what requests lose if they go to `targets` instead of the upstream `name`."""
        old, new, keep = self._old, self._new, self._keep_name(name)
        reached = frozenset[str]().union(*map(new.serving, targets))
        is_same_service = any(self._shares_address(name, each) for each in targets)
        is_dropped = name not in new.config.upstream
        if not is_same_service and (reached or not is_dropped or not may_be_rename):
            return []
        deploy, primary = old.registry.deploys.get(name), _elected_primary(old, name)
        if deploy is not None and deploy.is_running:
            command = _describe_deploy(name, deploy.id, deploy.started)
            return [
                UndoneCommand(f"leave upstream {name}", command, f"{keep}, or wait until the deploy ends")
            ]
        # A switch to an upstream without an election is as deliberate as the removal of `primary`.
        electing = [each for each in targets if _has_election(new, each)]
        if primary and electing and all(_elected_primary(new, each) != primary for each in electing):
            author = describe_author(old.registry.primaries[name].changed)
            command = f"the choice of {primary} as the primary of {name} ({author})"
            remedy = (
                f"{keep}, or add the new upstream in a separate edit, and run `lb upstream switch` for it"
            )
            return [UndoneCommand("get a newly elected primary", command, remedy)]
        added = _added_backends(old.entry(name))
        listed = old.serving(name).difference(each.address for each in added)
        # A route for only some of the listed servers does not want the added ones either.
        if not is_dropped and not (listed and listed <= reached):
            return []
        return [_describe_lost_backend(name, each, keep) for each in added if each.address not in reached]

    @cached_method
    def _find_promotions(self, previous: frozenset[str], targets: frozenset[str]) -> list[UndoneCommand]:
        """Return the backups that a command has made, and that would serve beside a former regular one."""
        old, new, found = self._old, self._new, []
        for name, target in product(sorted(previous), sorted(targets)):
            backups = [x for x in _commanded_backups(old.entry(name)) if x.address in new.regular(target)]
            if not backups or old.regular(name).isdisjoint(new.regular(target)):
                continue  # A route or a switch to the backup alone is deliberate.
            found += [
                self._describe_promotion(name, backend, target)
                for backend in backups
                if all(backend.address not in old.regular(each) for each in previous)
            ]
        return found

    def _describe_promotion(self, name: str, backend: BackendEntry, target: str) -> UndoneCommand:
        remedies = [f"give {backend.address} the key `backup = true` in {target}"]
        remedies += [self._keep_name(name)] if name != target else []
        remedies.append(f"run `lb backend set {name} {backend.key} --no-backup` first")
        author = describe_author(backend.changed)
        return UndoneCommand(
            f"reach {backend.address} as a regular backend of upstream {target}",
            f"`lb backend set {name} {backend.key} --backup` (last changed {author})",
            ", or ".join(remedies),
        )

    def _lost_maintenance(self, comparison: Comparison) -> Iterator[UndoneCommand]:
        before, after = comparison.before, comparison.after
        if not before.is_in_maintenance or after.site in self._new.registry.maintenance:
            return
        if after.status and (not after.site or after.skips_maintenance):
            return  # For example a redirect to HTTPS, which maintenance mode never closes.
        is_same_service = any(self._shares_address(a, b) for a in before.upstreams for b in after.upstreams)
        if comparison.is_named or is_same_service or (before.files and before.files == after.files):
            site = before.site
            author = describe_author(self._old.registry.maintenance[site].changed)
            remedy = f"keep these requests in site {site}, or run `lb maintenance off {site}` first"
            yield UndoneCommand("be served again", f"`lb maintenance on {site}` ({author})", remedy)

    def _lost_split(self, before: Destination, after: Destination) -> Iterator[UndoneCommand]:
        # An edit of the shares in the file replaces the split on purpose.
        if before.split is None or not self._are_same_shares(before.listed_shares, after.listed_shares):
            return
        if not self._are_same_shares(before.shares, after.shares):
            route = before.split_route
            yield UndoneCommand(
                "get the shares in the file",
                f"`lb split set {route}` ({describe_author(before.split.changed)})",
                self._keep_split(before, after),
            )

    def _keep_split(self, before: Destination, after: Destination) -> str:
        split, route = before.split_route, after.route
        if route == before.route or before.route not in self._new.config.route:
            return (
                f"keep the names of {split} and its upstreams, or write the current shares into the file, or"
                f" run `lb split reset {split}` first"
            )
        # Nothing was renamed, and a reset would move all other requests too.
        remedy = f"write the current shares into route {route}"
        if split == after.site:
            return (
                f"omit `upstream` from route {route}, so that it follows the split of its site, or {remedy}"
            )
        return remedy

    def _are_same_shares(self, before: Shares, after: Shares) -> bool:
        """Whether each service has the same fraction, even if its upstream has another name."""
        remaining = dict(after)
        renamed = [name for name in remaining if name not in dict(before)]
        for name, share in before:
            candidates = (
                [name] if name in remaining else [x for x in renamed if self._shares_address(name, x)]
            )
            equal = (x for x in candidates if isclose(remaining.get(x, -1.0), share, abs_tol=SUM_TOLERANCE))
            if (match := next(equal, None)) is None:
                return False
            del remaining[match]
        return not remaining


def _listed_addresses(entry: UpstreamEntry) -> set[str]:
    return {each.address for each in entry.last_applied.declared.values()} if entry.last_applied else set()


def _permanent_addresses(entry: UpstreamEntry) -> set[str]:
    """Return the addresses that the upstream lists, or that it has without a lease."""
    return _listed_addresses(entry).union(each.address for each in entry.backends.values() if not each.ttl)


def _withdrawn_by_agents(entry: UpstreamEntry, agents: Collection[str]) -> set[str]:
    """Return the addresses that only leases provide, and that a token in `agents` took out of service."""
    found = {address for address, stamp in entry.withdrawn.items() if stamp.by.token_name in agents}
    return found - _permanent_addresses(entry) if found else found


def _added_backends(entry: UpstreamEntry) -> list[BackendEntry]:
    """Return the active backends that a command, a deploy or an agent has added."""
    listed = _listed_addresses(entry)
    return [each for each in entry.backends.values() if each.is_active and each.address not in listed]


def _commanded_backups(entry: UpstreamEntry) -> list[BackendEntry]:
    """Return the active backends that are backups only because of a command. A lease is its agent's."""
    listed = entry.last_applied.declared if entry.last_applied else {}
    return [
        each
        for key, each in entry.backends.items()
        if each.backup and each.is_active and not each.ttl and not (key in listed and listed[key].backup)
    ]


def _describe_lost_backend(upstream: str, backend: BackendEntry, keep_name: str) -> UndoneCommand:
    kind = "registration" if backend.ttl else "addition"
    other = "register it under the new name first" if backend.ttl else "list that backend too"
    return UndoneCommand(
        f"no longer reach {backend.address}",
        f"the {kind} of {backend.key} in {upstream} (last changed {describe_author(backend.changed)})",
        f"{keep_name}, or {other}",
    )


def _has_election(routing: Routing, upstream: str) -> bool:
    settings = routing.config.upstream.get(upstream)
    return settings is not None and settings.primary == "elect"


def _elected_primary(routing: Routing, upstream: str) -> str:
    row = routing.registry.primaries.get(upstream)
    return row.endpoint if row and _has_election(routing, upstream) else ""


def _lost_runtime_hosts(old: Routing, new: Routing) -> Iterator[UndoneCommand]:
    """Yield one finding for each site that remains, under any name, but loses runtime host names."""
    displaced = find_displaced_hosts(old, new)
    if not displaced:
        return
    routed, sites = set(new.hosts.rules.config.routed), set(new.config.site_names())
    newly_allowed = {
        pattern
        for name, each in new.hosts.rules.sites.items()
        if name not in old.hosts.rules.sites
        for pattern in each.allow
    }
    for site, names in displaced.items():
        remains = site in sites or not routed.isdisjoint(old.config.route[site].host)
        lost = [
            name
            for name in names
            # The config always takes precedence, or a customer's name could block the operator's edit.
            if routed.isdisjoint(patterns_that_cover(name))
            and (remains or not newly_allowed.isdisjoint((ANY_NAME, *patterns_that_cover(name))))
        ]
        if lost:
            host = old.registry.hosts[lost[0]]
            author = f"by {host.owner or 'an operator'} at {format_time(int(host.added_at))}"
            yield UndoneCommand(
                f"no longer be served by site {site}",
                f"`lb host add {site} {lost[0]}` ({author})",
                f"keep the name of site {site} and its runtime_hosts, or run"
                f" `lb host remove {site} {lost[0]}` first"
                + (", and likewise for the other names" if len(lost) > 1 else ""),
                lost[0] if len(lost) == 1 else f"{lost[0]} and {len(lost) - 1:,} more",
            )


def find_unclaimed_backends(
    registry: Registry, running: Collection[str], wanted: Mapping[str, Collection[str]]
) -> Iterator[str]:
    """
    Describe the added backends of each dropped upstream whose listed servers a new upstream takes over.

    That may be a rename which `find_undone_commands` cannot follow, because the route's conditions change
    too. It may also be a coincidence, so it only deserves a warning.

    Args:
        running: The upstreams of the running config.
        wanted: The addresses that the edited config lists for each of its upstreams.
    """
    successors = {address: name for name in wanted if name not in running for address in wanted[name]}
    for name in running if successors else ():
        entry = registry.upstreams.get(name)
        if name in wanted or entry is None:
            continue
        if shared := successors.keys() & _listed_addresses(entry):
            target = successors[min(shared)]
            present = registry.upstreams.get(target, NO_UPSTREAM).backends.values()
            known = {each.address for each in present}
            added = {each.address for each in _added_backends(entry)}
            if lost := sorted(each for each in added - known if each not in successors):
                more = f" and {len(lost) - 1:,} more" if len(lost) > 1 else ""
                yield (
                    f"the new upstream {target} has servers of {name}, but lacks what was added to {name} at"
                    f" runtime ({lost[0]}{more}); if {target} replaces {name}, add that to {target} too"
                )


def find_abandoned_commands(registry: Registry, configured: Collection[str]) -> Iterator[str]:
    """
    Describe each address in service that an upstream outside the config has taken out of service.

    This needs no previous config, so it also finds what a start has undone. `configured` has the upstreams
    of the config.
    """
    abandoned = {
        address: (name, kind)
        for name, entry in registry.upstreams.items()
        if name not in configured
        for address, kind in find_withdrawals(entry).items()
    }
    for target in configured if abandoned else ():
        entry = registry.upstreams.get(target)
        for backend in entry.backends.values() if entry else ():
            if backend.is_active and backend.address in abandoned:
                name, kind = abandoned[backend.address]
                if kind is not Withdrawal.RETIRED or not _has_later_deploy(registry, target, name):
                    command, _ = describe_withdrawal(registry, name, backend.address, kind)
                    yield (
                        f"upstream {target} uses {backend.address} despite {command}, because the config no"
                        f" longer has {name}; run `lb backend drain {target} {backend.key}`, or, if the"
                        f" address is right and no member uses {name}, `lb upstream remove {name}`"
                    )


def _has_later_deploy(registry: Registry, upstream: str, other: str) -> bool:
    own, earlier = registry.deploys.get(upstream), registry.deploys.get(other)
    return own is not None and (earlier is None or own.id > earlier.id)


def describe_withdrawal(registry: Registry, upstream: str, address: str, kind: Withdrawal) -> tuple[str, str]:
    """Return the command that withdrew an address, and the command that ends that, or "" for a deploy."""
    entry, deploy = registry.upstreams[upstream], registry.deploys.get(upstream)
    if entry.retirement is not None and kind is Withdrawal.RETIRED:
        retiring = entry.retirement.deploy_of(address)
        started = retiring.started if retiring else None
        command = _describe_deploy(upstream, entry.retirement.retired[address], started)
        if retiring is not None and retiring.failure:
            command = f"the {'abort' if retiring.failure == 'aborted' else 'rollback'} of {command}"
        return command, ""
    backend = next((each for each in entry.backends.values() if each.address == address), None)
    if deploy is not None and backend is not None and backend.drained_by_deploy and not backend.is_enabled:
        return _describe_deploy(upstream, deploy.id, deploy.started), ""
    listed = entry.last_applied.declared if entry.last_applied else {}
    key = backend.key if backend else next(key for key, each in listed.items() if each.address == address)
    command, reversal = (
        f"`lb backend {each.format(upstream=upstream, key=key, address=address)}`" for each in _COMMANDS[kind]
    )
    stamp = entry.withdrawn.get(address)
    return f"{command} ({describe_author(stamp)})" if stamp else command, reversal


def _describe_deploy(upstream: str, id_: int, started: ChangeStamp | None) -> str:
    return f"deploy {id_} of {upstream}" + (f" (started {describe_author(started)})" if started else "")


def _describe_requests(comparison: Comparison) -> str:
    host = next(
        (each for each in comparison.hosts if each and not is_runtime_pattern(each)), comparison.hosts[0]
    )
    where = f"any host on listener {comparison.listener}" if host == ANY_HOST else describe_host(host)
    return f"{where} ({comparison.requests})" if str(comparison.requests) else where
