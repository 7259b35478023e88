"""
The `Operation` decorator, which declares each admin API operation on its handler.

A declaration gives the path, required role, parameters and response. The server's routes, the
authorization checks, `/openapi.json` and the tables in the docs are all derived from it. The first
paragraph of the handler's docstring is the operation's published summary.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum
from typing import Any, Final, TypeVar

from aiohttp import web

Handler = TypeVar("Handler", bound=Callable[..., Awaitable[web.StreamResponse]])

UPSTREAM: Final = "/v1/upstreams/{upstream}"
BACKEND: Final = UPSTREAM + "/backends/{backend}"
FILES: Final = "/{file}"  # The dashboard's static files.
PURGE: Final = "PURGE"  # A non-standard method that applications commonly send to HTTP caches.
READ: Final = "consistent view"  # Parameters common to registry reads and, below, writes.
WRITE: Final = "force note wait if_match key"
EVENTS: Final = "text/event-stream"


class Need(StrEnum):
    """The permission that an operation requires."""

    NOTHING = "nothing"  # No authentication, for the login page.
    ANY = "any"
    READ = "read"
    REGISTER = "register"  # Manage leased backends; a register token only in its own upstreams.
    WRITE = "write"
    ADMIN = "admin"


# The permissions of each role. `register` is outside the hierarchy and has no read access.
COVERS: Final[dict[str, frozenset[Need]]] = {
    "read": frozenset({Need.NOTHING, Need.ANY, Need.READ}),
    "register": frozenset({Need.NOTHING, Need.ANY, Need.REGISTER}),
    "write": frozenset({Need.NOTHING, Need.ANY, Need.READ, Need.REGISTER, Need.WRITE}),
    "admin": frozenset(Need),
}


def allows(role: str, need: Need) -> bool:
    """Return whether a role has a permission. `registration` restricts register tokens further."""
    return need in COVERS[role]


class Purged(web.RouteDef):
    """The catch-all PURGE route. Other methods still get 404, not 405, for unknown paths."""

    def register(self, router: web.UrlDispatcher) -> list[web.AbstractRoute]:
        """Add this route to `router`."""
        resource = _Purged(self.path)
        router.register_resource(resource)
        return [resource.add_route(self.method, self.handler)]


class _Purged(web.DynamicResource):
    async def resolve(
        self, request: web.Request
    ) -> tuple[web.UrlMappingMatchInfo | None, set[str]]:
        return await super().resolve(request) if request.method == PURGE else (None, set())


@dataclass(slots=True)
class Operation:
    """
    One HTTP method on one path, used as a decorator on its handler.

    `answers` and `body` name schemas in `openapi_shapes`. `takes` is a space-separated list of keys
    of `openapi.PARAMETERS`.
    """

    method: str
    path: str
    need: Need
    answers: str = "Object"
    _: KW_ONLY
    body: str = ""
    body_required: bool = True
    takes: str = ""
    statuses: str = "200"
    media: str = "application/json"
    summary: str = field(default="", init=False)

    def __call__(self, handler: Handler) -> Handler:
        """Register `handler` for this operation, and take the summary from its docstring."""
        self.summary = " ".join((inspect.getdoc(handler) or "").partition("\n\n")[0].split())
        assert (self.method, self.path) not in OPERATIONS, (
            f"internal error: two handlers are registered for {self.method} {self.path}"
        )
        OPERATIONS[self.method, self.path] = vars(handler)["operation"] = self
        return handler

    def route(self, handler: Any) -> web.RouteDef:
        """Return the aiohttp route. Backend addresses and client networks may contain slashes."""
        path = self.path.replace("{backend}", "{backend:.+}").replace("{client}", "{client:.+}")
        if self.method == PURGE:
            return Purged(PURGE, path.replace("{page}", "{page:.*}"), handler, {})
        if self.method == "GET":
            return web.get(path, handler, allow_head=self.media != EVENTS)
        return web.route(self.method, path, handler)


# Complete only after all handler modules are imported; see `server.operations`.
OPERATIONS: Final[dict[tuple[str, str], Operation]] = {}


def routes(*parts: object) -> Iterator[web.RouteDef]:
    """Return the routes for all handlers of these objects, with fixed paths before patterns."""
    found = [
        (row, getattr(part, name))
        for part in parts
        for name, method in vars(type(part)).items()
        if (row := getattr(method, "operation", None))
    ]
    return (row.route(handler) for row, handler in sorted(found, key=lambda each: each[0].path))


def need_of(handler: object) -> Need:
    """Return the permission that a handler requires. An undeclared handler requires ADMIN."""
    row = getattr(handler, "operation", None)
    return row.need if isinstance(row, Operation) else Need.ADMIN
