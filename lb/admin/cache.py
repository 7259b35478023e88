"""Cache purging (`/v1/cache/purges` and the PURGE method), cluster-wide or on this instance."""

from __future__ import annotations

import logging
from difflib import get_close_matches
from typing import Any, Final

from aiohttp import web

from lb.admin.controller_api import Instance
from lb.admin.middleware import (
    flag,
    host_name,
    is_ours,
    only,
    read_object,
    respond,
    value_of,
)
from lb.admin.operations import PURGE, Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.writes import Writes, refuse
from lb.config.http_types import HostPattern, PathPattern
from lb.http.routing import normal_pattern
from lb.registry import Outcome, PurgeCache, Reply
from lb.registry.purges import check_purge, in_words

log = logging.getLogger("lb.audit")

WHAT: Final = ("tag", "host", "path", "route")


class CacheHandlers:
    """Handlers for cache purges."""

    def __init__(self, instance: Instance, writes: Writes) -> None:
        self._instance = instance
        self._writes = writes

    @Operation(
        "POST",
        "/v1/cache/purges",
        Need.WRITE,
        "WriteResult",
        body="Purge",
        takes="local note wait key",
    )
    async def purge(self, request: web.Request) -> web.Response:
        """Purge the cached responses that match all of the given conditions."""
        said = only(await read_object(request), *WHAT)
        command = PurgeCache(
            tags=tags_in(said.get("tag")),
            host=value_of(HostPattern(), said["host"], "host") if "host" in said else "",
            path=path_in(said["path"]) if "path" in said else "",
            route=self._route(said["route"]) if "route" in said else "",
            **self._writes.common(request),
        )
        if flag(request, "local"):
            return await self._purge_here(command)
        return await self._writes.write(request, command)

    @Operation(PURGE, "/{page}", Need.WRITE, "WriteResult")
    async def purge_page(self, request: web.Request) -> web.Response:
        """Purge the cached response for this URL; a trailing `.*` purges by path prefix."""
        path = request.rel_url.raw_path
        host = request.headers.get("Host", "")
        ours = not host or is_ours(host, self._instance.config.admin.hosts)
        plain = request.clone(rel_url="/")  # The query belongs to the cached URL.
        command = PurgeCache(
            host="" if ours else value_of(HostPattern(), host_name(host), "host"),
            path=path_in(path[:-2] if path.endswith(".*") else f"={path}"),
            **self._writes.common(plain),
        )
        return await self._writes.write(plain, command)

    async def _purge_here(self, command: PurgeCache) -> web.Response:
        """Purge only this instance's workers. A worker that starts later has an empty cache."""
        instance, revision = self._instance, self._instance.store.registry.revision
        if refusal := check_purge(command):
            refuse(Reply(Outcome.REFUSED, revision, refusal))
        rest = command.host, command.path, command.route
        scopes = [(tag, *rest) for tag in command.tags or ("",)]
        told = await instance.ask_workers("purge", scopes=scopes)
        log.info(
            "audit: cache purged on this instance only: %s; by %s",
            in_words(command),
            command.by.token or command.by.source,
        )
        workers = sum(each.up for each in instance.standing().workers)
        return respond({"revision": revision, "routed": len(told) >= workers})

    def _route(self, name: object) -> str:
        """Validate a route name, because purging a misspelt route would silently do nothing."""
        routes = self._instance.config.route
        if isinstance(name, str) and name in routes:
            return name
        close = get_close_matches(str(name), routes, n=1)
        hint = (
            f"did you mean {close[0]}?"
            if close
            else f"configured routes: {', '.join(routes) or 'none'}"
        )
        raise ApiProblem("not-found", f"the config has no route {str(name)[:80]}", hint)


def tags_in(said: Any) -> tuple[str, ...]:
    """Parse a tag or a list of tags. Each may be comma-separated, as in a backend's header."""
    tags = [said] if isinstance(said, str) else said or []
    if not isinstance(tags, list) or not all(isinstance(each, str) for each in tags):
        raise ApiProblem("bad-request", "a tag must be a string or a list of strings")
    return tuple(tag.strip() for each in tags for tag in each.split(","))


def path_in(said: object) -> str:
    """Parse a purge path and normalize it in the same way as route paths."""
    text = value_of(PathPattern(), said, "path")
    if text[:1] == "~":
        hint = (
            'use "/shop/" for a prefix or "=/shop" for an exact path; for anything else, tag '
            "the responses and purge by tag"
        )
        raise ApiProblem("bad-request", "a purge path must not be a regular expression", hint)
    return normal_pattern(text) or ""
