"""Registry write endpoints. They validate the request's form; the registry checks the rest."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from difflib import get_close_matches
from typing import Any

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.access import CALLER, caller_name, is_anonymous
from lb.admin.controller_api import ControllerApi, compute_from_counters_in_thread, run_in_thread
from lb.admin.host_access import authorize_host_labels
from lb.admin.middleware import (
    JsonResponse,
    idempotency_key,
    parse_seconds,
    query_flag,
    read_json_body,
    reject_unknown_fields,
    respond,
)
from lb.admin.operation_decorator import BACKEND, UPSTREAM, WRITE_PARAMS, Operation, Permission
from lb.admin.peer_calls import (
    abort_backend_requests_cluster_wide,
    members_using_upstream,
    wait_all_members_applied,
)
from lb.admin.problem_details import ApiProblem
from lb.admin.read_endpoints import (
    backend_dict,
    canonical_backend_key,
    linearize_read,
    require_upstream,
    upstream_dict,
    upstream_entry,
)
from lb.admin.recent_stats import RecentStats, TrafficStats
from lb.admin.register_token import (
    check_register_token_scope,
    check_register_ttl_and_weight,
    is_lease_renewal,
    registration_dict,
)
from lb.admin.untrusted_writes import check_anonymous_write
from lb.cluster.calls import RenewBackendLease
from lb.cluster.proposal_checks import refuse_invalid_command
from lb.cluster.registry_store import RefusedError, UnknownOutcome
from lb.config.addresses import BadAddressError, parse_backend_address
from lb.config.value_types import NAME, whole_float_to_int
from lb.model import State
from lb.registry import (
    Actor,
    BackendFields,
    Command,
    HostTable,
    IfMatch,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RemoveBackend,
    RemoveUpstream,
    Reply,
    Restore,
    encode_command,
    restorable_parts,
    split_restore,
)
from lb.registry.commands import LEASE_ACTOR, BackendCommand
from lb.registry.deregistration import force_if_deregistration, removed_backend_keys
from lb.registry.host_commands import HOSTS_PER_COMMAND_MAX
from lb.registry.type_check import INTEGER_MAX
from lb.support.wall_clock import wall_time

log = logging.getLogger("lb.admin")

# Maximum age, in seconds, of the counters in a write response. It grows towards COUNTERS_TTL_MAX_S
# when summing is slow, as with 10,000 backends.
COUNTERS_TTL_S = 5.0
COUNTERS_TTL_MAX_S = 60.0
COUNTERS_FRACTION = 0.01  # Maximum fraction of time spent summing counters for write responses.
ROUTED_TIMEOUT_S = 1.0  # How long a response waits for the workers to apply the write.
POLL_S = 0.02  # Polling interval while waiting for a configured upstream to be registered.
POLLS_MAX = 100
ATOMIC_HOSTS_MAX = 20_000  # Restoring more host names in one write would stall the members for too long.

FIELDS = ("address", "name", "weight", "state", "backup", "labels", "ttl")
STATES = tuple(state.value for state in State)


class WriteHandlers:
    """Handlers that each propose one command, then wait briefly for the workers to apply it."""

    def __init__(self, instance: ControllerApi, recent: RecentStats) -> None:
        self._instance = instance
        self._recent = recent
        self._reading: TrafficStats | None = None
        self._reading_expires = 0.0

    @Operation(
        "PUT",
        BACKEND,
        Permission.REGISTER,
        body="BackendSpec",
        body_required=False,
        params=f"{WRITE_PARAMS} if_none_match",
        statuses="200 201",
    )
    async def put_backend(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Add or replace a backend; its `state` is unchanged unless the body sets it."""
        key = parse_backend_key(request)
        fields = parse_backend_fields(await read_json_body(request), key)
        caller = request[CALLER]
        networks = None
        if caller.role == "register":
            # Check again: the registry may have changed while the body was read.
            check_register_token_scope(request, caller, self._instance.store.registry)
            check_register_ttl_and_weight(caller, fields)
            networks = caller.networks
        none_match = request.headers.get("If-None-Match")
        if none_match not in (None, "*"):
            raise ApiProblem(
                "bad-request", "If-None-Match must be *, which creates the backend only if it does not exist"
            )
        common = self.common_command_fields(request)
        if caller.role == "register" and fields.address is None:
            common["by"] = _renewal_actor(common["by"], key)
        entry = self._instance.store.registry.upstreams.get(common["upstream"])
        existing = entry.backends.get(key) if entry and not none_match else None
        if existing is not None and is_lease_renewal(existing, fields, networks):
            try:
                renewal = PatchBackend(key=key, fields=BackendFields(ttl=fields.ttl), **common)
                return await self.write(request, renewal)
            except ApiProblem as problem:
                if problem.code != "not-found":
                    raise
                common["idempotency_key"] = secrets.token_hex(16)  # The lease has just expired.
        return await self.write(
            request,
            PutBackend(key=key, fields=fields, if_none_match=none_match == "*", networks=networks, **common),
        )

    @Operation("PATCH", BACKEND, Permission.WRITE, body="BackendSpec", params=f"for {WRITE_PARAMS}")
    async def patch_backend(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Update the given fields of a backend."""
        key = self._backend_key_from_path(request)
        fields = parse_backend_fields(await read_json_body(request), key)
        duration = parse_seconds(request.query.get("for"), "for")
        return await self.write(
            request,
            PatchBackend(key=key, fields=fields, duration_s=duration, **self.common_command_fields(request)),
        )

    @Operation("DELETE", BACKEND, Permission.REGISTER, params=f"{WRITE_PARAMS} now")
    async def delete_backend(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Remove a backend; its in-flight requests finish unless `now` is set."""
        key = self._backend_key_from_path(request)
        now = query_flag(request, "now")
        response = await self.write(request, RemoveBackend(key=key, **self.common_command_fields(request)))
        if now:
            await abort_backend_requests_cluster_wide(self._instance, request.match_info["upstream"], key)
        return response

    @Operation("PATCH", UPSTREAM, Permission.WRITE, body="UpstreamPatch", params=WRITE_PARAMS)
    async def patch_upstream(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Update several backends of an upstream atomically."""
        body = await read_json_body(request)
        edits = parse_upstream_patch_body(body)
        return await self.write(request, PatchUpstream(edits=edits, **self.common_command_fields(request)))

    @Operation("DELETE", UPSTREAM, Permission.ADMIN, params=WRITE_PARAMS)
    async def delete_upstream(self, request: web.Request) -> JsonResponse[api.WriteResult]:
        """Delete an upstream that is no longer in any member's config."""
        common = self.common_command_fields(request)
        users = await members_using_upstream(self._instance, common["upstream"], force=common["force"])
        return await self.write(request, RemoveUpstream(used_by=users, **common))

    async def restore(
        self, request: web.Request, content: dict[str, Any], hosts: HostTable
    ) -> JsonResponse[api.WriteResult]:
        """Restore a backup with the names `hosts`: atomically if it fits in one entry, or else in batches."""
        content = restorable_parts(content) | ({"hosts": hosts.to_dict()} if hosts else {})
        command = Restore(content=content, **self.common_command_fields(request))
        if len(hosts) <= ATOMIC_HOSTS_MAX:
            try:
                return await self.write(request, command)
            except RefusedError as error:
                if error.code != "too-large" or len(hosts) <= HOSTS_PER_COMMAND_MAX:
                    raise
        self._check_request(request, command)
        # The backup is tried as a whole, so that no batch is found to be invalid halfway through.
        data = await run_in_thread(lambda: encode_command(command))
        if refused := await refuse_invalid_command(data, self._instance.store.registry):
            raise_if_refused(refused)
        first, batches = await run_in_thread(lambda: split_restore(command, hosts))
        try:
            reply = await self._instance.cluster.host_restorer.restore(first, batches)
        except UnknownOutcome as error:
            raise _unknown_outcome_problem(error, command) from None
        return await self._respond(request, command, reply)

    @Operation("POST", BACKEND + "/renew", Permission.REGISTER, params="note")
    async def renew(self, request: web.Request) -> JsonResponse[api.Lease]:
        """Renew a backend's lease for its full TTL; on 404, register the backend again."""
        reject_unknown_fields(await read_json_body(request))
        key = self._backend_key_from_path(request)
        by = _renewal_actor(request_actor(request, self._instance), key)
        lease = await self._instance.cluster.call_leader(
            RenewBackendLease(request.match_info["upstream"], key, by)
        )
        return respond({"ttl": lease.ttl, "suspect": False, "expires": wall_time() + lease.ttl})

    async def write(self, request: web.Request, command: Command) -> JsonResponse[api.WriteResult]:
        instance = self._instance
        await self._wait_for_upstream_in_registry(command.upstream)
        self._check_request(request, command)
        if isinstance(command, BackendCommand):
            command = authorize_host_labels(instance, request[CALLER], command)
        reply = await propose_command(instance, await self._force_if_deregistration(command))
        return await self._respond(request, command, reply)

    def _check_request(self, request: web.Request, command: Command) -> None:
        wait = request.query.get("wait")
        if wait not in (None, "all"):
            raise ApiProblem("bad-request", f'"{wait}" is not a valid value for ?wait', "use ?wait=all")
        if is_anonymous(request):
            check_anonymous_write(self._instance.store.registry, command)

    async def _respond(
        self, request: web.Request, command: Command, reply: Reply
    ) -> JsonResponse[api.WriteResult]:
        instance = self._instance
        raise_if_refused(reply)
        routed = await instance.wait_routed(reply.revision, ROUTED_TIMEOUT_S)
        data: api.WriteResult = {"revision": reply.revision, "routed": routed}
        is_register = request[CALLER].role == "register"
        if request.query.get("wait") == "all":
            behind, unreachable = await wait_all_members_applied(instance, reply.revision)
            if is_register:
                data["routed"] = not (behind or unreachable)
            else:
                data["behind"], data["unreachable"] = behind, unreachable
        if reply.backend is not None and is_register:
            data["backend"] = own = registration_dict(reply.backend)
            data["routed"] &= not own["reason"]
        elif reply.backend is not None:
            data["backend"] = backend_dict(
                instance, await self._cached_counters(), command.upstream, reply.backend
            )
        elif isinstance(command, PatchUpstream):
            name, reading = command.upstream, await self._cached_counters()
            data["upstream"] = upstream_dict(instance, reading, name, upstream_entry(instance, name))
        return respond(
            data,
            201 if reply.outcome is Outcome.CREATED else 200,
            ETag=f'"{reply.etag or reply.revision}"',
            X_Revision=str(instance.routed_revision()),
        )

    async def _force_if_deregistration(self, command: Command) -> Command:
        """Return the command to propose: removing leased backends may empty an upstream."""
        store = self._instance.store
        entry = store.registry.upstreams.get(command.upstream)
        if entry is not None and any(key not in entry.backends for key in removed_backend_keys(command)):
            # It may just have been registered through another member.
            with suppress(ApiProblem):  # Without a quorum, the proposal reports that.
                await linearize_read(self._instance)
        return force_if_deregistration(store.registry, command)

    async def _cached_counters(self) -> TrafficStats:
        """
        Return cached counters for a response. The slower the summing, the longer they are cached.
        """
        start = time.monotonic()
        if self._reading is None or start >= self._reading_expires:
            # Concurrent writes use the old counters during the refresh.
            self._reading_expires = start + COUNTERS_TTL_MAX_S if self._reading is not None else 0.0
            self._reading = await compute_from_counters_in_thread(self._recent.stats, self._instance)
            elapsed = time.monotonic() - start
            age = min(max(elapsed / COUNTERS_FRACTION, COUNTERS_TTL_S), COUNTERS_TTL_MAX_S)
            self._reading_expires = start + age
        return self._reading

    async def _wait_for_upstream_in_registry(self, upstream: str) -> None:
        """
        Wait briefly for an upstream that is in the config but not yet in the registry.

        The config's upstreams are proposed once the cluster has a leader, so an early write can
        race with them.
        """
        instance = self._instance
        for _ in range(POLLS_MAX):
            if upstream not in instance.config.upstream or upstream in instance.store.registry.upstreams:
                return
            if not instance.cluster.status().quorum:
                return  # `propose` reports the missing quorum.
            await asyncio.sleep(POLL_S)

    def common_command_fields(self, request: web.Request) -> dict[str, Any]:
        """Return the fields that all commands share, taken from the request."""
        upstream = request.match_info.get("upstream", "")
        configured = self._instance.config.upstream.get(upstream)
        return {
            "upstream": upstream,
            "by": request_actor(request, self._instance),
            "at": wall_time(),
            "force": query_flag(request, "force"),
            "active_min": 0.0 if configured is None else configured.active_min,
            "if_match": parse_if_match(request.headers.get("If-Match")),
            "idempotency_key": idempotency_key(request),
        }

    def _backend_key_from_path(self, request: web.Request) -> str:
        """Return the backend key from the path. The registry checks whether the backend exists."""
        require_upstream(self._instance, request.match_info["upstream"])
        entry = self._instance.store.registry.upstreams.get(request.match_info["upstream"])
        text = request.match_info["backend"]
        if entry is not None and text in entry.backends:
            return text
        return canonical_backend_key(text)


def request_actor(request: web.Request, instance: ControllerApi) -> Actor:
    """Return the author of a write: the caller, this member and the optional note."""
    note = request.query.get("note", "")
    return Actor(token=caller_name(request), member=instance.name, source="api", note=note)


def _renewal_actor(by: Actor, key: str) -> Actor:
    """
    Return the actor of a request that keeps a backend's address, whatever it is.

    If `key` is a name, another token may have chosen that address, and it must not gain the caller's
    scope. See `lb.discovery.endpoint_claims.TokenScopes`.
    """
    return replace(by, source=LEASE_ACTOR.source) if NAME.fullmatch(key) else by


async def propose_command(instance: ControllerApi, command: Command) -> Reply:
    """Propose a command. If its outcome is unknown, raise a problem with the key for a retry."""
    try:
        return await instance.store.propose(command)
    except UnknownOutcome as error:
        raise _unknown_outcome_problem(error, command) from None


def _unknown_outcome_problem(error: UnknownOutcome, command: Command) -> ApiProblem:
    return ApiProblem(
        "unknown-outcome",
        error.message,
        error.hint or "retry with the same idempotency_key; the change will not be applied twice",
        idempotency_key=command.idempotency_key,
    )


def raise_if_refused(reply: Reply, **more: Any) -> None:
    """Raise ApiProblem if the command was refused. Refusal codes are also problem codes."""
    if (refusal := reply.refusal) is not None:
        more["revision"] = reply.revision
        raise ApiProblem(refusal.code, refusal.detail, refusal.hint, **more)


def parse_backend_key(request: web.Request) -> str:
    """Return the backend key from a PUT's path: a name or a canonical address."""
    text = request.match_info["backend"]
    if ":" not in text and NAME.fullmatch(text):
        return text
    return parse_address(text)


def parse_address(text: object) -> str:
    """Return the canonical form of a backend address, or raise a `bad-request` problem."""
    if not isinstance(text, str):
        raise ApiProblem("bad-request", "an address must be a string", 'for example "10.0.0.5:80"')
    try:
        return str(parse_backend_address(text))
    except BadAddressError as error:
        raise ApiProblem("bad-request", str(error), error.hint) from None


def parse_backend_fields(body: Mapping[str, Any], key: str) -> BackendFields:
    """Parse a backend's fields. Raise a `bad-request` problem for an unknown or invalid one."""
    for name in body:
        if name not in FIELDS:
            close = get_close_matches(name, FIELDS, n=1)
            hint = f'did you mean "{close[0]}"?' if close else f"valid fields: {', '.join(FIELDS)}"
            raise ApiProblem("bad-request", f'"{name}" is not a field of a backend', hint)
    if body.get("name") not in (None, key):
        raise ApiProblem(
            "bad-request",
            f'the name "{body["name"]}" in the body differs from "{key}" in the path',
            "use the same name in both, or omit it from the body",
        )
    address = parse_address(body["address"]) if "address" in body else None
    return BackendFields(
        address=None if address == key else address,
        weight=_parse_int(body, "weight"),
        state=_parse_state(body),
        backup=_parse_bool(body, "backup"),
        labels=_parse_labels(body),
        ttl=parse_seconds(body.get("ttl"), "ttl"),
    )


def parse_upstream_patch_body(body: Mapping[str, Any]) -> tuple[tuple[str, BackendFields | None], ...]:
    """
    Parse the body of an upstream PATCH: `{"backends": {KEY: {...} or null}}`.

    Null removes the backend. `backends` may also be a list, as in a GET response, in which each
    item has a `name` or an `address`.
    """
    if set(body) != {"backends"}:
        raise ApiProblem("bad-request", 'the body must be {"backends": {...}} and nothing else')
    backends = body["backends"]
    if isinstance(backends, list):
        backends = {_backend_key(each): each for each in backends}
    if not isinstance(backends, dict):
        raise ApiProblem("bad-request", '"backends" must be an object or a list')
    edits: list[tuple[str, BackendFields | None]] = []
    for text, spec in backends.items():
        key = canonical_backend_key(text)
        if spec is not None and not isinstance(spec, dict):
            raise ApiProblem("bad-request", f'the value for "{text}" must be an object or null')
        edits.append((key, None if spec is None else parse_backend_fields(spec, key)))
    return tuple(edits)


def parse_if_match(header: str | None) -> IfMatch:
    """Parse If-Match into revisions, "*" or None. An ETag that is not a revision never matches."""
    if header is None:
        return None
    if header.strip() == "*":
        return "*"
    tags = [tag.strip().removeprefix("W/").strip('"') for tag in header.split(",")]
    return tuple(
        int(tag)
        for tag in tags
        if tag.isascii() and tag.isdigit() and len(tag) < 20 and int(tag) <= INTEGER_MAX
    )


def _backend_key(spec: Any) -> str:
    key = (spec.get("name") or spec.get("address")) if isinstance(spec, dict) else None
    if not isinstance(key, str):
        raise ApiProblem("bad-request", "each backend must have a name or an address")
    return key


def _parse_int(body: Mapping[str, Any], name: str) -> int | None:
    value = whole_float_to_int(body.get(name))
    if value is None or (isinstance(value, int) and not isinstance(value, bool)):
        return value
    raise ApiProblem("bad-request", f"{name} must be an integer")


def _parse_bool(body: Mapping[str, Any], name: str) -> bool | None:
    value = body.get(name)
    if value is None or isinstance(value, bool):
        return value
    raise ApiProblem("bad-request", f"{name} must be true or false")


def _parse_state(body: Mapping[str, Any]) -> State | None:
    value = body.get("state")
    if value is None:
        return None
    if value not in STATES:
        raise ApiProblem("bad-request", f"the backend's state must be one of {', '.join(STATES)}")
    return State(value)


def _parse_labels(body: Mapping[str, Any]) -> Mapping[str, str | None] | None:
    labels = body.get("labels")
    if labels is None:
        return None
    if not isinstance(labels, dict) or not all(
        value is None or isinstance(value, str) for value in labels.values()
    ):
        raise ApiProblem("bad-request", "labels must be an object with string values")
    return labels
