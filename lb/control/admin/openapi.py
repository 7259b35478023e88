"""
`/openapi.json`: the admin API described for machines.

Operations describe themselves (`operations`); shapes are in `openapi_shapes`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lb import __version__
from lb.control.admin.openapi_shapes import COUNT, DURATION, NAME, SCHEMAS, ref
from lb.control.admin.operations import FILES, PURGE, Need, Operation
from lb.control.admin.sessions import COOKIE, KEY

Json = dict[str, Any]


def describe(operations: Iterable[Operation]) -> Json:
    """Return the OpenAPI 3.1 document."""
    paths: Json = {}
    for row in operations:
        if row.path != FILES and row.method != PURGE:  # OpenAPI 3.1 has no place for it.
            paths.setdefault(row.path, {})[row.method.lower()] = _operation(row)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Accord admin API",
            "version": __version__,
            "description": "Errors are RFC 9457 problems; `code` says which.",
        },
        "servers": [{"url": "http://127.0.0.1:9900", "description": "`admin.address`, if unset"}],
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
    return {"description": "A problem" if schema == "Problem" else "Done", "content": content}


IN_PATH = {
    "upstream": "The upstream's name.",
    "backend": "The backend's name or address, percent-encoded where needed.",
    "name": "The name of the member, the lock or the route.",
    "client": "A client's address, or a network.",
    "id": "A rollout's number, which is the revision at which it was offered; a request's id.",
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
    "force": _query("force", "Even if no active backend is left."),
    "force_member": _query("force", "Even if too few voters would be up without it."),
    "for": _query("for", "Until it is as before again: `30m`.", DURATION),
    "local": _query("local", "On this instance alone; that needs no quorum."),
    "now": _query("now", "Cut what runs there."),
    "note": _query("note", "Why, for those who look later.", {"type": "string"}),
    "wait": _query(
        "wait", "Wait for every live member; `behind` names those that are late.", {"enum": ["all"]}
    ),
    "wait_lock": _query("wait", "Stand in line for at most so long, like `30s`.", DURATION),
    "token": _query("token", "What taking it was answered.", COUNT),
    "consistent": _query(
        "consistent", "Registry fields as of a read through the leader; 503 without quorum."
    ),
    "view": _query(
        "view",
        "`members`: each member's health, in-flight and revision; who is silent is named.",
        {"enum": ["cluster"]},
    ),
    "upstream": _query("upstream", "Only this one.", {"type": "string", "minLength": 1}),
    "find": _query("find", "Only backends whose name or address holds this.", {"type": "string"}),
    "limit": _query(
        "limit",
        "How many backends at most; of more, those in trouble.",
        {"type": "integer", "minimum": 0, "maximum": 100_000},
    ),
    "from": _query(
        "from",
        "The first revision wanted; without it, what is to come.",
        COUNT,
    ),
    "since": _query("since", "Seconds since 1970: nothing older."),
    "last_event": _header("Last-Event-ID", "The last revision seen; goes before `from`."),
    "dry_run": _query("dry_run", "Only say what would change."),
    "undo": _query("undo", "Go back to what was in force before, whatever the file says."),
    "if_match": _header("If-Match", "Only if the revision is still this one; else 412."),
    "if_none_match": _header("If-None-Match", "`*`: create, do not replace; else 412."),
    "key": _header("Idempotency-Key", "Repeated with the same key, the write acts once."),
}
SECURITY_SCHEMES: Json = {
    "token": {"type": "http", "scheme": "bearer", "description": "Where `admin.tokens` are set."},
    "session": {"type": "apiKey", "in": "cookie", "name": COOKIE},
    "session_key": {"type": "apiKey", "in": "header", "name": KEY},
}
