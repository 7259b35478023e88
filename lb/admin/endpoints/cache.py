"""Cache purging (`/v1/cache/purges` and the PURGE method), cluster-wide or on this instance."""

import logging

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.endpoints.purge_request import parse_purge_request
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import (
    JsonResponse,
    is_admin_api_hostname,
    parse_config_value_or_400,
    query_flag,
    respond,
    strip_port,
)
from lb.admin.framework.operation_decorator import PURGE, Operation, Permission
from lb.admin.writes import ROUTED_TIMEOUT_S, WriteHandlers, raise_if_refused
from lb.config.sections.schema import Config
from lb.config.values.http_types import HostPattern, PathPattern
from lb.http.routes.host_patterns import patterns_that_cover
from lb.http.routes.route_patterns import host_matches, normalise_path_pattern
from lb.registry.commands import Outcome, RefusalError, Reply
from lb.registry.purges import TAGS_MAX, PurgeCache, check_purge, format_purge
from lb.support.error_text import closest_match, truncate_for_error

log = logging.getLogger("lb.audit")


class CacheHandlers(WriteHandlers):
    """Handlers for cache purges."""

    @Operation("POST", "/v1/cache/purges", Permission.WRITE, body="Purge", params="local note wait key")
    async def purge(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Purge the cached responses that match all of the given conditions."""
        body = await read_body(request, request_bodies.Purge)
        command = PurgeCache(
            tags=parse_tags(body.get("tag")),
            host=parse_config_value_or_400(HostPattern(), body["host"], "host") if "host" in body else "",
            path=parse_purge_path(body["path"]) if "path" in body else "",
            route=self._validate_route(body["route"]) if "route" in body else "",
            **self._writes.common_command_fields(request),
        )
        if query_flag(request, "local"):
            if "wait" in request.query:
                raise BadRequest(
                    "wait has no effect on a local purge, which does not reach other instances",
                    "remove either local or wait",
                )
            return await self._purge_locally(command)
        return await self._writes.write(request, command, self._host_warning(command))

    @Operation(PURGE, "/{page}", Permission.WRITE)
    async def purge_url(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Purge the cached responses for this URL, for a path wildcard, or for the tags in the headers."""
        if request.body_exists:
            hint = "to purge by conditions in a JSON body, use POST /v1/cache/purges"
            raise BadRequest("a PURGE request must not have a body", hint)
        wanted = parse_purge_request(request.rel_url.raw_path, list(request.headers.items()))
        bare = request.clone(rel_url="/")  # The query belongs to the cached URL.
        fields = self._writes.common_command_fields(bare)
        if not wanted.tags:
            host = "" if wanted.all_hosts else self._host_to_purge(request)
            command = PurgeCache(host=host, path=parse_purge_path(wanted.path), **fields)
            return await self._writes.write(bare, command, self._host_warning(command))
        # One command holds fewer tags than a shop sends. A purge can be repeated, so it needs no key.
        del fields["idempotency_key"]
        starts = range(0, len(wanted.tags), TAGS_MAX)
        commands = [PurgeCache(tags=wanted.tags[at : at + TAGS_MAX], **fields) for at in starts]
        for command in commands:
            self._validate_purge(command)
        for command in commands[:-1]:
            await self._writes.write(bare, command)
        return await self._writes.write(bare, commands[-1])

    def _host_to_purge(self, request: web.Request) -> str:
        """Return the site that a PURGE request names, or "" if its Host is the admin API itself."""
        host = request.headers.get("Host", "")
        local = request.get_extra_info("sockname")
        has_admin_port = isinstance(local, tuple) and host.endswith(f":{local[1]}")
        if not host or has_admin_port or is_admin_api_hostname(host, self._instance.config.admin.hosts):
            return ""
        name: str = parse_config_value_or_400(HostPattern(), strip_port(host), "host")
        return name

    async def _purge_locally(self, command: PurgeCache) -> JsonResponse[api.WriteResult]:
        """Purge only this instance's cache."""
        instance, revision = self._instance, self._instance.store.registry.revision
        self._validate_purge(command)
        rest = command.host, command.path, command.route
        scopes = [(tag, *rest) for tag in command.tags or ("",)]
        routed = await instance.purge_locally(scopes, ROUTED_TIMEOUT_S)
        log.info(
            "audit: cache purged on this instance only: %s; by %s",
            format_purge(command),
            command.by.token or command.by.source,
        )
        data: api.WriteResult = {"revision": revision, "routed": routed}
        if warning := self._host_warning(command):
            data["warnings"] = [warning]
        return respond(data)

    def _host_warning(self, command: PurgeCache) -> str:
        return uncached_host_warning(self._instance.config, command.host) if command.host else ""

    def _validate_purge(self, command: PurgeCache) -> None:
        try:
            check_purge(command)
        except RefusalError as error:
            raise_if_refused(Reply(Outcome.REFUSED, self._instance.store.registry.revision, error.refusal))

    def _validate_route(self, name: str) -> str:
        """Validate a route name, because purging a misspelt route would silently do nothing."""
        routes = self._instance.config.route
        if name in routes:
            return name
        close = closest_match(name, routes)
        hint = f"did you mean {close}?" if close else f"configured routes: {', '.join(routes) or 'none'}"
        raise ApiProblem("not-found", f"the config has no route {truncate_for_error(name)}", hint)


def uncached_host_warning(config: Config, host: str) -> str:
    """
    Return a warning if no caching route serves a host name or wildcard, or else "".

    It is not an error, because a purge also matches the host that a backend gets or a trusted proxy reports,
    and other members may have other routes.
    """
    served = {
        pattern
        for route in config.route.values()
        if route.cache is not None
        for pattern in config.host_patterns(route) or ["*"]
    }
    covering = {"*", *patterns_that_cover(host)}
    if any(each in covering or host_matches(host, each) for each in served):
        return ""
    close = closest_match(host, sorted(served))
    hint = f"did you mean {close}?" if close else "check the name, and that its site or route has `cache`"
    return f"this instance has no caching route for {host}, so the purge may have removed nothing; {hint}"


def parse_tags(value: str | list[str] | None) -> tuple[str, ...]:
    """Parse a tag or a list of tags. Each may be comma-separated, as in a backend's header."""
    tags = [value] if isinstance(value, str) else value or []
    whole = [tag.strip() for each in tags for tag in each.split(",")]
    if wildcard := next((tag for tag in whole if tag.endswith("*")), ""):
        raise BadRequest(f'"*" is not a wildcard in the tag {truncate_for_error(wildcard)}', "list each tag")
    # Spaces and `|` separate the tags in some headers, but are part of a tag in Cache-Groups.
    words = (word for tag in whole for word in tag.replace("|", " ").split())
    return tuple(dict.fromkeys([*whole, *words]))


def parse_purge_path(value: object) -> str:
    """Parse a purge path and normalise it in the same way as route paths."""
    text = parse_config_value_or_400(PathPattern(), value, "path")
    if text[:1] == "~":
        hint = (
            'use "/shop/" for a prefix or "=/shop" for an exact path; for anything else, tag '
            "the responses and purge by tag"
        )
        raise BadRequest("a purge path must not be a regular expression", hint)
    return normalise_path_pattern(text) or ""
