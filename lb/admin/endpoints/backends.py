"""Registry write endpoints. They validate the request's form; the registry checks the rest."""

import logging
import secrets
from collections.abc import Mapping
from dataclasses import replace

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.auth.access import CALLER
from lb.admin.auth.register_token import (
    check_register_token_scope,
    check_register_ttl_and_weight,
    is_lease_renewal,
    may_renew_lease,
)
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import (
    JsonResponse,
    parse_seconds,
    query_flag,
    respond,
)
from lb.admin.framework.operation_decorator import BACKEND, UPSTREAM, WRITE_PARAMS, Operation, Permission
from lb.admin.peers.peer_calls import abort_backend_requests_cluster_wide, members_using_upstream
from lb.admin.views import canonical_backend_key, require_upstream
from lb.admin.writes import WriteHandlers, parse_address, request_actor
from lb.cluster.log.registry_store import RefusedError
from lb.cluster.membership.calls import RenewBackendLease
from lb.config.values.value_types import NAME, NAME_HINT
from lb.model import State
from lb.registry.commands import (
    LEASE_ACTOR,
    BackendFields,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RemoveBackend,
    RemoveUpstream,
)
from lb.registry.timed_changes import SEPARATE_FIELDS_LEVEL, meets_other_override
from lb.registry.values import Actor
from lb.support.error_text import truncate_for_error
from lb.support.wall_clock import wall_time

log = logging.getLogger("lb.admin")


class BackendHandlers(WriteHandlers):
    """The endpoints that add, change and remove backends and upstreams."""

    @Operation(
        "PUT",
        BACKEND,
        Permission.REGISTER,
        body="BackendSpec",
        body_required=False,
        params=f"{WRITE_PARAMS} if_none_match dry_run",
        statuses="200 201",
    )
    async def put_backend(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Add or replace a backend; its `state` is unchanged unless the body sets it."""
        body = await read_body(request, request_bodies.BackendSpec)
        key = self._key_to_put(request, body.get("address"))
        fields = parse_backend_fields(body, key)
        caller = request[CALLER]
        networks = None
        if caller.role == "register":
            # Check again: the registry may have changed while the body was read.
            check_register_token_scope(request, caller, self._instance.store.registry)
            check_register_ttl_and_weight(caller, fields)
            networks = caller.networks
        none_match = request.headers.get("If-None-Match")
        if none_match not in (None, "*"):
            raise BadRequest("If-None-Match must be *, which creates the backend only if it does not exist")
        common = self._writes.common_command_fields(request)
        if caller.role == "register" and fields.address is None:
            common["by"] = _renewal_actor(common["by"], key)
        entry = self._instance.store.registry.upstreams.get(common["upstream"])
        existing = entry.backends.get(key) if entry and not none_match else None
        put = PutBackend(key=key, fields=fields, if_none_match=none_match == "*", networks=networks, **common)
        renewal = PatchBackend(key=key, fields=BackendFields(ttl=fields.ttl), **common)
        if self._writes.is_retry(request):  # The backend may have come or gone since the first attempt.
            renews = may_renew_lease(fields) and self._writes.is_retry_of(request, renewal)
        else:
            renews = existing is not None and is_lease_renewal(existing, fields, networks)
        if renews:
            try:
                return await self._writes.write(request, renewal)
            except ApiProblem as problem:
                if problem.code != "not-found":
                    raise
                put = replace(put, idempotency_key=secrets.token_hex(16))  # The lease has just expired.
        return await self._writes.write(request, put)

    @Operation("PATCH", BACKEND, Permission.WRITE, body="BackendSpec", params=f"for {WRITE_PARAMS} dry_run")
    async def patch_backend(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Update the given fields of a backend."""
        key = self._backend_key_from_path(request)
        fields = parse_backend_fields(await read_body(request, request_bodies.BackendSpec), key)
        duration = parse_seconds(request.query.get("for"), "for")
        common = self._writes.common_command_fields(request)
        command = PatchBackend(key=key, fields=fields, duration_s=duration, **common)
        warning = "" if query_flag(request, "dry_run") else await self._separate_ends(command)
        return await self._writes.write(request, command, warning)

    async def _separate_ends(self, command: PatchBackend) -> str:
        """Raise the feature level if the backend would get a second end. Return a warning if that fails."""
        registry = self._instance.store.registry
        entry = registry.upstreams.get(command.upstream)
        backend = entry.backends.get(command.key) if entry else None
        if command.duration_s is None or registry.feature_level >= SEPARATE_FIELDS_LEVEL:
            return ""
        if backend is None or not meets_other_override(backend, command.fields):
            return ""
        try:
            await self._instance.cluster.member.require_feature_level(SEPARATE_FIELDS_LEVEL, command.by)
        except RefusedError:
            return "a member runs an older version, so all temporary changes of the backend end together"
        return ""

    @Operation("DELETE", BACKEND, Permission.REGISTER, params=f"{WRITE_PARAMS} now")
    async def delete_backend(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Remove a backend; its in-flight requests finish unless `now` is set."""
        key = self._backend_key_from_path(request)
        if request[CALLER].role == "register":
            # Check again: the registry may have changed while an empty body was read.
            check_register_token_scope(request, request[CALLER], self._instance.store.registry)
        now = query_flag(request, "now")
        command = RemoveBackend(key=key, **self._writes.common_command_fields(request))
        response = await self._writes.write(request, command)
        if now:
            await abort_backend_requests_cluster_wide(self._instance, request.match_info["upstream"], key)
        return response

    @Operation("PATCH", UPSTREAM, Permission.WRITE, body="UpstreamPatch", params=WRITE_PARAMS)
    async def patch_upstream(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Update several backends of an upstream atomically."""
        edits = parse_backend_edits((await read_body(request, request_bodies.UpstreamPatch))["backends"])
        command = PatchUpstream(edits=edits, **self._writes.common_command_fields(request))
        return await self._writes.write(request, command)

    @Operation("DELETE", UPSTREAM, Permission.ADMIN, params=WRITE_PARAMS)
    async def delete_upstream(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Delete an upstream that is no longer in any member's config."""
        common = self._writes.common_command_fields(request)
        users = await members_using_upstream(self._instance, common["upstream"], force=common["force"])
        return await self._writes.write(request, RemoveUpstream(used_by=users, **common))

    @Operation("POST", BACKEND + "/renew", Permission.REGISTER, params="note")
    async def renew(self, request: web.Request) -> JsonResponse[api.Lease]:
        """Renew a backend's lease for its full TTL; on 404, register the backend again."""
        key = self._backend_key_from_path(request)
        by = _renewal_actor(request_actor(request, self._instance), key)
        lease = await self._instance.cluster.call_leader(
            RenewBackendLease(request.match_info["upstream"], key, by)
        )
        return respond({"ttl": lease.ttl, "suspect": False, "expires": wall_time() + lease.ttl})

    def _key_to_put(self, request: web.Request, address: str | None) -> str:
        """Return a name or a canonical address. If the body has another `address`, the path has a name."""
        text = request.match_info["backend"]
        if NAME.fullmatch(text):
            return text
        key = canonical_backend_key(text)
        entry = self._instance.store.registry.upstreams.get(request.match_info["upstream"])
        is_known = entry is not None and key in entry.backends
        if address is None or is_known or key == canonical_backend_key(address):
            return parse_address(text)
        raise BadRequest(f'"{truncate_for_error(text)}" is not a valid name for a backend', NAME_HINT)

    def _backend_key_from_path(self, request: web.Request) -> str:
        """Return the backend key from the path. The registry checks whether the backend exists."""
        require_upstream(self._instance, request.match_info["upstream"])
        entry = self._instance.store.registry.upstreams.get(request.match_info["upstream"])
        text = request.match_info["backend"]
        if entry is not None and text in entry.backends:
            return text
        return canonical_backend_key(text)


def _renewal_actor(by: Actor, key: str) -> Actor:
    """
    Return the actor of a request that keeps a backend's address, whatever it is.

    If `key` is a name, another token may have chosen that address, and it must not gain the caller's
    scope. See `lb.discovery.guards.endpoint_claims.TokenScopes`.
    """
    return replace(by, source=LEASE_ACTOR.source) if NAME.fullmatch(key) else by


def parse_backend_fields(body: api.BackendSpec, key: str) -> BackendFields:
    """Parse a backend's fields. Raise a `bad-request` problem for an invalid one."""
    if body.get("name") not in (None, key):
        raise BadRequest(
            f'the name "{body["name"]}" in the body differs from "{key}" in the path',
            "use the same name in both, or omit it from the body",
        )
    address = parse_address(body["address"]) if "address" in body else None
    return BackendFields(
        address=None if address == key else address,
        weight=body.get("weight"),
        state=State(state) if (state := body.get("state")) else None,
        backup=body.get("backup"),
        labels=body.get("labels"),
        ttl=parse_seconds(body.get("ttl"), "ttl"),
    )


def parse_backend_edits(
    backends: Mapping[str, api.BackendSpec | None] | list[api.BackendSpec],
) -> tuple[tuple[str, BackendFields | None], ...]:
    """
    Parse the `backends` of an upstream PATCH: `{KEY: {...} or null}`.

    Null removes the backend. `backends` may also be a list, in which each item has a `name` or an `address`.
    """
    by_text = {_backend_key(each): each for each in backends} if isinstance(backends, list) else backends
    edits: list[tuple[str, BackendFields | None]] = []
    for text, spec in by_text.items():
        key = canonical_backend_key(text)
        edits.append((key, None if spec is None else parse_backend_fields(spec, key)))
    return tuple(edits)


def _backend_key(spec: api.BackendSpec) -> str:
    key = spec.get("name") or spec.get("address")
    if key is None:
        raise BadRequest("each backend must have a name or an address")
    return key
