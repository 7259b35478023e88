"""Named JSON schemas for the admin API's request and response bodies."""

from __future__ import annotations

from typing import get_args

from lb.admin.problems import PROBLEM_KINDS
from lb.cluster.status import ClusterState, Role
from lb.config import value_types
from lb.model import REPORTED_HEALTHS, State
from lb.registry import RolloutStage
from lb.renames import public_name
from lb.support.json_types import JsonDict


def schema_ref(name: str) -> JsonDict:
    """Return a `$ref` to the named schema."""
    return {"$ref": f"#/components/schemas/{name}"}


STRING: JsonDict = {"type": "string"}
NAME: JsonDict = {"type": "string", "pattern": f"^{value_types.NAME.pattern}$"}
DURATION: JsonDict = value_types.Duration().schema()
INTEGER: JsonDict = {"type": "integer", "format": "int64"}  # Go and Java clients default to 32 bits.
COUNT: JsonDict = {**INTEGER, "minimum": 0}
INTEGER_OR_NONE: JsonDict = {**INTEGER, "type": ["integer", "null"]}
BOOLEAN: JsonDict = {"type": "boolean"}
NUMBER_OR_NONE: JsonDict = {"type": ["number", "null"]}
STATE: JsonDict = {"enum": [state.value for state in State]}
HEALTH: JsonDict = {"enum": [health.value for health in REPORTED_HEALTHS]}
LABELS: JsonDict = {"type": "object", "additionalProperties": {"type": ["string", "null"]}}
STRINGS: JsonDict = {"type": "array", "items": STRING}


def _object_schema(**properties: JsonDict) -> JsonDict:
    """Return an extensible object schema. Some generators need explicit `additionalProperties`."""
    return {"type": "object", "properties": properties, "additionalProperties": True}


LATENCY: JsonDict = _object_schema(p50=NUMBER_OR_NONE, p99=NUMBER_OR_NONE)


def _array_of(name: str) -> JsonDict:
    return {"type": "array", "items": schema_ref(name)}


SCHEMAS: dict[str, JsonDict] = {
    "Object": {"type": "object"},
    "Problem": {
        **_object_schema(
            type=STRING,
            code={"enum": list(PROBLEM_KINDS)},
            title=STRING,
            status=INTEGER,
            detail=STRING,
            hint=STRING,
        ),
        "required": ["type", "code", "title", "status", "detail", "hint"],
    },
    "Status": {
        **_object_schema(
            name=STRING,
            version=STRING,
            pid=COUNT,
            compiled={
                "type": "boolean",
                "description": ("Whether the request path runs as compiled code rather than plain Python."),
            },
            uptime_s={"type": "number"},
            ready=BOOLEAN,
            not_ready_reason={"type": ["string", "null"]},
            stopping=BOOLEAN,
            config={"type": "object"},
            workers=_array_of("Object"),
            cluster={"type": "object"},
            traffic={"type": "object"},
        ),
        "required": ["name", "version", "uptime_s", "config", "workers", "cluster"],
    },
    "Overview": _object_schema(
        revision=COUNT,
        traffic={"type": "object"},
        listeners=_array_of("Object"),
        routes=_array_of("Object"),
        upstreams=_array_of("Object"),
        members={"type": "object"},
    ),
    "Traffic": {
        **_object_schema(
            interval_s={"type": "number"},
            columns=STRINGS,
            points={"type": "array", "items": {"type": "array", "items": NUMBER_OR_NONE}},
        ),
        "required": ["interval_s", "columns", "points"],
    },
    "Changes": {**_object_schema(changes=_array_of("Change")), "required": ["changes"]},
    "Change": {
        **_object_schema(
            at={"type": "number"},
            kind=STRING,
            text=STRING,
            by={"type": ["object", "null"]},
            revision={"type": ["integer", "null"]},
            undo={
                "type": ["array", "null"],
                "description": "The request that undoes this change, as [method, path, body].",
            },
        ),
        "required": ["at", "kind", "text"],
    },
    "Upstreams": _object_schema(revision=COUNT, upstreams=_array_of("Upstream")),
    "Upstream": {
        **_object_schema(
            name=STRING,
            revision=COUNT,
            configured=BOOLEAN,
            balance={"type": ["string", "null"]},
            panic=BOOLEAN,
            backends=_array_of("Backend"),
            leaving=_array_of("Object"),
            members={"type": "object"},
        ),
        "required": ["name", "revision", "backends"],
    },
    "Backend": {
        **_object_schema(
            address=STRING,
            name={"type": ["string", "null"]},
            weight=COUNT,
            state=STATE,
            until={"type": ["number", "null"]},
            backup=BOOLEAN,
            source={"enum": ["file", "api"]},
            labels=LABELS,
            ttl={"type": ["number", "null"]},
            suspect=BOOLEAN,
            revision=COUNT,
            usable={**BOOLEAN, "description": "Whether this instance sends new requests to the backend."},
            reason={
                **STRING,
                "description": ("Why the backend is not usable or, if it is usable, a warning about it."),
            },
            health=HEALTH,
            ejected=BOOLEAN,
            forced={"enum": ["up", "down", None]},
            last_check={"type": ["object", "null"]},
            in_flight=INTEGER,
            requests=COUNT,
            errors=COUNT,
            latency_ms=LATENCY,
            changed={"type": ["object", "null"]},
            endpoints=_array_of("Object"),
        ),
        "required": ["address", "weight", "state", "backup", "source", "health"],
    },
    "BackendSpec": {
        **_object_schema(
            address=STRING,
            name=STRING,
            weight={"type": "integer", "minimum": 0, "maximum": 1000},
            state=STATE,
            backup=BOOLEAN,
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
        **_object_schema(
            backends={
                "type": "object",
                "additionalProperties": {"anyOf": [schema_ref("BackendSpec"), {"type": "null"}]},
            }
        ),
        "required": ["backends"],
        "additionalProperties": False,
    },
    "Purge": {
        **_object_schema(
            tag={
                "anyOf": [STRING, STRINGS],
                "description": "Purge responses that the backend tagged with any of these tags.",
            },
            host={
                **STRING,
                "description": "A host pattern as in a route: `shop.example` or `*.shop.example`.",
            },
            path={**STRING, "description": "A path prefix (`/shop/`) or an exact path (`=/shop`)."},
            route=STRING,
        ),
        "minProperties": 1,
        "additionalProperties": False,
        "description": "Selects the cached responses that match all of the given fields.",
    },
    "WriteResult": {
        **_object_schema(
            revision=COUNT,
            routed=BOOLEAN,
            behind=STRINGS,
            unreachable=STRINGS,
            backend={"anyOf": [schema_ref("Backend"), schema_ref("Registered")]},
            upstream=schema_ref("Upstream"),
        ),
        "required": ["revision", "routed"],
    },
    "Registered": {
        **_object_schema(
            address=STRING,
            name={"type": ["string", "null"]},
            weight=COUNT,
            backup=BOOLEAN,
            labels=LABELS,
            ttl={"type": "number"},
            expires={"type": "number"},
            reason={"type": ["string", "null"]},
        ),
        "required": ["address", "ttl", "expires"],
        "additionalProperties": False,
        "description": "The backend as it is returned to a token with the register role.",
    },
    "Lease": _object_schema(ttl={"type": "number"}, expires={"type": "number"}, suspect=BOOLEAN),
    "Event": {
        **_object_schema(
            revision=COUNT,
            at={"type": "number"},
            by={"type": ["object", "null"]},
            kind=STRING,
            upstream=STRING,
            member=STRING,
            changes=_array_of("Object"),
        ),
        "required": ["revision", "at", "by", "kind", "upstream", "changes"],
    },
    "Cluster": {
        **_object_schema(
            name=STRING,
            id=STRING,
            role={"enum": list(get_args(Role))},
            leader=STRING,
            term=COUNT,
            revision=COUNT,
            commit=COUNT,
            applied=COUNT,
            quorum=BOOLEAN,
            failure_tolerance=COUNT,
            state={"enum": [public_name(state) for state in get_args(ClusterState)]},
            detail=STRING,
            age_s={"type": "number"},
            waiting_for=STRINGS,
            store=STRING,
            downgrade_window_s=COUNT,
            members=_array_of("Member"),
            non_members={"type": "object"},
        ),
        "required": ["id", "role", "leader", "term", "revision", "quorum", "state", "members"],
    },
    "Member": {
        **_object_schema(
            name=STRING,
            address=STRING,
            role={"enum": ["voter", "learner"]},
            id=COUNT,
            match=INTEGER_OR_NONE,
            lag=INTEGER_OR_NONE,
            last_contact_ms=INTEGER_OR_NONE,
            version=STRING,
            uptime_s={"type": ["number", "null"]},
            config_hash=STRING,
            live=BOOLEAN,
            alarms={"type": "object"},
        ),
        "required": ["name", "address", "role"],
    },
    "Locks": _object_schema(revision=COUNT, locks=_array_of("Lock")),
    "Lock": {
        **_object_schema(
            name=STRING,
            owner=STRING,
            token={**COUNT, "description": "Fencing token. Each new holder gets a larger value."},
            ttl={"type": "number"},
            since={"type": "number"},
            by={"type": "object"},
            waiting=_array_of("Object"),
        ),
        "required": ["name", "token"],
    },
    "Shares": _object_schema(shares={"type": "object", "additionalProperties": STRING}),
    "LockRequest": {**_object_schema(owner=STRING, ttl=DURATION, token=COUNT), "additionalProperties": False},
    "Address": {**_object_schema(address=STRING), "required": ["address"], "additionalProperties": False},
    "TransferRequest": {**_object_schema(to=STRING), "additionalProperties": False},
    "Leader": _object_schema(leader=STRING),
    "MigrateRequest": {
        **_object_schema(to=STRING, password=STRING),
        "required": ["to"],
        "additionalProperties": False,
    },
    "RecoverRequest": {
        **_object_schema(lost={**STRINGS, "minItems": 1}),
        "required": ["lost"],
        "additionalProperties": False,
    },
    "OkToStop": {
        **_object_schema(ok=BOOLEAN, reason=STRING, voters=COUNT, needed=COUNT, left=COUNT),
        "required": ["ok", "reason"],
    },
    "Reload": _object_schema(
        generation=COUNT,
        changed=STRINGS,
        needs_restart=STRINGS,
        refused=_array_of("Object"),
        stale=_array_of("Object"),
    ),
    "Config": {
        **_object_schema(
            config={**STRING, "description": "The contents of a config file."},
            name={**STRING, "description": "The file name to show in messages."},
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
        **_object_schema(
            id=COUNT,
            name=STRING,
            state={"enum": [public_name(stage) for stage in RolloutStage]},
            reason=STRING,
            by={"type": "object"},
            at={"type": "number"},
            revision=INTEGER_OR_NONE,
            ended={"type": ["object", "null"]},
            confirm_by={"type": "number"},
            votes={"type": "object"},
            changed=STRING,
            active=INTEGER_OR_NONE,
            members={"type": "object"},
        ),
        "required": ["id", "name", "state", "votes"],
    },
    "Rollouts": _object_schema(
        active=INTEGER_OR_NONE,
        voting=INTEGER_OR_NONE,
        members={"type": "object"},
        rollouts=_array_of("Rollout"),
    ),
    "ExplainRequest": {
        **_object_schema(
            method=STRING,
            url=STRING,
            listener=STRING,
            client=STRING,
            headers={"type": "array", "items": {"type": "array", "items": STRING}},
        ),
        "required": ["method", "url"],
        "additionalProperties": False,
    },
    "Clients": _object_schema(clients=_array_of("Client"), unreachable=STRINGS),
    "Client": _object_schema(
        client=STRING,
        requests_per_s={"type": "number"},
        failures_per_s={"type": "number"},
        connections=INTEGER,
        blocked=_object_schema(until={"type": "number"}, changed={"type": "object"})
        | {"type": ["object", "null"]},
    ),
    "Requests": _object_schema(requests=_array_of("Request")),
    "Request": {
        **_object_schema(
            id=STRING,
            ts=STRING,
            status=INTEGER,
            route=STRING,
            upstream=STRING,
            backend=STRING,
            outcome=STRING,
            tries=_array_of("Object"),
            reason=STRING,
            candidates=_array_of("Object"),
        ),
        "required": ["id", "ts", "status", "outcome", "tries"],
    },
    "Force": {**_object_schema(to={"enum": ["up", "down", "auto"]}), "required": ["to"]},
    "Stop": {**_object_schema(drain=DURATION), "additionalProperties": False},
    "Token": {**_object_schema(token=STRING), "additionalProperties": False},
    "Session": {
        **_object_schema(name=STRING, role=STRING, ttl=INTEGER_OR_NONE, key=STRING),
        "required": ["name", "role", "ttl"],
    },
}
