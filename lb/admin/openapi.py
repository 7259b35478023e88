"""Builds `/openapi.json` from the declarations in `operations` and schemas in `openapi_shapes`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lb import __version__
from lb.admin.operations import FILES, PURGE, Need, Operation
from lb.admin.schemas import COUNT, DURATION, NAME, SCHEMAS, ref
from lb.admin.sessions import COOKIE, KEY

Json = dict[str, Any]


def describe(operations: Iterable[Operation]) -> Json:
    """Return the OpenAPI 3.1 document."""
    paths: Json = {}
    for row in operations:
        if row.path != FILES and row.method != PURGE:  # OpenAPI 3.1 cannot describe PURGE.
            paths.setdefault(row.path, {})[row.method.lower()] = _operation(row)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Accord admin API",
            "version": __version__,
            "description": (
                "Errors are RFC 9457 problem details; the `code` field identifies the error."
            ),
        },
        "servers": [{"url": "http://127.0.0.1:9900", "description": "The default `admin.address`"}],
        "paths": paths,
        "components": {"schemas": SCHEMAS, "securitySchemes": SECURITY_SCHEMES},
        "security": [{"token": []}, {"session": [], "session_key": []}],
    }


def _operation(row: Operation) -> Json:
    name = row.path.strip("/").replace("/v1", "").replace("v1/", "")
    words = name.replace("{", "").replace("}", "").replace("/", "_").replace(".", "_")
    operation: Json = {
        "operationId": f"{row.method.lower()}_{words or 'dashboard'}",
        "summary": row.summary,
        "parameters": [
            *(_in_path(part) for part in IN_PATH if f"{{{part}}}" in row.path),
            *(PARAMETERS[each] for each in row.takes.split()),
        ],
        "responses": {
            **{status: _answer(row.answers, row.media) for status in row.statuses.split()},
            "default": _answer("Problem", "application/problem+json"),
        },
    }
    if row.need is Need.NOTHING:
        operation["security"] = []
    if row.body:
        operation["requestBody"] = {
            "required": row.body_required,
            "content": {"application/json": {"schema": ref(row.body)}},
        }
    return operation


def _answer(schema: str, media: str) -> Json:
    content = {media: {"schema": ref(schema) if schema else {"type": "string"}}}
    return {"description": "Error" if schema == "Problem" else "Success", "content": content}


IN_PATH = {
    "upstream": "The upstream's name.",
    "backend": "The backend's name or address, percent-encoded where needed.",
    "name": "The name of the member, lock or route.",
    "client": "A client's IP address, or a network in CIDR notation.",
    "id": "The rollout ID (the revision at which it was proposed), or the request ID.",
}


def _in_path(name: str) -> Json:
    return {
        "name": name,
        "in": "path",
        "required": True,
        "description": IN_PATH[name],
        "schema": NAME if name in ("upstream", "name") else {"type": "string", "minLength": 1},
    }


def _query(name: str, description: str, schema: Json | None = None) -> Json:
    schema = schema or {"type": "boolean"}
    return {"name": name, "in": "query", "description": description, "schema": schema}


def _header(name: str, description: str) -> Json:
    schema = {"type": "string"}
    return {"name": name, "in": "header", "description": description, "schema": schema}


PARAMETERS: dict[str, Json] = {
    "force": _query("force", "Apply the change even if it leaves too few active backends."),
    "force_member": _query(
        "force", "Remove the member even if the remaining voters would have no quorum."
    ),
    "for": _query(
        "for", "Revert the change automatically after this duration, such as `30m`.", DURATION
    ),
    "local": _query("local", "Purge on this instance only. This works without a quorum."),
    "now": _query("now", "Abort the backend's in-flight requests instead of letting them finish."),
    "note": _query(
        "note", "A reason for the change, which is recorded with it.", {"type": "string"}
    ),
    "wait": _query(
        "wait",
        "Wait until every live member has applied the change. `behind` lists the members that "
        "did not do so in time.",
        {"enum": ["all"]},
    ),
    "wait_lock": _query(
        "wait", "How long to wait for the lock if it is held, such as `30s`.", DURATION
    ),
    "token": _query(
        "token", "The fencing token that was returned when the lock was acquired.", COUNT
    ),
    "consistent": _query(
        "consistent",
        "Confirm with the leader that this instance's copy of the cluster state is "
        "current. Returns 503 without a quorum.",
    ),
    "view": _query(
        "view",
        "Add `members`: backend health, in-flight requests and revision as each member sees "
        "them, or an error for a member that does not respond.",
        {"enum": ["cluster"]},
    ),
    "upstream": _query(
        "upstream", "Return only this upstream.", {"type": "string", "minLength": 1}
    ),
    "find": _query(
        "find",
        "Return only backends whose name or address contains this string.",
        {"type": "string"},
    ),
    "limit": _query(
        "limit",
        "Maximum number of backends or changes to return. Backends with problems are returned "
        "first.",
        {"type": "integer", "minimum": 0, "maximum": 100_000},
    ),
    "from": _query(
        "from",
        "The first revision to send. By default, only future events are sent.",
        COUNT,
    ),
    "since": _query("since", "Return only changes since this Unix time, in seconds."),
    "last_event": _header(
        "Last-Event-ID", "The last revision that the client received. Takes precedence over `from`."
    ),
    "dry_run": _query("dry_run", "Report what would change, without applying it."),
    "undo": _query("undo", "Revert to the previously active config, ignoring the config file."),
    "if_match": _header(
        "If-Match", "Apply the change only if the revision matches this ETag; otherwise return 412."
    ),
    "if_none_match": _header(
        "If-None-Match", "With `*`, only create the backend; return 412 if it already exists."
    ),
    "key": _header(
        "Idempotency-Key",
        "A unique key that makes retries safe: a write with the same key is applied only once.",
    ),
}
SECURITY_SCHEMES: Json = {
    "token": {
        "type": "http",
        "scheme": "bearer",
        "description": "Required if `admin.tokens` is set.",
    },
    "session": {"type": "apiKey", "in": "cookie", "name": COOKIE},
    "session_key": {"type": "apiKey", "in": "header", "name": KEY},
}
