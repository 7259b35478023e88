"""
The HTTP servers for the admin API and the probe address.

Every request passes the middleware in `requests`, and handlers declare their own routes with
`operations`. The API validates only the form of a write. `registry.apply` decides whether to accept
it, identically on every instance.

The admin API deliberately shares no HTTP code with `proxy/`: it favours completeness, whereas the
data path must be small and fast.
"""

from __future__ import annotations

import functools
import socket
from typing import Any, Final

from aiohttp import web

from lb.admin.access import Access
from lb.admin.actions import Actions
from lb.admin.alarms import Alarms
from lb.admin.cache import CacheHandlers
from lb.admin.clients import Blocks, Clients
from lb.admin.cluster import GroupActions
from lb.admin.connections import AdminListener, Tls, plain
from lb.admin.controller_api import Instance
from lb.admin.dashboard import Dashboard
from lb.admin.events import Events
from lb.admin.locks import Locks
from lb.admin.member_views import whole_view
from lb.admin.metrics import Probes
from lb.admin.middleware import BODY_BYTES_MAX, answer_errors, guard
from lb.admin.openapi import describe
from lb.admin.operations import OPERATIONS, PURGE, Need, Operation, routes
from lb.admin.overview import Overview
from lb.admin.reads import PluginReads, Reads
from lb.admin.recent_stats import Recent
from lb.admin.request_history import Exchanges
from lb.admin.rollouts import RolloutActs
from lb.admin.splits import Splits
from lb.admin.traffic import History
from lb.admin.writes import Writes
from lb.support.tasks import RestartingTasks

METHODS: Final = ("GET", "PUT", "PATCH", "POST", "DELETE", PURGE)  # In documentation order.
STOP_SECONDS_MAX = 1.0  # Grace period for in-flight requests at shutdown.


class Server:
    """Serves an aiohttp application on a socket that is already bound."""

    def __init__(self, app: web.Application, tls: Tls) -> None:
        self._app = app
        self._tls = tls
        self._runner: web.AppRunner | None = None
        self._door: AdminListener | None = None

    async def start(self, sock: socket.socket) -> None:
        assert self._runner is None, "internal error: the admin server was started twice"
        self._runner = web.AppRunner(self._app, shutdown_timeout=STOP_SECONDS_MAX)
        await self._runner.setup()
        assert self._runner.server is not None, "internal error: the admin server is not set up"
        self._door = AdminListener(self._runner.server, self._tls)
        await self._door.open(sock)

    async def stop(self) -> None:
        if self._door is not None:
            self._door.close()
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None


class AdminServer(Server):
    """The full admin API on one listening socket. `tls` supplies the current TLS context."""

    def __init__(self, instance: Instance, tls: Tls = plain) -> None:
        self._instance = instance
        self._access = Access(lambda: instance.config, lambda: instance.store.registry)
        self._recent = Recent(instance)
        self._history = History(instance)
        self.alarms = Alarms(instance, self._recent, self._history)
        self.overview = Overview(instance, self._recent, self._history, self.alarms)
        self.exchanges = Exchanges(instance)
        self.clients = Clients(instance)
        self._samplers: RestartingTasks | None = None
        # The caller must subscribe this to applied log entries.
        self.events = Events(instance, self._access.still_reads)
        self._locks = Locks(instance)
        super().__init__(self._routed(), tls)

    async def start(self, sock: socket.socket) -> None:
        """Start the background samplers, and serve on a TCP or Unix socket."""
        self._samplers = RestartingTasks()
        for sampler in (self._recent, self._history, self.alarms):
            self._samplers.begin(sampler.run)
        self.events.start()
        await super().start(sock)

    async def stop(self) -> None:
        """Stop serving. In-flight requests get `STOP_SECONDS_MAX` to finish."""
        if self._samplers is not None:
            await self._samplers.close()
        self.events.stop()
        self._locks.stop()
        await super().stop()

    def _routed(self) -> web.Application:
        instance = self._instance
        app = web.Application(
            client_max_size=BODY_BYTES_MAX,
            middlewares=[
                answer_errors,
                guard(lambda: instance.config.admin.hosts),
                self._access.middleware(),
            ],
        )
        app.on_response_prepare.append(stamp(instance))
        view = functools.partial(whole_view, instance)
        reads = Reads(instance, self._recent, self.alarms, view)
        writes = Writes(instance, self._recent)
        parts = (
            *(self._access, self.overview, self.events, self._locks, self.clients, self.exchanges),
            *(reads, writes, Actions(instance), PluginReads(instance), Blocks(writes)),
            CacheHandlers(instance, writes),
            *(GroupActions(instance, writes), RolloutActs(instance), Splits(instance, writes)),
            *(Probes(instance, self.alarms), Description(), Dashboard()),
        )
        app.add_routes(routes(*parts))
        return app


class ProbeServer(Server):
    """`admin.probe_address`: plain HTTP without tokens, only for probes and metrics."""

    def __init__(self, instance: Instance, alarms: Alarms) -> None:
        app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[answer_errors])
        app.add_routes(routes(Probes(instance, alarms)))
        super().__init__(app, plain)


def stamp(instance: Instance) -> Any:
    """Return a hook that adds the revision and term headers to `/v1/` responses and streams."""

    async def add(request: web.Request, response: web.StreamResponse) -> None:
        if request.path.startswith("/v1/"):
            response.headers.setdefault("X-Revision", str(instance.routed_revision()))
            response.headers.setdefault("X-Raft-Term", str(instance.group.term))

    return add


class Description:
    """The handler for `/openapi.json`."""

    @Operation("GET", "/openapi.json", Need.ANY)
    async def get(self, request: web.Request) -> web.Response:
        """Get the OpenAPI description of the admin API."""
        return web.json_response(document())


def operations() -> list[Operation]:
    """Return all operations. The list is complete because this module imports every handler."""
    return sorted(OPERATIONS.values(), key=lambda row: (row.path, METHODS.index(row.method)))


def document() -> dict[str, Any]:
    """Return `/openapi.json`."""
    return describe(operations())
