"""Real instances share rate limits and invalidations. Only two of four members run, so there is no quorum."""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from chaos.proxy import Proxy
from harness.daemons.cluster import Cluster, Instance, suspended
from harness.daemons.daemon import Backend, HttpResponse, until
from harness.daemons.programs import lb
from harness.store_servers import Etcd

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
trusted_proxies = ["127.0.0.1"]
[upstream.app]
backends = ["%s"]

[route.address]
path = "/address"
upstream = "app"
plugins = { use = "rate_limit", rate = "1/h", burst = 5, send_headers = "always" }

[route.key]
path = "/key"
upstream = "app"
plugins = { use = "rate_limit", rate = "1/h", burst = 3, by = "header:x-key" }

[route.login]
path = ["/200", "/401"]
upstream = "app"
plugins = { use = "login_limit", rate = "1/h", burst = 2 }

[route.own]
path = "/own"
upstream = "app"
plugins = { use = "rate_limit", rate = "1/h", burst = 2, scope = "instance" }

[route.page]
path = "/page"
upstream = "app"
cache.default_ttl = "1h"

[route.marker]
path = "/marker"
upstream = "app"
plugins = { use = "rate_limit", rate = "1/h", burst = 1000, send_headers = "always" }
"""
_numbers = count(1)


class Client:
    """A visitor with a new address and a new API key."""

    def __init__(self) -> None:
        self.address = "10.0.{}.{}".format(*divmod(next(_numbers), 256))
        self.key = f"key of {self.address}"

    def ask(self, instance: Instance, path: str = "/address") -> HttpResponse:
        return instance.ask(path, fields={"X-Forwarded-For": self.address, "X-Key": self.key})

    def log_in(self, instance: Instance, path: str, password: str) -> int:
        fields = {"X-Forwarded-For": self.address, "Authorization": f"Basic {password}"}
        return instance.ask(path, fields=fields).status

    def admitted(self, instance: Instance, path: str = "/address", requests: int = 8) -> int:
        return sum(self.ask(instance, path).status != 429 for _ in range(requests))


def has_arrived(sender: Instance, receiver: Instance) -> Callable[[], bool]:
    """Return a condition that holds once a count that is sent from now on has arrived."""
    client, calls = Client(), count(1)

    def is_charged() -> bool:
        client.ask(sender, "/marker")
        return f"r={1000 - next(calls)};" not in client.ask(receiver, "/marker").headers["RateLimit"]

    return is_charged


def wait_for_counts(sender: Instance, receiver: Instance) -> None:
    """Wait for two counts in turn, because each worker passes on its own."""
    for _ in range(2):
        until(has_arrived(sender, receiver), f"the counts of {sender.name} to reach {receiver.name}")


class Pair(NamedTuple):
    a: Instance
    b: Instance
    network: Proxy

    def missing(self) -> list[str]:
        return list(self.a.admin("/v1/status").json()["counts_missing_from"])

    def wait_until_sharing(self) -> None:
        wait_for_counts(self.a, self.b)
        wait_for_counts(self.b, self.a)

    def admitted_on_each(self, path: str = "/address") -> tuple[int, int]:
        """Let a client use up its limit on one member, and then on the other."""
        client = Client()
        first = client.admitted(self.a, path)
        wait_for_counts(self.a, self.b)
        return first, client.admitted(self.b, path)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with ExitStack() as stack:
        directory = tmp_path_factory.mktemp("limits")
        backend = stack.enter_context(closing(Backend("app")))
        network = stack.enter_context(closing(Proxy(directory)))
        members = Cluster(
            directory, CONFIG % backend.address, "abcd", network=network, more="voters = 5", workers=2
        )
        stack.callback(members.end)
        members.start()
        for name in "cd":
            members[name].end()
        yield Pair(members["a"], members["b"], network)


@pytest.fixture
def pair(cluster: Pair) -> Pair:
    cluster.wait_until_sharing()
    return cluster


def test_client_has_one_limit_and_true_headers(pair: Pair) -> None:
    client = Client()
    assert client.admitted(pair.a, requests=3) == 3
    wait_for_counts(pair.a, pair.b)

    assert client.ask(pair.b).headers["RateLimit"] == '"default";r=1;t=0'
    assert client.admitted(pair.b) == 1
    wait_for_counts(pair.b, pair.a)

    assert 3500 < int(client.ask(pair.a).headers["Retry-After"]) <= 3600
    assert Client().admitted(pair.a) == 5


def test_api_key_has_one_limit_from_any_address(pair: Pair) -> None:
    def is_shared() -> bool:
        first, second = Client(), Client()
        second.key = first.key
        first.admitted(pair.a, "/key")
        wait_for_counts(pair.a, pair.b)
        return second.admitted(pair.b, "/key") == 0

    until(is_shared, "the members to agree on the secret of the digests")


def test_client_has_one_login_limit_and_pays_once_for_a_password(pair: Pair) -> None:
    def is_paid_once() -> bool:
        client = Client()
        assert [client.log_in(pair.a, path, "a!") for path in ("/200", "/200", "/401")] == [200, 200, 401]
        wait_for_counts(pair.a, pair.b)
        statuses = [client.log_in(pair.b, "/401", password) for password in ("a!", "b!", "c!")]
        assert statuses[-1] == 429
        return statuses == [401, 401, 429]

    until(is_paid_once, "the members to agree on the secret of the digests")


def test_lockout_is_listed_and_ended_on_all_members(pair: Pair) -> None:
    client = Client()
    assert [client.log_in(pair.a, "/401", each) for each in ("a!", "b!")] == [401, 401]
    wait_for_counts(pair.a, pair.b)

    [line] = [
        each
        for each in lb(pair.b, "client", "list").out.splitlines()
        if each.startswith(f"{client.address} ")
    ]
    assert "by route.login" in line
    assert "for 59m" in line or "for 1h" in line

    result = lb(pair.b, "client", "unblock", client.address)

    assert f"{client.address} may still be locked out on c, d" in result.err
    assert [client.log_in(each, "/200", "c!") for each in (pair.a, pair.b)] == [200, 200]


def test_saved_page_is_fresh_on_every_member(pair: Pair) -> None:
    def is_cached(path: str) -> bool:
        return "; hit" in pair.b.ask(path).headers["Cache-Status"]

    for path in "/page/saved", "/page/other":
        until(partial(is_cached, path), "a cache hit")

    assert pair.a.ask("/page/saved", "POST").status == 200
    wait_for_counts(pair.a, pair.b)

    assert (is_cached("/page/saved"), is_cached("/page/other")) == (False, True)
    until(partial(is_cached, "/page/saved"), "the new page to be stored")


def test_instance_scope_is_not_shared(pair: Pair) -> None:
    assert pair.admitted_on_each("/own") == (2, 2)


def test_status_names_the_members_whose_counts_are_missing(pair: Pair) -> None:
    until(lambda: pair.missing() == ["c", "d"], "the counts of b to be complete")

    assert "rate limits are missing counts from c, d, so a client can" in lb(pair.a, "status").out


@pytest.mark.parametrize("fault", ["cut off", "paused"])
def test_each_side_of_a_partition_has_one_whole_limit(pair: Pair, fault: str) -> None:
    client = Client()

    with ExitStack() as stack:
        stack.callback(pair.network.heal)
        if fault == "paused":
            stack.enter_context(suspended(pair.b.controller()))
        else:
            pair.network.isolate("b", "a")
        assert (client.admitted(pair.a), client.admitted(pair.b)) == (5, 5)
        until(lambda: "b" in pair.missing(), "a to miss the counts of b")

    pair.wait_until_sharing()
    assert pair.admitted_on_each() == (5, 0)


def test_counts_outlive_a_controller(pair: Pair) -> None:
    client = Client()
    client.admitted(pair.a)
    wait_for_counts(pair.a, pair.b)

    old = pair.b.controller()
    os.kill(old, signal.SIGKILL)
    until(lambda: pair.b.children("controller") not in ([], [old]), "a new controller")
    pair.b.ready(may_lack_cluster=True)
    pair.wait_until_sharing()

    assert client.admitted(pair.b) == 0


def test_sharing_resumes_after_a_restart_and_an_upgrade(pair: Pair) -> None:
    pair.b.end()
    pair.b.start()
    assert lb(pair.a, "upgrade").status == 0
    pair.a.wait_upgraded()
    pair.wait_until_sharing()

    assert pair.admitted_on_each() == (5, 0)


def test_reload_keeps_the_counts_unless_the_burst_changes(pair: Pair) -> None:
    client, config = Client(), pair.b.path.read_text()
    client.admitted(pair.a)
    wait_for_counts(pair.a, pair.b)

    def reload(text: str) -> None:
        pair.b.path.write_text(text)
        assert lb(pair.b, "reload").status == 0

    try:
        reload(config.replace("burst = 5,", 'burst = 5, policy = "new",'))
        assert client.ask(pair.b).headers["RateLimit"].startswith('"new";r=0')
        reload(config.replace("burst = 5,", "burst = 6,"))
        assert client.admitted(pair.b) == 6
        assert pair.admitted_on_each() == (5, 6)
        until(lambda: "b" in pair.missing(), "a to notice the other limit")
    finally:
        reload(config)


def test_members_of_an_external_store_share_a_limit(tmp_path: Path) -> None:
    with ExitStack() as stack:
        backend, store = stack.enter_context(closing(Backend("app"))), Etcd(tmp_path)
        stack.callback(store.kill)
        store.start()
        a, b = (Instance(tmp_path / name, name) for name in "ab")
        for each in a, b:
            stack.callback(each.end)
            each.configure(CONFIG % backend.address, {}, more=f'store = "{store.url}"')
            each.launch()
        for each in a, b:
            each.ready()
        wait_for_counts(a, b)
        store.kill()

        client = Client()
        assert client.admitted(a) == 5
        wait_for_counts(a, b)
        assert client.admitted(b) == 0
