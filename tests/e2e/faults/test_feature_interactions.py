"""
Features keep their state and their guarantees when they meet each other, or a change of the cluster.

One config has a site for each feature. `tests/feature_matrix.toml` cites these tests.
"""

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Make, Shared
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import TOKEN, Backend, Daemon, HttpResponse, ask, free_ports, is_alive, until
from harness.daemons.programs import lb
from harness.store_servers import Etcd

CONFIG = """
[listener.web]
address = "127.0.0.1:${PORT}"

[site.shop]
host = "shop.test"
runtime_hosts.allow = "*.customers.test"
tls = false
backends = ["ONE", "TWO"]
deny = "/private/"
EXTRA

[site_defaults]
plugins = { use = "header_filter", deny.user-agent = "*Crawler*" }

[site.moved]
host = "moved.test"
tls = false
respond.status = 404
plugins = { use = "redirect_map", paths."/old" = "/new" }

[site.moved.route.office]
client = "127.0.0.0/8"
respond.status = 204
plugins = { use = "headers", response.set.X-Target = "{target}" }

[site.apps]
runtime_hosts = { allow = "*.apps.test", own_backends = true }
tls = false
EXTRA

[site.closed]
host = "closed.test"
tls = false
backends = ["ONE", "TWO"]
EXTRA

[listener.db]
address = "127.0.0.1:${DB_PORT}"
protocol = "tcp"
upstream = "db"

[upstream.db]
backends = ["ONE", "TWO"]
primary = "elect"
without_quorum = "serve"
health = { path = "/healthz", interval = "300ms", timeout = "30s" }
limits.queue_timeout = "120s"

[site.queue]
host = "queue.test"
tls = false
upstream = "queue"
EXTRA

[upstream.queue]
backends = ["ONE", "TWO"]
limits = { wait_for_backend = true, queue_timeout = "120s" }
"""
ADDED_SITE = '[site.added]\nhost = "added.test"\ntls = false\nrespond.status = 204\n'
CACHE = 'cache.default_ttl = "1h"'
STICKY = 'plugins = { use = "sticky", secret = "0123456789abcdef0123456789abcdef" }'
CUSTOMER, APP = "a.customers.test", "a.apps.test"
MAINTENANCE = "/v1/sites/closed/maintenance"


def config_for(farm: list[Backend], extra: str = "") -> str:
    """Return the config, with the line `extra` in each site."""
    return CONFIG.replace("ONE", farm[0].address).replace("TWO", farm[1].address).replace("EXTRA", extra)


def get(member: Daemon, host: str, path: str = "/", cookie: str = "") -> HttpResponse:
    return member.ask(path, fields={"Host": host} | ({"Cookie": cookie} if cookie else {}))


def change(member: Daemon, method: str, path: str, **body: Any) -> None:
    """Make a change, and wait until all members have applied it. A new leader may refuse it at first."""

    def is_accepted() -> bool:
        response = member.admin(f"{path}{'&' if '?' in path else '?'}wait=all", method, body=body or None)
        assert response.status < 300 or response.status in (409, 503, 504), response.text
        return response.status < 300

    until(is_accepted, lambda: f"{method} {path}\n{member.log()}")
    member.tick()


def added_site_returns(member: Daemon, status: int) -> bool:
    return get(member, "added.test").status == status


def accepts_a_write(member: Instance) -> bool:
    return member.put("10.9.9.9:80", upstream="closed").status < 300


def set_queue_backend(member: Daemon, backend: Backend, state: str) -> None:
    change(member, "PATCH", f"/v1/upstreams/queue/backends/{backend.address}?force=true", state=state)


@contextlib.contextmanager
def waiting_request(
    member: Daemon, path: str = "/", cookie: str = "", site: str = "queue"
) -> Iterator[Future[HttpResponse]]:
    """Send a request, and wait until it is in the queue."""
    pool = ThreadPoolExecutor(1)
    response = pool.submit(get, member, f"{site}.test", path, cookie)
    try:
        until(lambda: f'lb_queue_length{{upstream="{site}"}} 1' in member.admin("/metrics").text, member.log)
        yield response
    finally:
        pool.shutdown(wait=False)


def site_rules_hold(member: Daemon) -> bool:
    """Whether the shared filter, the redirect table, the route by address and its placeholder all work."""
    return (
        member.ask("/", fields={"Host": "moved.test", "User-Agent": "A Crawler"}).status == 403
        and get(member, "moved.test", "/old").headers["Location"] == "/new"
        and get(member, "moved.test", "/a?b").headers["X-Target"] == "/a?b"
    )


class Features:
    """Puts each feature of a cluster into a state that the config file alone would not produce."""

    def __init__(self, cluster: Cluster, farm: list[Backend]) -> None:
        self.cluster = cluster
        self.one, self.two = farm

    def turn_on(self) -> None:
        """Add the names, close a site, move the primary, and leave `queue` without a usable backend."""
        member = self.cluster["a"]
        change(member, "PUT", f"/v1/sites/shop/hosts/{CUSTOMER}")
        own = {"address": self.two.address, "labels": {"host": APP}}
        change(member, "PUT", "/v1/upstreams/apps/backends/own", **own)
        change(member, "PUT", MAINTENANCE)
        change(member, "PUT", "/v1/upstreams/db/primary", backend=self.two.address)
        for backend in (self.one, self.two):
            set_queue_backend(member, backend, "disabled")
        self.cluster.wait_on_all(self.are_on, "the state of each feature")

    def turn_off(self, member: Instance) -> None:
        """Undo `turn_on` through `member`, which shows that each command works."""
        change(member, "DELETE", f"/v1/sites/shop/hosts/{CUSTOMER}")
        change(member, "DELETE", "/v1/upstreams/apps/backends/own?force=true")
        change(member, "DELETE", MAINTENANCE)
        change(member, "PUT", "/v1/upstreams/db/primary", backend=self.one.address)
        set_queue_backend(member, self.one, "active")
        expected = {"site": (200, 403), "name": (404, 404), "own": 503, "closed": 200, "primary": {"a"}}
        self.cluster.wait_on_all(lambda each: self.observe(each) == expected, str(expected))

    def observe(self, member: Daemon) -> dict[str, object]:
        """Return what clients of `member` see of each feature."""
        assert site_rules_hold(member)
        own = get(member, APP)
        return {
            "site": (get(member, "shop.test").status, get(member, "shop.test", "/private/a").status),
            "name": (get(member, CUSTOMER).status, get(member, CUSTOMER, "/private/a").status),
            "own": own.text if own.status == 200 else own.status,
            "closed": get(member, "closed.test").status,
            "primary": {ask(int(member.environ["DB_PORT"])).text for _ in range(3)},
        }

    ON = {"site": (200, 403), "name": (200, 403), "own": "b", "closed": 503, "primary": {"b"}}  # noqa: RUF012

    def are_on(self, member: Daemon) -> bool:
        return self.observe(member) == self.ON

    def check_until(self, member: Daemon, is_done: Callable[[], object], what: str) -> None:
        """Check that no client of `member` sees a change, until and after `is_done`."""

        def check() -> object:
            result = is_done()
            try:
                assert self.observe(member) == self.ON
            except OSError as error:  # `until` would try again.
                raise AssertionError(what) from error
            return result

        until(check, lambda: f"{what}\n{member.log()}")

    def check_figures(self, asked: Daemon) -> None:
        """Check that the figures count one request for each running member, and name the other members."""
        members = [each for each in self.cluster if each.is_running]
        names = [each.name for each in members]

        def count() -> int:
            shown = asked.admin("/v1/upstreams/shop?instance=*").json()
            return sum(each["requests"] for each in shown["backends"])

        def coverage() -> Any:
            return asked.admin("/v1/overview?instance=*").json()["coverage"]

        until(lambda: sorted(coverage()["instances"]) == names, lambda: str(coverage()))
        assert set(coverage()["unresponsive"]) == self.cluster.instances.keys() - names
        for each in members:
            each.tick()
        expected = count() + len(members)
        assert {get(each, "shop.test").status for each in members} == {200}
        until(lambda: count() == expected, lambda: f"{expected} requests, and not {count()}")


@contextlib.contextmanager
def cluster_of(directory: Path, farm: list[Backend]) -> Iterator[Cluster]:
    made = Cluster(directory, config_for(farm), token=TOKEN)
    for member in made:
        member.environ = {"PORT": str(member.port), "DB_PORT": str(free_ports(1)[0])}
    with running(made):
        yield made


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Cluster]:
    with cluster_of(tmp_path_factory.mktemp("three"), farm) as made:
        yield made


@pytest.fixture
def features(three: Cluster, farm: list[Backend]) -> Features:
    made = Features(three.restore_all(), farm)
    made.turn_on()
    return made


@pytest.mark.heavy
def test_reload_keeps_the_state_of_each_feature(features: Features) -> None:
    member = features.cluster["b"]
    config = member.config
    with waiting_request(member) as waiter:
        for text, status in ((config + ADDED_SITE, 204), (config, 404)):
            member.write(text)
            member.send(signal.SIGHUP)
            features.check_until(member, partial(added_site_returns, member, status), "the reload")
        features.check_figures(member)
        features.turn_off(member)
        assert waiter.result().text == "a"


def test_rollout_and_rollback_keep_the_state_of_each_feature(features: Features) -> None:
    cluster, member = features.cluster, features.cluster.followers()[0]

    def await_added_site(status: int) -> None:
        for each in cluster:
            features.check_until(each, partial(added_site_returns, each, status), "the config")

    with waiting_request(member) as waiter:
        body = {"config": cluster.config + ADDED_SITE, "name": "new.toml"}
        rollout = member.admin("/v1/rollouts", "POST", body=body)
        assert rollout.status == 201, rollout.text
        await_added_site(204)
        features.check_figures(member)
        assert member.admin(f"/v1/rollouts/{rollout.json()['id']}/rollback", "POST", body={}).status == 200
        await_added_site(404)
        features.turn_off(member)
        assert waiter.result().text == "a"


def test_rollback_brings_a_removed_site_back_with_its_names_and_its_maintenance(features: Features) -> None:
    cluster, member = features.cluster, features.cluster.followers()[0]
    renamed = cluster.config.replace("site.shop", "site.store").replace("site.closed", "site.open")
    rollout = member.admin("/v1/rollouts?force=true", "POST", body={"config": renamed, "name": "new.toml"})
    assert rollout.status == 201, rollout.text
    expected = features.ON | {"name": (404, 404), "closed": 200}
    cluster.wait_on_all(lambda each: features.observe(each) == expected, str(expected))

    assert member.admin(f"/v1/rollouts/{rollout.json()['id']}/rollback", "POST", body={}).status == 200

    cluster.wait_on_all(features.are_on, "the state before the rollout")


def test_upgrade_of_the_leader_keeps_the_state_of_each_feature(features: Features) -> None:
    member = features.cluster.leader()
    old_workers = member.workers()

    member.send(signal.SIGUSR2)

    features.check_until(member, lambda: not any(map(is_alive, old_workers)), "the upgrade")
    member.wait_upgraded()
    for each in features.cluster:
        features.check_figures(each)
    with waiting_request(member) as waiter:
        features.turn_off(member)
        assert waiter.result().text == "a"
    member.end()  # Later tests wait for a member's exit, which works only for its first supervisor.
    until(lambda: not member.is_running, "the exit")


def test_restore_brings_back_names_and_backends_but_not_the_primary(features: Features) -> None:
    cluster, member = features.cluster, features.cluster.followers()[0]
    set_queue_backend(member, features.two, "active")
    backup = member.admin("/v1/cluster/backup").json()
    features.turn_off(member)
    change(member, "PUT", "/v1/sites/shop/hosts/later.customers.test")
    for backend in (features.one, features.two):
        set_queue_backend(member, backend, "disabled")

    with waiting_request(member) as waiter:
        assert member.admin("/v1/cluster/restore", "POST", body=backup).status == 200
        assert waiter.result().text == "b"

    expected = features.ON | {"primary": {"a"}}
    cluster.wait_on_all(lambda each: features.observe(each) == expected, str(expected))
    assert {get(each, "later.customers.test").status for each in cluster} == {404}
    features.check_figures(member)


def check_without_a_quorum(features: Features, member: Instance, error_codes: set[str]) -> None:
    """Check that changes fail with `error_codes`, and that a crash or a restart changes nothing."""
    features.check_until(member, lambda: not member.status()["quorum"], "the loss of the quorum")
    for method, path, body in (
        ("DELETE", f"/v1/sites/shop/hosts/{CUSTOMER}", None),
        ("DELETE", MAINTENANCE, None),
        ("PUT", "/v1/upstreams/db/primary", {"backend": features.one.address}),
    ):
        assert member.admin(path, method, body=body).json()["code"] in error_codes
    features.check_figures(member)
    os.kill(member.controller(), signal.SIGKILL)
    features.check_until(member, lambda: "controller restarted" in member.log(), "a new controller")
    member.stop()
    member.launch()
    assert until(lambda: features.observe(member), member.log) == features.ON


def test_member_without_a_quorum_keeps_the_state_of_each_feature(features: Features) -> None:
    cluster = features.cluster
    member, other = cluster.followers()
    for each in (other, cluster.leader()):
        each.end()

    check_without_a_quorum(features, member, {"no-quorum"})

    with waiting_request(member) as waiter:
        cluster.restore_all()
        features.turn_off(member)
        assert waiter.result().text == "a"


def test_recovery_from_a_lost_quorum_keeps_the_state_of_each_feature(
    tmp_path: Path, farm: list[Backend]
) -> None:
    with cluster_of(tmp_path, farm) as cluster:
        features = Features(cluster, farm)
        features.turn_on()
        member, other = cluster.followers()
        lost = [other, cluster.leader()]
        for each in lost:
            each.end()

        def is_recovered() -> bool:
            body = {"lost": [each.name for each in lost]}
            return member.admin("/v1/cluster/recover", "POST", body=body).status == 200

        with waiting_request(member) as waiter:
            features.check_until(member, is_recovered, "the recovery")
            features.check_until(member, lambda: member.status()["quorum"], "a quorum of one")
            features.turn_off(member)
            assert waiter.result().text == "a"


def test_each_feature_moves_to_an_external_store_and_survives_its_outage(
    tmp_path: Path, farm: list[Backend]
) -> None:
    store = Etcd(tmp_path)
    with contextlib.ExitStack() as stack:
        stack.callback(store.kill)
        store.start()
        cluster = stack.enter_context(cluster_of(tmp_path, farm))
        features, member = Features(cluster, farm), cluster["b"]
        features.turn_on()

        migration = lb(member, "cluster", "migrate", "--to", store.url, config=False)
        assert migration.status == 0, migration.err
        for each in cluster:
            each.configure(cluster.config, cluster.members, more=f'store = "{store.url}"')
            each.send(signal.SIGHUP)
        for each in cluster:
            features.check_until(each, partial(accepts_a_write, each), "the store")
        change(member, "DELETE", "/v1/upstreams/closed/backends/10.9.9.9:80")
        features.check_figures(member)
        store.kill()
        # A member retries a write until its deadline. If an attempt is in flight at that moment, the
        # member cannot yet know that the store will refuse the connection.
        check_without_a_quorum(features, member, {"no-quorum", "unknown-outcome"})

        with waiting_request(member) as waiter:
            store.start()
            features.turn_off(member)
            assert waiter.result().text == "a"
        features.turn_on()


# --- On one instance ----------------------------------------------------------------------------


@pytest.mark.heavy
def test_request_that_waits_in_an_old_worker_gets_its_backend_or_a_503(daemon: Make) -> None:
    """An old worker learns of no changes, but it still tries the backends that it knows."""
    [port] = free_ports(1)
    config = '[listener.web]\naddress = "127.0.0.1:{port}"\n'
    for name, backends in (("queue", f'"127.0.0.1:{port}"'), ("empty", "")):
        config += f'[route.{name}]\nhost = "{name}.test"\nupstream = "{name}"\n[upstream.{name}]\n'
        config += f'backends = [{backends}]\nlimits = {{ wait_for_backend = true, queue_timeout = "120s" }}\n'
    member = daemon(config, workers=1, node='drain_timeout = "5s"').start()

    with waiting_request(member) as restarting, waiting_request(member, site="empty") as hopeless:
        member.send(signal.SIGUSR2)
        until(lambda: "upgrade: done" in member.log(), member.log)
        with contextlib.closing(Backend("late", port=port)):
            assert restarting.result().text == "late"
        assert hopeless.result().status == 503


def serve(shared: Shared, farm: list[Backend], extra: str) -> Daemon:
    config = config_for(farm, extra).replace("${PORT}", "{port}")
    return shared(config.replace("${DB_PORT}", str(free_ports(1)[0])))


def start_session(member: Daemon, host: str, backend: Backend) -> str:
    """Return the cookie of a new session on `backend`."""
    response = until(lambda: (each := get(member, host)).text == backend.name and each, "a session")
    return response.headers["Set-Cookie"].partition(";")[0]


def session_backends(member: Daemon, host: str, cookie: str) -> set[str]:
    return {get(member, host, cookie=cookie).text for _ in range(8)}


def test_reload_of_own_backends_never_gives_a_name_the_backend_of_another(
    shared: Shared, farm: list[Backend]
) -> None:
    member, (one, two) = serve(shared, farm, CACHE), farm
    divided = member.config

    def reload(config: str) -> None:
        member.write(config)
        assert member.admin("/v1/config/reload", "POST").status == 200

    def responses() -> list[set[str]]:
        paths = [f"/page{number}" for number in range(4)]
        return [{get(member, host, path).text for path in paths} for host in (APP, "c.apps.test")]

    change(member, "PUT", "/v1/upstreams/apps/backends/own", address=one.address, labels={"host": APP})
    change(member, "PUT", "/v1/sites/apps/hosts/c.apps.test")
    own, [unavailable] = responses()
    assert (own, get(member, "c.apps.test").status) == ({"a"}, 503)

    reload(divided.replace(", own_backends = true }", " }\nbackends = []"))
    assert responses() == [{unavailable}] * 2
    change(member, "PUT", "/v1/upstreams/apps/backends/common", address=two.address)
    assert responses() == [{"b"}] * 2

    reload(divided)
    assert responses() == [{"a"}, {unavailable}]


def test_cached_response_does_not_wait_for_a_backend(shared: Shared, farm: list[Backend]) -> None:
    member, (one, two) = serve(shared, farm, CACHE), farm
    set_queue_backend(member, two, "disabled")
    assert get(member, "queue.test", "/old").text == "a"

    set_queue_backend(member, one, "disabled")

    with waiting_request(member, "/new") as waiter:
        assert get(member, "queue.test", "/old").text == "a"
        set_queue_backend(member, two, "active")
        assert waiter.result().text == "b"
    assert "Age" in get(member, "queue.test", "/new").headers


def test_figures_count_a_cache_hit_for_its_site_but_for_no_backend(
    shared: Shared, farm: list[Backend]
) -> None:
    member = serve(shared, farm, CACHE)

    def counts() -> tuple[int, int]:
        member.tick()
        backends = member.admin("/v1/upstreams/shop?instance=*").json()["backends"]
        traffic = member.admin("/v1/status?instance=*").json()["traffic"]
        return traffic["requests"], sum(each["requests"] for each in backends)

    requests, forwarded = counts()
    assert ["Age" in get(member, "shop.test", "/counted").headers for _ in range(3)] == [False, True, True]
    until(lambda: counts() == (requests + 3, forwarded + 1), lambda: str(counts()))


def test_sessions_of_a_site_survive_maintenance(shared: Shared, farm: list[Backend]) -> None:
    member = serve(shared, farm, STICKY)
    cookie = start_session(member, "closed.test", farm[1])

    change(member, "PUT", MAINTENANCE)
    closed = get(member, "closed.test", cookie=cookie)
    change(member, "DELETE", MAINTENANCE)

    assert (closed.status, closed.headers["Set-Cookie"]) == (503, None)
    assert session_backends(member, "closed.test", cookie) == {"b"}


def test_session_stays_within_its_runtime_host(shared: Shared, farm: list[Backend]) -> None:
    member, (one, two) = serve(shared, farm, STICKY), farm
    change(member, "PUT", f"/v1/sites/shop/hosts/{CUSTOMER}")
    for key, host, backend in (("a1", APP, one), ("a2", APP, two), ("b1", "b.apps.test", one)):
        path = f"/v1/upstreams/apps/backends/{key}"
        change(member, "PUT", path, address=backend.address, labels={"host": host})

    assert session_backends(member, CUSTOMER, start_session(member, CUSTOMER, two)) == {"b"}
    cookie = start_session(member, APP, two)
    for host, expected in ((APP, "b"), ("b.apps.test", "a"), (APP, "b")):
        assert session_backends(member, host, cookie) == {expected}


def test_waiting_request_moves_its_session_to_the_first_usable_backend(
    shared: Shared, farm: list[Backend]
) -> None:
    member, (one, two) = serve(shared, farm, STICKY), farm
    cookie = start_session(member, "queue.test", two)
    for backend in farm:
        set_queue_backend(member, backend, "disabled")

    with waiting_request(member, cookie=cookie) as waiter:
        set_queue_backend(member, one, "active")
        response = waiter.result()
    set_queue_backend(member, two, "active")

    assert response.text == "a"
    assert session_backends(member, "queue.test", response.headers["Set-Cookie"].partition(";")[0]) == {"a"}
