"""A real instance ends the collapse of an overloaded backend, says so, and survives the death of a worker."""

import os
import re
import signal
import socketserver
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

import pytest

from e2e.conftest import Make, config_of
from harness.daemons.daemon import Backend, Daemon, until
from harness.daemons.programs import lb

WORK_S, PATIENCE_S, INTERVAL_S = 0.1, 4.0, 0.06
CLIENTS_MAX = 100


class SingleWorker(Backend):
    """Works on one request at a time, in the order of arrival, even if its client has left."""

    def __init__(self, worker: ThreadPoolExecutor) -> None:
        self.worker = worker
        super().__init__("slow")

    def answer(self, handler: socketserver.StreamRequestHandler) -> bool:
        if not handler.rfile.peek(1):
            return False
        self.worker.submit(threading.Event().wait, WORK_S).result()
        with suppress(ConnectionError):
            return super().answer(handler)
        return False


@contextmanager
def crowd(instance: Daemon) -> Iterator[list[int]]:
    """Send requests at a fixed rate. The list gets an item for each one that is served in time."""
    served: list[int] = []
    is_over = threading.Event()

    def visit() -> None:
        with suppress(OSError):
            if instance.ask("/page", timeout=PATIENCE_S).status == 200:
                served.append(1)

    def arrive() -> None:
        while not is_over.wait(INTERVAL_S):
            clients.submit(visit)

    with ThreadPoolExecutor(CLIENTS_MAX) as clients:
        arrivals = clients.submit(arrive)
        try:
            yield served
        finally:
            is_over.set()
            arrivals.result()


def limit_of(instance: Daemon) -> int:
    found = re.search(r'^lb_automatic_limit\{upstream="app"\} (\d+)', instance.admin("/metrics").text, re.M)
    return int(found[1]) if found else 0


def overload_events(instance: Daemon) -> list[str]:
    changes = instance.admin("/v1/changes").json()["changes"]
    return [each["text"] for each in changes if each["kind"] == "overload"]


def await_service(served: list[int]) -> None:
    before = len(served)
    until(lambda: len(served) > before + 30, "clients that are served")


@pytest.mark.expects_crash("was killed by SIGKILL")
def test_a_collapse_ends_and_is_reported(daemon: Make) -> None:
    with ThreadPoolExecutor(1) as worker, closing(SingleWorker(worker)) as backend:
        one = daemon(config_of([backend])).start()
        with crowd(one) as served:
            until(lambda: limit_of(one), "the automatic limit")
            await_service(served)

            status = until(lambda: "for /page" in (text := lb(one, "status").out) and text, "the held path")
            assert re.search(r"now wait for the automatic limit: \d+", status), status
            assert "requests_per_backend" not in status
            for pid in one.workers():  # One of them decides.
                os.kill(pid, signal.SIGKILL)
                until(lambda pid=pid: pid not in one.workers() and len(one.workers()) == 2, "a new worker")
                one.ready()
                await_service(served)
            assert limit_of(one)

        until(lambda: not limit_of(one) and "has ended" in overload_events(one)[-1], "the end of the limit")
        assert overload_events(one)[0].startswith("app: the automatic limit has started")
        assert "upstream app: the automatic limit has started" in one.log()


def test_an_overloaded_pool_is_limited_and_not_left_for_its_standby(daemon: Make) -> None:
    with (
        ThreadPoolExecutor(1) as worker,
        closing(SingleWorker(worker)) as backend,
        closing(Backend("spare")) as spare,
    ):
        standby = f'failover = "spare"\n[upstream.spare]\nbackends = "{spare.address}"'
        one = daemon(config_of([backend], standby, 'upstream = "app"')).start()
        with crowd(one) as served:
            until(lambda: limit_of(one), "the automatic limit")
            await_service(served)

        assert not re.search(r"^lb_failovers_total.* [1-9]", one.admin("/metrics").text, re.M)
