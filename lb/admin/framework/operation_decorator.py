"""
The `Operation` decorator, which declares each admin API operation on its handler.

A declaration gives the path, the required role and the parameters. The server's routes, the
authorization checks, `/openapi.json` and the tables in the docs are all derived from it. The first
paragraph of the handler's docstring is the operation's published summary.
"""

import inspect
import re
from annotationlib import Format, get_annotations
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import KW_ONLY, field
from enum import StrEnum
from typing import Any, Final

from aiohttp import web

from lb.support.fast_dataclass import dataclass

UPSTREAM: Final = "/v1/upstreams/{upstream}"
BACKEND: Final = UPSTREAM + "/backends/{backend}"
FILES: Final = "/{file}"  # The dashboard's static files.
PURGE: Final = "PURGE"  # A non-standard method that applications commonly send to HTTP caches.
READ_PARAMS: Final = "consistent view"  # Parameters common to registry reads and, below, writes.
WRITE_PARAMS: Final = "force note wait if_match key"
EVENTS: Final = "text/event-stream"
# The name and description of each request header, by its key in `Operation.params`.
HEADERS: Final = {
    "last_event": ("Last-Event-ID", "The last revision that the client received. It overrides `from`."),
    "if_match": ("If-Match", "Apply the change only if the revision matches this ETag; otherwise, 412."),
    "if_none_match": ("If-None-Match", "With `*`, only create the backend; return 412 if it exists."),
    "key": ("Idempotency-Key", "A unique key for safe retries: a write with this key is applied once."),
}
_MEANING_SUFFIX: Final = re.compile("_(group|member|reload|reset|restore|lock|host|order|file|site|up_to)$")


class Permission(StrEnum):
    """The permission that an operation requires."""

    NOTHING = "nothing"  # No authentication, for the login page.
    ANY = "any"
    READ = "read"
    REGISTER = "register"  # Manage leased backends; a register token only in its own upstreams.
    FOLLOW_DEPLOY = "read or deploy"
    DEPLOY = "deploy"  # A deploy token has this and the previous one only in its own upstreams.
    WRITE = "write"
    ADMIN = "admin"


# The permissions of each role. `register` and `deploy` are outside the hierarchy, and have no read access.
ROLE_PERMISSIONS: Final[dict[str, frozenset[Permission]]] = {
    "read": frozenset({Permission.NOTHING, Permission.ANY, Permission.READ, Permission.FOLLOW_DEPLOY}),
    "register": frozenset({Permission.NOTHING, Permission.ANY, Permission.REGISTER}),
    "deploy": frozenset({Permission.NOTHING, Permission.ANY, Permission.FOLLOW_DEPLOY, Permission.DEPLOY}),
    "write": frozenset(Permission) - {Permission.ADMIN},
    "admin": frozenset(Permission),
}


def role_allows(role: str, permission: Permission) -> bool:
    """Return whether a role has a permission. `register_token` restricts register tokens further."""
    return permission in ROLE_PERMISSIONS[role]


def parameter_name(key: str) -> str:
    """Return the name of a parameter. A suffix in its key, as in `wait_lock`, marks another meaning."""
    return _MEANING_SUFFIX.sub("", key)


class CatchAllPurgeRoute(web.RouteDef):
    """The catch-all PURGE route. Other methods still get 404, not 405, for unknown paths."""

    def register(self, router: web.UrlDispatcher) -> list[web.AbstractRoute]:
        """Add this route to `router`."""
        resource = _PurgeResource(self.path)
        router.register_resource(resource)
        return [resource.add_route(self.method, self.handler)]


class _PurgeResource(web.DynamicResource):
    async def resolve(self, request: web.Request) -> tuple[web.UrlMappingMatchInfo | None, set[str]]:
        return await super().resolve(request) if request.method == PURGE else (None, set())


@dataclass(slots=True)
class Operation:
    """
    One HTTP method on one path, used as a decorator on its handler.

    `body` names a type in `api_types`. `params` is a space-separated list of keys of
    `openapi.PARAMETERS` and `HEADERS`. A write refuses any other input; see `declared_input`.
    `returns` is the source text of the handler's return annotation, which names the response type as
    `api.NAME`. `cost` is the number of ordinary requests that one request counts as; see `request_slots`.
    """

    method: str
    path: str
    permission: Permission
    _: KW_ONLY
    body: str = ""
    body_required: bool = True
    params: str = ""
    statuses: str = "200"
    media: str = "application/json"
    cost: int = 1
    summary: str = field(default="", init=False)
    _handler: Callable[..., object] = field(init=False, compare=False)

    def __call__[Handler: Callable[..., Awaitable[web.StreamResponse]]](self, handler: Handler) -> Handler:
        """Register `handler` for this operation, and take the summary from its docstring."""
        self.summary = " ".join((inspect.getdoc(handler) or "").partition("\n\n")[0].split())
        self._handler = handler
        assert (self.method, self.path) not in OPERATIONS, (
            f"internal error: two handlers are registered for {self.method} {self.path}"
        )
        OPERATIONS[self.method, self.path] = vars(handler)["operation"] = self
        return handler

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def returns(self) -> str:
        """The handler's return type, as text. Reading it imports the API's types, which a start avoids."""
        return get_annotations(self._handler, format=Format.STRING)["return"]

    def query_names(self) -> list[str]:
        """Return the names of the declared query parameters."""
        return [parameter_name(key) for key in self.params.split() if key not in HEADERS]

    def route(self, handler: Any) -> web.RouteDef:
        """Return the aiohttp route. Backend addresses and client networks may contain slashes."""
        path = self.path.replace("{backend}", "{backend:.+}").replace("{client}", "{client:.+}")
        if self.method == PURGE:
            return CatchAllPurgeRoute(PURGE, path.replace("{page}", "{page:.*}"), handler, {})
        if self.method == "GET":
            return web.get(path, handler, allow_head=self.media != EVENTS)
        return web.route(self.method, path, handler)


# Complete only after all handler modules are imported; see `server.all_operations`.
OPERATIONS: Final[dict[tuple[str, str], Operation]] = {}


def collect_routes(*parts: object) -> Iterator[web.RouteDef]:
    """Return the routes for all handlers of these objects, with fixed paths before patterns."""
    found = [
        (op, getattr(part, name))
        for part in parts
        for name, method in vars(type(part)).items()
        if (op := getattr(method, "operation", None))
    ]
    return (op.route(handler) for op, handler in sorted(found, key=lambda each: each[0].path))


def required_permission(handler: object) -> Permission:
    """Return the permission that a handler requires. An undeclared handler requires ADMIN."""
    op = getattr(handler, "operation", None)
    return op.permission if isinstance(op, Operation) else Permission.ADMIN
