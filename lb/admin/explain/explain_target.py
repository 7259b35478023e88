"""Follows a routed request to its rewritten path, file or script, past the guards of the workers."""

from collections.abc import Sequence
from typing import Any

from lb.admin.explain.disk import Disk
from lb.admin.explain.explain_rewrite import add_rewrite_explanation
from lb.admin.explain.explain_script import NO_UPSTREAM
from lb.admin.explain.explain_static import add_static_file_explanation
from lb.errors import ClientError
from lb.http.access.file_guards import FileGuardFactory
from lb.http.access.rewrite_guards import RewriteGuardFactory
from lb.http.decision import Routed
from lb.http.routes.routing import Router
from lb.model import Route, WorkerConfig


class TargetExplainer:
    """The guards of `routes`, which are all those of a config or of a site."""

    def __init__(self, config: WorkerConfig, routes: Sequence[Route], router: Router, disk: Disk) -> None:
        self._rewrites = RewriteGuardFactory(router, routes, config.plugins)
        self._files = FileGuardFactory(routes, config, config.listeners)
        self._disk = disk

    def explain(self, result: dict[str, Any], routed: Routed) -> dict[str, Any]:
        """Return the explanation `result` with what becomes of the request after routing. This may block."""
        try:
            with routed.head.work_budget():
                result = add_rewrite_explanation(result, routed, self._rewrites, on_disk=True)
                result = add_static_file_explanation(result, routed, self._files, self._disk)
                return add_rewrite_explanation(result, routed, self._rewrites, on_disk=False)
        except ClientError as error:
            refusal = {"action": "refuse", "status": error.status, "reason": error.message}
            return result | NO_UPSTREAM | refusal
