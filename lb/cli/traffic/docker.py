"""
`lb docker`: keep the labelled containers of one Docker or Podman host registered as backends.

`DockerWatcher` follows the containers, and `Registrar` updates the registry. They run concurrently,
so an outage on one side does not delay the other. `lb.discovery.docker` makes the decisions.

The agent never forces a registration. A container inherits labels from its image, and could otherwise take
over another token's host name.
"""

import asyncio
import json
import signal
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from email.utils import parsedate_to_datetime
from ipaddress import ip_address
from typing import Any

import aiohttp
import click
from aiohttp.http_exceptions import HttpProcessingError

from lb.admin import api_types as api
from lb.cli.toolkit.admin_client import AdminClient, ApiProblemError, api_path, resolve_admin_client
from lb.cli.toolkit.options import config_and_ca_options, output_option
from lb.cli.toolkit.output import echo_err, print_result, print_table, wants_json
from lb.discovery.container_labels import AddressPolicy, network_owner
from lb.discovery.docker import (
    AGENT_NAME_LENGTH_MAX,
    BackendKey,
    ContainerBackend,
    ContainerTracker,
    RegistrationPlan,
    default_agent_name,
)
from lb.errors import AccordError, OperatorError, UsageError, error_reason
from lb.model import AGENT_LABEL, HOST_LABEL
from lb.support.json_types import JsonDict
from lb.support.user_agent import USER_AGENT

TTL_S = 15
RENEW_INTERVAL_S = 5.0
LIST_INTERVAL_S = 30.0  # The containers are listed this often, in case an event was missed.
PODMAN_LIST_INTERVAL_S = 1.0  # Podman has no event for the start of a stop, so its list is polled.
NETWORK_OWNERS_MAX = 4  # A container can join the network of one that has itself joined another.
RETRY_INTERVAL_S = 0.5
# After an event, details are read twice: Podman reports a health check before it stores the result.
EVENT_DELAYS_S = (0.0, 1.0)
ADMIN_TIMEOUT_S = 3.0  # Short enough to get past two unresponsive instances before a lease expires.
DOCKER_TIMEOUT_S = 20.0
REPLAY_S = 600  # Events of this age are read again, to find the containers that are already stopping.
DOCKER_CONNECTIONS_MAX = 16
IMAGES_MAX = 1_024  # Images whose labels are cached.
EVENT_BYTES_MAX = 32 << 20  # An event contains all labels of its container, whose size Docker does not limit.
INVALID_JSON_ERRORS = (ValueError, LookupError, TypeError, AttributeError)  # From unexpected responses.
DOCKER_ERRORS = (aiohttp.ClientError, OSError, HttpProcessingError, *INVALID_JSON_ERRORS)
# These concern one backend, so they must not delay the others, and another instance would agree.
REFUSAL_STATUSES = (400, 403, 404, 409, 413, 422)


@click.command()
@click.option(
    "--admin",
    "admins",
    metavar="URL",
    multiple=True,
    help="Address of the admin API. Repeat the option for each Accord instance. If one instance fails, the"
    " next is used.",
)
@config_and_ca_options
@output_option
@click.option(
    "--advertise",
    metavar="IP",
    help="IP address of this host. Each container is registered with this address and its published port,"
    " instead of the container's own IP address.",
)
@click.option(
    "--network",
    "networks",
    metavar="NAME",
    multiple=True,
    help="Docker network to use for containers without an lb.network label. Repeat the option to list"
    " networks in order of preference. Defaults to each container's first network.",
)
@click.option(
    "--docker-host",
    "host",
    metavar="URL",
    envvar="DOCKER_HOST",
    default="unix:///var/run/docker.sock",
    help="Address of the Docker or Podman API: unix:///path or tcp://host:port. Defaults to"
    " $DOCKER_HOST or unix:///var/run/docker.sock.",
)
@click.option(
    "--name",
    metavar="NAME",
    help="Name of this host, which must be unique and must not change. Defaults to the host name"
    " that Docker reports.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Print what would be registered, and exit. The exit status is 1 if a container would be skipped"
    " or refused.",
)
def docker(
    admins: tuple[str, ...],
    advertise: str | None,
    networks: tuple[str, ...],
    host: str,
    name: str | None,
    dry_run: bool,
) -> None:
    """Register this host's Docker or Podman containers as backends.

    Runs until it is stopped. A container's lb.upstream label names its upstream. The container is added
    once it is running and healthy, and removed as soon as Docker begins to stop it. The optional labels are
    lb.port, lb.network, lb.weight, lb.backup and lb.release. To register a second port of the same
    container, add the labels lb.NAME.upstream and lb.NAME.port, where NAME is any name, such as ssh. If the
    upstream's site has runtime_hosts.own_backends, set lb.host to the host name that the container serves.

    Run one `lb docker` process on each container host, with a token that has the role "register". Stopping
    the command does not remove any backends, so you can restart it without affecting traffic.

    \b
    Examples:
      lb docker --dry-run
      lb docker --advertise 10.0.1.7 --admin https://10.0.0.1:9900 --admin https://10.0.0.2:9900
      lb docker --docker-host unix:///run/podman/podman.sock
    """
    if name is not None and (not name.strip(".") or default_agent_name(name) != name):
        raise UsageError(
            f'"{name}" is not a valid value for --name',
            f"use 1 to {AGENT_NAME_LENGTH_MAX} letters, digits, underscores, hyphens or dots",
        )
    if not host.startswith(("unix://", "tcp://")):
        raise UsageError(f'"{host}" is not a supported Docker address', "use unix:///path or tcp://host:port")
    try:
        advertise = "" if advertise is None else str(ip_address(advertise))
    except ValueError:
        raise UsageError(
            f'"{advertise}" is not a valid value for --advertise', "use an IP address without a port"
        ) from None
    if advertise and networks:
        raise UsageError(
            "--network has no effect with --advertise, which uses published ports", "remove one of the two"
        )
    if wants_json() and not dry_run:
        raise UsageError("--output has no effect without --dry-run", "add --dry-run, or remove --output")
    clients = [resolve_admin_client(address) for address in admins] or [resolve_admin_client()]
    watcher = DockerWatcher(host, ContainerTracker(AddressPolicy(advertise, networks)), name or "")
    registrar = Registrar(clients, watcher)
    if dry_run:
        _print_plan(asyncio.run(_check(watcher, registrar)))
    else:
        asyncio.run(_run(watcher, registrar))


async def _run(watcher: DockerWatcher, registrar: Registrar) -> None:
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(watcher.run()), group.create_task(registrar.run())]
        await stopped.wait()
        await cancel_until_done(tasks)


async def cancel_until_done(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Cancel the tasks repeatedly, because an error at the same moment can replace a cancellation."""
    while running := [task for task in tasks if task.cancel()]:
        await asyncio.wait(running, timeout=RETRY_INTERVAL_S)


async def _check(watcher: DockerWatcher, registrar: Registrar) -> RegistrationPlan:
    await watcher.read_once()
    return await registrar.read_plan()


def _print_plan(plan: RegistrationPlan) -> None:
    backends = [{"name": name, **asdict(backend)} for (_, name), backend in plan.wanted.items()]
    columns = ["container", "upstream", "name", "address", "weight", "backup"]
    if any(each["host"] for each in backends):
        columns.append("host")
    rows = [
        [json.dumps(each[key]) if key == "backup" else str(each[key]) for key in columns] for each in backends
    ]
    warnings = list(dict.fromkeys(plan.warnings))
    print_result(
        {"backends": backends, "waiting": dict(plan.waiting), "skipped": plan.skipped, "warnings": warnings},
        (lambda: print_table([key.upper() for key in columns], rows))
        if rows
        else "no container would be registered; a container must be running and have the label lb.upstream",
        *(f"container {name} is not registered while it is {state}" for name, state in plan.waiting),
        *plan.skipped,
        *warnings,
        status=1 if plan.skipped else 0,
    )


class ProblemLog:
    """Logs each problem once, for as long as it lasts."""

    def __init__(self) -> None:
        self._current: dict[str, None] = {}

    def update(self, problems: Iterable[str]) -> None:
        """Replace the current problems, and log the new ones."""
        previous, self._current = self._current, dict.fromkeys(problems)
        for problem in self._current:
            if problem not in previous:
                echo_err(problem)

    def resolve(self, message: str) -> None:
        """Forget the current problems. If there were any, log `message`."""
        if self._current:
            echo_err(message)
        self._current = {}


class DockerWatcher:
    """
    Keeps `containers` up to date, and sets `changed` after each update.

    `listed` is set once the first list of containers has arrived, and `agent` is then known.
    """

    def __init__(self, host: str, containers: ContainerTracker, agent: str) -> None:
        self.containers = containers
        self.agent = agent
        self.changed = asyncio.Event()
        self.listed = asyncio.Event()
        self._host = host
        self._image_labels: dict[str, dict[str, str]] = {}  # By ID, which changes with an image's labels.
        self._inspections: dict[str, asyncio.Task[None]] = {}
        self._outage = ProblemLog()

    async def run(self) -> None:
        """Follow the events until cancelled, and reconnect after any failure."""
        while True:
            try:
                await self._follow_events()
            except* DOCKER_ERRORS as errors:
                error = self._unreachable_error(errors.exceptions[0])
                self._outage.update([f"{error.message}; known containers stay registered; {error.hint}"])
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def read_once(self) -> None:
        """Read all containers once. Raise OperatorError if Docker is unreachable."""
        try:
            async with self._new_session() as session:
                for container_id in await self._list(session):
                    await self._read_details(session, container_id)
        except DOCKER_ERRORS as error:
            raise self._unreachable_error(error) from None

    async def _follow_events(self) -> None:
        since = int(time.time()) - REPLAY_S  # noqa: TID251  # Docker's events have wall-clock times.
        query = {"since": str(since), "filters": '{"type":["container","network"]}'}
        async with (
            self._new_session() as session,
            # Subscribe before listing, so that no change falls between the two.
            session.get(
                "/events",
                params=query,
                timeout=aiohttp.ClientTimeout(),
                read_bufsize=EVENT_BYTES_MAX // 2,  # aiohttp accepts lines of twice this size.
            ) as events,
            asyncio.TaskGroup() as group,
        ):
            events.raise_for_status()
            group.create_task(self._list_periodically(session, group))
            if "Libpod-API-Version" in events.headers:
                group.create_task(self._poll_for_stops(session))
            async for line in events.content:
                for container_id in self.containers.apply_event(json.loads(line)):
                    self.changed.set()
                    self._start_inspection(session, group, container_id, EVENT_DELAYS_S)
            raise ConnectionError("the event stream has ended")

    async def _list_periodically(self, session: aiohttp.ClientSession, group: asyncio.TaskGroup) -> None:
        while True:
            for container_id in await self._list(session):
                self._start_inspection(session, group, container_id, (0.0,))
            self._outage.resolve(f"connected to Docker at {self._host}")
            self.listed.set()
            await asyncio.sleep(LIST_INTERVAL_S)

    async def _poll_for_stops(self, session: aiohttp.ClientSession) -> None:
        while True:
            await asyncio.sleep(PODMAN_LIST_INTERVAL_S)
            # Podman can fail to list its containers while one is being removed.
            with suppress(aiohttp.ClientResponseError):
                await self._list(session)

    async def _list(self, session: aiohttp.ClientSession) -> list[str]:
        # The host name of this process would change with its container, so Docker's is used.
        self.agent = self.agent or default_agent_name((await self._get(session, "/info"))["Name"])
        expected = self.containers.known_runs()
        ids = self.containers.apply_list(await self._get(session, "/containers/json"), expected)
        self.changed.set()
        return ids

    def _start_inspection(
        self,
        session: aiohttp.ClientSession,
        group: asyncio.TaskGroup,
        container_id: str,
        delays: Iterable[float],
    ) -> None:
        if outdated := self._inspections.get(container_id):
            outdated.cancel()  # Its response may describe the state before the latest event.
        self._inspections[container_id] = group.create_task(self._inspect(session, container_id, delays))

    async def _inspect(
        self, session: aiohttp.ClientSession, container_id: str, delays: Iterable[float]
    ) -> None:
        try:
            for delay in delays:
                await asyncio.sleep(delay)
                await self._read_details(session, container_id)
        except (TimeoutError, aiohttp.ClientResponseError, *INVALID_JSON_ERRORS) as error:
            # One stuck or invalid container must not interrupt the events of the others.
            # Podman returns 500 for a container that is being removed.
            if not self.containers.has_exited(container_id):
                echo_err(f"cannot inspect container {container_id}, so its last known state is used: {error}")
        del self._inspections[container_id]

    async def _read_details(self, session: aiohttp.ClientSession, container_id: str) -> None:
        details, inspected_at = await _get_details(session, container_id)
        owner = details
        for _ in range(NETWORK_OWNERS_MAX):
            if owner and (reference := network_owner(owner)):
                owner = (await _get_details(session, reference))[0]
        image_labels = await self._read_image_labels(session, details.get("Image")) if details else None
        self.containers.apply_details(
            container_id, details, inspected_at, None if owner is details else owner, image_labels
        )
        self.changed.set()

    async def _read_image_labels(
        self, session: aiohttp.ClientSession, image_id: str | None
    ) -> dict[str, str] | None:
        """Return an image's `lb.` labels, or None if it was deleted, or a socket proxy hides it."""
        if not image_id or image_id in self._image_labels:
            return self._image_labels.get(image_id or "")
        try:
            image = await self._get(session, api_path("images", image_id, "json"))
        except aiohttp.ClientResponseError:
            return None
        if len(self._image_labels) >= IMAGES_MAX:
            self._image_labels.clear()
        labels = (image.get("Config") or {}).get("Labels") or {}
        found = self._image_labels[image_id] = {k: v for k, v in labels.items() if k.startswith("lb.")}
        return found

    def _new_session(self) -> aiohttp.ClientSession:
        self._inspections.clear()
        timeout = aiohttp.ClientTimeout(sock_connect=DOCKER_TIMEOUT_S, sock_read=DOCKER_TIMEOUT_S)
        headers = {"User-Agent": USER_AGENT}
        scheme, _, address = self._host.partition("://")
        if scheme == "unix":
            connector = aiohttp.UnixConnector(address, limit=DOCKER_CONNECTIONS_MAX)
            return aiohttp.ClientSession(
                "http://localhost", connector=connector, timeout=timeout, headers=headers
            )
        tcp = aiohttp.TCPConnector(limit=DOCKER_CONNECTIONS_MAX)
        return aiohttp.ClientSession(f"http://{address}", connector=tcp, timeout=timeout, headers=headers)

    async def _get(self, session: aiohttp.ClientSession, path: str) -> Any:
        async with session.get(path) as response:
            return await _read_json(response)

    def _unreachable_error(self, error: BaseException) -> OperatorError:
        is_closed = isinstance(error, aiohttp.ClientPayloadError | aiohttp.ServerDisconnectedError)
        reason = "the connection was closed" if is_closed else error_reason(error) or type(error).__name__
        return OperatorError(
            f"cannot read the containers from {self._host}: {reason}",
            "check that Docker is running and that this user may use its socket, or set --docker-host",
        )


class Registrar:
    """Makes the registry match the watcher's containers, with one admin API request at a time."""

    def __init__(self, clients: Sequence[AdminClient], watcher: DockerWatcher) -> None:
        self._clients = list(clients)  # The first one is in use.
        self._watcher = watcher
        self._upstreams: dict[str, bool] = {}
        self._divided: set[str] = set()  # The upstreams with `own_backends`.
        self._registered: dict[BackendKey, str] = {}  # The address, or "" if the outcome is unknown.
        self._refusals: dict[BackendKey, str] = {}
        self._renewed_at: float | None = None
        self._warnings: set[str] = set()  # At most two per upstream. Each is logged only once.
        self._problems = ProblemLog()
        self._outage = ProblemLog()

    async def read_plan(self) -> RegistrationPlan:
        """Return what would be registered, without changing anything."""
        self._apply_listing(
            await self._request(api.Agent, "GET", api_path("v1", "agents", self._watcher.agent))
        )
        plan = self._plan()
        for key, backend in list(plan.wanted.items()):
            if reason := await self._find_refusal(key, backend):
                del plan.wanted[key]
                plan.skipped.append(f"cannot register container {backend.container}: {reason}")
        return plan

    async def _find_refusal(self, key: BackendKey, backend: ContainerBackend) -> str:
        """Return why Accord would refuse a backend or send it no requests, or ""."""
        path = f"{_backend_path(key)}?dry_run=true"
        try:
            result = await self._request(api.WriteResult, "PUT", path, self._backend_spec(backend))
        except ApiProblemError as error:
            if error.status not in REFUSAL_STATUSES:
                raise
            return _describe(error)
        return result["backend"]["reason"] or ""

    async def run(self) -> None:
        """Keep the registry up to date until cancelled."""
        # Until Docker has responded, a stale backend is indistinguishable from a valid one.
        await self._watcher.listed.wait()
        while True:
            try:
                await self._take_next_step()
            except AccordError as error:
                self._outage.update([f"cannot update the backends, and will keep trying: {_describe(error)}"])
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _take_next_step(self) -> None:
        """Send the most urgent request, or wait until there is one to send."""
        self._watcher.changed.clear()
        if self._renewed_at is None:
            await self._renew()
            echo_err(f"registering the containers of {self._watcher.agent} at {self._clients[0].address}")
            return
        plan = self._plan()
        self._refusals = {key: text for key, text in self._refusals.items() if key in plan.wanted}
        self._warnings.update(plan.warnings)
        self._problems.update([*plan.skipped, *self._warnings, *self._refusals.values()])
        due_in = self._renewed_at + RENEW_INTERVAL_S - time.monotonic()
        # A removal is the most urgent, unless many of them would let the other leases expire.
        if plan.remove and due_in > -RENEW_INTERVAL_S:
            await self._remove(plan.remove[0])
        elif due_in <= 0:
            await self._renew()
        elif plan.add:
            await self._add(plan.add[0], plan.wanted[plan.add[0]])
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(due_in):
                    await self._watcher.changed.wait()

    def _plan(self) -> RegistrationPlan:
        return self._watcher.containers.plan(
            self._watcher.agent, self._upstreams, self._registered, self._divided
        )

    async def _renew(self) -> None:
        agent, started_at, known = self._watcher.agent, time.monotonic(), set(self._registered)
        self._apply_listing(await self._request(api.Agent, "POST", api_path("v1", "agents", agent, "renew")))
        if self._renewed_at is not None and self._registered.keys() - known:
            echo_err(
                f"found unexpected backends of {agent}; if two hosts have this name, they remove each"
                " other's backends, so give each host its own --name"
            )
        self._renewed_at = started_at
        self._outage.resolve(f"updating the backends again, at {self._clients[0].address}")

    def _apply_listing(self, listing: api.Agent) -> None:
        self._upstreams, self._registered = {}, {}
        self._divided = {name for name, entry in listing["upstreams"].items() if entry["own_backends"]}
        for upstream, entry in listing["upstreams"].items():
            self._upstreams[upstream] = entry["has_health_check"]
            for backend in entry["backends"]:
                key = upstream, backend["name"] or backend["address"]
                self._registered[key] = backend["address"]
                if backend["reason"]:
                    self._refusals[key] = (
                        f"backend {key[1]} receives no requests: {backend['reason']}; add the address to"
                        " the token's `networks`"
                    )

    def _backend_spec(self, backend: ContainerBackend) -> api.BackendSpec:
        labels: dict[str, str | None] = {AGENT_LABEL: self._watcher.agent, "container": backend.container}
        if backend.host:
            labels[HOST_LABEL] = backend.host
        if backend.release:
            labels["release"] = backend.release
        return {
            "address": backend.address,
            "weight": backend.weight,
            "backup": backend.backup,
            "ttl": f"{TTL_S}s",
            "labels": labels,
        }

    async def _add(self, key: BackendKey, backend: ContainerBackend) -> None:
        has_old_address = key in self._registered
        self._registered[key] = ""  # If no response arrives, the backend may still have to be removed.
        try:
            await self._request(api.WriteResult, "PUT", _backend_path(key), self._backend_spec(backend))
        except ApiProblemError as error:
            if error.status not in REFUSAL_STATUSES:
                raise
            self._refusals[key] = f"cannot register container {backend.container}: {_describe(error)}"
            if has_old_address:  # Another container may have that address by now.
                await self._remove(key)
        else:
            self._refusals.pop(key, None)
            serves = f", for {backend.host}" if backend.host else ""
            echo_err(
                f"added {key[1]} to {key[0]}: container {backend.container} at {backend.address}{serves}"
            )
        self._registered[key] = backend.address  # After a refusal, the next renewal causes a retry.

    async def _remove(self, key: BackendKey) -> None:
        try:
            await self._request(api.WriteResult, "DELETE", _backend_path(key))
            echo_err(f"removed {key[1]} from {key[0]}")
        except ApiProblemError as error:
            if error.status not in REFUSAL_STATUSES:
                raise
            if error.status != 404:
                echo_err(f"cannot remove {key[1]} from {key[0]}: {_describe(error)}")
        del self._registered[key]

    async def _request[T](
        self, returns: type[T], method: str, path: str, body: api.BackendSpec | None = None
    ) -> T:
        """Send a request to each instance in turn, until one handles it. Return the response's JSON."""
        failures = []
        for _ in range(len(self._clients)):
            client = self._clients[0]
            try:
                response = await asyncio.to_thread(
                    client.request, returns, method, path, body, timeout_s=ADMIN_TIMEOUT_S
                )
            except AccordError as error:
                is_write = method in ("PUT", "DELETE")
                if is_write and isinstance(error, ApiProblemError) and error.status in REFUSAL_STATUSES:
                    raise
                failures.append(error)
                self._clients.append(self._clients.pop(0))
            else:
                if failures:
                    echo_err(f"switched to the instance at {client.address}: {failures[0].message}")
                return response.data
        raise failures[0]


async def _get_details(session: aiohttp.ClientSession, container: str) -> tuple[JsonDict | None, float]:
    """Return a container's details, or None if it does not exist, and the time of the response."""
    async with session.get(api_path("containers", container, "json")) as response:
        return None if response.status == 404 else await _read_json(response), _response_time(response)


async def _read_json(response: aiohttp.ClientResponse) -> Any:
    response.raise_for_status()
    return await response.json(content_type=None)


def _response_time(response: aiohttp.ClientResponse) -> float:
    """Return the Date header as Unix time, or 0. Unlike the local clock, it is comparable to event times."""
    try:
        return parsedate_to_datetime(response.headers.get("Date", "")).timestamp()
    except ValueError:
        return 0.0


def _backend_path(key: BackendKey) -> str:
    return api_path("v1", "upstreams", key[0], "backends", key[1])


def _describe(error: AccordError) -> str:
    return f"{error.message}; {error.hint}" if error.hint else error.message
