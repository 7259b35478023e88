"""Takes a machine or a zone out of service, finds its last requests, and returns it to service."""

import asyncio
import secrets
from collections.abc import Container, Iterator, Sequence
from dataclasses import replace
from typing import Final

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types import request_bodies
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.auth.access import CALLER
from lb.admin.auth.host_access import authorize_host_labels
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.endpoints.last_requests import find_last_requests
from lb.admin.endpoints.place_guards import checked_drain
from lb.admin.endpoints.place_selection import Selection, select_place
from lb.admin.framework.declared_input import read_body
from lb.admin.framework.middleware import JsonResponse, parse_seconds, query_flag, respond
from lb.admin.framework.operation_decorator import Operation, Permission
from lb.admin.peers.cluster_figures import ClusterFigures
from lb.admin.views import confirmation_dict, linearize_read
from lb.admin.writes import ROUTED_TIMEOUT_S, RegistryWriter, WriteHandlers, propose_command, raise_if_refused
from lb.cluster.log.registry_store import RefusedError
from lb.errors import AccordError
from lb.ipc.snapshots.backend_endpoints import endpoints_of
from lb.model import State
from lb.registry.commands import Command, PatchUpstream, RefusalCode
from lb.registry.describe import summarize_changes
from lb.registry.group_changes import changeable_backends, state_commands, stays_retired
from lb.registry.places import PLACES_LEVEL, SetPlace, count_unchanged_backends
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import BackendEntry

ATTEMPTS_MAX: Final = 20  # Checks of one drain, if other changes keep coming first.
TIMED_BACKENDS_MAX: Final = 1_000  # Below `PLACES_LEVEL`, each backend of a timed change takes one log entry.


class BackendGroupHandlers(WriteHandlers):
    """The handlers that drain or enable a machine or a zone."""

    def __init__(self, instance: ControllerApi, writes: RegistryWriter, figures: ClusterFigures) -> None:
        super().__init__(instance, writes)
        self._figures = figures
        self._turn = asyncio.Lock()  # Concurrent drains would keep making each other's checks obsolete.

    @Operation(
        "PATCH", "/v1/backends", Permission.WRITE, body="GroupPatch", params="for force_group note dry_run"
    )
    async def patch_group(self, request: web.Request) -> JsonResponse[api.GroupResult]:
        """Take a machine or a zone out of service in every upstream, or return it."""
        body = await read_body(request, request_bodies.GroupPatch)
        instance = self._instance
        async with self._turn:
            selection, after = await self._change_until_checked(request, body)
        backends, drained = await run_in_thread(lambda: _describe(after, selection))
        if drained and body["state"] == "active":
            text = "these backends stay drained for another reason"
            selection.warnings.append(f"{text}: {summarize_changes(drained)}")
        revision, is_dry_run = instance.store.registry.revision, query_flag(request, "dry_run")
        result: api.GroupResult = {
            "revision": revision,
            "routed": not is_dry_run and await instance.wait_routed(revision, ROUTED_TIMEOUT_S),
            "backends": backends,
            "warnings": selection.warnings,
        }
        return respond({**result, **confirmation_dict(instance)})

    @Operation("GET", "/v1/removed-backends", Permission.WRITE, params="machine zone")
    async def removed_backends(self, request: web.Request) -> JsonResponse[api.RemovedBackends]:
        """List the removed or moved backends that may still have requests on a machine or in a zone."""
        machine, zone = request.query.get("machine"), request.query.get("zone")
        selection = await select_place(self._instance, machine, zone)
        return respond(await find_last_requests(self._instance, self._figures, selection))

    async def _change_until_checked(
        self, request: web.Request, body: api.GroupPatch
    ) -> tuple[Selection, Registry]:
        for _ in range(ATTEMPTS_MAX - 1):
            try:
                return await self._change(request, body)
            except ApiProblem as problem:
                if problem.code != RefusalCode.PRECONDITION_FAILED:
                    raise
        return await self._change(request, body)

    async def _change(self, request: web.Request, body: api.GroupPatch) -> tuple[Selection, Registry]:
        """Return what the request selects, and the registry that results from it."""
        instance = self._instance
        try:
            await linearize_read(instance)
        except ApiProblem as problem:
            raise ApiProblem(problem.code, problem.message, "see `lb cluster status`") from None
        selection = await select_place(instance, body.get("machine"), body.get("zone"))
        if not selection.backends and not selection.stored_keys():
            await self._require_last_requests(selection, body)
        command = SetPlace(
            key=selection.key,
            is_out=body["state"] == "draining",
            duration_s=parse_seconds(request.query.get("for"), "for"),
            **self._writes.common_command_fields(request),
        )
        return selection, await (self._drain if command.is_out else self._enable)(request, command, selection)

    async def _require_last_requests(self, selection: Selection, body: api.GroupPatch) -> None:
        """Refuse a place without backends, which is usually a typo, unless a drain has requests to await."""
        notes = [*selection.warnings]
        if body["state"] == "draining":
            removed = await find_last_requests(self._instance, self._figures, selection)
            if removed["backends"] or removed["moved"]:
                return
            if names := ", ".join(removed["unreachable"]):
                notes.append(f"these members did not respond, and may still have requests there: {names}")
        hint = "; ".join([*notes, "`lb backend list` shows all backends"])
        raise ApiProblem("not-found", f"{selection.key} has no backend", hint)

    async def _drain(self, request: web.Request, command: SetPlace, selection: Selection) -> Registry:
        registry = selection.registry
        command = replace(command, networks=selection.networks, names=tuple(sorted(selection.names)))
        if command.force:
            return await self._commit_drain(request, command, selection, covered=())
        checked = {
            name: count_unchanged_backends(registry.upstreams[name], registry.revision)
            for name in selection.backends
        }
        command = replace(command, checked_at=registry.revision, checked=checked)
        is_dry_run = query_flag(request, "dry_run")
        async with checked_drain(self._instance, selection, command.by, is_dry_run=is_dry_run) as covered:
            return await self._commit_drain(request, command, selection, covered)

    async def _commit_drain(
        self, request: web.Request, command: SetPlace, selection: Selection, covered: Container[str]
    ) -> Registry:
        try:
            return await self._commit(request, selection, [command])
        except RefusedError as error:
            is_too_long = command.duration_s and sum(map(len, selection.whole.values())) > TIMED_BACKENDS_MAX
            if error.code != "needs-upgrade" or selection.whole != selection.backends or is_too_long:
                raise
        selection.warnings.append(
            "a member runs an older version, so only the present backends were drained, each by itself"
        )
        commands = self._own_state_commands(request, command, selection, covered)
        return await self._commit(request, selection, commands)

    async def _enable(self, request: web.Request, command: SetPlace, selection: Selection) -> Registry:
        registry = selection.registry
        if keys := selection.stored_keys():
            return await self._commit(request, selection, [replace(command, key=key) for key in keys])
        drained = [
            f"{name} {each.key}"
            for name, keys in selection.whole.items()
            for each in changeable_backends(registry, name, keys)
            if each.state is not State.ACTIVE
        ]
        if not drained:
            selection.warnings.append(f"nothing was changed, because {command.key} has no drain of its own")
            return registry
        # An older version drained each backend by itself, and left no record of the machine.
        if registry.feature_level >= PLACES_LEVEL and not command.force:
            raise ApiProblem(
                "conflict",
                f"nothing was changed, because {command.key} is not out of service, and these backends have"
                f" drains of their own: {summarize_changes(drained)}",
                "enable each of them with its upstream, or all of them with --force",
            )
        return await self._commit(request, selection, self._own_state_commands(request, command, selection))

    def _own_state_commands(
        self, request: web.Request, command: SetPlace, selection: Selection, covered: Container[str] = ()
    ) -> list[Command]:
        """Return the commands that change the backends themselves, as versions below `PLACES_LEVEL` do."""
        instance, state = self._instance, State.DRAINING if command.is_out else State.ACTIVE
        commands: list[Command] = []
        for name, keys in selection.whole.items():
            template = PatchUpstream(edits=(), **self._writes.common_command_fields(request, name))
            template = authorize_host_labels(instance, request[CALLER], template)
            if name not in instance.config.upstream or name in covered:
                template = replace(template, force=True)  # `checked_drain` has judged it.
            changeable = [each.key for each in changeable_backends(selection.registry, name, keys)]
            commands += state_commands(template, changeable, state, command.duration_s)
        return commands

    async def _commit(
        self, request: web.Request, selection: Selection, commands: Sequence[Command]
    ) -> Registry:
        """Propose the commands unless this is a dry run, and return the registry after them."""
        if query_flag(request, "dry_run"):
            return await run_in_thread(lambda: _try_all(selection.registry, commands))
        for done, command in enumerate(commands):
            keyed = replace(command, idempotency_key=secrets.token_hex(16), if_match=None)
            try:
                raise_if_refused(await propose_command(self._instance, keyed))
            except AccordError as error:
                if not done:
                    raise
                detail = f"the change was applied in part: {error.message}"
                raise ApiProblem("unknown-outcome", detail, "repeat the command") from None
        return self._instance.store.registry


def _try_all(registry: Registry, commands: Sequence[Command]) -> Registry:
    for command in commands:
        registry, reply = apply(registry, replace(command, idempotency_key=None, if_match=None))
        raise_if_refused(reply)
    return registry


def _selected_backends(
    registry: Registry, selection: Selection
) -> Iterator[tuple[str, BackendEntry, list[str]]]:
    """Yield each selected backend with its upstream and its endpoints in the place."""
    for name, keys in selection.backends.items():
        stored = registry.upstreams[name].backends if name in registry.upstreams else {}
        for backend in filter(None, map(stored.get, keys)):
            endpoints = endpoints_of(backend.address, selection.resolved)
            yield name, backend, list(selection.index.of_endpoints(backend.address, endpoints))


def _describe(registry: Registry, selection: Selection) -> tuple[list[api.GroupBackend], list[str]]:
    """Return the selected backends, and a description of those that are drained, but not by a deploy."""
    rows: list[api.GroupBackend] = []
    drained = []
    for name, stored, endpoints in _selected_backends(registry, selection):
        backend = registry.out_of_service.as_served(stored, endpoints)
        is_retired = stays_retired(registry, name, stored)
        rows.append(
            {
                "upstream": name,
                "backend": backend.key,
                "address": backend.address,
                "endpoints": endpoints,
                "state": backend.state.value,
                "until": backend.ends.get("state"),
                "retired": is_retired,
            }
        )
        if backend.state is not State.ACTIVE and not is_retired:
            note = backend.change_of("state").by.note
            drained.append(f"{name} {backend.key}" + (f" ({note})" if note else ""))
    return rows, drained
