"""`lb deploy` in a running instance."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from e2e.conftest import Make, Shared, config_of
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, Backend, Daemon, ask, connection_to, under_load
from harness.waiting import until
from lb.cli.root import lb
from lb.errors import ExitCode

pytestmark = pytest.mark.core

HEALTH = 'health = { path = "/healthz", interval = "200ms" }'
PATH = "/v1/deploys/app"


def run_lb(instance: Daemon, *words: str) -> Result:
    env = {"LB_ADMIN": f"127.0.0.1:{instance.admin_port}", "LB_TOKEN": instance.token or None}
    return CliRunner().invoke(lb, words, env=env)


@contextmanager
def ci_job(instance: Daemon, log: Path, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run `lb deploy app` without a terminal, with its output in `log`."""
    command = [sys.executable, "-m", "lb.cli", "deploy", "app", *words]
    env = os.environ | {"LB_ADMIN": f"127.0.0.1:{instance.admin_port}"}
    with log.open("wb") as output, subprocess.Popen(command, env=env, stdout=output, stderr=output) as job:
        try:
            yield job
        finally:
            job.kill()


def start(instance: Daemon, **body: Any) -> None:
    response = instance.admin(PATH, "POST", body=body)
    assert response.status == 200, response.text


def wait_for_stage(instance: Daemon, stage: str) -> None:
    until(lambda: instance.admin(PATH).json()["stage"] == stage, f"the stage {stage}")


def start_long_step(instance: Daemon, **body: Any) -> None:
    """Start a deploy, and wait for its first step. Small steps follow, so that it cannot end early."""
    start(instance, steps=list(range(50, 59)), step_time="4s", **body)
    wait_for_stage(instance, "shifting")


def serving(instance: Daemon) -> set[str]:
    return {instance.ask().text for _ in range(30)}


def register(instance: Daemon, backend: Backend, ttl: str = "1m") -> None:
    body = {"ttl": ttl, "labels": {"release": "2"}}
    assert instance.admin(f"/v1/upstreams/app/backends/{backend.address}", "PUT", body=body).status < 300


@pytest.mark.parametrize(
    ("status", "exit_code", "remaining"),
    [
        ("200 OK", ExitCode.OK, "b"),
        ("500 Broken", ExitCode.ROLLED_BACK, "a"),
        ("404 Not Found", ExitCode.ROLLED_BACK, "a"),
    ],
)
def test_a_good_release_takes_over_and_a_bad_one_is_rolled_back(
    shared: Shared, backends: list[Backend], status: str, exit_code: ExitCode, remaining: str
) -> None:
    old, new = backends
    new.status = status
    instance = shared(config_of([old], HEALTH))

    with under_load(instance.port) as load:
        result = run_lb(
            instance, "deploy", "app", new.address, "--steps=50", "--step-time=2s", "--by=request"
        )

    assert result.exit_code == exit_code, result.output
    assert bool(load.failures) == (exit_code is ExitCode.ROLLED_BACK)
    assert "could not compare" not in result.output
    assert re.search(r"^50% +new ", result.output, re.MULTILINE), result.output
    if exit_code is ExitCode.OK:  # A rollback can end the step between two of the command's polls.
        assert "sends 50% of the requests" in result.output
    rejected_by = re.findall(r"^\d+% +(\w+) +\d+ +0 of (\d+) failed, \2 got 4xx", result.output, re.MULTILINE)
    assert [version for version, _ in rejected_by] == (["new"] if status.startswith("404") else [])
    assert serving(instance) == {remaining}


def test_now_switches_and_can_return_to_a_backend_of_the_config_file(
    shared: Shared, backends: list[Backend]
) -> None:
    instance = shared(config_of(backends[:1], HEALTH))

    with under_load(instance.port) as load:
        for backend in reversed(backends):
            result = run_lb(instance, "deploy", "app", "--now", backend.address)
            assert result.exit_code == ExitCode.OK, result.output
            assert instance.admin("/v1/config/reload", "POST").status == 200
            assert serving(instance) == {backend.name}

    assert not load.failures


def test_a_deploy_without_traffic_reports_that_it_could_not_compare(
    shared: Shared, backends: list[Backend]
) -> None:
    instance = shared(config_of(backends[:1], HEALTH))

    words = ("deploy", "app", backends[1].address, "--steps=100", "--step-time=1s")

    required, result = run_lb(instance, *words, "--require-traffic"), run_lb(instance, *words)

    assert (required.exit_code, "requires traffic" in required.output) == (ExitCode.ABORTED, True)
    assert result.exit_code == ExitCode.OK, result.output
    assert "succeeded, but was not verified" in result.output
    assert instance.admin(PATH).json()["verified"] is False
    assert "could not compare the versions, because no step had enough traffic" in result.output


@pytest.mark.parametrize(
    "words", [(), ("",), ("--now",), ("--no-wait",), ("--follow", "--abort"), ("10.0.0.1:80", "--id=3")]
)
def test_a_command_that_names_no_single_action_is_a_usage_error(words: tuple[str, ...]) -> None:
    result = CliRunner().invoke(lb, ["deploy", "app", *words], env={"LB_ADMIN": "127.0.0.1:9"})

    assert result.exit_code == ExitCode.USAGE, result.output


def test_a_command_that_names_another_deploy_is_refused(shared: Shared, backends: list[Backend]) -> None:
    instance = shared(config_of(backends[:1], HEALTH))
    start(instance, addresses=[backends[1].address], step_time="1h")
    number = instance.admin(PATH).json()["id"]

    for action in ("--follow", "--promote", "--abort"):
        result = run_lb(instance, "deploy", "app", action, f"--id={number + 1}")
        assert f"is {number}, not {number + 1}" in result.output

    assert instance.admin(PATH + "/abort", "POST", body={"id": "1"}).status == 400
    assert run_lb(instance, "deploy", "app", "--abort", f"--id={number}").exit_code == ExitCode.OK


def test_a_check_port_that_the_old_version_answers_does_not_pass_a_new_backend(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH.replace(" }", f", port = {old.port} }}")))
    start(instance, addresses=["127.0.0.1:9"], steps=[])

    until(lambda: "own port is not open" in str(instance.admin(PATH).json()["problems"]), "the reason")

    assert instance.admin(PATH + "/abort", "POST", body={}).status == 200
    assert run_lb(instance, "deploy", "app", "--now", new.address).exit_code == ExitCode.OK


def test_an_unhealthy_release_gets_no_traffic_and_is_aborted(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    new.healthy = False
    instance = shared(config_of([old], HEALTH))

    with under_load(instance.port):
        result = run_lb(instance, "deploy", "app", new.address, "--health-timeout=1s")

    assert (result.exit_code, new.requests) == (ExitCode.ABORTED, 0), result.output
    assert new.address in result.output


def test_a_job_logs_why_it_waits_and_that_a_signal_does_not_stop_the_deploy(
    shared: Shared, backends: list[Backend], tmp_path: Path
) -> None:
    old, new = backends
    new.healthy = False
    instance, log = shared(config_of([old], HEALTH)), tmp_path / "job.log"
    start(instance, addresses=[new.address])

    for number, awaited in ((signal.SIGINT, "is waiting"), (signal.SIGTERM, f"{new.address}: status 503")):
        with ci_job(instance, log, "--follow") as job:
            until(lambda: awaited in log.read_text(), awaited)  # noqa: B023
            job.send_signal(number)
            assert job.wait(WAIT_TIMEOUT_S) == ExitCode.FAILURE
        assert "does not stop the deploy" in log.read_text()

    assert instance.admin(PATH + "/abort", "POST", body={}).status == 200


def test_a_failed_deploy_is_followed_until_the_new_backends_are_idle(
    shared: Shared, backends: list[Backend], tmp_path: Path
) -> None:
    old, new = backends
    instance, log = shared(config_of([old], HEALTH)), tmp_path / "job.log"
    start(instance, addresses=[new.address], steps=list(range(91, 101)), step_time="2s", by="request")
    old.hold.set()
    wait_for_stage(instance, "shifting")

    def hold_new_backend() -> bool:
        return any(instance.ask("/hold").text == "b" for _ in range(100))

    with ThreadPoolExecutor() as pool:
        is_answered = pool.submit(hold_new_backend)
        assert new.holding.wait(WAIT_TIMEOUT_S)
        assert instance.admin(PATH + "/abort", "POST", body={}).status == 200
        with ci_job(instance, log, "--follow") as job:
            until(lambda: "still open on the new backends: 1" in log.read_text(), "the reason for waiting")
            assert job.poll() is None
            new.hold.set()
            assert job.wait(WAIT_TIMEOUT_S) == ExitCode.ABORTED
        assert is_answered.result()


def test_clients_keep_their_version_through_a_reload_and_a_split_until_promotion(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    config = config_of([old], HEALTH) + '[route.all]\nupstream = { app = "100%", other = "0%" }\n'
    config += f'[upstream.other]\nbackends = ["{old.address}"]\n'
    instance = shared(config)
    options = ("--steps=50,51,52,53,54,55,56,57,58", "--step-time=4s", "--by=header:X-User", "--allow-shared")
    assert run_lb(instance, "deploy", "app", new.address, "--no-wait", *options).exit_code == ExitCode.OK
    wait_for_stage(instance, "shifting")

    def clients_on_new() -> set[int]:
        return {user for user in range(60) if instance.ask(fields={"X-User": str(user)}).text == "b"}

    first = until(clients_on_new, "clients on the new version")
    instance.write(config.replace("200ms", "300ms"))
    assert instance.admin("/v1/config/reload", "POST").status == 200
    assert run_lb(instance, "split", "set", "all", "app=0%", "other=100%").exit_code == 0
    assert not clients_on_new()
    assert run_lb(instance, "split", "set", "all", "app=100%", "other=0%").exit_code == 0
    later = clients_on_new()

    assert first <= later
    assert 10 < len(first) <= len(later) < 55
    assert "% of the clients to the new backends" in run_lb(instance, "status").output
    assert 'lb_deploy_stage{stage="shifting",upstream="app"} 1' in instance.admin("/metrics").text
    assert run_lb(instance, "deploy", "app", "--promote").exit_code == ExitCode.OK
    assert len(clients_on_new()) == 60


def test_abort_drains_labelled_backends(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH))
    start(instance, label="release=2", expect=1, steps=list(range(50, 59)), step_time="2s", by="request")
    register(instance, new)
    until(lambda: serving(instance) == {"a", "b"}, "both versions")

    assert run_lb(instance, "deploy", "app", "--abort").exit_code == ExitCode.OK

    assert serving(instance) == {"a"}
    assert run_lb(instance, "deploy", "app", "--follow").exit_code == ExitCode.ABORTED
    # Its lease would otherwise expire during a later test, and trigger the mass-expiry guard there.
    assert instance.admin(f"/v1/upstreams/app/backends/{new.address}", "DELETE").status == 200


def test_one_ipv6_subscriber_has_one_vote(shared: Shared, backends: list[Backend]) -> None:
    instance = shared(config_of(backends[:1], HEALTH, 'trusted_proxies = ["127.0.0.1"]'))
    start(instance, addresses=[backends[1].address], step_time="1h")

    def groups_after_requests_from(pattern: str) -> int:
        for number in range(1, 40):
            instance.ask(fields={"X-Forwarded-For": pattern.format(number)})
        return int(instance.admin(PATH).json()["current"]["old"]["groups"])

    assert groups_after_requests_from("2001:db8:1:{0}::{0}") == 1
    assert groups_after_requests_from("2001:db8:{}::1") > 20
    assert groups_after_requests_from("fd00::{}") > 50
    assert instance.admin(PATH + "/abort", "POST", body={}).status == 200


def test_a_busy_client_cannot_set_the_baseline(shared: Shared, backends: list[Backend]) -> None:
    instance = shared(config_of(backends[:1], HEALTH))
    start(instance, addresses=[backends[1].address], step_time="1h")

    with closing(connection_to(instance.port, WAIT_TIMEOUT_S)) as connection:  # It stays on one worker.
        for _ in range(100):
            connection.request("GET", "/")
            connection.getresponse().read()

    baseline = instance.admin(PATH).json()["current"]["old"]
    assert (baseline["requests"], baseline["p90_ms"]) == (100, None)
    assert instance.admin(PATH + "/abort", "POST", body={}).status == 200


def test_backups_host_names_and_aliases_do_not_count_as_new_backends(
    shared: Shared, backends: list[Backend]
) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH))
    start(instance, label="release=2", expect=2, steps=[])
    registered: dict[str, dict[str, Any]] = {
        "first": {"address": new.address},
        "alias": {"address": new.address},
        "spare": {"address": old.address, "backup": True},
        "named": {"address": new.address.replace("127.0.0.1", "localhost")},
    }
    for name, fields in registered.items():
        body = fields | {"ttl": "1m", "labels": {"release": "2"}}
        assert instance.admin(f"/v1/upstreams/app/backends/{name}", "PUT", body=body).status == 201

    expected = [
        "1 of 2 new backends are healthy on a",
        "spare: it is a backup",
        "named: it is resolved through DNS or Kubernetes",
    ]
    until(lambda: instance.admin(PATH).json()["problems"] == expected, "the reasons for waiting")
    assert instance.admin(PATH + "/abort", "POST", body={}).status == 200
    for name in registered:  # They would outlast the reload for the next test.
        assert instance.admin(f"/v1/upstreams/app/backends/{name}", "DELETE").status == 200


def test_mistakes_with_a_label_are_explained(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH))
    path = f"/v1/upstreams/app/backends/{new.address}"
    assert instance.admin(path, "PUT", body={"labels": {"release": "9"}}).status == 201

    too_late = run_lb(instance, "deploy", "app", "--label=release=9", "--expect=1", "--no-wait")
    misspelt = run_lb(instance, "deploy", "app", "--label=lb.release=9", "--expect=2", "--health-timeout=1s")

    assert instance.admin(path, "DELETE").status == 200
    assert "start the deploy before the backends" in too_late.output
    assert "too few backends have registered with the label lb.release=9" in misspelt.output


def test_expired_leases_roll_a_deploy_back(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH))
    start(instance, label="release=2", expect=1, steps=list(range(50, 59)), step_time="2s", by="request")
    register(instance, new)
    wait_for_stage(instance, "shifting")

    register(instance, new, ttl="5s")

    wait_for_stage(instance, "rolled-back")
    assert serving(instance) == {"a"}


def test_requests_wait_for_a_backend_during_a_deploy(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    old.healthy = new.healthy = False
    instance = shared(
        config_of([old], f'{HEALTH}\nlimits = {{ wait_for_backend = true, queue_timeout = "30s" }}')
    )
    start(instance, addresses=[new.address])

    with ThreadPoolExecutor() as pool:
        response, checks = pool.submit(instance.ask), new.checks
        until(lambda: new.checks > checks + 1, "further health checks")
        new.healthy = True
        assert response.result().text == "b"

    result = run_lb(instance, "deploy", "app", "--follow")
    assert (result.exit_code, "no old backend was healthy" in result.output) == (ExitCode.OK, True)


def test_a_rollout_that_removes_the_upstream_ends_its_deploy(daemon: Make, backends: list[Backend]) -> None:
    config = config_of(backends[:1], HEALTH)
    instance = daemon(config).start()
    start(instance, addresses=[backends[1].address])

    def roll_out(text: str, *options: str) -> None:
        path = instance.err.with_name("next.toml")
        path.write_text(text.replace("{port}", str(instance.port)))
        result = run_lb(instance, "rollout", "apply", *options, str(path))
        assert result.exit_code == 0, result.output

    def running() -> list[str]:
        deploys = instance.admin("/v1/status").json()["deploys"]
        return [each["upstream"] for each in deploys if each["stage"] == "waiting"]

    roll_out(config.replace("200ms", "300ms"))
    assert (running(), serving(instance)) == (["app"], {"a"})
    roll_out(config.replace("upstream.app", "upstream.other"), "--force")
    until(lambda: not running(), "the end of the deploy")


def test_bad_input_is_refused_and_changes_nothing(shared: Shared, backends: list[Backend]) -> None:
    old, new = backends
    instance = shared(config_of([old], HEALTH))
    good = {"addresses": [new.address]}
    bodies: list[dict[str, Any]] = [
        {},
        {"addresses": [old.address]},
        {"addresses": [new.address, new.address]},
        {"addresses": [new.address, f"127.0.0.1:{instance.admin_port}"]},
        {"addresses": [f"127.0.0.1:{instance.port}"]},
        {"addresses": [f"0.0.0.0:{instance.port}"]},
        {"addresses": ["app.example.org:80"]},
        {"addresses": [7]},
        {"label": "release=2"},
        {"label": "=2", "expect": 1},
        {"label": "release=2", "expect": "1"},
        {"label": "release=2", "expect": 10**6},
        good | {"label": "release=2", "expect": 1},
        *(good | {"steps": steps} for steps in ([50, 10], [0], [101], [[1]], [1.5], list(range(1, 20)))),
        good | {"step_time": "0s"},
        good | {"by": "colour"},
        good | {"require_traffic": "yes"},
        good | {"require_traffic": True, "steps": []},
    ]
    revision = instance.admin("/v1/status").headers["x-revision"]

    for body in bodies:
        assert instance.admin(PATH, "POST", body=body).status in (400, 409, 422), body

    assert "at most 1,000 addresses" in instance.admin(PATH, "POST", body={"addresses": ["?"] * 1_001}).text
    assert instance.admin("/v1/status").headers["x-revision"] == revision


def test_an_upstream_with_backends_for_each_host_name_is_refused(daemon: Make) -> None:
    site = '[site.app]\nruntime_hosts = { allow = "*.example.org", own_backends = true }\ntls = false\n'
    instance = daemon(f'[listener.web]\naddress = "127.0.0.1:{{port}}"\n{site}').start()
    [upstream] = instance.admin("/v1/upstreams").json()["upstreams"]

    response = instance.admin(f"/v1/deploys/{upstream['name']}", "POST", body={"addresses": ["127.0.0.1:9"]})

    assert (response.status, "own_backends" in response.text) == (409, True)


def test_an_upstream_with_a_primary_is_refused(shared: Shared, backends: list[Backend]) -> None:
    instance = shared(
        config_of(backends[:1], f'{HEALTH}\nprimary = "elect"', 'protocol = "tcp"\nupstream = "app"')
    )

    response = instance.admin(PATH, "POST", body={"addresses": [backends[1].address], "steps": []})

    assert (response.status, "has a primary" in response.text) == (409, True)


def test_a_deploy_token_is_limited_to_its_upstreams_and_networks(
    daemon: Make, backends: list[Backend]
) -> None:
    old, new = backends
    token = "ci-0123456789abcdef0123456789"
    scope = f'name = "ci", token = "{token}", role = "deploy", upstreams = "app", networks = "127.0.0.1/32"'
    operator, ops = f'name = "ops", token = "{TOKEN}", role = "write"', {"Authorization": f"Bearer {TOKEN}"}
    instance = daemon(f"tokens = [{{ {scope} }}, {{ {operator} }}]\n{config_of([old], HEALTH)}")
    instance.launch()
    until(lambda: instance.ask().status == 200, "the start")

    def status_of(path: str, method: str, address: str = new.address) -> int:
        fields = {"Authorization": f"Bearer {token}"}
        return ask(instance.admin_port, path, method, body={"addresses": [address]}, fields=fields).status

    assert status_of("/v1/deploys/other", "POST") == status_of("/v1/deploys/other", "GET") == 403
    assert status_of(PATH + "?force=true", "POST") == 403
    assert status_of(PATH, "POST", "127.0.0.2:80") == status_of(PATH, "POST", "unix:/run/a.sock") == 403
    drained = {"state": "draining", "labels": {"zone": "b"}}
    assert (
        instance.admin("/v1/upstreams/app/backends/127.0.0.2:80", "PUT", body=drained, fields=ops).status
        == 201
    )
    env = {"LB_ADMIN": f"127.0.0.1:{instance.admin_port}", "LB_TOKEN": token}
    by_label = CliRunner().invoke(lb, ["deploy", "app", "--label=zone=b", "--expect=1", "--no-wait"], env=env)
    assert "outside this token's allowed networks" in f"{by_label.output}{by_label.exception}"
    result = CliRunner().invoke(lb, ["deploy", "app", "--now", new.address], env=env)
    assert result.exit_code == ExitCode.OK, result.output
    assert serving(instance) == {"b"}


def test_a_deploy_token_learns_which_addresses_work_and_gets_the_checks_credentials(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    old, new = backends
    token, secret = "ci-0123456789abcdef0123456789", tmp_path / "check.secret"
    secret.write_text("Authorization: Basic bW9uaXRvcg==\n")
    scope = f'name = "ci", token = "{token}", role = "deploy", upstreams = "app", networks = "127.0.0.1/32"'
    health = f'health = {{ path = "/up", interval = "200ms", headers_file = "{secret}" }}'
    instance = daemon(f"tokens = [{{ {scope} }}]\n{config_of([old], health)}")
    instance.launch()
    until(lambda: instance.ask().status == 200, "the start")
    env = {"LB_ADMIN": f"127.0.0.1:{instance.admin_port}", "LB_TOKEN": token}

    closed = CliRunner().invoke(lb, ["deploy", "app", "--now", "--health-timeout=2s", "127.0.0.1:1"], env=env)
    working = CliRunner().invoke(lb, ["deploy", "app", "--now", new.address], env=env)

    assert (closed.exit_code, working.exit_code) == (ExitCode.ABORTED, ExitCode.OK)
    assert new.asked["authorization"] == "Basic bW9uaXRvcg=="


@pytest.mark.slow
def test_a_broken_release_is_rolled_back_within_15_seconds_at_20_requests_per_second(
    daemon: Make, backends: list[Backend]
) -> None:
    old, new = backends
    new.status = "500 Broken"
    instance = daemon(config_of([old], HEALTH)).start()
    start(instance, addresses=[new.address], by="header:X-User")
    entered_at: dict[str, float] = {}
    began, sent = time.monotonic(), 0
    deadline = began + 90

    while "rolled-back" not in entered_at:
        assert time.monotonic() < deadline, entered_at
        instance.ask(fields={"X-User": str(sent % 300)})
        if sent % 20 == 0:
            deploy = instance.admin(PATH).json()
            entered_at.setdefault(deploy["stage"], deploy["changed"]["at"])
        sent += 1
        time.sleep(max(0.0, began + sent / 20 - time.monotonic()))  # This sets the request rate.

    assert entered_at["rolled-back"] - entered_at["shifting"] <= 15
