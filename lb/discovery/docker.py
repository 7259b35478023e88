"""
Decides which Docker or Podman containers are backends, and how the registry must change to match.

This module is the pure core of `lb docker`. Its inputs are JSON objects of the Docker Engine API,
which Podman also implements: events (`GET /events`), summaries (`GET /containers/json`) and details
(`GET /containers/ID/json`). `lb.cli.docker` performs the I/O.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from math import inf

from lb.errors import OperatorError
from lb.registry.validate import NAME_LENGTH_MAX, WEIGHT_MAX
from lb.support.host_port import join_host_port
from lb.support.json_types import JsonDict

LABELS = ("lb.upstream", "lb.port", "lb.network", "lb.weight", "lb.backup")
SHORT_ID_LENGTH = 12  # As in `docker ps`.
AGENT_NAME_LENGTH_MAX = NAME_LENGTH_MAX - SHORT_ID_LENGTH - 1  # A backend's name is AGENT-ID.
PORT_MAX = 65_535
# Events after which a container's details may differ.
STATE_ACTIONS = frozenset({"start", "restart", "kill", "die", "stop", "pause", "unpause", "health_status"})
DEFAULT_STOP_TIMEOUT_S = 10  # Docker's default for the time between the stop signal and SIGKILL.
STOP_MARGIN_S = 60  # Added to the stop timeout, because `docker stop --timeout` can extend it.
EXITED = -1  # Takes the place of a signal's number for a `die` event.

BackendKey = tuple[str, str]  # The upstream and the backend's name.


class LabelError(OperatorError):
    """A container's labels do not describe a backend. The hint says how to fix them."""


@dataclass(frozen=True, slots=True)
class ContainerBackend:
    """The backend that a container's labels describe. `container` is the container's name."""

    container: str
    upstream: str
    address: str
    weight: int
    backup: bool


@dataclass(frozen=True, slots=True)
class Container:
    """
    A running container with `lb.` labels.

    Attributes:
        backend: The backend that it provides, or why it provides none.
        started_at: The Unix time of its latest start.
        inspected_at: The Unix time at which Docker reported these details, or 0 if it is unknown.
        stop_timeout_s: The time that `docker stop` waits before it sends SIGKILL, which may be infinite.
        health: "starting", "healthy" or "unhealthy", or "" if it has no HEALTHCHECK.
        status: "running", or a state such as "paused" in which it cannot serve requests.
    """

    name: str
    backend: ContainerBackend | LabelError
    started_at: float
    inspected_at: float
    stop_signal: int
    stop_timeout_s: float
    health: str
    status: str


@dataclass(slots=True)
class RegistrationPlan:
    """
    The backends that should be registered, and how the registry differs from them.

    `skipped` explains each container with wrong labels, and `warnings` each risky setup. `waiting`
    has the name and state of each container that cannot serve requests at the moment.
    """

    wanted: dict[BackendKey, ContainerBackend] = field(default_factory=dict)
    add: list[BackendKey] = field(default_factory=list)
    remove: list[BackendKey] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    waiting: list[tuple[str, str]] = field(default_factory=list)


class ContainerTracker:
    """
    The labelled containers of one host, by ID.

    Args:
        advertise: The host's address. If it is set, backends use published ports.
    """

    def __init__(self, advertise: str = "") -> None:
        self._advertise = advertise
        self._containers: dict[str, Container | None] = {}  # None until the details have arrived.
        # When each signal was last sent. Docker's details do not show that a container is stopping.
        self._signalled_at: dict[str, dict[int, float]] = {}

    def apply_event(self, event: JsonDict) -> str | None:
        """
        Record an event. Return the ID of a container whose details must be read again, if any.

        A stop takes effect immediately, without waiting for the details. Replaying old events is
        harmless, because a signal counts only if it was sent after the container's latest start.
        """
        actor = event.get("Actor") or {}
        attributes = actor.get("Attributes") or {}
        if event.get("Type") == "network":
            return attributes["container"] if attributes.get("container") in self._containers else None
        action = event.get("Action", "").partition(":")[0]
        if event.get("Type") != "container" or action not in STATE_ACTIONS or not _has_lb_label(attributes):
            return None
        container_id: str = actor["ID"]
        if action == "start":
            known = self._containers.get(container_id)
            if known is not None and self._unavailable_state(container_id, known) == "stopping":
                del self._containers[container_id]  # Its new run may have another address and health.
            self._signalled_at.pop(container_id, None)
        elif action in ("kill", "die"):
            # Podman omits the signal. Its details show whether the container is stopping.
            number = _signal_number(attributes.get("signal", "")) if action == "kill" else EXITED
            self._signalled_at.setdefault(container_id, {})[number] = event["timeNano"] / 1e9
        return container_id

    def apply_list(self, summaries: Iterable[JsonDict]) -> list[str]:
        """Record the list of running containers. Return the IDs whose details must be read."""
        for summary in summaries:
            if _has_lb_label(summary.get("Labels") or {}):
                self._containers.setdefault(summary["Id"], None)
        return list({**self._containers, **self._signalled_at})

    def apply_details(self, container_id: str, details: JsonDict | None, inspected_at: float = 0.0) -> None:
        """
        Record a container's details, or None if it does not exist any more.

        `inspected_at` is the Unix time of the response on Docker's clock, or 0 if it is unknown.
        """
        container = details and parse_container(details, self._advertise, inspected_at)
        if container:
            self._containers[container_id] = container
            self._signalled_at.get(container_id, {}).pop(EXITED, None)  # It has been restarted.
        else:
            self._containers.pop(container_id, None)
            self._signalled_at.pop(container_id, None)

    def plan(
        self, agent: str, upstreams: Mapping[str, bool], registered: Mapping[BackendKey, str]
    ) -> RegistrationPlan:
        """
        Compare the containers with the registry.

        Args:
            agent: The name of this host, with which its backends' names start.
            upstreams: The upstreams that the token may use, and whether each has a health check.
            registered: The address of each backend that is registered for this host.
        """
        plan, unknown = RegistrationPlan(), set()
        for container_id, container in self._containers.items():
            name = f"{agent}-{container_id[:SHORT_ID_LENGTH]}"
            if container is None:
                unknown.add(name)  # A slow response from Docker must not remove a backend.
            elif state := self._unavailable_state(container_id, container):
                plan.waiting.append((container.name, state))
            elif isinstance(backend := container.backend, LabelError):
                plan.skipped.append(f"skipping container {container.name}: {backend.message}; {backend.hint}")
            elif backend.upstream not in upstreams:
                plan.skipped.append(
                    f'skipping container {container.name}: the label lb.upstream is "{backend.upstream}", but'
                    " that upstream does not exist or the token may not use it; correct the label, or add the"
                    " upstream to Accord's config and to the token's `upstreams`"
                )
            else:
                plan.wanted[backend.upstream, name] = backend
                if not container.health and not upstreams[backend.upstream]:
                    plan.warnings.append(
                        f"upstream {backend.upstream} has no health check and its containers have no"
                        " HEALTHCHECK, so a new container receives requests before it listens; add"
                        " `health` to the upstream, or a HEALTHCHECK to the image"
                    )
        plan.add = [key for key, backend in plan.wanted.items() if registered.get(key) != backend.address]
        plan.remove = [key for key in registered if key not in plan.wanted and key[1] not in unknown]
        return plan

    def _unavailable_state(self, container_id: str, container: Container) -> str:
        """Return why a container cannot serve requests, such as "paused", or "" if it can."""
        sent = self._signalled_at.get(container_id, {})
        if any(sent.get(number, 0) > container.started_at for number in (signal.SIGKILL, EXITED)):
            return "stopping"
        # A container that was seen running long after its stop signal has ignored it. Elapsed time
        # alone is not evidence, because the container may have exited while Docker was unreachable.
        ignored_before = container.inspected_at - container.stop_timeout_s - STOP_MARGIN_S
        if sent.get(container.stop_signal, 0) > max(container.started_at, ignored_before):
            return "stopping"
        if container.status != "running":
            return container.status
        return "" if container.health == "healthy" else container.health


def default_agent_name(host_name: str) -> str:
    """Return a host's name, changed as little as possible to be valid in a backend's name."""
    return re.sub(r"[^A-Za-z0-9_.-]", "-", host_name)[:AGENT_NAME_LENGTH_MAX]


def parse_container(details: JsonDict, advertise: str, inspected_at: float = 0.0) -> Container | None:
    """Parse a container's details. Return None if it has exited, or is a `docker compose run` job."""
    state, config = details["State"], details["Config"]
    labels = config.get("Labels") or {}
    # A one-off container has the labels of its service, but runs another command.
    if state["Status"] not in ("running", "paused", "stopping") or (
        labels.get("com.docker.compose.oneoff") == "True"
    ):
        return None
    name = details["Name"].removeprefix("/")
    backend: ContainerBackend | LabelError
    try:
        backend = _parse_labels(name, labels, details, advertise)
    except LabelError as error:
        backend = error.with_traceback(None)  # The traceback would retain the container's environment.
    stop_timeout_s = DEFAULT_STOP_TIMEOUT_S if config.get("StopTimeout") is None else config["StopTimeout"]
    return Container(
        name,
        backend,
        datetime.fromisoformat(state["StartedAt"]).timestamp(),
        inspected_at,
        _signal_number(str(config.get("StopSignal") or "SIGTERM")),
        inf if stop_timeout_s < 0 else stop_timeout_s,
        (state.get("Health") or {}).get("Status") or "",
        state["Status"],
    )


def _has_lb_label(labels: Iterable[str]) -> bool:
    return any(name.startswith("lb.") for name in labels)


def _signal_number(text: str) -> int:
    """Return the number of a signal such as "3", "QUIT" or "SIGRTMIN+3", or 0 if it is unknown."""
    if text.isdecimal():
        return int(text)
    found = re.fullmatch(r"(?:SIG)?(\w+)([+-]\d+)?", text.upper())
    return getattr(signal, f"SIG{found[1]}", 0) + int(found[2] or 0) if found else 0


def _parse_labels(
    name: str, labels: Mapping[str, str], details: JsonDict, advertise: str
) -> ContainerBackend:
    for label in labels:
        if label.startswith("lb.") and label not in LABELS:
            raise LabelError(f"the label {label} is unknown", f"use only {', '.join(LABELS)}")
    if not labels.get("lb.upstream"):
        raise LabelError("the label lb.upstream is missing", "set it to the name of an upstream")
    backup = labels.get("lb.backup", "false").lower()
    if backup not in ("true", "false"):
        raise LabelError(f'the label lb.backup is "{labels["lb.backup"]}"', 'set it to "true" or "false"')
    weight = _integer_label(labels, "lb.weight", 0, WEIGHT_MAX) if "lb.weight" in labels else 1
    port = _integer_label(labels, "lb.port", 1, PORT_MAX) if "lb.port" in labels else _only_port(details)
    network = labels.get("lb.network")
    if network is None and details["HostConfig"].get("NetworkMode") == "host":
        address = join_host_port(advertise or "127.0.0.1", port)
    elif network is None and advertise:
        address = join_host_port(advertise, _published_port(details, port, advertise))
    else:
        address = join_host_port(_container_ip(details, network), port)
    return ContainerBackend(name, labels["lb.upstream"], address, weight, backup == "true")


def _integer_label(labels: Mapping[str, str], name: str, lowest: int, highest: int) -> int:
    text = labels[name]
    if not re.fullmatch(r"[0-9]{1,9}", text) or not lowest <= int(text) <= highest:
        raise LabelError(f'the label {name} is "{text}"', f"set it to an integer from {lowest} to {highest}")
    return int(text)


def _only_port(details: JsonDict) -> int:
    exposed = {
        *(details["Config"].get("ExposedPorts") or ()),
        *(details["NetworkSettings"].get("Ports") or ()),
    }
    ports = sorted(int(each.removesuffix("/tcp")) for each in exposed if re.fullmatch(r"\d+/tcp", each))
    if len(ports) != 1:
        found = f"the TCP ports {', '.join(map(str, ports))}" if ports else "no TCP port"
        raise LabelError(
            f"it exposes {found}", "set the label lb.port to the port on which the application listens"
        )
    return ports[0]


def _published_port(details: JsonDict, port: int, advertise: str) -> str:
    """Return the host's port that forwards connections from the advertised address to `port`."""
    # Docker can choose different ports for IPv4 and IPv6.
    reachable = (advertise, "", "::" if ":" in advertise else "0.0.0.0")
    for binding in (details["NetworkSettings"].get("Ports") or {}).get(f"{port}/tcp") or ():
        if binding["HostIp"] in reachable:
            return str(binding["HostPort"])
    raise LabelError(
        f"its port {port} is not published on {advertise}",
        f"publish it with `-p {port}`, or correct the label lb.port",
    )


def _container_ip(details: JsonDict, network: str | None) -> str:
    addresses: dict[str, str] = {
        name: address
        for name, settings in (details["NetworkSettings"].get("Networks") or {}).items()
        if (address := settings.get("IPAddress") or settings.get("GlobalIPv6Address"))
    }
    choice = f"set the label lb.network to one of {', '.join(sorted(addresses))}"
    if not addresses:
        raise LabelError(
            "it has no IP address", "connect it to a network, or publish its port and use --advertise"
        )
    if network is None and len(addresses) > 1:
        raise LabelError("it is connected to several networks", choice)
    if network is not None and network not in addresses:
        raise LabelError(f'it is not connected to the network "{network}"', choice)
    return addresses[network or next(iter(addresses))]
