"""Real instances share their load. Only two of four members run, so there is no quorum."""

import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

import pytest

from chaos.proxy import Proxy
from harness.daemons.cluster import Cluster, Instance, suspended
from harness.daemons.daemon import Backend, until
from harness.daemons.programs import lb

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
upstream = "app"
[upstream.app]
backends = ["%s", "%s"]
limits = { requests_per_backend = 2, queue = 0 }
"""


class Pair(NamedTuple):
    a: Instance
    b: Instance
    backends: list[Backend]
    network: Proxy

    def sources(self) -> list[str]:
        """Send traffic to both instances, and return whose counts the first one uses."""
        assert self.a.ask().status == self.b.ask().status == 200
        return list(self.a.admin("/v1/status").json()["load_from"])

    def wait_until_sharing(self) -> None:
        until(lambda: self.sources() == ["b"], "a to use the counts of b")

    @contextmanager
    def held_requests(self, instance: Instance, count: int) -> Iterator[None]:
        """Keep requests in flight at the backends. They must all succeed afterwards."""
        expected = sum(each.requests for each in self.backends) + count
        for each in self.backends:
            each.hold.clear()
            each.holding.clear()
        with ThreadPoolExecutor(count) as pool:
            responses = [pool.submit(instance.ask, "/hold") for _ in range(count)]
            try:
                until(lambda: sum(each.requests for each in self.backends) == expected, "the requests")
                yield
            finally:
                for each in self.backends:
                    each.hold.set()
        assert [each.result().status for each in responses] == [200] * count


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with ExitStack() as stack:
        directory = tmp_path_factory.mktemp("sharing")
        backends = [stack.enter_context(closing(Backend(name))) for name in "xy"]
        for each in backends:
            each.delay_s = 0.4
        network = stack.enter_context(closing(Proxy(directory)))
        config = CONFIG % tuple(each.address for each in backends)
        cluster = Cluster(directory, config, "abcd", network=network, more="voters = 5")
        stack.callback(cluster.end)
        cluster.start()
        for name in "cd":
            cluster[name].end()
        yield Pair(cluster["a"], cluster["b"], backends, network)


def test_backend_that_another_instance_keeps_busy_is_avoided(pair: Pair) -> None:
    def avoids_it() -> bool:
        pair.wait_until_sharing()
        with pair.held_requests(pair.b, 1):
            busy = until(
                lambda: [each.name for each in pair.backends if each.holding.is_set()], "the request"
            )
            pair.a.ask()  # The report may still be on its way.
            return all(pair.a.ask().text not in busy for _ in range(8))

    until(avoids_it, "a to avoid the backend that b keeps busy")


def test_status_names_the_members(pair: Pair) -> None:
    line = "balancing also counts the requests in flight on b\n"

    until(lambda: pair.sources() and line in lb(pair.a, "status").out, "the line in the status")


def test_counts_of_others_do_not_fill_the_limit(pair: Pair) -> None:
    pair.wait_until_sharing()

    with pair.held_requests(pair.b, 4):
        assert pair.b.ask().status == 503
        assert [pair.a.ask().status for _ in range(3)] == [200] * 3


@pytest.mark.parametrize("fault", ["cut off", "cut one way", "paused"])
def test_counts_of_a_failed_member_stop_and_return(pair: Pair, fault: str) -> None:
    pair.wait_until_sharing()

    with ExitStack() as stack:
        stack.callback(pair.network.heal)
        if fault == "paused":
            stack.enter_context(suspended(pair.b.controller()))
        elif fault == "cut off":
            pair.network.isolate("b", "a")
        else:
            pair.network.cut("a", "b")
        until(lambda: not pair.sources(), "a to stop using the counts of b")

    pair.wait_until_sharing()


def test_sharing_resumes_after_a_restart_and_an_upgrade(pair: Pair) -> None:
    pair.wait_until_sharing()

    pair.b.end()
    until(lambda: not pair.a.admin("/v1/status").json()["load_from"], "a to stop using the counts of b")
    pair.b.start()
    pair.wait_until_sharing()

    assert lb(pair.a, "upgrade").status == 0
    pair.a.wait_upgraded()
    pair.wait_until_sharing()


@pytest.mark.parametrize(
    ("table", "setting"), [("[cluster]", "share_load = false"), ("[upstream.app]", 'balance = "round_robin"')]
)
def test_reload_turns_sharing_off_and_on(pair: Pair, table: str, setting: str) -> None:
    pair.wait_until_sharing()
    config = pair.b.path.read_text()

    pair.b.path.write_text(config.replace(table, f"{table}\n{setting}"))
    pair.b.send(signal.SIGHUP)
    until(lambda: not any(pair.sources() for _ in range(3)), "b to stop sending its counts")
    assert pair.b.admin("/v1/status").json()["load_from"] == []

    pair.b.path.write_text(config)
    pair.b.send(signal.SIGHUP)
    pair.wait_until_sharing()
