"""`/v1/sites/{name}/maintenance`: turn a site's maintenance mode on or off, cluster-wide."""

from __future__ import annotations

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import JsonResponse, parse_config_value_or_400
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.writes import WriteHandlers
from lb.config.values.http_types import Network
from lb.registry.maintenance import SetMaintenance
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
        if site not in self._instance.store.registry.maintenance and not self._writes.is_retry(request):
            self._require_site(site)
        common = self._writes.common_command_fields(request)
        return await self._writes.write(request, SetMaintenance(site=site, enabled=False, **common))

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
