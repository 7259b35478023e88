"""Reloads under traffic are active when acknowledged, and do not disturb in-flight requests."""

import http.client
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Make, Shared, config_of
from harness.daemons.body_streams import HUGE, end_of
from harness.daemons.daemon import (
    WAIT_TIMEOUT_S,
    Backend,
    Daemon,
    HttpResponse,
    ask,
    free_ports,
    under_load,
    until,
)
from harness.daemons.programs import lb, refuses

pytestmark = pytest.mark.core

LISTENER = '[listener.{name}]\naddress = "127.0.0.1:{port}"\nupstream = "app"\n'
ROUTE = '[route.{name}]\npath = "/{name}"\nrespond = {{ status = 204 }}\n'


def upstream(backends: list[Backend], more: str = "") -> str:
    addresses = ", ".join(f'"{backend.address}"' for backend in backends)
    return f"[upstream.app]\nbackends = [{addresses}]\n{more}\n"


def listener(port: int, name: str = "web") -> str:
    return LISTENER.format(name=name, port=port)


def generation(daemon: Daemon) -> int:
    return int(daemon.admin("/v1/status").json()["config"]["generation"])


@contextmanager
def keepalive_connection(port: int) -> Iterator[http.client.HTTPConnection]:
    """Open a keep-alive connection."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT_S)) as connection:
        connection.connect()
        yield connection


def get(connection: http.client.HTTPConnection, path: str = "/") -> HttpResponse:
    connection.request("GET", path)
    return HttpResponse(connection.getresponse())


@contextmanager
def held(daemon: Daemon, backend: Backend, path: str = "/hold") -> Iterator[list[HttpResponse]]:
    """Keep a request in flight during the block. The list holds its response afterwards."""
    responses: list[HttpResponse] = []
    backend.holding.clear()
    with keepalive_connection(daemon.port) as connection:
        client = threading.Thread(target=lambda: responses.append(get(connection, path)))
        client.start()
        try:
            until(backend.holding.is_set, "the request is in flight")
            yield responses
        finally:
            backend.hold.set()
            client.join(WAIT_TIMEOUT_S)


# --- Triggering a reload, and its output ---


def test_all_three_reload_triggers_work(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends, listener='upstream = "app"')).start()
    before = one.config
    one.write(before + ROUTE.format(name="one"))
    one.send(signal.SIGHUP)
    until(lambda: one.ask("/one").status == 204, "HUP reloads")
    one.write(before + ROUTE.format(name="two"))
    result = lb(one, "reload", "--note", "for the test")
    assert result.status == 0
    assert result.out.splitlines() == ["route.one removed", "route.two added"]
    assert result.err == "done\n"
    assert [one.ask(path).status for path in ("/one", "/two")] == [200, 204]
    one.write(before + ROUTE.format(name="three"))
    response = one.admin("/v1/config/reload", "POST", body={})
    assert response.status == 200
    assert response.json()["generation"] == 4
    assert response.json()["changed"] == ["route.three added", "route.two removed"]
    assert [one.ask(path).status for path in ("/two", "/three")] == [200, 204]
    again = lb(one, "reload")
    assert (again.status, again.out, again.err) == (0, "", "done, nothing changed in the config\n")
    metrics = one.admin("/metrics").text
    assert 'lb_config_reloads_total{result="ok"} 4.0' in metrics
    assert "lb_config_last_reload_success 1.0" in metrics


def test_a_bad_file_changes_nothing_and_is_explained(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends)).start()
    good = one.config
    one.write(good.replace("backends =", "backend =") + "[route.x]\nwieght = 'app'\n")
    result = lb(one, "reload")
    assert (result.status, result.out) == (3, "")
    assert f"{one.path}:" in result.err
    assert 'unknown key "backend" in an upstream' in result.err
    assert 'did you mean "backends"?' in result.err
    assert 'unknown key "wieght" in a route' in result.err
    assert result.err.rstrip().endswith("nothing was changed")
    response = one.admin("/v1/config/reload", "POST", body={})
    assert response.status == 422
    assert response.headers.get_content_type() == "application/problem+json"
    assert response.json()["code"] == "config-invalid"
    assert 'unknown key "wieght" in a route' in response.json()["text"]
    one.send(signal.SIGHUP)
    until(lambda: one.log().count("reload failed, config unchanged") == 3, "the failed reload is logged")
    failure_lines = [line for line in one.log().splitlines() if "reload failed, config unchanged" in line]
    assert all('unknown key "backend" in an upstream' in line for line in failure_lines)
    config = one.admin("/v1/status").json()["config"]
    assert config["generation"] == 1
    assert 'unknown key "wieght"' in config["error"]
    shown = lb(one, "status")
    assert shown.status == 0  # The old config is still served.
    assert "the last reload failed" in shown.out
    assert {one.ask().text for _ in range(20)} == {"a", "b"}
    assert "lb_config_last_reload_success 0.0" in one.admin("/metrics").text
    one.write(good)
    assert lb(one, "reload").status == 0
    assert one.admin("/v1/status").json()["config"]["error"] is None


def test_a_missing_file_changes_nothing(shared: Shared, plain: str) -> None:
    one = shared(plain)
    one.path.rename(one.path.with_suffix(".away"))
    result = lb(one, "reload", config=False)
    assert result.status in (1, 3)
    assert str(one.path) in result.err
    assert one.ask().status == 200


def test_dry_run_only_reports(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends[:1])).start()
    one.write(config_of(backends))
    result = lb(one, "reload", "--dry-run")
    assert result.status == 0
    assert result.out == f"upstream.app.backends + {backends[1].address}\n"
    assert "dry run" in result.err
    plain = lb(one, "reload", "--dry-run", "-o", "json").json()
    assert plain["dry_run"] is True
    assert plain["changed"] == [f"upstream.app.backends + {backends[1].address}"]
    assert generation(one) == 1
    assert {one.ask().text for _ in range(20)} == {"a"}
    one.write("no TOML")
    assert lb(one, "reload", "--dry-run").status == 3
    # A dry run records no config error.
    assert one.admin("/v1/status").json()["config"]["error"] is None


def test_several_backends_are_added_and_removed_by_one_command(
    shared: Shared, backends: list[Backend]
) -> None:
    one = shared(config_of(backends))
    extra = ["127.0.0.1:1", "127.0.0.1:2"]

    def added() -> list[str]:
        listed = one.admin("/v1/upstreams/app").json()["backends"]
        return [each["address"] for each in listed if each["address"] in extra]

    assert lb(one, "backend", "add", "app", *extra, "--name", "web").status == 2
    assert lb(one, "backend", "add", "app", *extra, "--if-match", "1").status == 2
    assert lb(one, "backend", "add", "app", *extra, "--wait", "30s").status == 0
    assert added() == extra
    result = lb(one, "backend", "remove", "app", *extra, "127.0.0.1:3")
    assert result.status != 0
    assert "removed 127.0.0.1:1, removed 127.0.0.1:2, but stopped at 127.0.0.1:3" in result.err
    assert added() == []


def test_edits_name_unlisted_backends_and_a_rollout_clears_a_failed_reload(
    daemon: Make, backends: list[Backend]
) -> None:
    one = daemon(config_of(backends)).start()
    warning = "upstream app also sends traffic to 127.0.0.1:1, which"
    assert lb(one, "backend", "add", "app", "127.0.0.1:1").status == 0
    assert lb(one, "backend", "add", "app", "127.0.0.1:2", "--state", "draining").status == 0
    assert warning not in lb(one, "reload").err
    one.write(config_of(backends[:1]))
    assert warning in lb(one, "reload", "--dry-run").err
    assert warning in lb(one, "reload").err
    one.write(config_of(backends[1:]))
    assert warning in lb(one, "rollout", "apply", str(one.path)).err

    one.write(config_of(backends))
    assert "lb rollout apply" in lb(one, "reload").err
    assert one.admin("/v1/status").json()["config"]["error"]
    assert lb(one, "rollout", "apply", str(one.path)).status == 0
    assert one.admin("/v1/status").json()["config"]["error"] is None


def test_config_diff_uses_the_instances_state_directory(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends))
    one.path.write_text(one.path.read_text().replace(f'data_dir = "{one.data_dir}"', ""))
    one.environ = {"STATE_DIRECTORY": str(one.data_dir)}
    one.start()
    one.environ = {}  # The operator's shell lacks the variable.
    assert lb(one, "config", "diff").status == 0
    one.path.write_text(one.path.read_text().replace("[instance]", '[instance]\ndata_dir = "moved"'))
    assert "instance.data_dir" in lb(one, "config", "diff").out


def test_change_that_empties_an_upstream_is_rejected_and_the_rest_applied(
    shared: Shared, backends: list[Backend]
) -> None:
    one = shared(config_of(backends, listener='upstream = "app"'))
    one.write(config_of([], listener='upstream = "app"') + ROUTE.format(name="new"))
    result = lb(one, "reload")
    assert result.status == 5
    assert "refused: app keeps its backends" in result.err
    assert one.ask("/new").status == 204
    assert {one.ask().text for _ in range(20)} == {"a", "b"}
    assert lb(one, "reload", "--force").status == 0
    assert one.ask().status == 503


def test_keys_that_need_a_restart_are_named(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends)).start()
    one.workers_count = 3
    one.write(config_of(backends))
    result = lb(one, "reload")
    assert result.status == 0
    assert result.out == "instance.workers 2 -> 3 (needs a restart)\n"
    one.workers_count = 2
    assert len(one.workers()) == 2


# --- Watching the config file ---


def test_watched_file_is_reloaded_automatically(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends[:1]), node="watch = true").start()
    one.write(config_of(backends))
    until(lambda: {one.ask().text for _ in range(10)} == {"a", "b"}, "the change is live")
    one.write("this is not TOML")

    def on_disk() -> str:
        return str(one.admin("/v1/status").json()["config"]["on_disk"])

    until(lambda: on_disk().startswith("invalid"), "the status reports the invalid file")
    assert {one.ask().text for _ in range(20)} == {"a", "b"}
    fresh = one.path.with_suffix(".new")
    one.write(config_of(backends[1:]))
    one.path.rename(fresh)
    fresh.rename(one.path)  # Replace the file as an editor does.
    until(lambda: {one.ask().text for _ in range(10)} == {"b"}, "the good one is live")
    assert on_disk() == "same"


def test_undone_watched_file_is_not_reapplied(daemon: Make, backends: list[Backend]) -> None:
    one = daemon(config_of(backends[:1]), node="watch = true").start()

    def config() -> dict[str, Any]:
        return dict(one.admin("/v1/status").json()["config"])

    one.write(config_of(backends[1:]))
    until(lambda: one.ask().text == "b", "the wrong file is live")
    assert lb(one, "reload", "--rollback").status == 0
    until(lambda: config()["on_disk"] == "changed", "it was seen again")
    one.write(config_of(backends))
    until(lambda: {one.ask().text for _ in range(10)} == {"a", "b"}, "the right one is live")
    assert config()["generation"] == 4, "start, the wrong one, back, the right one"


@pytest.mark.slow
def test_a_watched_file_goes_live_once_its_port_is_free(daemon: Make, backends: list[Backend]) -> None:
    one = daemon("", node="watch = true")
    base_config = upstream(backends) + listener(one.port)
    one.write(base_config)
    one.start()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        one.write(base_config + listener(port, "more"))
        until(lambda: one.admin("/v1/status").json()["config"]["error"], "the port is in use")
    until(lambda: not refuses(port), "the unchanged file is applied on a retry")
    assert ask(port).status == 200


def test_a_dry_run_notices_a_port_in_use_but_opens_none(shared: Shared, backends: list[Backend]) -> None:
    one = shared(config_of(backends))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        one.write(upstream(backends) + listener(one.port) + listener(port, "more"))
        assert "another program is using that port" in lb(one, "reload", "--dry-run").err
    assert lb(one, "reload", "--dry-run").status == 0
    assert refuses(port)


def test_a_file_that_is_not_watched_shows_as_changed(shared: Shared, backends: list[Backend]) -> None:
    one = shared(config_of(backends[:1]))
    one.write(config_of(backends))
    until(lambda: one.admin("/v1/status").json()["config"]["on_disk"] == "changed", "it shows")
    assert 'lb_config_on_disk{state="changed"} 1.0' in one.admin("/metrics").text
    assert {one.ask().text for _ in range(10)} == {"a"}
    assert lb(one, "reload").status == 0
    assert one.admin("/v1/status").json()["config"]["on_disk"] == "same"


# --- Listeners ------------------------------------------------------------------------------------


def test_unchanged_listener_never_refuses_while_others_change(daemon: Make, backends: list[Backend]) -> None:
    one = daemon("")
    (other,) = free_ports(1)
    one.write(upstream(backends) + listener(one.port))
    one.start()
    with under_load(one.port, 3) as old, under_load(one.port, 3, fresh=True) as new:
        for name in ("renamed", "again", "web"):
            one.write(upstream(backends) + listener(one.port, name) + listener(other, "more"))
            assert lb(one, "reload").status == 0
            assert ask(other).status == 200
            new.wait_for_more(30)
            one.write(upstream(backends) + listener(one.port, name))
            assert lb(one, "reload").status == 0
            until(lambda: refuses(other), "the removed listener is closed")
            new.wait_for_more(30)
            old.wait_for_more(30)
    assert old.failures == []
    assert new.failures == []


def test_a_renamed_listener_keeps_its_connections(daemon: Make, backends: list[Backend]) -> None:
    one = daemon("")
    one.write(upstream(backends) + listener(one.port))
    one.start()
    with keepalive_connection(one.port) as connection:
        assert get(connection).status == 200
        sock = connection.sock
        one.write(upstream(backends) + listener(one.port, "renamed"))
        assert lb(one, "reload").status == 0
        for _ in range(3):
            assert get(connection).status == 200
        assert connection.sock is sock


def test_the_queue_of_a_removed_listener_is_accepted_to_its_end(
    daemon: Make, backends: list[Backend]
) -> None:
    one = daemon("")
    (other,) = free_ports(1)
    base_config = upstream(backends) + listener(one.port)
    one.write(base_config + listener(other, "leaving"))
    one.start()
    workers = one.workers()
    with ExitStack() as stack:
        for pid in workers:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        waiting = [
            stack.enter_context(socket.create_connection(("127.0.0.1", other), WAIT_TIMEOUT_S))
            for _ in range(60)
        ]
        for sock in waiting:
            sock.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        one.write(base_config)
        one.send(signal.SIGHUP)
        until(lambda: generation(one) == 2, "the config is applied while the workers are stopped")
        for pid in workers:
            os.kill(pid, signal.SIGCONT)
        responses = [read_to_end(sock) for sock in waiting]
    assert all(response.startswith(b"HTTP/1.1 200") for response in responses), set(responses)
    until(lambda: refuses(other), "then it is closed")
    assert one.workers() == workers


def read_to_end(sock: socket.socket) -> bytes:
    """Read one response, and any further data until the connection closes or goes idle."""
    data = b""
    while more := sock.recv(65536):
        data += more
    return data


def test_clients_of_a_closing_listener_are_served_or_refused(daemon: Make, backends: list[Backend]) -> None:
    one = daemon("")
    (other,) = free_ports(1)
    base_config = upstream(backends) + listener(one.port)
    one.write(base_config)
    one.start()
    for _ in range(3):
        one.write(base_config + listener(other, "leaving"))
        assert lb(one, "reload").status == 0
        with under_load(other, fresh=True) as load:
            one.write(base_config)
            assert lb(one, "reload").status == 0
            until(lambda: load.failures, "new connections are refused")
        assert set(load.failures) == {"ConnectionRefusedError(111, 'Connection refused')"}


def test_in_flight_request_on_a_removed_listener_ends_with_a_close(
    daemon: Make, backends: list[Backend]
) -> None:
    one = daemon("", workers=1)
    (other,) = free_ports(1)
    one.write(upstream(backends[:1]) + listener(one.port))
    one.start()
    with keepalive_connection(one.port) as idle:
        assert get(idle).status == 200
        with held(one, backends[0]) as responses:
            one.write(upstream(backends[:1]) + listener(other))
            assert lb(one, "reload").status == 0
            until(lambda: refuses(one.port), "the old address is closed")
        [response] = responses
        assert (response.status, response.text) == (200, "a")
        assert response.headers["Connection"] == "close"
        last = get(idle)
        assert (last.status, last.headers["Connection"]) == (200, "close")
    assert ask(other).status == 200


# --- In-flight requests ---


def test_a_long_download_outlives_its_route_its_upstream_and_its_listener(
    daemon: Make, backends: list[Backend], tmp_path: Path
) -> None:
    one = daemon("")
    (other,) = free_ports(1)
    with ExitStack() as stack:
        sender = stack.enter_context(end_of(tmp_path, "giver", "length"))
        port = sender.hear()
        huge = f'[upstream.huge]\nbackends = ["127.0.0.1:{port}"]\n[route.huge]\npath = "/huge"\n'
        rest = upstream(backends) + listener(one.port)
        one.write(rest + huge + 'upstream = "huge"\n')
        one.start()
        receiver = stack.enter_context(end_of(tmp_path, "asker", "length", one.port))
        until(lambda: sender.moved > 0, "the download has begun")
        one.write(rest)
        assert lb(one, "reload").status == 0
        assert one.ask("/huge").text in "ab"  # New requests no longer match the route.
        one.write(upstream(backends) + listener(other))
        assert lb(one, "reload").status == 0
        assert ask(other).text in "ab"
        receiver.go()
        assert receiver.hear() == "done"
        assert receiver.moved >= HUGE


def test_removed_backend_finishes_its_requests_and_shows_as_leaving(
    shared: Shared, backends: list[Backend]
) -> None:
    one = shared(config_of(backends[:1]))
    with held(one, backends[0]) as responses:
        one.write(config_of(backends[1:]))
        assert lb(one, "reload").status == 0
        assert {one.ask().text for _ in range(10)} == {"b"}
        leaving = [{"address": backends[0].address, "in_flight": 1}]
        until(lambda: one.admin("/v1/upstreams/app").json()["leaving"] == leaving, "it is leaving")
        assert f"being removed: {backends[0].address}, 1 request in" in lb(one, "backend", "list", "app").err
    assert [(response.status, response.text) for response in responses] == [(200, "a")]
    until(lambda: one.admin("/v1/upstreams/app").json()["leaving"] == [], "the backend is removed")


def test_balancer_position_and_idle_connections_survive_a_reload(
    daemon: Make, backends: list[Backend]
) -> None:
    with closing(Backend("c")) as third:
        three = [*backends, third]
        patient = 'keepalive = { idle_timeout = "60s" }'  # The machine may be slow.
        config = config_of(three, patient, listener='upstream = "app"')
        one = daemon(config, workers=1).start()
        before = one.config
        with keepalive_connection(one.port) as client:
            seen = [get(client).text for _ in range(6)]
            opened = [backend.connections for backend in three]
            for name in ("x", "y", "z", "x"):
                one.write(before + ROUTE.format(name=name))
                assert one.admin("/v1/config/reload", "POST", body={}).status == 200
                seen.append(get(client).text)
            assert "".join(seen) in "abcabcabcabcabcabc"
            assert [backend.connections for backend in three] == opened


def test_new_policy_and_weights_are_active_when_the_reload_returns(
    daemon: Make, backends: list[Backend]
) -> None:
    a, b = (backend.address for backend in backends)
    one = daemon(config_of(backends), workers=1).start()
    weighted = f'{{ address = "{a}", weight = 3 }}, {{ address = "{b}" }}'
    one.write(config_of(backends).replace(f'"{a}", "{b}"', weighted))
    result = lb(one, "reload")
    assert result.out == f"upstream.app.backends {a}: weight 1 -> 3\n"
    with keepalive_connection(one.port) as client:
        texts = [get(client).text for _ in range(12)]
    assert (texts.count("a"), texts.count("b")) == (9, 3)
    one.write(config_of(backends, 'balance = "hash"\nhash_by = "path"'))
    assert lb(one, "reload").status == 0
    with keepalive_connection(one.port) as client:
        assert len({get(client, "/same").text for _ in range(6)}) == 1
