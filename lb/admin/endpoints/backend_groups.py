"""`PATCH /v1/backends`: drain or enable the backends of a machine or a zone, in every upstream."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem, BadRequest
from lb.admin.auth.access import CALLER
from lb.admin.auth.host_access import authorize_host_labels
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import JsonResponse, parse_seconds, query_flag, respond
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.views import confirmation_dict, linearize_read
from lb.admin.writes import ROUTED_TIMEOUT_S, RegistryWriter, WriteHandlers, propose_command
from lb.cluster.log.proposal_checks import try_on_copy
from lb.config.values.addresses import is_host_name, is_host_name_or_ip
from lb.discovery.guards.endpoint_aliases import canonical_ips, may_be_local
from lb.discovery.places import Machine, Place, Presence, Zone, endpoint_ip, find_presence
from lb.errors import AccordError
from lb.ipc.snapshots.backend_endpoints import Resolved, endpoints_of, needs_resolving
from lb.model import State
from lb.registry.commands import BackendCommand, PatchUpstream, Refusal, RefusalCode
from lb.registry.describe import summarize_changes
from lb.registry.group_changes import as_timed, changeable_backends, undo_commands, with_state
from lb.registry.state import Registry
from lb.registry.values import BackendEntry
from lb.support.error_text import did_you_mean, truncate_for_error
from lb.support.host_port import join_host_port, split_host_port

TIMED_BACKENDS_MAX: Final = 1_000  # Each backend of a timed change takes one log entry.
WARNINGS: Final = {
    Presence.PARTLY: "these backends also have endpoints elsewhere, which share their state",
    Presence.UNKNOWN: "these backends were skipped, because their names have no address at present",
    Presence.PER_INSTANCE: "these backends were skipped, because they are on every instance's own machine",
}


@dataclass
class Selection:
    """The backends of a place by upstream, and a description of those that need a remark."""

    backends: dict[str, list[BackendEntry]] = field(default_factory=dict)
    remarks: dict[Presence, list[str]] = field(default_factory=dict)

    def keys(self, upstream: str) -> list[str]:
        """Return the keys of one upstream's selected backends."""
        return [each.key for each in self.backends[upstream]]


class BackendGroupHandlers(WriteHandlers):
    """The handler that drains or enables a machine or a zone."""

    def __init__(self, instance: ControllerApi, writes: RegistryWriter) -> None:
        super().__init__(instance, writes)
        self._turn = asyncio.Lock()  # Two machines may each be dispensable, but not both.

    @Operation("PATCH", "/v1/backends", Permission.WRITE, body="GroupPatch", params="for force_group note")
    async def patch_group(self, request: web.Request) -> JsonResponse[api.GroupResult]:
        """Drain or enable the backends of a machine or a zone in every upstream, or change none."""
        body = await read_body(request, request_bodies.GroupPatch)
        state, duration = State(body["state"]), parse_seconds(request.query.get("for"), "for")
        instance = self._instance
        place, label = await _find_place(instance, body)
        async with self._turn:
            try:
                await linearize_read(instance)
            except ApiProblem as problem:
                raise ApiProblem(problem.code, problem.message, "see `lb cluster status`") from None
            selection = await _select(instance, place)
            _check_size(selection, label, duration)
            if state is State.DRAINING and not query_flag(request, "force"):
                _check_exact(selection, place, label)
            templates = {name: self._template(request, name) for name in selection.backends}
            await run_in_thread(lambda: _try_all(instance.store.registry, selection, templates, state))
            written = await _GroupWrite(instance, templates).apply(selection, state, duration)
        revision = instance.store.registry.revision
        result: api.GroupResult = {
            "revision": revision,
            "routed": await instance.wait_routed(revision, ROUTED_TIMEOUT_S),
            "backends": _backend_dicts(instance.store.registry, selection, written),
            "warnings": _warnings(selection),
        }
        return respond({**result, **confirmation_dict(instance)})

    def _template(self, request: web.Request, upstream: str) -> PatchUpstream:
        """Return the request's command for one upstream, without edits."""
        command = PatchUpstream(edits=(), **self._writes.common_command_fields(request, upstream))
        return authorize_host_labels(self._instance, request[CALLER], command)


async def _find_place(instance: ControllerApi, body: api.GroupPatch) -> tuple[Place, str]:
    """Return the place that a request names, and words such as "in zone a" for messages."""
    if ("machine" in body) == ("zone" in body):
        raise BadRequest('the body must have either "machine" or "zone"')
    if "machine" in body:
        return await _find_machine(instance, body["machine"]), f"on machine {body['machine']}"
    name, zones = body["zone"], list(instance.config.zones)
    if name not in zones:
        hint = f"its zones are {', '.join(zones)}" if zones else "define the zones' networks in [zones]"
        detail = f'the config has no zone "{truncate_for_error(name)}"'
        raise ApiProblem("not-found", detail, did_you_mean(name, zones) or hint)
    return Zone(name, instance.config.zone_map()), f"in zone {name}"


async def _find_machine(instance: ControllerApi, text: str) -> Machine:
    host, port = split_host_port(text)
    if port or not is_host_name_or_ip(host):
        raise BadRequest(
            f'"{truncate_for_error(text)}" is not the address of a machine',
            "give an IP address or a host name, without a scheme or a port",
        )
    if is_host_name(host):
        address = join_host_port(host.lower(), 80)  # The resolver takes backend addresses.
        endpoints = (await instance.resolve([address])).get(address, ())
        name, ips = host.lower().removesuffix("."), frozenset(filter(None, map(endpoint_ip, endpoints)))
    else:
        name, ips = "", frozenset(canonical_ips(host)[:1])
    return Machine(ips, name, any(not ip.is_loopback and may_be_local(str(ip)) for ip in ips))


async def _select(instance: ControllerApi, place: Place) -> Selection:
    registry = instance.store.registry
    # Other members may use an upstream whose names this instance has no reason to look up.
    unwatched = {
        backend.address
        for name, entry in registry.upstreams.items()
        if name not in instance.config.upstream
        for backend in entry.backends.values()
        if backend.networks is None and needs_resolving(backend.address)
    }
    resolved = await instance.resolve(unwatched)
    return await run_in_thread(lambda: _select_from(registry, place, resolved))


def _select_from(registry: Registry, place: Place, resolved: Resolved) -> Selection:
    selection, is_cluster = Selection(), len(registry.members) > 1
    # All members use the same order, so that competing requests meet in the first upstream that they share.
    for name in sorted(registry.upstreams):
        for key, backend in registry.upstreams[name].backends.items():
            endpoints = endpoints_of(backend.address, resolved)
            presence = find_presence(place, backend.address, endpoints, is_cluster=is_cluster)
            if presence in (Presence.INSIDE, Presence.PARTLY):
                selection.backends.setdefault(name, []).append(backend)
            if presence in WARNINGS:
                selection.remarks.setdefault(presence, []).append(f"{name} {key}")
    return selection


def _warnings(selection: Selection) -> list[str]:
    return [f"{WARNINGS[kind]}: {summarize_changes(names)}" for kind, names in selection.remarks.items()]


def _check_size(selection: Selection, label: str, duration: float | None) -> None:
    if not selection.backends:
        hint = "; ".join([*_warnings(selection), "`lb backend list` shows all backends"])
        raise ApiProblem("not-found", f"no backend is {label}", hint)
    if duration is not None and sum(map(len, selection.backends.values())) > TIMED_BACKENDS_MAX:
        detail = f"more than {TIMED_BACKENDS_MAX} backends are {label}, which is too many for a timed change"
        raise BadRequest(detail, "omit --for, and undo the change yourself")


def _check_exact(selection: Selection, place: Place, label: str) -> None:
    """Raise ApiProblem if a drain could miss a part of the place, or would reach beyond it."""
    if isinstance(place, Machine) and not place.ips:
        raise ApiProblem(
            "conflict",
            f"nothing was changed, because {place.name} does not resolve, so some backends may be missed",
            "give the machine's IP address, or drain only the backends with this name with --force",
        )
    if spread := selection.remarks.get(Presence.PARTLY):
        raise ApiProblem(
            "conflict",
            f"nothing was changed, because the drain would also stop endpoints that are not {label}:"
            f" {summarize_changes(spread)}",
            "remove the addresses from those names first, or drain all of their endpoints with --force",
        )


def _try_all(
    registry: Registry, selection: Selection, templates: Mapping[str, PatchUpstream], state: State
) -> None:
    """Raise ApiProblem if any upstream would refuse its part of the change."""
    refused: list[tuple[Refusal, str]] = []
    for name, template in templates.items():
        backends = changeable_backends(registry, name, selection.keys(name))
        if backends and (refusal := try_on_copy(with_state(template, backends, state), registry).refusal):
            refused.append((refusal, f"{refusal.detail} ({summarize_changes(selection.keys(name))})"))
    if refused:
        first, details = refused[0][0], summarize_changes([text for _, text in refused])
        raise ApiProblem(first.code, f"nothing was changed: {details}", first.hint)


class _GroupWrite:
    """Proposes the commands of one request, and undoes them if a concurrent change gets one refused."""

    def __init__(self, instance: ControllerApi, templates: Mapping[str, PatchUpstream]) -> None:
        self._instance = instance
        self._templates = templates
        self._before: dict[str, list[BackendEntry]] = {}  # The backends that commands were proposed for.

    async def apply(
        self, selection: Selection, state: State, duration: float | None
    ) -> Mapping[str, list[BackendEntry]]:
        """Change the backends, and return them as they were before, without the retired ones."""
        for name, template in self._templates.items():
            try:
                refusal = await self._change_upstream(template, selection.keys(name), state, duration)
                if refusal is not None:
                    await self._undo()
            except AccordError as error:
                raise ApiProblem(
                    "unknown-outcome",
                    f"the change may have been applied in part, up to upstream {name}: {error.message}",
                    "repeat the command",
                ) from None
            if refusal is not None:
                detail = f"the change was undone, because another one came first: {refusal.detail}"
                raise ApiProblem(refusal.code, detail, refusal.hint)
        return self._before

    async def _change_upstream(
        self, template: PatchUpstream, keys: list[str], state: State, duration: float | None
    ) -> Refusal | None:
        # A lease may have expired, or a deploy may have ended, since the commands were tried.
        backends = changeable_backends(self._instance.store.registry, template.upstream, keys)
        if not backends:
            return None
        command = with_state(template, backends, state)
        if duration is None:
            if (refusal := await self._propose([command])) is None:
                self._before[template.upstream] = backends
            return refusal
        for backend, timed in zip(backends, as_timed(command, duration), strict=True):
            if (refusal := await self._propose([timed])) is None:
                self._before.setdefault(template.upstream, []).append(backend)
            elif refusal.code is not RefusalCode.NOT_FOUND:
                return refusal
        return None

    async def _undo(self) -> None:
        for name, before in self._before.items():
            keys = [each.key for each in before]
            present = {each.key for each in changeable_backends(self._instance.store.registry, name, keys)}
            kept = [each for each in before if each.key in present]
            if kept and (refusal := await self._propose(undo_commands(self._templates[name], kept))):
                raise ApiProblem(refusal.code, refusal.detail)

    async def _propose(self, commands: Iterable[BackendCommand]) -> Refusal | None:
        """Propose commands until one is refused. Each needs an idempotency key of its own."""
        for command in commands:
            keyed = replace(command, idempotency_key=secrets.token_hex(16))
            if refusal := (await propose_command(self._instance, keyed)).refusal:
                return refusal
        return None


def _backend_dicts(
    registry: Registry, selection: Selection, written: Mapping[str, list[BackendEntry]]
) -> list[api.GroupBackend]:
    rows: list[api.GroupBackend] = []
    for name, selected in selection.backends.items():
        current = registry.upstreams[name].backends if name in registry.upstreams else {}
        changed = {each.key for each in written.get(name, ())}
        rows += (
            {
                "upstream": name,
                "backend": backend.key,
                "address": backend.address,
                "state": backend.state.value,
                "until": backend.until,
                "retired": backend.key not in changed,
            }
            for backend in filter(None, (current.get(each.key) for each in selected))
        )
    return rows
