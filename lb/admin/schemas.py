"""Named JSON schemas for the admin API's request and response bodies."""

from __future__ import annotations

from typing import Any, get_args

from lb.admin.problems import KINDS
from lb.cluster.status import GroupState, Role
from lb.config import value_types as kinds
from lb.model import REPORTED_HEALTHS, State
from lb.registry import Stage
from lb.renames import public_name

Json = dict[str, Any]


def ref(name: str) -> Json:
    """Return a `$ref` to the named schema."""
    return {"$ref": f"#/components/schemas/{name}"}


TEXT: Json = {"type": "string"}
NAME: Json = {"type": "string", "pattern": f"^{kinds.NAME.pattern}$"}
DURATION: Json = kinds.Duration().schema()
WHOLE: Json = {"type": "integer", "format": "int64"}  # Go and Java clients default to 32 bits.
COUNT: Json = {**WHOLE, "minimum": 0}
WHOLE_OR_NONE: Json = {**WHOLE, "type": ["integer", "null"]}
FLAG: Json = {"type": "boolean"}
NUMBER_OR_NONE: Json = {"type": ["number", "null"]}
STATE: Json = {"enum": [state.value for state in State]}
HEALTH: Json = {"enum": [health.value for health in REPORTED_HEALTHS]}
LABELS: Json = {"type": "object", "additionalProperties": {"type": ["string", "null"]}}
TEXTS: Json = {"type": "array", "items": TEXT}


def _object(**properties: Json) -> Json:
    """Return an extensible object schema. Some generators need explicit `additionalProperties`."""
    return {"type": "object", "properties": properties, "additionalProperties": True}


LATENCY: Json = _object(p50=NUMBER_OR_NONE, p99=NUMBER_OR_NONE)


def _list(name: str) -> Json:
    return {"type": "array", "items": ref(name)}


SCHEMAS: dict[str, Json] = {
    "Object": {"type": "object"},
    "Problem": {
        **_object(
            type=TEXT,
            code={"enum": list(KINDS)},
            title=TEXT,
            status=WHOLE,
            detail=TEXT,
            hint=TEXT,
        ),
        "required": ["type", "code", "title", "status", "detail", "hint"],
    },
    "Status": {
        **_object(
            name=TEXT,
            version=TEXT,
            pid=COUNT,
            compiled={
                "type": "boolean",
                "description": (
                    "Whether the request path runs as compiled code rather than plain Python."
                ),
            },
            uptime_s={"type": "number"},
            ready=FLAG,
            not_ready_reason={"type": ["string", "null"]},
            stopping=FLAG,
            config={"type": "object"},
            workers=_list("Object"),
            cluster={"type": "object"},
            traffic={"type": "object"},
        ),
        "required": ["name", "version", "uptime_s", "config", "workers", "cluster"],
    },
    "Overview": _object(
        revision=COUNT,
        traffic={"type": "object"},
        listeners=_list("Object"),
        routes=_list("Object"),
        upstreams=_list("Object"),
        members={"type": "object"},
    ),
    "Traffic": {
        **_object(
            interval_s={"type": "number"},
            columns=TEXTS,
            points={"type": "array", "items": {"type": "array", "items": NUMBER_OR_NONE}},
        ),
        "required": ["interval_s", "columns", "points"],
    },
    "Changes": {**_object(changes=_list("Change")), "required": ["changes"]},
    "Change": {
        **_object(
            at={"type": "number"},
            kind=TEXT,
            text=TEXT,
            by={"type": ["object", "null"]},
            revision={"type": ["integer", "null"]},
            undo={
                "type": ["array", "null"],
                "description": "The request that undoes this change, as [method, path, body].",
            },
        ),
        "required": ["at", "kind", "text"],
    },
    "Upstreams": _object(revision=COUNT, upstreams=_list("Upstream")),
    "Upstream": {
        **_object(
            name=TEXT,
            revision=COUNT,
            configured=FLAG,
            balance={"type": ["string", "null"]},
            panic=FLAG,
            backends=_list("Backend"),
            leaving=_list("Object"),
            members={"type": "object"},
        ),
        "required": ["name", "revision", "backends"],
    },
    "Backend": {
        **_object(
            address=TEXT,
            name={"type": ["string", "null"]},
            weight=COUNT,
            state=STATE,
            until={"type": ["number", "null"]},
            backup=FLAG,
            source={"enum": ["file", "api"]},
            labels=LABELS,
            ttl={"type": ["number", "null"]},
            suspect=FLAG,
            revision=COUNT,
            usable={
                **FLAG,
                "description": "Whether this instance sends new requests to the backend.",
            },
            reason={
                **TEXT,
                "description": (
                    "Why the backend is not usable or, if it is usable, a warning about it."
                ),
            },
            health=HEALTH,
            ejected=FLAG,
            forced={"enum": ["up", "down", None]},
            last_check={"type": ["object", "null"]},
            in_flight=WHOLE,
            requests=COUNT,
            errors=COUNT,
            latency_ms=LATENCY,
            changed={"type": ["object", "null"]},
            endpoints=_list("Object"),
        ),
        "required": ["address", "weight", "state", "backup", "source", "health"],
    },
    "BackendSpec": {
        **_object(
            address=TEXT,
            name=TEXT,
            weight={"type": "integer", "minimum": 0, "maximum": 1000},
            state=STATE,
            backup=FLAG,
            labels=LABELS,
            ttl={
                **DURATION,
                "description": (
                    "Time to live, at least 5s. The backend is removed unless its "
                    "registration (lease) is renewed in time."
                ),
            },
        ),
        "additionalProperties": False,
    },
    "UpstreamPatch": {
        **_object(
            backends={
                "type": "object",
                "additionalProperties": {"anyOf": [ref("BackendSpec"), {"type": "null"}]},
            }
        ),
        "required": ["backends"],
        "additionalProperties": False,
    },
    "Purge": {
        **_object(
            tag={
                "anyOf": [TEXT, TEXTS],
                "description": "Purge responses that the backend tagged with any of these tags.",
            },
            host={
                **TEXT,
                "description": "A host pattern as in a route: `shop.example` or `*.shop.example`.",
            },
            path={**TEXT, "description": "A path prefix (`/shop/`) or an exact path (`=/shop`)."},
            route=TEXT,
        ),
        "minProperties": 1,
        "additionalProperties": False,
        "description": "Selects the cached responses that match all of the given fields.",
    },
    "WriteResult": {
        **_object(
            revision=COUNT,
            routed=FLAG,
            behind=TEXTS,
            unreachable=TEXTS,
            backend={"anyOf": [ref("Backend"), ref("Registered")]},
            upstream=ref("Upstream"),
        ),
        "required": ["revision", "routed"],
    },
    "Registered": {
        **_object(
            address=TEXT,
            name={"type": ["string", "null"]},
            weight=COUNT,
            backup=FLAG,
            labels=LABELS,
            ttl={"type": "number"},
            expires={"type": "number"},
            reason={"type": ["string", "null"]},
        ),
        "required": ["address", "ttl", "expires"],
        "additionalProperties": False,
        "description": "The backend as it is returned to a token with the register role.",
    },
    "Lease": _object(ttl={"type": "number"}, expires={"type": "number"}, suspect=FLAG),
    "Event": {
        **_object(
            revision=COUNT,
            at={"type": "number"},
            by={"type": ["object", "null"]},
            kind=TEXT,
            upstream=TEXT,
            member=TEXT,
            changes=_list("Object"),
        ),
        "required": ["revision", "at", "by", "kind", "upstream", "changes"],
    },
    "Cluster": {
        **_object(
            name=TEXT,
            id=TEXT,
            role={"enum": list(get_args(Role))},
            leader=TEXT,
            term=COUNT,
            revision=COUNT,
            commit=COUNT,
            applied=COUNT,
            quorum=FLAG,
            failure_tolerance=COUNT,
            state={"enum": [public_name(state) for state in get_args(GroupState)]},
            detail=TEXT,
            age_s={"type": "number"},
            waiting_for=TEXTS,
            store=TEXT,
            downgrade_window_s=COUNT,
            members=_list("Member"),
            non_members={"type": "object"},
        ),
        "required": ["id", "role", "leader", "term", "revision", "quorum", "state", "members"],
    },
    "Member": {
        **_object(
            name=TEXT,
            address=TEXT,
            role={"enum": ["voter", "learner"]},
            id=COUNT,
            match=WHOLE_OR_NONE,
            lag=WHOLE_OR_NONE,
            last_contact_ms=WHOLE_OR_NONE,
            version=TEXT,
            uptime_s={"type": ["number", "null"]},
            config_hash=TEXT,
            live=FLAG,
            alarms={"type": "object"},
        ),
        "required": ["name", "address", "role"],
    },
    "Locks": _object(revision=COUNT, locks=_list("Lock")),
    "Lock": {
        **_object(
            name=TEXT,
            owner=TEXT,
            token={**COUNT, "description": "Fencing token. Each new holder gets a larger value."},
            ttl={"type": "number"},
            since={"type": "number"},
            by={"type": "object"},
            waiting=_list("Object"),
        ),
        "required": ["name", "token"],
    },
    "Shares": _object(shares={"type": "object", "additionalProperties": TEXT}),
    "LockRequest": {
        **_object(owner=TEXT, ttl=DURATION, token=COUNT),
        "additionalProperties": False,
    },
    "Address": {
        **_object(address=TEXT),
        "required": ["address"],
        "additionalProperties": False,
    },
    "TransferRequest": {**_object(to=TEXT), "additionalProperties": False},
    "Leader": _object(leader=TEXT),
    "MigrateRequest": {
        **_object(to=TEXT, password=TEXT),
        "required": ["to"],
        "additionalProperties": False,
    },
    "RecoverRequest": {
        **_object(lost={**TEXTS, "minItems": 1}),
        "required": ["lost"],
        "additionalProperties": False,
    },
    "OkToStop": {
        **_object(ok=FLAG, reason=TEXT, voters=COUNT, needed=COUNT, left=COUNT),
        "required": ["ok", "reason"],
    },
    "Reload": _object(
        generation=COUNT,
        changed=TEXTS,
        needs_restart=TEXTS,
        refused=_list("Object"),
        stale=_list("Object"),
    ),
    "Config": {
        **_object(
            config={**TEXT, "description": "The contents of a config file."},
            name={**TEXT, "description": "The file name to show in messages."},
            confirm_within={
                **DURATION,
                "description": (
                    "Roll back automatically unless the rollout is confirmed within this duration."
                ),
            },
        ),
        "required": ["config"],
        "additionalProperties": False,
    },
    "Rollout": {
        **_object(
            id=COUNT,
            name=TEXT,
            state={"enum": [public_name(stage) for stage in Stage]},
            reason=TEXT,
            by={"type": "object"},
            at={"type": "number"},
            revision=WHOLE_OR_NONE,
            ended={"type": ["object", "null"]},
            confirm_by={"type": "number"},
            votes={"type": "object"},
            changed=TEXT,
            active=WHOLE_OR_NONE,
            members={"type": "object"},
        ),
        "required": ["id", "name", "state", "votes"],
    },
    "Rollouts": _object(
        active=WHOLE_OR_NONE,
        voting=WHOLE_OR_NONE,
        members={"type": "object"},
        rollouts=_list("Rollout"),
    ),
    "ExplainRequest": {
        **_object(
            method=TEXT,
            url=TEXT,
            listener=TEXT,
            client=TEXT,
            headers={"type": "array", "items": {"type": "array", "items": TEXT}},
        ),
        "required": ["method", "url"],
        "additionalProperties": False,
    },
    "Clients": _object(clients=_list("Client"), unreachable=TEXTS),
    "Client": _object(
        client=TEXT,
        requests_per_s={"type": "number"},
        failures_per_s={"type": "number"},
        connections=WHOLE,
        blocked=_object(until={"type": "number"}, changed={"type": "object"})
        | {"type": ["object", "null"]},
    ),
    "Requests": _object(requests=_list("Request")),
    "Request": {
        **_object(
            id=TEXT,
            ts=TEXT,
            status=WHOLE,
            route=TEXT,
            upstream=TEXT,
            backend=TEXT,
            outcome=TEXT,
            tries=_list("Object"),
            reason=TEXT,
            candidates=_list("Object"),
        ),
        "required": ["id", "ts", "status", "outcome", "tries"],
    },
    "Force": {**_object(to={"enum": ["up", "down", "auto"]}), "required": ["to"]},
    "Stop": {**_object(drain=DURATION), "additionalProperties": False},
    "Token": {**_object(token=TEXT), "additionalProperties": False},
    "Session": {
        **_object(name=TEXT, role=TEXT, ttl=WHOLE_OR_NONE, key=TEXT),
        "required": ["name", "role", "ttl"],
    },
}
