"""
The HTTP servers for the admin API and the probe address.

Every request passes the middleware in `requests`, and handlers declare their own routes with
`all_operations`. The API validates only the form of a write. `registry.apply` decides whether to
accept it, identically on every instance.

The admin API deliberately shares no HTTP code with `proxy/`: it favours completeness, whereas the
data path must be small and fast.
"""

import socket
from typing import Any, Final

from aiohttp import web

from lb.admin import api_types as api
from lb.admin.alarm_api import AlarmApi
from lb.admin.auth.access import AccessControl
from lb.admin.controller_api import ControllerApi, run_in_thread
from lb.admin.endpoints.agents import AgentHandlers
from lb.admin.endpoints.backend_groups import BackendGroupHandlers
from lb.admin.endpoints.backends import BackendHandlers
from lb.admin.endpoints.cache import CacheHandlers
from lb.admin.endpoints.certificate_backup import CertificateBackupHandlers
from lb.admin.endpoints.client_blocks import ClientHandlers
from lb.admin.endpoints.cluster import ClusterHandlers
from lb.admin.endpoints.dashboard import Dashboard
from lb.admin.endpoints.deploys import DeployHandlers
from lb.admin.endpoints.events import EventHandlers
from lb.admin.endpoints.hosts import HostHandlers
from lb.admin.endpoints.instance_actions import ActionHandlers
from lb.admin.endpoints.locks import LockHandlers
from lb.admin.endpoints.maintenance import MaintenanceHandlers
from lb.admin.endpoints.metrics import ProbeAndMetricsHandlers
from lb.admin.endpoints.notifications import NotificationHandlers
from lb.admin.endpoints.overview import OverviewHandlers
from lb.admin.endpoints.primaries import PrimaryHandlers
from lb.admin.endpoints.reads import ReadHandlers
from lb.admin.endpoints.request_history import RecentRequestHandlers
from lb.admin.endpoints.request_lists import RequestListHandlers
from lb.admin.endpoints.rollouts import RolloutHandlers
from lb.admin.endpoints.splits import SplitHandlers
from lb.admin.endpoints.upstream_reset import UpstreamResetHandlers
from lb.admin.framework.connections import AdminListener, TlsProvider, no_tls
from lb.admin.framework.declared_input import reject_undeclared_input
from lb.admin.framework.middleware import (
    BODY_BYTES_MAX,
    BUG_LOG_THROTTLE,
    LOG_INTERVAL_S,
    JsonResponse,
    cross_site_guard_middleware,
    error_middleware,
    respond,
)
from lb.admin.framework.operation_decorator import OPERATIONS, PURGE, Operation, Permission, collect_routes
from lb.admin.peers.cluster_figures import ClusterFigures
from lb.admin.writes import RegistryWriter
from lb.ipc.build_id import check_late_import
from lb.support.log_throttle import LogThrottle
from lb.support.tasks import RestartingTasks

METHODS: Final = ("GET", "PUT", "PATCH", "POST", "DELETE", PURGE)  # In documentation order.
STOP_TIMEOUT_S = 1.0  # Grace period for in-flight requests at shutdown.


class Server:
    """Serves an aiohttp application on sockets that are already bound."""

    def __init__(self, app: web.Application, tls: TlsProvider) -> None:
        app[BUG_LOG_THROTTLE] = LogThrottle(LOG_INTERVAL_S)
        self._app = app
        self._tls = tls
        self._runner: web.AppRunner | None = None
        self._listeners: list[AdminListener] = []

    async def start(self, sock: socket.socket) -> None:
        assert self._runner is None, "internal error: the admin server was started twice"
        self._runner = web.AppRunner(self._app, shutdown_timeout=STOP_TIMEOUT_S)
        await self._runner.setup()
        await self.listen(sock)

    async def listen(self, sock: socket.socket) -> None:
        """Serve on a second socket, in place of any earlier one. It has its own limit of connections."""
        server = None if self._runner is None else self._runner.server
        assert server is not None, "internal error: the admin server is not set up"
        listener = AdminListener(server, no_tls if sock.family == socket.AF_UNIX else self._tls)
        if len(self._listeners) > 1:
            self._listeners.pop().close()
        self._listeners.append(listener)
        await listener.open(sock)

    async def stop(self) -> None:
        for listener in self._listeners:
            listener.close()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None


class AdminServer(Server):
    """The full admin API. `tls` supplies the current TLS context for TCP connections."""

    def __init__(
        self, instance: ControllerApi, figures: ClusterFigures, alarms: AlarmApi, tls: TlsProvider = no_tls
    ) -> None:
        self._instance = instance
        self._access = AccessControl(lambda: instance.config.admin, lambda: instance.store.registry)
        self._recent = figures.recent
        self.figures = figures
        self._alarms = alarms
        self.overview = OverviewHandlers(instance, self.figures, alarms.monitor)
        self.requests = RecentRequestHandlers(instance)
        self.request_lists = RequestListHandlers(instance, self.figures.selection)
        self.probes = ProbeAndMetricsHandlers(instance, alarms.monitor, self._recent)
        writes = RegistryWriter(instance, self._recent)
        self.clients = ClientHandlers(instance, writes)
        self._samplers: RestartingTasks | None = None
        # The caller must subscribe this to applied log entries.
        self.events = EventHandlers(instance, self._access.is_still_authorized)
        self._locks = LockHandlers(instance)
        alarms.monitor.admin_limiters += self._access.slots.limiter, self.events.limiter, self._locks.limiter
        super().__init__(self._build_app(writes), tls)

    async def start(self, sock: socket.socket) -> None:
        """Start the background samplers, and serve on a TCP or Unix socket."""
        self._samplers = RestartingTasks()
        for task in (self._recent.run, self.figures.traffic_history.run, *self._alarms.tasks):
            self._samplers.start(task)
        self.events.start()
        await super().start(sock)

    async def stop(self) -> None:
        """Stop serving. In-flight requests get `STOP_TIMEOUT_S` to finish."""
        if self._samplers is not None:
            await self._samplers.close()
        self.events.stop()
        self._locks.stop()
        await super().stop()

    def _build_app(self, writes: RegistryWriter) -> web.Application:
        instance = self._instance
        app = web.Application(
            client_max_size=BODY_BYTES_MAX,
            middlewares=[
                error_middleware,
                cross_site_guard_middleware(lambda: instance.config.admin.hosts),
                self._access.middleware(),
                reject_undeclared_input,
            ],
        )
        app.on_response_prepare.append(revision_header_hook(instance))
        handlers = (
            self._access,
            self.overview,
            NotificationHandlers(instance, self._alarms),
            self.events,
            self._locks,
            self.clients,
            self.requests,
            self.request_lists,
            ReadHandlers(instance, self.figures, self._alarms.monitor),
            BackendHandlers(instance, writes),
            BackendGroupHandlers(instance, writes, self.figures),
            ActionHandlers(instance, self._recent),
            CacheHandlers(instance, writes),
            AgentHandlers(instance),
            MaintenanceHandlers(instance, writes),
            HostHandlers(instance, writes),
            PrimaryHandlers(instance, writes),
            UpstreamResetHandlers(instance, writes),
            DeployHandlers(instance, writes),
            ClusterHandlers(instance, writes),
            CertificateBackupHandlers(instance),
            RolloutHandlers(instance),
            SplitHandlers(instance, writes),
            self.probes,
            OpenApiHandler(),
            Dashboard(),
        )
        app.add_routes(collect_routes(*handlers))
        return app


class ProbeAndMetricsServer(Server):
    """`admin.probe_address`: plain HTTP without tokens, only for probes and metrics."""

    def __init__(self, handlers: ProbeAndMetricsHandlers) -> None:
        app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[error_middleware])
        app.add_routes(collect_routes(handlers))
        super().__init__(app, no_tls)


def revision_header_hook(instance: ControllerApi) -> Any:
    """Return a hook that adds the revision and term headers to `/v1/` responses and streams."""

    async def add(request: web.Request, response: web.StreamResponse) -> None:
        if request.path.startswith("/v1/"):
            response.headers.setdefault("X-Revision", str(instance.routed_revision()))
            response.headers.setdefault("X-Cluster-Term", str(instance.cluster.term))

    return add


class OpenApiHandler:
    """The handler for `/openapi.json`."""

    @Operation("GET", "/openapi.json", Permission.ANY, cost=16)
    async def get(self, request: web.Request) -> JsonResponse[api.OpenApiDocument]:
        """Get the OpenAPI description of the admin API."""
        return respond(await run_in_thread(openapi_document))


def all_operations() -> list[Operation]:
    """Return all operations. The list is complete because this module imports every handler."""
    return sorted(OPERATIONS.values(), key=lambda op: (op.path, METHODS.index(op.method)))


def openapi_document() -> api.OpenApiDocument:
    """Return `/openapi.json`. It is built on demand, so it costs no startup time or idle memory."""
    check_late_import("lb.admin.endpoints.openapi")
    from lb.admin.endpoints.openapi import build_openapi  # noqa: PLC0415

    return build_openapi(all_operations())
