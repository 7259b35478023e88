"""
Decides which Docker or Podman containers are backends, and how the registry must change to match.

This module is the pure core of `lb docker`. Its inputs are JSON objects of the Docker Engine API,
which Podman also implements: events (`GET /events`), summaries (`GET /containers/json`) and details
(`GET /containers/ID/json`). `lb.cli.traffic.docker` performs the I/O.
"""

import re
import signal
from collections.abc import Collection, Iterable, Mapping
from dataclasses import field
from hashlib import sha256
from math import inf

from lb.discovery.container_labels import (
    AddressPolicy,
    LabelError,
    LabelledBackend,
    parse_backends,
    started_at,
)
from lb.discovery.image_claims import Claims, LabelClaim, inherited_claim, lost_claim_error, read_claims
from lb.registry.validate import NAME_LENGTH_MAX
from lb.support.fast_dataclass import dataclass
from lb.support.json_types import JsonDict

SHORT_ID_LENGTH = 12  # As in `docker ps`.
AGENT_NAME_LENGTH_MAX = NAME_LENGTH_MAX - SHORT_ID_LENGTH - 1  # A backend's name is AGENT-ID.
HOST_DIGEST_LENGTH = 8
# Events after which a container's details may differ.
STATE_ACTIONS = frozenset({"start", "restart", "kill", "die", "stop", "pause", "unpause", "health_status"})
DEFAULT_STOP_TIMEOUT_S = 10  # Docker's default for the time between the stop signal and SIGKILL.
STOP_MARGIN_S = 60  # Added to the stop timeout, because `docker stop --timeout` can extend it.
EXITED = -1  # Takes the place of a signal's number for a `die` event.
SWARM_TASK_LABEL = "com.docker.swarm.task.id"

BackendKey = tuple[str, str]  # The upstream and the backend's name.


@dataclass(frozen=True, slots=True)
class ContainerBackend:
    """A backend to register. `container` is the container's name, and `host` its `lb.host` or ""."""

    container: str
    upstream: str
    address: str
    weight: int
    backup: bool
    host: str = ""
    release: str = ""


@dataclass(frozen=True, slots=True)
class Container:
    """
    A running container with `lb.` labels.

    Attributes:
        backends: The backend of each label set, or why the set provides none.
        network_owner: The ID of the container whose network it uses, or "".
        started_at: The Unix time of its latest start.
        inspected_at: The Unix time at which Docker reported these details, or 0 if it is unknown.
        stop_timeout_s: The time that `docker stop` waits before it sends SIGKILL, which may be infinite.
        health: "starting", "healthy" or "unhealthy", or "" if it has no HEALTHCHECK.
        status: "running", or a state such as "paused" in which it cannot serve requests.
        claims: The upstreams and host names that its labels ask for.
    """

    name: str
    backends: list[LabelledBackend | LabelError]
    network_owner: str
    started_at: float
    inspected_at: float
    stop_signal: int
    stop_timeout_s: float
    health: str
    status: str
    claims: Claims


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
    """The labelled containers of one host, by ID."""

    def __init__(self, policy: AddressPolicy) -> None:
        self._policy = policy
        self._containers: dict[str, Container | None] = {}  # None until the details have arrived.
        # When each signal was last sent. Docker's details do not show that a container is stopping.
        self._signalled_at: dict[str, dict[int, float]] = {}
        self._unlisted: set[str] = set()  # Podman shows a stop only by omitting the container from its list.
        self._start_count = 0
        self._latest_start: dict[str, int] = {}  # The value of `_start_count` after a container's start.
        # The inherited claims that a container has lost, each with the winner's name. They stay lost until it
        # is restarted, because it would otherwise get the requests whenever the winner is being replaced.
        self._lost_claims: dict[str, dict[LabelClaim, str]] = {}
        self._unread: dict[str, Claims] = {}  # What the listed containers without details may claim.

    def apply_event(self, event: JsonDict) -> list[str]:
        """
        Record an event. Return the IDs of the containers whose details must be read again.

        A stop takes effect immediately, without waiting for the details. Replaying old events is
        harmless, because a signal counts only if it was sent after the container's latest start.
        """
        actor = event.get("Actor") or {}
        attributes = actor.get("Attributes") or {}
        if event.get("Type") == "network":
            # Docker's actor is the network, and Podman's is the container.
            container_id: str = attributes.get("container") or actor.get("ID", "")
            itself = [container_id] if container_id in self._containers else []
            return [*itself, *self._users_of_network(container_id)]
        action = event.get("Action", "").partition(":")[0]
        if event.get("Type") != "container" or action not in STATE_ACTIONS:
            return []
        container_id = actor["ID"]
        if not _has_lb_label(attributes):
            return self._users_of_network(container_id)
        if action == "start":
            known = self._containers.get(container_id)
            if known is not None and self._unavailable_state(container_id, known) == "stopping":
                del self._containers[container_id]  # Its new run may have another address and health.
            self._signalled_at.pop(container_id, None)
            self._unlisted.discard(container_id)
            self._start_count += 1
            self._latest_start[container_id] = self._start_count
        elif action in ("kill", "die"):
            # Podman omits the signal; see `apply_list`.
            number = _signal_number(attributes.get("signal", "")) if action == "kill" else EXITED
            self._signalled_at.setdefault(container_id, {})[number] = event["timeNano"] / 1e9
        return [container_id, *self._users_of_network(container_id)]

    def _users_of_network(self, owner: str) -> list[str]:
        return [
            key for key, each in self._containers.items() if each and owner and each.network_owner == owner
        ]

    def known_ids(self) -> list[str]:
        """Return the IDs of the containers that are running or were recently signalled."""
        return list({**self._containers, **self._signalled_at})

    def known_runs(self) -> dict[str, int]:
        """Return `known_ids`, each with a number that changes when the container is started again."""
        return {each: self._latest_start.get(each, 0) for each in self.known_ids()}

    def has_exited(self, container_id: str) -> bool:
        """Whether the container's exit was reported, and no later start."""
        return EXITED in self._signalled_at.get(container_id, {})

    def apply_list(
        self, summaries: Iterable[JsonDict], expected: Mapping[str, int] | None = None
    ) -> list[str]:
        """
        Record the list of running containers. Return the IDs whose details must be read.

        `expected` is the result of `known_runs` from before the list was requested. Each of these
        containers that the list lacks is stopping, unless it has been started again since then.
        """
        listed = {each["Id"]: each for each in summaries if _has_lb_label(each.get("Labels") or {})}
        exited_since = set(expected or ()).difference(self.known_ids())
        for container_id in listed:
            if container_id not in exited_since:
                self._containers.setdefault(container_id, None)
        self._unread = {
            key: read_claims(each.get("Image") or "", each["Labels"], {})
            for key, each in listed.items()
            if key in self._containers and self._containers[key] is None
        }
        same_run = {each for each, run in (expected or {}).items() if run == self._latest_start.get(each, 0)}
        self._unlisted = same_run.difference(listed)
        return self.known_ids()

    def apply_details(
        self,
        container_id: str,
        details: JsonDict | None,
        inspected_at: float = 0.0,
        owner: JsonDict | None = None,
        image_labels: Mapping[str, str] | None = None,
    ) -> None:
        """
        Record a container's details, or None if it does not exist any more.

        `inspected_at` is the Unix time of the response on Docker's clock, or 0 if it is unknown.
        `owner` has the details of the container whose network it uses, if any.
        `image_labels` is None if its image cannot be read.
        """
        container = details and parse_container(details, self._policy, inspected_at, owner, image_labels)
        self._unread.pop(container_id, None)
        if container:
            self._compare_claims(container_id, container)
            self._containers[container_id] = container
            self._signalled_at.get(container_id, {}).pop(EXITED, None)  # It has been restarted.
        else:
            self._containers.pop(container_id, None)
            self._latest_start.pop(container_id, None)
            self._signalled_at.pop(container_id, None)
            self._lost_claims.pop(container_id, None)

    def _compare_claims(self, container_id: str, container: Container) -> None:
        """Record the claims that a container loses to the others, and those that they lose to it."""
        known = self._containers.get(container_id)
        if known is None or known.started_at != container.started_at:
            self._lost_claims[container_id] = {}
        elif known.claims == container.claims:
            return
        for key, other in self._containers.items():
            if other is not None and key != container_id:
                lost, won = container.claims.lost_to(other.claims), other.claims.lost_to(container.claims)
                self._lost_claims[container_id].update(dict.fromkeys(lost, other.name))
                self._lost_claims[key].update(dict.fromkeys(won, container.name))

    def plan(
        self,
        agent: str,
        upstreams: Mapping[str, bool],
        registered: Mapping[BackendKey, str],
        divided: Collection[str] = (),
    ) -> RegistrationPlan:
        """
        Compare the containers with the registry.

        Args:
            agent: The name of this host, with which its backends' names start.
            upstreams: The upstreams that the token may use, and whether each has a health check.
            registered: The address of each backend that is registered for this host.
            divided: The upstreams in which each host name has its own backends.
        """
        plan, unknown = RegistrationPlan(), set()
        for container_id, container in self._containers.items():
            name = f"{agent}-{container_id[:SHORT_ID_LENGTH]}"
            if container is None:
                # A slow response from Docker must not remove a backend.
                if container_id not in self._unlisted and not self.has_exited(container_id):
                    unknown.add(container_id[:SHORT_ID_LENGTH])
            elif state := self._unavailable_state(container_id, container):
                plan.waiting.append((container.name, state))
            else:
                if self._may_lose_claim(container):
                    unknown.add(container_id[:SHORT_ID_LENGTH])
                    continue
                for backend in container.backends:
                    checked = _check_claim(backend, container.claims, self._lost_claims[container_id])
                    checked = _check_host(checked, upstreams, divided)
                    _plan_backend(plan, container, name, checked, upstreams, registered)
        plan.add = [key for key, backend in plan.wanted.items() if registered.get(key) != backend.address]
        plan.remove = [
            key for key in registered if key not in plan.wanted and unknown.isdisjoint(key[1].split("-"))
        ]
        return plan

    def _may_lose_claim(self, container: Container) -> bool:
        """Whether a container depends on the details of another one, which have not arrived yet."""
        return bool(container.claims.inherited) and any(map(container.claims.lost_to, self._unread.values()))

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
        if container_id in self._unlisted:
            return "stopping"
        return "" if container.health == "healthy" else container.health


def _check_claim(
    backend: LabelledBackend | LabelError, claims: Claims, lost: Mapping[LabelClaim, str]
) -> LabelledBackend | LabelError:
    """Return the backend, or an error if only the image asks for what another container was given."""
    if isinstance(backend, LabelledBackend) and (claim := inherited_claim(backend, claims)) and claim in lost:
        return lost_claim_error(backend, claim, lost[claim])
    return backend


def _check_host(
    backend: LabelledBackend | LabelError, upstreams: Collection[str], divided: Collection[str]
) -> LabelledBackend | LabelError:
    """Return the backend, or an error if it lacks a host name that its upstream needs, or the reverse."""
    if isinstance(backend, LabelError) or backend.upstream not in upstreams:
        return backend
    label, upstream = f"{backend.prefix}host", backend.upstream
    if upstream in divided and not backend.host:
        return LabelError(
            f"the label {label} is missing, but each host name has its own backends in upstream {upstream}",
            "set it to the name that the container serves",
        )
    if backend.host and upstream not in divided:
        return LabelError(
            f"it has the label {label}, but upstream {upstream} does not belong to a site with own_backends",
            "remove the label, or set runtime_hosts.own_backends in Accord's config",
        )
    return backend


def _backend_name(container: Container, name: str, backend: LabelledBackend) -> str:
    """Return `name`, with a digest of the host name if the container has several in this upstream."""
    siblings = [each for each in container.backends if isinstance(each, LabelledBackend)]
    if not backend.host or sum(each.upstream == backend.upstream for each in siblings) == 1:
        return name
    agent, _, short_id = name.rpartition("-")
    suffix = "-" + sha256(backend.host.encode()).hexdigest()[:HOST_DIGEST_LENGTH]
    return f"{agent[: AGENT_NAME_LENGTH_MAX - len(suffix)]}-{short_id}{suffix}"


def _plan_backend(
    plan: RegistrationPlan,
    container: Container,
    name: str,
    backend: LabelledBackend | LabelError,
    upstreams: Mapping[str, bool],
    registered: Mapping[BackendKey, str],
) -> None:
    """Add one label set of an available container to `plan`. `name` is the name of its backends."""
    skipping = f"skipping {'a port of ' if len(container.backends) > 1 else ''}container {container.name}"
    if isinstance(backend, LabelError):
        plan.skipped.append(f"{skipping}: {backend.message}; {backend.hint}")
        return
    upstream = backend.upstream
    if upstream not in upstreams:
        plan.skipped.append(
            f'{skipping}: the label {backend.prefix}upstream is "{upstream}", but that upstream does not'
            " exist or the token may not use it; correct the label, or add the upstream to Accord's config"
            " and to the token's `upstreams`"
        )
        return
    name = _backend_name(container, name, backend)
    # A further network must not move a backend whose address still exists.
    current = registered.get((upstream, name), "")
    address = current if current in backend.addresses else backend.addresses[0]
    plan.wanted[upstream, name] = ContainerBackend(
        container.name, upstream, address, backend.weight, backend.backup, backend.host, backend.release
    )
    if len(backend.addresses) > 1:
        plan.warnings.append(
            f"a container of upstream {upstream} is connected to several networks, so its first network is"
            " used; if Accord cannot reach that network, set the label lb.network or the option --network"
        )
    if not container.health and not upstreams[upstream]:
        plan.warnings.append(
            f"upstream {upstream} has no health check and its containers have no HEALTHCHECK, so a new"
            " container receives requests before it listens; add `health` to the upstream, or a"
            " HEALTHCHECK to the image"
        )


def default_agent_name(host_name: str) -> str:
    """Return a host's name, changed as little as possible to be valid in a backend's name."""
    return re.sub(r"[^A-Za-z0-9_.-]", "-", host_name)[:AGENT_NAME_LENGTH_MAX]


def parse_container(
    details: JsonDict,
    policy: AddressPolicy,
    inspected_at: float = 0.0,
    owner: JsonDict | None = None,
    image_labels: Mapping[str, str] | None = None,
) -> Container | None:
    """Parse a container's details. Return None if it has exited, or is a `docker compose run` job."""
    state, config = details["State"], details["Config"]
    labels = config.get("Labels") or {}
    # A one-off container has the labels of its service, but runs another command.
    if state["Status"] not in ("running", "paused", "stopping") or (
        labels.get("com.docker.compose.oneoff") == "True"
    ):
        return None
    stop_timeout_s = DEFAULT_STOP_TIMEOUT_S if config.get("StopTimeout") is None else config["StopTimeout"]
    if SWARM_TASK_LABEL in labels:
        stop_timeout_s = -1  # Swarm does not show its grace period, but always ends the task.
    return Container(
        details["Name"].removeprefix("/"),
        parse_backends(details, owner, policy),
        owner["Id"] if owner else "",
        started_at(details),
        inspected_at,
        _signal_number(str(config.get("StopSignal") or "SIGTERM")),
        inf if stop_timeout_s < 0 else stop_timeout_s,
        _health(state.get("Health") or {}),
        state["Status"],
        read_claims(config.get("Image") or "", labels, image_labels),
    )


def _health(health: JsonDict) -> str:
    """Return a container's health status, disregarding the effect of an earlier pause."""
    status: str = health.get("Status") or ""
    # After a pause, as in `docker commit`, these statuses last until the next check, 30 s by default.
    if status in ("unhealthy", "reset") and not health.get("FailingStreak"):
        last_check = (health.get("Log") or [{}])[-1]
        return "healthy" if last_check.get("ExitCode") == 0 else "starting"
    return status


def _has_lb_label(labels: Iterable[str]) -> bool:
    return any(name.startswith("lb.") for name in labels)


def _signal_number(text: str) -> int:
    """Return the number of a signal such as "3", "QUIT" or "SIGRTMIN+3", or 0 if it is unknown."""
    if text.isdecimal():
        return int(text)
    found = re.fullmatch(r"(?:SIG)?(\w+)([+-]\d+)?", text.upper())
    return getattr(signal, f"SIG{found[1]}", 0) + int(found[2] or 0) if found else 0
