"""`/v1/sites/{name}/maintenance`: turn a site's maintenance mode on or off, cluster-wide."""

from dataclasses import replace

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import JsonResponse, parse_config_value_or_400
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.writes import WriteHandlers, propose_command
from lb.config.values.http_types import Network
from lb.edits.renamed_sites import find_other_names
from lb.registry.maintenance import SetMaintenance
from lb.registry.state_machine import apply
from lb.support.error_text import did_you_mean, truncate_for_error

PATH = "/v1/sites/{name}/maintenance"
PARAMS = "note wait if_match key"


class MaintenanceHandlers(WriteHandlers):
    """Handlers that turn maintenance mode on and off. `GET /v1/status` lists the current state."""

    @Operation("PUT", PATH, Permission.WRITE, body="MaintenanceRequest", body_required=False, params=PARAMS)
    async def put(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Turn on a site's maintenance mode: all instances return 503 for its requests."""
        networks = (await read_body(request, request_bodies.MaintenanceRequest)).get("exempt", [])
        site = self._require_site(request.match_info["name"])
        allow = tuple(dict.fromkeys(parse_config_value_or_400(Network(), each) for each in networks))
        common = self._writes.common_command_fields(request)
        return await self._writes.write(
            request, SetMaintenance(site=site, enabled=True, allow=allow, **common)
        )

    @Operation("DELETE", PATH, Permission.WRITE, params=PARAMS)
    async def delete(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Turn off a site's maintenance mode. This also works after the site was removed from the config."""
        site = request.match_info["name"]
        registry = self._instance.store.registry
        others = find_other_names(site, registry.maintenance, self._instance.config.site_names())
        if site not in registry.maintenance and not others and not self._writes.is_retry(request):
            self._require_site(site)
        command = SetMaintenance(site=site, enabled=False, **self._writes.common_command_fields(request))
        if others and not self._writes.is_retry(request) and apply(registry, command)[1].refusal is None:
            self._writes.check_wait(request)
            for name in others:  # They come first, so that the confirmation of `command` covers them.
                await propose_command(
                    self._instance, replace(command, site=name, if_match=None, idempotency_key=None)
                )
        return await self._writes.write(request, command)

    def _require_site(self, name: str) -> str:
        sites = self._instance.config.site_names()
        if name not in sites:
            hint = "use the NAME of a [site.NAME] table, not a host name"
            if not sites:
                hint = "to close a route outside a site, give it respond = { status = 503 } and reload"
            raise ApiProblem(
                "not-found",
                f"the config has no site {truncate_for_error(name)}",
                did_you_mean(name, sites) or hint,
            )
        return name
