"""
Restrictions on what a `register` token can do and see.

This is the least privileged role, because the token is stored on backend machines, which may be
compromised. It can only add leased backends, with a limited weight, within its allowed networks. It
never sees health check results, which would let it scan ports from this instance's position in the
network.
"""

from __future__ import annotations

from typing import Any

from aiohttp import web

from lb.admin.middleware import flag, wall_time
from lb.admin.problems import ApiProblem
from lb.admin.reads import canonical_key
from lb.admin.tokens import Caller
from lb.ipc.dial_policy import is_within
from lb.ipc.endpoints import is_name
from lb.registry import BackendEntry, Fields, Registry


def not_allowed(detail: str, hint: str) -> ApiProblem:
    """Return the 403 for a caller whose token does not permit the operation."""
    return ApiProblem("insufficient-role", detail, hint)


def judge_place(request: web.Request, caller: Caller, registry: Registry) -> None:
    """Reject another upstream, `?force`, or an existing backend without a lease."""
    upstream = request.match_info["upstream"]
    if upstream not in caller.upstreams:
        raise not_allowed(
            f'the token "{caller.token}" is not allowed to use the upstream "{upstream}"',
            f"allowed upstreams: {', '.join(caller.upstreams)}",
        )
    if flag(request, "force"):
        raise not_allowed(
            'a token with the role "register" must not use ?force', "remove ?force from the request"
        )
    entry = registry.upstreams.get(upstream)
    text = request.match_info["backend"]
    backends = entry.backends if entry is not None else {}
    there = backends.get(text) or backends.get(canonical_key(text))
    if there is not None and there.ttl is None:
        raise not_allowed(
            f'"{text}" has no lease (ttl), and a token with the role "register" can only '
            "manage backends with a lease",
            "the backend was added by an operator or by the config file",
        )


def judge_fields(caller: Caller, fields: Fields) -> None:
    """Reject a backend that has no TTL, or a weight above the token's limit."""
    if not fields.ttl:
        raise not_allowed(
            'a token with the role "register" must set a ttl (time to live) on the backend',
            'add "ttl": "15s"',
        )
    if fields.weight is not None and fields.weight > caller.weight_max:
        raise not_allowed(
            f'the token "{caller.token}" allows a weight of at most {caller.weight_max}',
            "use a lower weight, or raise the token's weight_max",
        )


def only_renews(there: BackendEntry, fields: Fields, networks: tuple[str, ...] | None) -> bool:
    """
    Return whether a PUT merely re-registers a leased backend, and so counts as a renewal.

    Scripts do this every few seconds, and must not undo an operator's changes.
    """
    says = Fields(address=fields.address, ttl=fields.ttl)
    return (
        bool(there.ttl and fields.ttl)
        and fields == says
        and fields.address in (None, there.address)
        and networks == there.networks
    )


def own_as_plain(backend: BackendEntry) -> dict[str, Any]:
    """
    Return a backend as a register token sees it: its settings and its lease expiry.

    `reason` reports only an IP address outside the allowed networks. Doing that for a host name
    would leak how this instance resolves it.
    """
    assert backend.ttl is not None, "internal error: a self-registered backend has no ttl"
    address, networks = backend.address, backend.networks
    barred = networks is not None and not is_name(address) and not is_within(address, networks)
    return {
        "address": backend.address,
        "name": backend.name,
        "weight": backend.weight,
        "backup": backend.backup,
        "labels": dict(backend.labels),
        "ttl": backend.ttl,
        "expires": wall_time() + backend.ttl,
        "reason": f"{address} is outside this token's allowed networks" if barred else None,
    }
