"""Builds `/openapi.json` from the declarations in `operations` and schemas in `openapi_shapes`."""

from __future__ import annotations

from collections.abc import Iterable

from lb import __version__
from lb.admin.operations import FILES, PURGE, Operation, Permission
from lb.admin.schemas import COUNT, DURATION, NAME, SCHEMAS, schema_ref
from lb.admin.sessions import COOKIE, KEY_HEADER
from lb.support.json_types import JsonDict


def build_openapi(operations: Iterable[Operation]) -> JsonDict:
    """Return the OpenAPI 3.1 document."""
    paths: JsonDict = {}
    for op in operations:
        if op.path != FILES and op.method != PURGE:  # OpenAPI 3.1 cannot describe PURGE.
            paths.setdefault(op.path, {})[op.method.lower()] = _operation_object(op)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Accord admin API",
            "version": __version__,
            "description": ("Errors are RFC 9457 problem details; the `code` field identifies the error."),
        },
        "servers": [{"url": "http://127.0.0.1:9900", "description": "The default `admin.address`"}],
        "paths": paths,
        "components": {"schemas": SCHEMAS, "securitySchemes": SECURITY_SCHEMES},
        "security": [{"token": []}, {"session": [], "session_key": []}],
    }


def _operation_object(op: Operation) -> JsonDict:
    name = op.path.strip("/").replace("/v1", "").replace("v1/", "")
    slug = name.replace("{", "").replace("}", "").replace("/", "_").replace(".", "_")
    operation: JsonDict = {
        "operationId": f"{op.method.lower()}_{slug or 'dashboard'}",
        "summary": op.summary,
        "parameters": [
            *(_path_param(part) for part in PATH_PARAMETERS if f"{{{part}}}" in op.path),
            *(PARAMETERS[each] for each in op.params.split()),
        ],
        "responses": {
            **{status: _response_object(op.response, op.media) for status in op.statuses.split()},
            "default": _response_object("Problem", "application/problem+json"),
        },
    }
    if op.permission is Permission.NOTHING:
        operation["security"] = []
    if op.body:
        operation["requestBody"] = {
            "required": op.body_required,
            "content": {"application/json": {"schema": schema_ref(op.body)}},
        }
    return operation


def _response_object(schema: str, media: str) -> JsonDict:
    content = {media: {"schema": schema_ref(schema) if schema else {"type": "string"}}}
    return {"description": "Error" if schema == "Problem" else "Success", "content": content}


PATH_PARAMETERS = {
    "upstream": "The upstream's name.",
    "backend": "The backend's name or address, percent-encoded where needed.",
    "name": "The name of the member, lock or route.",
    "client": "A client's IP address, or a network in CIDR notation.",
    "id": "The rollout ID (the revision at which it was proposed), or the request ID.",
}


def _path_param(name: str) -> JsonDict:
    return {
        "name": name,
        "in": "path",
        "required": True,
        "description": PATH_PARAMETERS[name],
        "schema": NAME if name in ("upstream", "name") else {"type": "string", "minLength": 1},
    }


def _query_param(name: str, description: str, schema: JsonDict | None = None) -> JsonDict:
    schema = schema or {"type": "boolean"}
    return {"name": name, "in": "query", "description": description, "schema": schema}


def _header_param(name: str, description: str) -> JsonDict:
    schema = {"type": "string"}
    return {"name": name, "in": "header", "description": description, "schema": schema}


PARAMETERS: dict[str, JsonDict] = {
    "force": _query_param("force", "Apply the change even if it leaves too few active backends."),
    "force_member": _query_param(
        "force", "Remove the member even if the remaining voters would have no quorum."
    ),
    "for": _query_param(
        "for", "Revert the change automatically after this duration, such as `30m`.", DURATION
    ),
    "local": _query_param("local", "Purge on this instance only. This works without a quorum."),
    "now": _query_param("now", "Abort the backend's in-flight requests instead of letting them finish."),
    "note": _query_param("note", "A reason for the change, which is recorded with it.", {"type": "string"}),
    "wait": _query_param(
        "wait",
        "Wait until every live member has applied the change. `behind` lists the members that "
        "did not do so in time.",
        {"enum": ["all"]},
    ),
    "wait_lock": _query_param(
        "wait", "How long to wait for the lock if it is held, such as `30s`.", DURATION
    ),
    "token": _query_param("token", "The fencing token that was returned when the lock was acquired.", COUNT),
    "consistent": _query_param(
        "consistent",
        "Confirm with the leader that this instance's copy of the cluster state is "
        "current. Returns 503 without a quorum.",
    ),
    "view": _query_param(
        "view",
        "Add `members`: backend health, in-flight requests and revision as each member sees "
        "them, or an error for a member that does not respond.",
        {"enum": ["cluster"]},
    ),
    "upstream": _query_param("upstream", "Return only this upstream.", {"type": "string", "minLength": 1}),
    "find": _query_param(
        "find", "Return only backends whose name or address contains this string.", {"type": "string"}
    ),
    "limit": _query_param(
        "limit",
        "Maximum number of backends or changes to return. Backends with problems are returned first.",
        {"type": "integer", "minimum": 0, "maximum": 100_000},
    ),
    "from": _query_param(
        "from", "The first revision to send. By default, only future events are sent.", COUNT
    ),
    "since": _query_param("since", "Return only changes since this Unix time, in seconds."),
    "last_event": _header_param(
        "Last-Event-ID", "The last revision that the client received. Takes precedence over `from`."
    ),
    "dry_run": _query_param("dry_run", "Report what would change, without applying it."),
    "undo": _query_param("undo", "Revert to the previously active config, ignoring the config file."),
    "if_match": _header_param(
        "If-Match", "Apply the change only if the revision matches this ETag; otherwise return 412."
    ),
    "if_none_match": _header_param(
        "If-None-Match", "With `*`, only create the backend; return 412 if it already exists."
    ),
    "key": _header_param(
        "Idempotency-Key",
        "A unique key that makes retries safe: a write with the same key is applied only once.",
    ),
}
SECURITY_SCHEMES: JsonDict = {
    "token": {"type": "http", "scheme": "bearer", "description": "Required if `admin.tokens` is set."},
    "session": {"type": "apiKey", "in": "cookie", "name": COOKIE},
    "session_key": {"type": "apiKey", "in": "header", "name": KEY_HEADER},
}
