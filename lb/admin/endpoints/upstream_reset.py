"""`POST /v1/upstreams/{upstream}/reset`: make an upstream match this instance's config file."""

from dataclasses import replace

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.api_types.problem_details import ApiProblem
from lb.admin.endpoints.working_backends import require_working_backend
from lb.admin.framework.middleware import JsonResponse, query_flag, respond
from lb.admin.framework.operation_decorator import UPSTREAM, Operation, Permission
from lb.admin.views import confirmation_dict, linearize_read, require_upstream
from lb.admin.writes import ROUTED_TIMEOUT_S, WriteHandlers, propose_command, raise_if_refused
from lb.registry.commands import BackendChange, Reply, ResetUpstream
from lb.registry.describe import describe_backend_fields
from lb.registry.ownership import kept_reason
from lb.registry.state import Registry
from lb.registry.state_machine import apply
from lb.registry.values import UpstreamEntry


class UpstreamResetHandlers(WriteHandlers):
    """The handler that resets an upstream."""

    @Operation("POST", UPSTREAM + "/reset", Permission.ADMIN, params="dry_run force_reset note key")
    async def reset(self, request: web.Request) -> JsonResponse[api.UpstreamReset]:
        """Make an upstream's backends match this instance's config, except for drains and leases."""
        instance, is_dry_run = self._instance, query_flag(request, "dry_run")
        name = require_upstream(instance, request.match_info["upstream"])
        try:
            await linearize_read(instance)
        except ApiProblem as problem:
            raise ApiProblem(problem.code, problem.message, "see `lb cluster status`") from None
        applied = instance.store.registry.applied_list(name)
        async with instance.hold_backend_list(name, dry_run=is_dry_run) as declared:
            common = self._writes.common_command_fields(request)
            # A lower serial would let outdated files win.
            serial = max(instance.config.serial or 0, applied.serial if applied else 0)
            command = ResetUpstream(declared=declared, serial=serial, **common)
            before = instance.store.registry
            after, reply = apply(before, replace(command, idempotency_key=None))
            if is_dry_run or not self._writes.is_retry(request):
                raise_if_refused(reply)
                if reply.changes and not command.force:
                    await require_working_backend(instance, name, after)
                if instance.store.registry.applied_list(name) != applied:  # The checks can take seconds.
                    raise ApiProblem(
                        "conflict",
                        f"{name} was not reset, because a config file has just changed its backend list",
                        "check `lb config diff`, and try again",
                    )
            if is_dry_run:
                return respond(_result(command, replace(reply, revision=before.revision), before, after))
            reply = await propose_command(instance, command)
            raise_if_refused(reply)
            result = _result(command, reply, before, instance.store.registry)
        result["routed"] = await instance.wait_routed(reply.revision, ROUTED_TIMEOUT_S)
        return respond({**result, **confirmation_dict(instance)})


def _result(command: ResetUpstream, reply: Reply, before: Registry, after: Registry) -> api.UpstreamReset:
    old, new = (each.upstreams.get(command.upstream, UpstreamEntry(0)) for each in (before, after))
    return {
        "revision": reply.revision,
        "routed": False,
        "changes": [_change_dict(each, new) for each in reply.changes],
        "kept": [
            {"backend": key, "reason": reason}
            for key, each in new.backends.items()
            if (reason := kept_reason(each))
        ],
        "replaces_list": old.last_applied is not None and not old.last_applied.matches(command.declared),
    }


def _change_dict(change: BackendChange, after: UpstreamEntry) -> api.ResetChange:
    entry = after.backends.get(change.key)  # A later write may have removed it already.
    detail = describe_backend_fields(entry, change.fields) if entry and change.fields else change.action
    return {"backend": change.key, "action": change.action, "detail": detail}
