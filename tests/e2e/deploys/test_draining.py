"""Removing a backend manually: draining, aborting requests, and forcing it on one instance."""

from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from e2e.conftest import Shared, config_of
from harness.daemons.daemon import WAIT_TIMEOUT_S, Backend, Daemon, HttpResponse, until
from harness.daemons.programs import Command

pytestmark = pytest.mark.core


def command(one: Daemon, *words: str) -> Command:
    """Start a command against an instance."""
    return Command(one.directory, *words, "--admin", f"http://127.0.0.1:{one.admin_port}")


def active(one: Daemon) -> int:
    """Return the number of in-flight requests on all backends."""
    plain = one.admin("/v1/upstreams/app").json()
    return sum(int(each["in_flight"]) for each in plain["backends"])


def hold(one: Daemon, backend: Backend, pool: ThreadPoolExecutor) -> list[Future[HttpResponse]]:
    """Hold a request on a backend. Other backends may receive one in the process."""
    running = []
    while not backend.holding.is_set():
        running.append(pool.submit(one.ask, "/hold"))
        count = len(running)
        until(
            lambda: active(one) >= count,  # noqa: B023
            "its arrival",
        )
    return running


def test_drain_shows_remaining_requests_until_done(backends: list[Backend], shared: Shared) -> None:
    one = shared(config_of(backends))
    with ThreadPoolExecutor() as pool:
        hold(one, backends[0], pool)
        draining = command(one, "backend", "drain", "app", backends[0].address, "--wait", "30s")
        until(lambda: "left on a" in draining.output, "what is left, and where")
        for _ in range(10):
            assert one.ask().text == "b", "nothing new"
        for backend in backends:
            backend.hold.set()
        assert "has no requests left" in draining.done()


def test_removed_backend_shows_as_leaving_and_can_be_aborted(backends: list[Backend], shared: Shared) -> None:
    one = shared(config_of(backends))
    path = "/v1/upstreams/app"
    with ThreadPoolExecutor() as pool:
        hold(one, backends[0], pool)
        assert one.admin(f"{path}/backends/{backends[0].address}", "DELETE").status == 200
        leaving = until(lambda: one.admin(path).json()["leaving"], "it is listed")
        assert leaving[0]["address"] == backends[0].address
        backends[1].hold.set()
        backends[0].hold.set()
        until(lambda: not one.admin(path).json()["leaving"], "the backend is removed")


def test_now_aborts_in_flight_requests(backends: list[Backend], shared: Shared) -> None:
    one = shared(config_of(backends))
    with ThreadPoolExecutor() as pool:
        running = hold(one, backends[0], pool)
        command(one, "backend", "remove", "app", backends[0].address, "--now").done()
        backends[1].hold.set()
        statuses = {each.result(WAIT_TIMEOUT_S).status for each in running}
        assert 503 in statuses, "told, not left hanging"


def test_force_overrides_state_and_health_check_locally(backends: list[Backend], shared: Shared) -> None:
    check = 'health = { path = "/healthz", interval = "100ms", rise = 1, fall = 1 }\n'
    check += 'panic_threshold = "0%"'
    one = shared(config_of(backends, check))
    first, second = backends
    first.healthy = False
    until(lambda: f"app/{first.address} is unhealthy" in one.log(), "the verdict")
    until(lambda: {one.ask().text for _ in range(10)} == {"b"}, "workers know")
    command(one, "backend", "override", "app", first.address, "up").done()
    command(one, "backend", "override", "app", second.address, "down").done()
    until(lambda: {one.ask().text for _ in range(10)} == {"a"}, "as forced")
    status = command(one, "status").done()
    assert f"app/{second.address} is forced down on this instance only" in status
    assert one.admin(f"/v1/upstreams/app/backends/{second.address}").json()["state"] == "active"
    for backend in backends:
        command(one, "backend", "override", "app", backend.address, "auto").done()
    until(lambda: {one.ask().text for _ in range(10)} == {"b"}, "as before")
