"""`/v1/splits`: view and change the traffic splits of routes at runtime, cluster-wide."""

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import JsonResponse, parse_config_value_or_400, respond
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.writes import WriteHandlers
from lb.config.values.quantities import Percentage
from lb.registry.serialize import to_full_dict
from lb.registry.splits import SetSplits, Shares
from lb.support.error_text import truncate_for_error


class SplitHandlers(WriteHandlers):
    """Handlers for `/v1/splits`."""

    @Operation("GET", "/v1/splits", Permission.READ)
    async def list(self, request: web.Request) -> JsonResponse[api.Splits]:
        """List the traffic splits of all routes."""
        names = {**self._instance.config.route, **self._instance.store.registry.splits}
        rows = [each for name in names if (each := self._split_dict(name))["shares"]]
        return respond({"revision": self._instance.store.registry.revision, "splits": rows})

    @Operation("PATCH", "/v1/splits", Permission.WRITE, body="SplitsPatch", params="note wait if_match key")
    async def patch(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Change the traffic splits of several routes atomically."""
        wanted = (await read_body(request, request_bodies.SplitsPatch))["splits"]
        if not wanted:
            raise BadRequest(
                'the field "splits" must map route names to percentages or null',
                'for example {"splits": {"shop": {"green": "100%"}, "api": null}}',
            )
        splits = tuple(
            (self._require_split_or_route(request, route), ())
            if shares is None
            else (self._require_forwarding_route(route), self._parse_shares(route, shares))
            for route, shares in wanted.items()
        )
        return await self._propose_splits(request, *splits)

    @Operation("PUT", "/v1/splits/{name}", Permission.WRITE, body="Shares", params="note wait if_match key")
    async def put(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Split a route's traffic between upstreams."""
        body = await read_body(request, request_bodies.Shares)
        route = self._require_forwarding_route(request.match_info["name"])
        return await self._propose_splits(request, (route, self._parse_shares(route, body["shares"])))

    @Operation("DELETE", "/v1/splits/{name}", Permission.WRITE, params="note wait if_match key")
    async def delete(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Reset a route's traffic split to the one in the config file."""
        route = self._require_split_or_route(request, request.match_info["name"])
        return await self._propose_splits(request, (route, ()))

    async def _propose_splits(
        self, request: web.Request, *splits: tuple[str, Shares]
    ) -> JsonResponse[api.WriteResult]:
        command = SetSplits(splits=splits, **self._writes.common_command_fields(request))
        return await self._writes.write(request, command)

    def _parse_shares(self, route: str, shares: dict[str, str]) -> Shares:
        """Parse the percentages for a route of the config. Raises ApiProblem if they are invalid."""
        config = self._instance.config
        if not shares:
            raise BadRequest(
                f"the shares of route {route} must map upstream names to percentages",
                'for example {"api": "99%", "canary": "1%"}',
            )
        if problem := config.runtime_split_problem(route, shares):
            raise BadRequest(*problem)
        # Keep the config file's order, so that an upstream keeps its clients as its share grows.
        order = [name for name in config.route[route].upstream_names() if name in shares]
        order += [name for name in shares if name not in order]
        return tuple((name, parse_config_value_or_400(Percentage(), shares[name])) for name in order)

    def _require_split_or_route(self, request: web.Request, name: str) -> str:
        """Like `_require_forwarding_route`, but a split can also be reset after its route was removed."""
        if name in self._instance.store.registry.splits or self._writes.is_retry(request):
            return name
        return self._require_forwarding_route(name)

    def _require_forwarding_route(self, name: str) -> str:
        route = self._instance.config.route.get(name)
        if route is None:
            raise ApiProblem("not-found", f"the config has no route {truncate_for_error(name)}")
        if not route.upstream_names():
            raise BadRequest(f"route {name} does not forward to an upstream, so its traffic cannot be split")
        return name

    def _split_dict(self, name: str) -> api.Split:
        split = self._instance.store.registry.splits.get(name)
        route = self._instance.config.route.get(name)
        configured = route.upstream if route and isinstance(route.upstream, dict) else {}
        shares = dict(split.shares) if split else configured
        return {
            "route": name,
            "shares": {upstream: Percentage().serialize(share) for upstream, share in shares.items()},
            "source": "api" if split else "file",
            "changed": to_full_dict(split.changed) if split else None,
        }
