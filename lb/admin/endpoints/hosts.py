"""
`/v1/hosts` and `/v1/sites/{name}/hosts`: host names that are added to sites at runtime.

These handlers check a name against this instance's config. The registry checks who owns it. A
`register` token is limited to its `sites`, and to the names that it has added.
"""

from collections.abc import Iterator, Sequence
from heapq import nsmallest
from typing import Final

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.auth.access import CALLER
from lb.admin.auth.host_access import check_site_accepts, check_site_scope, may_see_all_hosts, may_use_site
from lb.admin.auth.register_token import force_refused_error
from lb.admin.auth.tokens import Caller
from lb.admin.controller_api import run_in_thread
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import JsonResponse, parse_limit, respond
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.stats.host_status import host_dict, host_state
from lb.admin.views import read_registry, upstream_entry
from lb.admin.writes import WriteHandlers
from lb.http.routes.runtime_hosts import HostRules
from lb.registry.host_commands import (
    PutHosts,
    RemoveHosts,
    RetryHosts,
    SiteHostCommand,
    canonical_host_name,
    check_site_and_names,
)
from lb.registry.hosts import REPORTED_HOST_STATES, Host, HostState, HostTable, site_of_row
from lb.support.error_text import truncate_for_error
from lb.support.fast_dataclass import dataclass
from lb.support.wall_clock import wall_time

HOSTS: Final = "/v1/sites/{name}/hosts"
HOST: Final = HOSTS + "/{host}"
DEFAULT_ROWS: Final = 1_000
ROWS_MAX: Final = 10_000


@dataclass(frozen=True, slots=True)
class _Filter:
    """The names that a request lists. An empty field matches all."""

    caller: Caller
    site: str
    find: str
    state: str

    def matching(self, hosts: HostTable, rules: HostRules, now: float) -> Iterator[str]:
        """Yield the matching names. Rows are decoded only if necessary, because that is slow."""
        needs_row = self.state or not may_see_all_hosts(self.caller)
        for shard in hosts.shards:
            for name, row in shard.items():
                if self.find not in name or (self.site and self.site != site_of_row(row)):
                    continue
                if not needs_row or self._matches_row(name, Host.decode(row), rules, now):
                    yield name

    def _matches_row(self, name: str, host: Host, rules: HostRules, now: float) -> bool:
        if not _may_see(self.caller, host):
            return False
        return not self.state or self.state == host_state(name, host, rules, now)[0]


class HostHandlers(WriteHandlers):
    """Handlers that list and change runtime host names."""

    @Operation(
        "GET", "/v1/hosts", Permission.ANY, params="site find_host state after limit_host consistent", cost=16
    )
    async def list(self, request: web.Request) -> JsonResponse[api.Hosts]:
        """List runtime host names in alphabetical order; a `register` token gets only its own."""
        query = request.query
        wanted = _Filter(
            request[CALLER], query.get("site", ""), query.get("find", "").lower(), query.get("state", "")
        )
        if wanted.state not in ("", *REPORTED_HOST_STATES):
            raise BadRequest(f"?state must be one of {', '.join(REPORTED_HOST_STATES)}")
        limit, after = parse_limit(request, DEFAULT_ROWS, 1, ROWS_MAX), query.get("after", "")
        hosts = (await read_registry(self._instance, request)).hosts
        rules, now = self._instance.snapshot.host_rules, wall_time()

        def page() -> api.Hosts:
            names = [*wanted.matching(hosts, rules, now)]
            first = nsmallest(limit + 1, (name for name in names if name > after))
            return {
                "hosts": [_host_for(wanted.caller, name, hosts[name], rules, now) for name in first[:limit]],
                "total": len(names),
                "next": first[limit - 1] if len(first) > limit else None,
                "sites": [each for each in rules.sites if may_use_site(wanted.caller, each)],
            }

        return respond(await run_in_thread(page))

    @Operation("GET", "/v1/hosts/{host}", Permission.ANY, params="consistent")
    async def show(self, request: web.Request) -> JsonResponse[api.Host]:
        """Get the site and the state of a runtime host name; a `register` token gets only its own."""
        name = canonical_host_name(request.match_info["host"])
        host = (await read_registry(self._instance, request)).hosts.get(name)
        if host is None or not _may_see(request[CALLER], host):
            raise ApiProblem(
                "not-found",
                f"there is no runtime host {truncate_for_error(name)}",
                "run `lb host list` to list the names",
            )
        found = _host_for(request[CALLER], name, host, self._instance.snapshot.host_rules, wall_time())
        return respond(self._with_own_backends(found))

    @Operation("PUT", HOST, Permission.REGISTER, params="force_host note wait key", statuses="200 201")
    async def put(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Add a host name to a site that has `runtime_hosts`."""
        return await self._write_one(request, PutHosts)

    @Operation("DELETE", HOST, Permission.REGISTER, params="note wait key")
    async def delete(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Remove a runtime host name. This also works after the site was removed from the config."""
        return await self._write_one(request, RemoveHosts)

    @Operation("POST", HOST + "/retry", Permission.REGISTER, params="force_order note wait key")
    async def retry(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Retry a name's certificate order now, instead of at its next attempt."""
        return await self._write_one(request, RetryHosts)

    @Operation(
        "PATCH",
        HOSTS,
        Permission.REGISTER,
        body="HostsPatch",
        params="force_host note wait key",
        statuses="200 201",
    )
    async def patch(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Add or remove up to 1,000 host names of a site atomically."""
        body = await read_body(request, request_bodies.HostsPatch)
        if len(body) != 1:
            raise BadRequest(
                'the body must have either "add" or "remove", with a list of names',
                'for example {"add": ["shop.example.org"]}',
            )
        if "add" in body:
            return await self._write(request, PutHosts, body["add"])
        return await self._write(request, RemoveHosts, body["remove"])

    def _with_own_backends(self, host: api.Host) -> api.Host:
        """Add the name's backends if its site has `own_backends`."""
        registry = self._instance.store.registry
        site = self._instance.snapshot.host_rules.sites.get(host["site"])
        if site is not None and site.upstream:
            backends = upstream_entry(self._instance, site.upstream).backends
            host["upstream"] = site.upstream
            host["backends"] = [key for key, each in backends.items() if each.host == host["name"]]
        if expiry := registry.temporary_hosts.get(host["name"]):
            host["removed_at"] = expiry
        return host

    async def _write_one(
        self, request: web.Request, kind: type[SiteHostCommand]
    ) -> JsonResponse[api.WriteResult]:
        return await self._write(request, kind, [request.match_info["host"]])

    async def _write(
        self, request: web.Request, kind: type[SiteHostCommand], written: Sequence[str]
    ) -> JsonResponse[api.WriteResult]:
        caller, site = request[CALLER], request.match_info["name"]
        check_site_scope(caller, site)
        own_only, common = caller.role == "register", self._writes.common_command_fields(request)
        if own_only and common["force"]:
            raise force_refused_error(caller)
        names = tuple(dict.fromkeys(map(canonical_host_name, written)))
        check_site_and_names(site, names)  # An invalid command need not reach the log.
        if kind is PutHosts:
            check_site_accepts(self._instance, site, names)
        command = kind(site=site, names=names, own_only=own_only, hosts_max=caller.hosts_max, **common)
        return await self._writes.write(request, command)


def _may_see(caller: Caller, host: Host) -> bool:
    return may_see_all_hosts(caller) or (host.site in caller.sites and host.owner == caller.token)


def _host_for(caller: Caller, name: str, host: Host, rules: HostRules, now: float) -> api.Host:
    """Return a name as the caller may see it. A `register` token must not be able to query private DNS."""
    shown, failure = host_dict(name, host, rules, now), host.failure
    has_dns_result = failure is not None and failure.state is HostState.WAITING_FOR_DNS
    if not may_see_all_hosts(caller) and has_dns_result and rules.needs_certificate(name, host.site):
        targets = " or ".join(rules.sites[host.site].points_to) or "this cluster"
        shown["reason"] = f"the name does not point to {targets}"
    return shown
