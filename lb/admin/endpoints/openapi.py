"""Builds `/openapi.json` from the declarations in `operations` and the types in `api_types`."""

import re
from collections import ChainMap
from collections.abc import Iterable
from http import HTTPStatus
from typing import Annotated, Literal

from lb import __version__
from lb.admin.api_types import cluster, dashboard, instance, registry, request_bodies, routing
from lb.admin.api_types.json_schema import SCALARS, SchemaKeywords, schema_for
from lb.admin.api_types.request_bodies import Count, Duration
from lb.admin.auth.sessions import COOKIE, KEY_HEADER
from lb.admin.framework.operation_decorator import (
    EVENTS,
    FILES,
    HEADERS,
    PURGE,
    Operation,
    Permission,
    parameter_name,
)
from lb.config.values.value_types import NAME
from lb.support.json_types import JsonDict

TYPES = ChainMap(*map(vars, (cluster, dashboard, instance, registry, request_bodies, routing)))
# Each tag, with the first path segments (after `/v1`) of its operations. The rest are `instance`.
TAGS = {
    "upstreams": ("upstreams", "deploys", "agents"),
    "traffic": ("sites", "hosts", "splits", "clients", "cache", "explain", "requests"),
    "config": ("config", "rollouts", "plugins"),
    "cluster": ("cluster", "store"),
    "locks": ("locks",),
    "events": ("events", "changes"),
    "dashboard": ("", "overview", "traffic", "session", "login-links"),
}


def build_openapi(operations: Iterable[Operation]) -> instance.OpenApiDocument:
    """Return the OpenAPI 3.1 document."""
    paths: JsonDict = {}
    schemas: JsonDict = {}
    for op in operations:
        if op.path != FILES and op.method != PURGE:  # OpenAPI 3.1 cannot describe PURGE.
            paths.setdefault(op.path, {})[op.method.lower()] = _operation_object(op, schemas)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Accord admin API",
            "version": __version__,
            "description": "Errors are RFC 9457 problem details; the `code` field identifies the error.",
        },
        "servers": [{"url": "http://127.0.0.1:9900", "description": "The default `admin.address`"}],
        "paths": paths,
        "components": {"schemas": dict(sorted(schemas.items())), "securitySchemes": SECURITY_SCHEMES},
        "security": [{"token": []}, {"session": [], "session_key": []}],
    }


def _operation_object(op: Operation, schemas: JsonDict) -> JsonDict:
    """Describe an operation, and add the types that it uses to `schemas`."""
    name = op.path.strip("/").replace("/v1", "").replace("v1/", "")
    slug = name.replace("{", "").replace("}", "").replace("/", "_").replace(".", "_")
    problem = {"application/problem+json": {"schema": schema_for(instance.Problem, schemas)}}
    operation: JsonDict = {
        "tags": [next((tag for tag in TAGS if name.partition("/")[0] in TAGS[tag]), "instance")],
        "operationId": f"{op.method.lower()}_{slug or 'dashboard'}",
        "summary": op.summary,
        "parameters": [
            *(_parameter_object(key, "path") for key in re.findall(r"{(\w+)}", op.path)),
            *(_parameter_object(key, "query") for key in op.params.split()),
        ],
        "responses": {
            **{status: _response_object(op, status, schemas) for status in op.statuses.split()},
            "default": {"description": "Error", "content": problem},
        },
    }
    if op.permission is Permission.NOTHING:
        operation["security"] = []
    if op.body:
        operation["requestBody"] = {
            "required": op.body_required,
            "content": {"application/json": {"schema": schema_for(TYPES[op.body], schemas)}},
        }
    return operation


def _response_object(op: Operation, status: str, schemas: JsonDict) -> JsonDict:
    found = [schema_for(TYPES[name], schemas) for name in re.findall(r"api\.(\w+)", op.returns)]
    content: JsonDict = {"schema": SCALARS[str]}
    if op.media == EVENTS:  # The body is text. OpenAPI 3.2 calls the schema of an event `itemSchema`.
        content["x-itemSchema"] = found[0]
    elif found:
        content["schema"] = {"anyOf": found} if len(found) > 1 else found[0]
    return {"description": HTTPStatus(int(status)).phrase, "content": {op.media: content}}


def _parameter_object(key: str, location: str) -> JsonDict:
    if key in HEADERS:
        name, description = HEADERS[key]
        return {"name": name, "in": "header", "description": description, "schema": SCALARS[str]}
    hint, description = PARAMETERS[location][key]
    described = {"name": parameter_name(key), "in": location, "description": description}
    return described | {"required": location == "path", "schema": schema_for(hint, {})}


Name = Annotated[str, SchemaKeywords(pattern=f"^{NAME.pattern}$")]
NonEmpty = Annotated[str, SchemaKeywords(minLength=1)]
Limit = Annotated[Count, SchemaKeywords(maximum=100_000)]
# The type and description of each parameter, by location and key; see `parameter_name`.
PARAMETERS: dict[str, dict[str, tuple[object, str]]] = {
    "path": {
        "upstream": (Name, "The upstream's name."),
        "backend": (NonEmpty, "The backend's name or address, percent-encoded where needed."),
        "name": (Name, "The name of the member, lock, route or site."),
        "host": (NonEmpty, "The host name."),
        "agent": (Name, "The agent's name, which its backends have in the label `agent`."),
        "client": (NonEmpty, "A client's IP address, or a network in CIDR notation."),
        "id": (NonEmpty, "The rollout ID (the revision at which it was proposed), or the request ID."),
    },
    "query": {
        "force": (bool, "Apply the change even if it leaves too few active backends."),
        "force_reload": (
            bool,
            "Apply the config even if it undoes a command, or leaves too few active backends.",
        ),
        "baseline": (bool, "Include the runtime state from which `lb config diff` predicts a reload."),
        "force_member": (bool, "Remove the member even if the remaining voters would have no quorum."),
        "force_group": (
            bool,
            "Drain even if too few backends stay active or healthy. Also end backends' own drains.",
        ),
        "force_reset": (bool, "Reset the upstream even if too few backends are active, or none works."),
        "force_restore": (
            bool,
            "Restore the backup even if it leaves an upstream without a working backend.",
        ),
        "force_host": (bool, "Move a name that belongs to another site."),
        "force_order": (bool, "Order the certificate without checking DNS first."),
        "allow_shared": (bool, "Deploy even if other upstreams continue to use the old backends."),
        "for": (Duration, "Revert the change automatically after this duration, such as `30m`."),
        "local": (bool, "Purge on this instance only. This works without a quorum."),
        "now": (bool, "Abort the backend's in-flight requests instead of letting them finish."),
        "note": (str, "A reason for the change, which is recorded with it."),
        "wait": (Literal["all"], "Wait until every member has applied the change; see `behind`."),
        "wait_up_to": (Duration, "The longest time to wait for the members, if that is below the limit."),
        "revision": (Count, "The revision to wait for. By default, it is this instance's latest."),
        "wait_lock": (Duration, "How long to wait for the lock if it is held, such as `30s`."),
        "token": (Count, "The fencing token that was returned when the lock was acquired."),
        "consistent": (bool, "Confirm with the leader that the data is current; 503 without a quorum."),
        "view": (Literal["cluster"], "Return `members`, with each member's view or its error."),
        "instance": (
            NonEmpty,
            "The member whose traffic figures to return, or `*` for the sum over all members; see "
            "`coverage`. By default, they are this instance's. Health is always this instance's view.",
        ),
        "degraded": (
            bool,
            "Return only configured upstreams with a backend that is unusable or still being checked.",
        ),
        "machine": (NonEmpty, "A machine's IP address or host name. Give either this or `zone`."),
        "zone": (NonEmpty, "A name from the config's `[zones]`."),
        "upstream": (NonEmpty, "Return only this upstream."),
        "find": (str, "Return only backends whose name or address contains this string."),
        "limit": (Limit, "Maximum number of backends or changes. Backends with problems come first."),
        "site": (Name, "Return only this site, or its names or requests."),
        "state": (registry.HostState, "Return only the names in this state."),
        "find_host": (str, "Return only the names that contain this string."),
        "find_site": (str, "Return only the sites whose name or hosts match this string."),
        "limit_site": (
            Annotated[int, SchemaKeywords(minimum=1, maximum=100_000)],
            "Maximum number of sites. The default is 100. Sites with problems come first.",
        ),
        "after": (str, "Return the names after this one. Use `next` from the previous page."),
        "after_file": (str, "Return the files after this one, which was the last of the previous page."),
        "limit_host": (
            Annotated[int, SchemaKeywords(minimum=1, maximum=10_000)],
            "Maximum number of names. The default is 1,000.",
        ),
        "from": (Count, "The first revision to send. By default, only future events are sent."),
        "since": (Annotated[float, SchemaKeywords(minimum=0)], "Return only changes since this Unix time."),
        "select": (
            Literal["failed", "slow", "tail"],
            "The requests to list, by default `failed`. `tail` lists those that ended since the last poll.",
        ),
        "follower": (
            Annotated[NonEmpty, SchemaKeywords(maxLength=64)],
            "A random string that identifies a tail. The tail ends five seconds after its last poll.",
        ),
        "instance_member": (
            NonEmpty,
            "The member whose requests to list, or `*` for all; by default, this one.",
        ),
        "route": (str, "Return only requests on this route."),
        "backend": (str, "Return only requests that were sent to this backend."),
        "status": (str, "Return only requests with these statuses or classes, such as `404,5xx`."),
        "client": (str, "Return only requests from this IP address or network."),
        "duration_min": (Duration, "Return only requests that took at least this long."),
        "dry_run": (bool, "Report what would change, without applying it."),
        "reapply": (bool, "Apply the file's backend lists even if another instance applied a newer file."),
        "undo": (bool, "Revert to the previously active config, ignoring the config file."),
    },
}
SECURITY_SCHEMES: JsonDict = {
    "token": {"type": "http", "scheme": "bearer", "description": "A token from `admin.tokens`."},
    "session": {"type": "apiKey", "in": "cookie", "name": COOKIE},
    "session_key": {"type": "apiKey", "in": "header", "name": KEY_HEADER},
}
