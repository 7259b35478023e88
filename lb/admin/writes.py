"""Registry write endpoints. They validate the request's form; the registry checks the rest."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from difflib import get_close_matches
from typing import Any

from aiohttp import web

from lb.admin.access import CALLER, who_of
from lb.admin.controller_api import Instance, beside
from lb.admin.member_views import cut_all, named_by, wait_all
from lb.admin.middleware import (
    flag,
    idempotency_key,
    only,
    read_object,
    respond,
    seconds_in,
    wall_time,
)
from lb.admin.operations import BACKEND, UPSTREAM, WRITE, Need, Operation
from lb.admin.problems import ApiProblem
from lb.admin.reads import (
    backend_as_plain,
    canonical_key,
    confirm,
    entry_of,
    known_upstream,
    upstream_as_plain,
)
from lb.admin.recent_stats import Recent
from lb.admin.registration import judge_fields, judge_place, only_renews, own_as_plain
from lb.cluster.proposals import UnknownOutcome
from lb.config.addresses import BadAddressError, backend_address
from lb.config.value_types import NAME, as_whole
from lb.model import State
from lb.registry import (
    By,
    Command,
    Fields,
    IfMatch,
    Outcome,
    PatchBackend,
    PatchUpstream,
    PutBackend,
    RemoveBackend,
    RemoveUpstream,
    Reply,
    Restore,
    needed_of,
)
from lb.registry.deregistration import as_deregistration, removed_by
from lb.renames import public_name
from lb.telemetry.metrics import Reading

log = logging.getLogger("lb.admin")

# Maximum age, in seconds, of the counters in a write response. It grows towards READING_AGE_MAX
# when summing is slow, as with 10,000 backends.
READING_AGE = 5.0
READING_AGE_MAX = 60.0
READING_SHARE = 0.01  # Maximum fraction of time spent summing counters for write responses.
ROUTED_SECONDS_MAX = 1.0  # How long a response waits for the workers to apply the write.
LOOK_SECONDS = 0.02  # Polling interval while waiting for a configured upstream to be registered.
KNOWN_LOOKS_MAX = 100

FIELDS = ("address", "name", "weight", "state", "backup", "labels", "ttl")
STATES = tuple(state.value for state in State)


class Writes:
    """Handlers that each propose one command, then wait briefly for the workers to apply it."""

    def __init__(self, instance: Instance, recent: Recent) -> None:
        self._instance = instance
        self._recent = recent
        self._reading: Reading | None = None
        self._read_until = 0.0

    @Operation(
        "PUT",
        BACKEND,
        Need.REGISTER,
        "WriteResult",
        body="BackendSpec",
        body_required=False,
        takes=f"{WRITE} if_none_match",
        statuses="200 201",
    )
    async def put_backend(self, request: web.Request) -> web.Response:
        """Add or replace a backend; its `state` is unchanged unless the body sets it."""
        key = key_in(request)
        fields = fields_in(await read_object(request), key)
        caller = request[CALLER]
        networks = None
        if caller.role == "register":
            # Check again: the registry may have changed while the body was read.
            judge_place(request, caller, self._instance.store.registry)
            judge_fields(caller, fields)
            networks = caller.networks
        none_match = request.headers.get("If-None-Match")
        if none_match not in (None, "*"):
            raise ApiProblem(
                "bad-request",
                "If-None-Match must be *, which creates the backend only if it does not exist",
            )
        common = self.common(request)
        entry = self._instance.store.registry.upstreams.get(common["upstream"])
        there = entry.backends.get(key) if entry and not none_match else None
        if there is not None and only_renews(there, fields, networks):
            try:
                renewal = PatchBackend(key=key, fields=Fields(ttl=fields.ttl), **common)
                return await self.write(request, renewal)
            except ApiProblem as problem:
                if problem.code != "not-found":
                    raise
                common["idempotency_key"] = secrets.token_hex(16)  # The lease has just expired.
        return await self.write(
            request,
            PutBackend(
                key=key,
                fields=fields,
                if_none_match=none_match == "*",
                networks=networks,
                **common,
            ),
        )

    @Operation(
        "PATCH", BACKEND, Need.WRITE, "WriteResult", body="BackendSpec", takes=f"for {WRITE}"
    )
    async def patch_backend(self, request: web.Request) -> web.Response:
        """Update the given fields of a backend."""
        key = self._present_key(request)
        fields = fields_in(await read_object(request), key)
        lasts = seconds_in(request.query.get("for"), "for")
        return await self.write(
            request, PatchBackend(key=key, fields=fields, lasts=lasts, **self.common(request))
        )

    @Operation("DELETE", BACKEND, Need.REGISTER, "WriteResult", takes=f"{WRITE} now")
    async def delete_backend(self, request: web.Request) -> web.Response:
        """Remove a backend; its in-flight requests finish unless `now` is set."""
        key = self._present_key(request)
        now = flag(request, "now")
        response = await self.write(request, RemoveBackend(key=key, **self.common(request)))
        if now:
            await cut_all(self._instance, request.match_info["upstream"], key)
        return response

    @Operation("PATCH", UPSTREAM, Need.WRITE, "WriteResult", body="UpstreamPatch", takes=WRITE)
    async def patch_upstream(self, request: web.Request) -> web.Response:
        """Update several backends of an upstream atomically."""
        body = await read_object(request)
        edits = edits_in(body)
        return await self.write(request, PatchUpstream(edits=edits, **self.common(request)))

    @Operation("DELETE", UPSTREAM, Need.ADMIN, "WriteResult", takes=WRITE)
    async def delete_upstream(self, request: web.Request) -> web.Response:
        """Delete an upstream that is no longer in any member's config."""
        common = self.common(request)
        naming = await named_by(self._instance, common["upstream"], force=common["force"])
        return await self.write(request, RemoveUpstream(named_by=naming, **common))

    async def restore(self, request: web.Request, content: dict[str, Any]) -> web.Response:
        """Restore the registry from a backup, as an ordinary write."""
        command = Restore(content=needed_of(content), **self.common(request))
        return await self.write(request, command)

    @Operation("POST", BACKEND + "/renew", Need.REGISTER, "Lease", takes="note")
    async def renew(self, request: web.Request) -> web.Response:
        """Renew a backend's lease for its full TTL; on 404, register the backend again."""
        only(await read_object(request))
        key = self._present_key(request)
        by = by_of(request, self._instance)
        plain = await self._instance.group.renew(request.match_info["upstream"], key, by)
        return respond({**plain, "expires": wall_time() + plain["ttl"]})

    async def write(self, request: web.Request, command: Command) -> web.Response:
        instance = self._instance
        wait = request.query.get("wait")
        if wait not in (None, "all"):
            raise ApiProblem(
                "bad-request", f'"{wait}" is not a valid value for ?wait', "use ?wait=all"
            )
        await self._until_known(command.upstream)
        reply = await decide(instance, await self._deregistering(command))
        refuse(reply)
        routed = await instance.wait_routed(reply.revision, ROUTED_SECONDS_MAX)
        plain: dict[str, Any] = {"revision": reply.revision, "routed": routed}
        registers = request[CALLER].role == "register"
        if wait == "all":
            said = await wait_all(instance, reply.revision)
            plain |= {"routed": not any(said.values())} if registers else said
        if reply.backend is not None and registers:
            plain["backend"] = own = own_as_plain(reply.backend)
            plain["routed"] &= not own["reason"]
        elif reply.backend is not None:
            plain["backend"] = backend_as_plain(
                instance, self._recent, await self._counters(), command.upstream, reply.backend
            )
        elif isinstance(command, PatchUpstream):
            name, reading = command.upstream, await self._counters()
            plain["upstream"] = upstream_as_plain(
                instance, self._recent, reading, name, entry_of(instance, name)
            )
        return respond(
            plain,
            201 if reply.outcome is Outcome.CREATED else 200,
            ETag=f'"{reply.etag or reply.revision}"',
            X_Revision=str(instance.routed_revision()),
        )

    async def _deregistering(self, command: Command) -> Command:
        """Return the command to propose: removing leased backends may empty an upstream."""
        store = self._instance.store
        entry = store.registry.upstreams.get(command.upstream)
        if entry is not None and any(key not in entry.backends for key in removed_by(command)):
            # It may just have been registered through another member.
            with suppress(ApiProblem):  # Without a quorum, the proposal reports that.
                await confirm(self._instance)
        return as_deregistration(store.registry, command)

    async def _counters(self) -> Reading:
        """
        Return cached counters for a response. The slower the summing, the longer they are cached.
        """
        began = time.monotonic()
        if self._reading is None or began >= self._read_until:
            # Concurrent writes use the old counters during the refresh.
            self._read_until = began + READING_AGE_MAX if self._reading is not None else 0.0
            self._reading = await beside(lambda reading: reading, self._instance)
            took = time.monotonic() - began
            age = min(max(took / READING_SHARE, READING_AGE), READING_AGE_MAX)
            self._read_until = began + age
        return self._reading

    async def _until_known(self, upstream: str) -> None:
        """
        Wait briefly for an upstream that is in the config but not yet in the registry.

        The config's upstreams are proposed once the cluster has a leader, so an early write can
        race with them.
        """
        instance = self._instance
        for _ in range(KNOWN_LOOKS_MAX):
            if (
                upstream not in instance.config.upstream
                or upstream in instance.store.registry.upstreams
            ):
                return
            if not instance.group.standing().quorum:
                return  # `propose` reports the missing quorum.
            await asyncio.sleep(LOOK_SECONDS)

    def common(self, request: web.Request) -> dict[str, Any]:
        """Return the fields that all commands share, taken from the request."""
        upstream = request.match_info.get("upstream", "")
        configured = self._instance.config.upstream.get(upstream)
        return {
            "upstream": upstream,
            "by": by_of(request, self._instance),
            "at": wall_time(),
            "force": flag(request, "force"),
            "active_min": 0.0 if configured is None else configured.active_min,
            "if_match": if_match_in(request.headers.get("If-Match")),
            "idempotency_key": idempotency_key(request),
        }

    def _present_key(self, request: web.Request) -> str:
        """Return the backend key from the path. The registry checks whether the backend exists."""
        known_upstream(self._instance, request.match_info["upstream"])
        entry = self._instance.store.registry.upstreams.get(request.match_info["upstream"])
        text = request.match_info["backend"]
        if entry is not None and text in entry.backends:
            return text
        return canonical_key(text)


def by_of(request: web.Request, instance: Instance) -> By:
    """Return the author of a write: the caller, this member and the optional note."""
    note = request.query.get("note", "")
    return By(token=who_of(request), member=instance.name, source="api", note=note)


async def decide(instance: Instance, command: Command) -> Reply:
    """Propose a command. If its outcome is unknown, raise a problem with the key for a retry."""
    try:
        return await instance.store.propose(command)
    except UnknownOutcome as error:
        raise ApiProblem(
            "unknown-outcome",
            error.message,
            error.hint
            or "retry with the same idempotency_key; the change will not be applied twice",
            idempotency_key=command.idempotency_key,
        ) from None


def refuse(reply: Reply, **more: Any) -> None:
    """Raise ApiProblem if the command was refused. Refusal codes are also problem codes."""
    if (refusal := reply.refusal) is not None:
        more["revision"] = reply.revision
        raise ApiProblem(public_name(refusal.code), refusal.detail, refusal.hint, **more)


def key_in(request: web.Request) -> str:
    """Return the backend key from a PUT's path: a name or a canonical address."""
    text = request.match_info["backend"]
    if ":" not in text and NAME.fullmatch(text):
        return text
    return address_in(text)


def address_in(text: object) -> str:
    """Return the canonical form of a backend address, or raise a `bad-request` problem."""
    if not isinstance(text, str):
        raise ApiProblem("bad-request", "an address must be a string", 'for example "10.0.0.5:80"')
    try:
        return str(backend_address(text))
    except BadAddressError as error:
        raise ApiProblem("bad-request", str(error), error.hint) from None


def fields_in(body: Mapping[str, Any], key: str) -> Fields:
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
    address = address_in(body["address"]) if "address" in body else None
    return Fields(
        address=None if address == key else address,
        weight=_whole(body, "weight"),
        state=_state(body),
        backup=_flag(body, "backup"),
        labels=_labels(body),
        ttl=seconds_in(body.get("ttl"), "ttl"),
    )


def edits_in(body: Mapping[str, Any]) -> tuple[tuple[str, Fields | None], ...]:
    """
    Parse the body of an upstream PATCH: `{"backends": {KEY: {...} or null}}`.

    Null removes the backend. `backends` may also be a list, as in a GET response, in which each
    item has a `name` or an `address`.
    """
    if set(body) != {"backends"}:
        raise ApiProblem("bad-request", 'the body must be {"backends": {...}} and nothing else')
    backends = body["backends"]
    if isinstance(backends, list):
        backends = {_key_of(each): each for each in backends}
    if not isinstance(backends, dict):
        raise ApiProblem("bad-request", '"backends" must be an object or a list')
    edits: list[tuple[str, Fields | None]] = []
    for text, said in backends.items():
        key = canonical_key(text)
        if said is not None and not isinstance(said, dict):
            raise ApiProblem("bad-request", f'the value for "{text}" must be an object or null')
        edits.append((key, None if said is None else fields_in(said, key)))
    return tuple(edits)


def if_match_in(header: str | None) -> IfMatch:
    """Parse If-Match into revisions, "*" or None. An ETag that is not a revision never matches."""
    if header is None:
        return None
    if header.strip() == "*":
        return "*"
    tags = [tag.strip().removeprefix("W/").strip('"') for tag in header.split(",")]
    return tuple(int(tag) for tag in tags if tag.isascii() and tag.isdigit() and len(tag) < 20)


def _key_of(said: Any) -> str:
    key = (said.get("name") or said.get("address")) if isinstance(said, dict) else None
    if not isinstance(key, str):
        raise ApiProblem("bad-request", "each backend must have a name or an address")
    return key


def _whole(body: Mapping[str, Any], name: str) -> int | None:
    value = as_whole(body.get(name))
    if value is None or (isinstance(value, int) and not isinstance(value, bool)):
        return value
    raise ApiProblem("bad-request", f"{name} must be an integer")


def _flag(body: Mapping[str, Any], name: str) -> bool | None:
    value = body.get(name)
    if value is None or isinstance(value, bool):
        return value
    raise ApiProblem("bad-request", f"{name} must be true or false")


def _state(body: Mapping[str, Any]) -> State | None:
    value = body.get("state")
    if value is None:
        return None
    if value not in STATES:
        raise ApiProblem("bad-request", f"the backend's state must be one of {', '.join(STATES)}")
    return State(value)


def _labels(body: Mapping[str, Any]) -> Mapping[str, str | None] | None:
    labels = body.get("labels")
    if labels is None:
        return None
    if not isinstance(labels, dict) or not all(
        value is None or isinstance(value, str) for value in labels.values()
    ):
        raise ApiProblem("bad-request", "labels must be an object with string values")
    return labels
