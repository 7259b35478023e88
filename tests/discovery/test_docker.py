"""Which containers are backends, according to events and details that real daemons produced."""

from typing import Any

import pytest

from discovery.container_recordings import ENGINES, EXPECTED_PORTS, load_steps
from lb.discovery.container_labels import AddressPolicy, LabelError, LabelledBackend, parse_backends
from lb.discovery.docker import (
    ContainerBackend,
    ContainerTracker,
    RegistrationPlan,
    default_agent_name,
    parse_container,
)
from lb.registry.validate import is_valid_name

HOST = "10.0.1.7"
PUBLISHED = AddressPolicy(HOST)
UPSTREAMS = {"app": True}


def plan_of(tracker: ContainerTracker) -> RegistrationPlan:
    return tracker.plan("host", UPSTREAMS, {})


def addresses(tracker: ContainerTracker) -> set[str]:
    return {backend.address for backend in plan_of(tracker).wanted.values()}


def apply_events(tracker: ContainerTracker, step: dict[str, Any]) -> None:
    for event in step["events"]:
        for container_id in tracker.apply_event(event):
            tracker.apply_details(container_id, step["details"].get(container_id))


def apply_list(tracker: ContainerTracker, step: dict[str, Any]) -> None:
    for container_id in tracker.apply_list(step["list"]):
        tracker.apply_details(container_id, step["details"].get(container_id))


def tracker_after(step: dict[str, Any], advertise: str = HOST) -> ContainerTracker:
    tracker = ContainerTracker(AddressPolicy(advertise))
    apply_list(tracker, step)
    return tracker


# --- Lifecycle ---


@pytest.mark.parametrize("engine", ENGINES)
def test_events_alone_give_the_right_backends(engine: str) -> None:
    tracker = ContainerTracker(PUBLISHED)
    for name, step in load_steps(engine).items():
        apply_events(tracker, step)
        if (engine, name) == ("podman", "begin to stop"):
            apply_list(tracker, step)  # Podman has no event for this.

        assert addresses(tracker) == {f"{HOST}:{port}" for port in EXPECTED_PORTS[name]}, name
    assert tracker.apply_list([]) == [], "nothing is retained for containers that have exited"


@pytest.mark.parametrize("engine", ENGINES)
def test_a_restarted_agent_reaches_the_same_result_from_old_events_and_the_list(engine: str) -> None:
    history: list[Any] = []
    for name, step in load_steps(engine).items():
        history += step["events"]
        tracker = ContainerTracker(PUBLISHED)
        apply_events(tracker, step | {"events": history})
        apply_list(tracker, step)

        assert addresses(tracker) == {f"{HOST}:{port}" for port in EXPECTED_PORTS[name]}, name


@pytest.mark.parametrize("engine", ENGINES)
def test_replayed_events_never_remove_a_running_container(engine: str) -> None:
    step = load_steps(engine)["restart"]
    tracker = tracker_after(step)

    for event in step["events"]:
        tracker.apply_event(event)
        assert addresses(tracker) == {f"{HOST}:8001"}, event["Action"]


def test_a_restarted_container_is_not_added_with_the_details_of_its_previous_run() -> None:
    steps = load_steps("docker")
    tracker = tracker_after(steps["unpause"])
    [name] = plan_of(tracker).wanted

    for event in steps["restart"]["events"]:  # Docker is slow, so no details arrive in between.
        tracker.apply_event(event)

    assert not addresses(tracker), "the address and the health may have changed"
    assert tracker.plan("host", UPSTREAMS, {name: f"{HOST}:8001"}).remove == [name]
    apply_list(tracker, steps["restart"])
    assert addresses(tracker) == {f"{HOST}:8001"}


@pytest.mark.parametrize(("engine", "action"), [("docker", "kill"), ("docker", "die"), ("podman", "die")])
def test_a_stop_takes_effect_without_waiting_for_details(engine: str, action: str) -> None:
    steps = load_steps(engine)
    tracker = tracker_after(steps["disconnect"])

    tracker.apply_event(next(event for event in steps["stop"]["events"] if event["Action"] == action))

    assert plan_of(tracker).waiting == [("web", "stopping")]
    assert not addresses(tracker)


@pytest.mark.parametrize(
    ("stop_signal", "sent", "stops"),
    [
        (None, "15", True),
        (None, "3", False),
        ("SIGQUIT", "15", False),
        ("SIGQUIT", "9", True),
        ("quit", "3", True),
        ("3", "3", True),
        ("SIGRTMIN+3", "37", True),
        ("SIGWINCH", "28", True),
    ],
)
def test_only_the_stop_signal_and_sigkill_remove_a_container(
    stop_signal: str | None, sent: str, stops: bool
) -> None:
    step = load_steps("docker")["reload"]
    [details] = step["details"].values()
    [kill] = [event for event in step["events"] if event["Action"] == "kill"]
    details["Config"]["StopSignal"], kill["Actor"]["Attributes"]["signal"] = stop_signal, sent
    tracker = ContainerTracker(PUBLISHED)

    apply_events(tracker, step)

    assert bool(addresses(tracker)) is not stops


@pytest.mark.parametrize(
    ("sent", "stop_timeout", "elapsed_s", "is_registered"),
    [
        ("15", None, 69, False),
        ("15", None, 71, True),
        ("15", 0, 61, True),
        ("15", 600, 659, False),
        ("15", 600, 661, True),
        ("15", -1, 86_400, False),
        ("9", None, 86_400, False),
    ],
)
def test_a_stop_signal_expires_if_the_container_is_seen_running_well_after_its_stop_timeout(
    sent: str, stop_timeout: int | None, elapsed_s: float, is_registered: bool
) -> None:
    step = load_steps("docker")["reload"]
    [(container_id, details)] = step["details"].items()
    [kill] = [event for event in step["events"] if event["Action"] == "kill"]
    details["Config"] |= {"StopSignal": "15", "StopTimeout": stop_timeout}
    kill["Actor"]["Attributes"]["signal"] = sent
    tracker = ContainerTracker(PUBLISHED)
    apply_events(tracker, step)

    tracker.apply_details(container_id, details, kill["timeNano"] / 1e9 + elapsed_s)
    tracker.apply_event(kill)  # A reconnection replays the event.

    assert bool(addresses(tracker)) is is_registered


def test_a_swarm_task_stays_out_after_its_stop_signal() -> None:
    """Swarm passes its grace period only to the stop call."""
    step = load_steps("docker")["reload"]
    [(container_id, details)] = step["details"].items()
    [kill] = [event for event in step["events"] if event["Action"] == "kill"]
    details["Config"] |= {"StopSignal": "15", "StopTimeout": None}
    details["Config"]["Labels"]["com.docker.swarm.task.id"] = "a1"
    kill["Actor"]["Attributes"]["signal"] = "15"
    tracker = ContainerTracker(PUBLISHED)
    apply_events(tracker, step)

    tracker.apply_details(container_id, details, kill["timeNano"] / 1e9 + 3_600)

    assert not addresses(tracker)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_second_network_neither_removes_nor_moves_a_backend(engine: str) -> None:
    steps = load_steps(engine)
    tracker = tracker_after(steps["restart"], advertise="")
    registered = {key: each.address for key, each in plan_of(tracker).wanted.items()}
    assert registered

    for step in ("connect", "disconnect"):
        apply_events(tracker, steps[step])
        plan = tracker.plan("host", UPSTREAMS, registered)
        assert (plan.add, plan.remove, plan.skipped) == ([], [], [])


def test_the_registered_address_is_preferred_while_it_exists() -> None:
    tracker = tracker_after(load_steps("docker")["connect"], advertise="")
    [key] = plan_of(tracker).wanted

    for registered, expected in {
        "": "172.17.0.2",
        "172.18.0.2": "172.18.0.2",
        "172.19.0.2": "172.17.0.2",
    }.items():
        plan = tracker.plan("host", UPSTREAMS, {key: f"{registered}:80"})
        assert (plan.wanted[key].address, plan.remove) == (f"{expected}:80", [])
        assert "several networks" in plan.warnings[0]


def test_podman_names_the_container_as_the_actor_of_a_network_event() -> None:
    tracker = tracker_after(load_steps("podman")["restart"])
    [container_id] = tracker.known_ids()

    for actor, expected in {container_id: [container_id], "another": []}.items():
        event = {
            "Type": "network",
            "Action": "connect",
            "Actor": {"ID": actor, "Attributes": {"network": "n"}},
        }
        assert tracker.apply_event(event) == expected


@pytest.mark.parametrize("engine", ENGINES)
def test_a_list_from_the_middle_of_a_restart_does_not_remove_the_container(engine: str) -> None:
    step = load_steps(engine)["restart"]
    tracker = tracker_after(step)

    expected = tracker.known_runs()
    apply_events(tracker, step)  # The events overtake the response.
    tracker.apply_list([], expected)

    assert addresses(tracker)


def test_a_container_that_leaves_the_list_is_stopping() -> None:
    step = load_steps("podman")["restart"]
    tracker = tracker_after(step)

    tracker.apply_list([], expected={})  # This list was requested before the container started.
    assert addresses(tracker)
    tracker.apply_list([], tracker.known_runs())
    assert plan_of(tracker).waiting == [("web", "stopping")]
    tracker.apply_list(step["list"], tracker.known_runs())
    assert addresses(tracker)


@pytest.mark.parametrize(
    ("status", "streak", "exit_codes", "expected"),
    [
        ("unhealthy", 0, [1, 0], "healthy"),
        ("reset", 0, [0], "healthy"),
        ("unhealthy", 0, [1], "starting"),
        ("unhealthy", 0, [], "starting"),
        ("unhealthy", 3, [1, 1, 1], "unhealthy"),
    ],
)
def test_a_pause_does_not_make_a_container_unhealthy(
    status: str, streak: int, exit_codes: list[int], expected: str
) -> None:
    details, log = web({}), [{"ExitCode": code} for code in exit_codes]
    details["State"]["Health"] = {"Status": status, "FailingStreak": streak, "Log": log}

    container = parse_container(details, PUBLISHED)

    assert container is not None
    assert container.health == expected


# --- Comparing with the registry ---


def test_plan_adds_missing_backends_and_removes_stale_ones() -> None:
    tracker = tracker_after(load_steps("docker")["start"])
    [key] = plan_of(tracker).wanted
    stale = ("app", "host-0123456789ab")

    assert plan_of(tracker).add == [key]
    assert tracker.plan("host", UPSTREAMS, {key: f"{HOST}:9999"}).add == [key]
    plan = tracker.plan("host", UPSTREAMS, {key: f"{HOST}:8001", stale: f"{HOST}:8000"})
    assert (plan.add, plan.remove) == ([], [stale])


def test_an_outdated_list_does_not_keep_the_backend_of_an_exited_container() -> None:
    step = load_steps("podman")["restart"]
    tracker = tracker_after(step)
    registered = {key: each.address for key, each in plan_of(tracker).wanted.items()}
    [container_id] = expected = tracker.known_runs()

    tracker.apply_details(container_id, None)
    tracker.apply_list(step["list"], expected)

    assert tracker.plan("host", UPSTREAMS, registered).remove == [*registered]


def test_a_backend_stays_while_its_details_have_not_arrived() -> None:
    tracker = ContainerTracker(PUBLISHED)
    [container_id] = tracker.apply_list(load_steps("docker")["start unlabelled"]["list"])

    assert not tracker.plan("host", UPSTREAMS, {("app", f"host-{container_id[:12]}"): "x:1"}).remove


def test_an_unknown_upstream_skips_the_container() -> None:
    plan = tracker_after(load_steps("docker")["start"]).plan("host", {"other": True}, {})

    assert not plan.wanted
    assert 'web: the label lb.upstream is "app"' in plan.skipped[0]


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize(
    ("step", "has_health_check", "warns"),
    [("start", False, True), ("start", True, False), ("become healthy", False, False)],
)
def test_warning_if_nothing_checks_health(
    engine: str, step: str, has_health_check: bool, warns: bool
) -> None:
    plan = tracker_after(load_steps(engine)[step]).plan("host", {"app": has_health_check}, {})

    assert bool(plan.warnings) is warns


def test_any_host_name_gives_a_valid_backend_name() -> None:
    assert default_agent_name("web-1.example.com") == "web-1.example.com"
    assert is_valid_name(f"{default_agent_name('Zoë’s laptop ' * 9)}-0123456789ab")  # noqa: RUF001


# --- Labels ---


def web(labels: dict[str, str], step: str = "start", **network_settings: Any) -> dict[str, Any]:
    [details] = load_steps("docker")[step]["details"].values()
    details["Config"]["Labels"] |= labels
    details["NetworkSettings"] |= network_settings
    return dict(details)


def backend_of(details: dict[str, Any], advertise: str = "") -> LabelledBackend | LabelError:
    [backend] = parse_backends(details, None, AddressPolicy(advertise))
    return backend


def published(*bindings: tuple[str, str]) -> dict[str, Any]:
    return {"80/tcp": [{"HostIp": address, "HostPort": port} for address, port in bindings]}


def test_release_label() -> None:
    backend = backend_of(web({"lb.release": "2.4", "lb.port": "8000"}))

    assert backend == LabelledBackend("lb.", "app", ("172.17.0.2:8000",), 1, backup=False, release="2.4")


def test_weight_and_backup_labels() -> None:
    backend = backend_of(web({"lb.weight": "3", "lb.backup": "True", "lb.port": "8000"}))

    assert backend == LabelledBackend("lb.", "app", ("172.17.0.2:8000",), weight=3, backup=True)


@pytest.mark.parametrize(
    ("labels", "settings", "advertise", "address"),
    [
        ({"lb.network": "back"}, {}, "", "172.18.0.2:80"),
        ({"lb.network": "back"}, {}, HOST, "172.18.0.2:80"),
        ({}, {"Networks": {"six": {"IPAddress": "", "GlobalIPv6Address": "fd00::2"}}}, "", "[fd00::2]:80"),
        ({}, {"Ports": published(("::", "6"), ("0.0.0.0", "4"))}, HOST, f"{HOST}:4"),
        ({}, {"Ports": published(("0.0.0.0", "4"), ("::", "6"))}, "fd00::7", "[fd00::7]:6"),
        ({}, {"Ports": published(("127.0.0.1", "1"), (HOST, "2"))}, HOST, f"{HOST}:2"),
        ({}, {"Ports": published(("", "1")) | {"53/udp": None}}, HOST, f"{HOST}:1"),
    ],
)
def test_address(labels: dict[str, str], settings: dict[str, Any], advertise: str, address: str) -> None:
    backend = backend_of(web(labels, "connect", **settings), advertise)

    assert backend == LabelledBackend("lb.", "app", (address,), weight=1, backup=False)


@pytest.mark.parametrize(("advertise", "address"), [("", "127.0.0.1:80"), (HOST, f"{HOST}:80")])
def test_host_network_needs_no_published_port(advertise: str, address: str) -> None:
    details = web({}, Ports={}, Networks={"host": {"IPAddress": ""}}) | {
        "HostConfig": {"NetworkMode": "host"}
    }

    assert backend_of(details, advertise) == LabelledBackend("lb.", "app", (address,), weight=1, backup=False)


@pytest.mark.parametrize(
    ("labels", "settings", "advertise", "problem", "fix"),
    [
        ({"lb.prot": "80"}, {}, "", "lb.prot is unknown", "lb.port"),
        ({"lb.upstream": ""}, {}, "", "lb.upstream is missing", "name of an upstream"),
        ({"lb.port": "http"}, {}, "", 'lb.port is "http"', "1 to 65535"),
        ({"lb.port": "65536"}, {}, "", 'lb.port is "65536"', "1 to 65535"),
        ({"lb.weight": "-1"}, {}, "", 'lb.weight is "-1"', "0 to 1000"),
        ({"lb.backup": "yes"}, {}, "", 'lb.backup is "yes"', '"true" or "false"'),
        ({"lb.network": "front"}, {}, "", 'network "front"', "one of bridge"),
        ({}, {"Ports": {"443/tcp": None}}, "", "ports 80, 443", "lb.port"),
        ({}, {"Networks": {}}, "", "no IP address", "--advertise"),
        ({}, {"Ports": {"80/tcp": None}}, HOST, "80 is not published", "-p 80"),
        ({}, {"Ports": published(("127.0.0.1", "1"))}, HOST, f"not published on {HOST}", "-p 80"),
    ],
)
def test_a_bad_label_is_explained(
    labels: dict[str, str], settings: dict[str, Any], advertise: str, problem: str, fix: str
) -> None:
    error = backend_of(web(labels, **settings), advertise)

    assert isinstance(error, LabelError)
    assert problem in error.message
    assert fix in error.hint


def test_a_one_off_compose_container_is_ignored() -> None:
    assert parse_container(web({"com.docker.compose.oneoff": "True"}), PUBLISHED) is None
    assert parse_container(web({"com.docker.compose.oneoff": "False"}), PUBLISHED) is not None


@pytest.mark.parametrize(
    ("labels", "networks", "expected"),
    [({}, ("other", "back"), "172.18.0.2:80"), ({"lb.network": "bridge"}, ("back",), "172.17.0.2:80")],
)
def test_preferred_network(labels: dict[str, str], networks: tuple[str, ...], expected: str) -> None:
    [backend] = parse_backends(web(labels, "connect"), None, AddressPolicy(networks=networks))

    assert backend == LabelledBackend("lb.", "app", (expected,), weight=1, backup=False)


# --- Several ports ---


def plan_for(
    details: dict[str, Any], owner: dict[str, Any] | None = None, advertise: str = ""
) -> RegistrationPlan:
    tracker = ContainerTracker(AddressPolicy(advertise))
    tracker.apply_details("c" * 64, details, owner=owner)
    return tracker.plan("host", {"app": True, "ssh": True}, {})


@pytest.mark.parametrize("prefix", ["lb.", "lb.web."])
def test_each_label_set_is_a_backend(prefix: str) -> None:
    details = web({})
    details["Config"]["Labels"] = {
        f"{prefix}upstream": "app",
        "lb.weight": "3",
        "lb.git.upstream": "ssh",
        "lb.git.port": "22",
        "lb.git.backup": "true",
    }

    assert set(plan_for(details).wanted.values()) == {
        ContainerBackend("web", "app", "172.17.0.2:80", weight=3, backup=False),
        ContainerBackend("web", "ssh", "172.17.0.2:22", weight=3, backup=True),
    }


@pytest.mark.parametrize(
    ("labels", "problem"),
    [
        ({"lb.git.port": "22"}, "lb.git.upstream is missing"),
        ({"lb.git.weight": "2"}, "lb.git.upstream is missing"),
        ({"lb.git.upstream": "ssh", "lb.git.port": "x"}, 'lb.git.port is "x"'),
        ({"lb.git.upstream": "nowhere"}, 'lb.git.upstream is "nowhere"'),
        ({"lb.git.upstream": "app", "lb.git.port": "22"}, "have the same value"),
    ],
)
def test_a_bad_label_set_does_not_affect_the_others(labels: dict[str, str], problem: str) -> None:
    plan = plan_for(web(labels))

    assert [each.address for each in plan.wanted.values()] == ["172.17.0.2:80"]
    [message] = plan.skipped
    assert message.startswith("skipping a port of container web: ")
    assert problem in message


def plan_with_own_backends(labels: dict[str, str]) -> RegistrationPlan:
    details = web(labels)
    tracker = ContainerTracker(AddressPolicy())
    tracker.apply_details(details["Id"], details)
    return tracker.plan("h" * 50, UPSTREAMS, {}, divided=UPSTREAMS)


def test_each_host_name_of_a_container_gets_a_backend() -> None:
    console = {"lb.ui.upstream": "app", "lb.ui.port": "81", "lb.ui.host": "ui.example.org"}
    plan = plan_with_own_backends({"lb.host": "Example.org.,, www.example.org, "} | console)

    assert {each.host: each.address for each in plan.wanted.values()} == {
        "example.org": "172.17.0.2:80",
        "www.example.org": "172.17.0.2:80",
        "ui.example.org": "172.17.0.2:81",
    }
    assert all(is_valid_name(name) for _, name in plan.wanted)


@pytest.mark.parametrize(
    ("labels", "problem"),
    [
        ({}, "lb.host is missing"),
        ({"lb.host": "*.example.org"}, "wildcard"),
        ({"lb.host": ""}, "lb.host is empty"),
        ({"lb.host": " , "}, "lb.host is empty"),
    ],
)
def test_own_backends_require_a_valid_host_label(labels: dict[str, str], problem: str) -> None:
    [message] = plan_with_own_backends(labels).skipped

    assert problem in message


def test_a_host_label_without_own_backends_is_reported() -> None:
    [message] = plan_for(web({"lb.host": "example.org"})).skipped

    assert "own_backends" in message


# --- Shared network namespaces ---


def behind(owner: dict[str, Any]) -> dict[str, Any]:
    details = web({}, Ports={}, Networks={})
    return details | {"HostConfig": {"NetworkMode": f"container:{owner['Id']}"}}


@pytest.mark.parametrize(("advertise", "address"), [("", "172.17.0.2:80"), (HOST, f"{HOST}:8001")])
def test_a_shared_network_has_the_address_of_its_owner(advertise: str, address: str) -> None:
    owner = web({}) | {"Id": "vpn"}

    assert [each.address for each in plan_for(behind(owner), owner, advertise).wanted.values()] == [address]


@pytest.mark.parametrize(
    ("state", "problem"),
    [({"Status": "exited"}, "is not running"), ({"StartedAt": "2100-01-01T00:00:00Z"}, "was restarted")],
)
def test_a_shared_network_is_lost_with_its_owner(state: dict[str, str], problem: str) -> None:
    owner = web({})
    owner["Id"] = "vpn"
    owner["State"] |= state

    plan = plan_for(behind(owner), owner)

    assert not plan.wanted
    assert problem in plan.skipped[0]


@pytest.mark.parametrize(
    "event",
    [
        {"Type": "container", "Action": "die", "Actor": {"ID": "vpn"}},
        {"Type": "network", "Action": "connect", "Actor": {"ID": "net", "Attributes": {"container": "vpn"}}},
    ],
)
def test_an_event_of_the_unlabelled_owner_refreshes_the_containers_behind_it(event: dict[str, Any]) -> None:
    owner, tracker = web({}) | {"Id": "vpn"}, ContainerTracker(PUBLISHED)
    tracker.apply_details("app", behind(owner), owner=owner)

    assert tracker.apply_event(event) == ["app"]
