"""Real instances send all connections to one primary, and `health.close` reaches every connection."""

import contextlib
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import Make, MakeGroup, Shared
from harness.daemons.cluster import Cluster, Instance, suspended
from harness.daemons.daemon import Daemon, until
from harness.daemons.databases import Databases, connect, databases, write, write_once, writing
from harness.daemons.programs import lb
from harness.dns_server import DnsServer
from harness.store_servers import Etcd

ELECT = 'primary = "elect"\nwithout_quorum = "serve"'
FOLLOW, STOP = 'primary = "follow"', '\nwithout_quorum = "stop"'
NO_PANIC, CLOSE = 'panic_threshold = "0%"', "close = true"


@pytest.fixture
def db() -> Iterator[Databases]:
    with databases() as made:
        yield made


def upstream(one: Daemon) -> Any:
    return one.admin("/v1/upstreams/app").json()


def alarms(one: Daemon) -> set[str]:
    return {each["alarm"] for each in one.admin("/v1/status").json()["alarms"]}


def await_candidates(one: Daemon, count: int) -> None:
    until(lambda: len(upstream(one)["primary"]["candidates"]) == count, f"{count} candidates")


def await_queued(one: Daemon) -> None:
    until(lambda: one.admin("/v1/overview").json()["upstreams"][0]["queue"], "a queued connection")


def test_failover_moves_every_connection_to_one_backend_and_never_back(shared: Shared, db: Databases) -> None:
    one = shared(db.config(ELECT))
    with connect(one) as old:
        assert write(old) == "a"
        db.a.passes = False
        until(lambda: write(old) == "", "the reset")
    with connect(one) as new:
        assert {write(new), *(write_once(one) for _ in range(8))} == {"b"}
        db.a.passes = True
        await_candidates(one, 3)
        assert (write(new), write_once(one)) == ("b", "b")

    assert db.sequence() == "ab"
    assert f"app: primary {db.b.address} for " in lb(one, "status").out
    assert "2 standbys" in lb(one, "status").out
    metrics = one.admin("/metrics").text
    assert f'lb_upstream_primary{{address="{db.b.address}",upstream="app"}} 1' in metrics
    assert f"audit: app: the primary is {db.b.address} (previously {db.a.address})" in one.log()
    assert lb(one, "explain", f"tcp://x:{one.port}").out.count("not the current primary") == 2
    until(lambda: '"outcome":"primary_changed"' in one.out.read_text(), "the log line")


def test_connections_wait_during_a_promotion(shared: Shared, db: Databases) -> None:
    db.only_pass(db.a)
    one = shared(db.config(FOLLOW + '\nlimits.queue_timeout = "60s"'))
    assert write_once(one) == "a"
    db.only_pass()
    until(lambda: "no-primary" in alarms(one), "the alarm")
    with connect(one) as held:
        await_queued(one)
        db.only_pass(db.c)
        assert write(held) == "c"
    assert db.sequence() == "ac"
    # `requests-queued` lasts until the controller next reads the workers' queue lengths.
    until(lambda: "requests-queued" not in alarms(one), "the end of the queue's alarm")
    status = lb(one, "status").out
    assert ("2 replicas" in status, "unhealthy" in status, alarms(one)) == (True, False, set())
    for command in (("backend", "list", "--per-instance"), ("explain", f"tcp://x:{one.port}")):
        table = lb(one, *command).out
        assert (table.count(" replica"), "unhealthy" in table) == (2, False), table


def test_explain_shows_the_roles_at_the_time_of_a_connection(shared: Shared, db: Databases) -> None:
    db.only_pass(db.a)
    db.c.answers = False
    one = shared(db.config(FOLLOW))
    until(lambda: re.search("1 replica\n.* unhealthy", lb(one, "status").out), "the status")
    logged = len(one.out.read_text())
    assert write_once(one) == "a"
    request_id = until(lambda: re.search(r'"id":"([^"]+)"', one.out.read_text()[logged:]), "the log line")[1]

    table = lb(one, "explain", request_id).out
    assert (table.count(" replica"), table.count("unhealthy")) == (1, 1), table

    db.b.answers, db.c.answers = False, True
    db.only_pass(db.c)
    until(lambda: f"app: primary {db.c.address} for " in lb(one, "status").out, "the failover")
    candidates = one.admin(f"/v1/requests/{request_id}").json()["candidates"]
    roles = {each["address"]: each.get("role") for each in candidates}
    assert roles == {db.a.address: "primary", db.b.address: "replica", db.c.address: None}


def test_a_drained_replica_is_unhealthy_only_while_it_is_down(shared: Shared, db: Databases) -> None:
    db.only_pass(db.a)
    one = shared(db.config(FOLLOW))
    assert lb(one, "backend", "drain", "app", db.b.address).status == 0

    until(lambda: re.search(f"{db.b.address}  drain.*, replica\n", lb(one, "status").out), "the replica")
    db.b.answers = False
    until(lambda: re.search(f"{db.b.address}  drain.*, unhealthy\n", lb(one, "status").out), "its failure")


def test_primary_whose_own_port_refuses_is_replaced(shared: Shared, db: Databases) -> None:
    one = shared(db.config(ELECT))
    assert write_once(one) == "a"
    db.a.close_own_port()
    until(lambda: write_once(one) == "b", "the failover")
    assert "own port does not: connection refused" in lb(one, "status").out


def test_status_names_the_override_for_a_check_without_an_answer(shared: Shared, db: Databases) -> None:
    db.only_pass(db.a)
    one = shared(db.config(FOLLOW))
    assert write_once(one) == "a"
    db.only_pass()
    until(lambda: "no-primary" in alarms(one), "the alarm")
    assert "force up" not in lb(one, "status").out, "a demoted primary must not be forced up"

    db.a.answers = False
    command = until(lambda: re.search("`lb (backend override .*? up)`", lb(one, "status").out), "the hint")[1]
    assert lb(one, *command.split()).status == 0
    assert write_once(one) == "a"
    assert lb(one, *command.replace(" up ", " auto ").split()).status == 0


def test_operator_settles_two_claimants(shared: Shared, db: Databases) -> None:
    db.only_pass(db.a, db.b)
    one = shared(db.config(FOLLOW))
    until(lambda: {"no-primary", "two-primaries"} <= alarms(one), "the alarms")

    refused = lb(one, "upstream", "switch", "app", db.c.address)
    assert (refused.status, "does not pass the health check" in refused.err) == (5, True)
    assert lb(one, "upstream", "switch", "app", db.b.address).status == 0
    with connect(one) as sock:
        assert write(sock) == "b"
        assert lb(one, "upstream", "switch", "app", db.a.address).status == 0
        until(lambda: write(sock) == "", "the reset")
    assert write_once(one) == "a"


def test_dual_stack_server_is_one_claimant(daemon: Make, db: Databases) -> None:
    db.add_ipv6_address(db.a)
    with DnsServer() as dns:
        dns.records["db.test.", "A"], dns.records["db.test.", "AAAA"] = [db.a.host], ["::1"]
        config = db.config(FOLLOW, backends=[f"db.test:{db.port}"])
        one = daemon(config, workers=1, node=f'resolver = "{dns.address}"').start()
        until(lambda: one.log().count("(db.test) is healthy") == 2, "both addresses")
        assert write_once(one) == "a"
        await_candidates(one, 1)

        dns.records["db.test.", "A"] = [db.a.host, db.b.host]
        until(lambda: "two-primaries" in alarms(one), "the alarm for a second IPv4 address")


def test_draining_the_primary_replaces_it(shared: Shared, db: Databases) -> None:
    one = shared(db.config(ELECT))
    with connect(one) as sock:
        assert write(sock) == "a"
        assert lb(one, "backend", "drain", "app", db.a.address).status == 0
        assert (write_once(one), write(sock)) == ("b", "")


def test_runtime_split_cannot_add_a_second_writer(shared: Shared, db: Databases) -> None:
    more = f'[route.db]\nlistener = "tcp"\nupstream = "app"\n[upstream.other]\nbackends = "{db.c.address}"\n'
    one = shared(db.config("") + more)
    assert lb(one, "split", "set", "db", "other=100%").status == 0
    assert write_once(one) == "c"

    one.write(db.config(ELECT) + more)
    assert lb(one, "reload").status == 0
    assert write_once(one) == "a"
    assert "would send writes to two backends" in lb(one, "split", "set", "db", "other=100%").err


def test_reload_adds_and_removes_the_setting(shared: Shared, db: Databases) -> None:
    one = shared(db.config(""))
    for keys, used in ((ELECT, {"a"}), ("", {"a", "b", "c"})):
        one.write(db.config(keys))
        assert lb(one, "reload").status == 0
        until(lambda used=used: {write_once(one) for _ in range(12)} == used, f"writes to {used}")  # type: ignore[misc]
    assert "has no primary to switch" in lb(one, "upstream", "switch", "app", db.a.address).err


@pytest.mark.parametrize(("keys", "health"), [(FOLLOW, ""), (NO_PANIC, CLOSE)])
def test_unchecked_backend_gets_no_connections(shared: Shared, db: Databases, keys: str, health: str) -> None:
    db.only_pass(db.b)
    for each in db.all:
        each.may_respond.clear()
    one = shared(db.config(keys + "\nlimits = { wait_for_backend = true, queue_timeout = '60s' }", health))
    with connect(one) as held:
        await_queued(one)
        for each in db.all:
            each.may_respond.set()
        assert write(held) == "b"


def test_health_close_does_not_fall_back_to_unchecked_backends(shared: Shared, db: Databases) -> None:
    for each in db.all:
        each.may_respond.clear()
    assert write_once(shared(db.config(NO_PANIC, CLOSE))) == ""


def test_health_close_still_checks_a_removed_backend(shared: Shared, db: Databases) -> None:
    db.only_pass(db.a)
    one = shared(db.config(NO_PANIC, CLOSE))
    until(lambda: write_once(one) == "a", "the first check")
    with connect(one) as sock:
        assert write(sock) == "a"
        assert lb(one, "backend", "remove", "app", db.a.address, "--force").status == 0
        one.tick()
        assert write(sock) == "a"
        db.a.passes = False
        until(lambda: write(sock) == "", "the reset")


@pytest.mark.parametrize(("keys", "health"), [(ELECT, ""), (NO_PANIC, CLOSE)])
def test_removed_upstream_loses_its_connections(
    shared: Shared, db: Databases, keys: str, health: str
) -> None:
    one = shared(db.config(keys, health))
    until(lambda: write_once(one), "the first check")
    with connect(one) as sock:
        assert write(sock)
        shared(db.config(""))  # This first loads a config without the upstream.
        until(lambda: write(sock) == "", "the reset")
    assert write_once(one)


@pytest.mark.parametrize(("keys", "health"), [(FOLLOW, ""), (NO_PANIC, CLOSE)])
def test_connections_leave_an_address_that_dns_has_dropped(
    daemon: Make, db: Databases, keys: str, health: str
) -> None:
    with DnsServer() as dns:
        dns.records["db.test.", "A"] = [db.a.host]
        config = db.config(keys, health, [f"db.test:{db.port}"])
        one = daemon(config, workers=1, node=f'resolver = "{dns.address}"').start()
        with connect(one) as sock:
            assert write(sock) == "a"
            dns.records["db.test.", "A"] = [db.b.host]
            until(lambda: write_once(one) == "b", "the new address")
            db.a.passes = False
            until(lambda: write(sock) == "", "the reset")


@pytest.mark.parametrize(("keys", "health"), [(FOLLOW, ""), (NO_PANIC, CLOSE)])
def test_draining_workers_of_an_upgrade_leave_a_demoted_primary(
    daemon: Make, db: Databases, keys: str, health: str
) -> None:
    db.only_pass(db.a)
    one = daemon(db.config(keys, health), workers=1, node='drain_timeout = "10m"').start()
    with connect(one) as old:
        assert write(old) == "a"
        assert lb(one, "upgrade").status == 0
        one.wait_upgraded()
        assert (write_once(one), write(old)) == ("a", "a")
        db.only_pass(db.b)
        until(lambda: write_once(one) == "b", "the new primary")
        if keys == FOLLOW:
            assert write(old) == ""
        until(lambda: write(old) == "", "the reset")


def test_primary_survives_restarts_but_is_checked_first(daemon: Make, db: Databases) -> None:
    one = daemon(db.config(ELECT), workers=1).start()
    await_candidates(one, 3)
    assert lb(one, "upstream", "switch", "app", db.c.address).status == 0
    with connect(one) as sock:
        assert write(sock) == "c"
        os.kill(one.controller(), signal.SIGKILL)
        until(lambda: "controller restarted" in one.log(), "a new controller")
        one.ready()
        assert (write(sock), write_once(one)) == ("c", "c")
    for passing, expected in ((db.all, "c"), ([db.b], "b")):
        one.send(signal.SIGTERM)
        one.wait()
        db.only_pass(*passing)
        one.launch()
        assert until(lambda: write_once(one), "a write") == expected


def await_writes(db: Databases, cluster: Cluster, name: str, but: Daemon | None = None) -> None:
    for each in cluster:
        if each is not but:
            until(lambda each=each: write_once(each) == name, lambda: f"writes to {name}\n{cluster.log()}")  # type: ignore[misc]


def test_cluster_agrees_although_its_checks_differ(group: MakeGroup, db: Databases) -> None:
    cluster = group(db.config(ELECT, 'host = "NAME.test"'), workers=1)
    for each in cluster:
        each.write(each.config.replace("NAME", each.name))
    cluster.start()
    await_candidates(cluster["a"], 3)
    assert lb(cluster["b"], "upstream", "switch", "app", db.a.address).status == 0
    await_writes(db, cluster, "a")
    db.writes.clear()
    with writing(*cluster):
        db.a.failing_for = "c.test"
        until(lambda: "primary-disputed" in alarms(cluster["c"]), "the alarm")
        await_writes(db, cluster, "a")
        db.a.passes = False
        await_writes(db, cluster, "b")
        db.a.passes, db.a.failing_for = True, "nobody"
        await_candidates(cluster["a"], 3)
        await_writes(db, cluster, "b")
    assert db.sequence() == "ab"


@pytest.mark.parametrize("victim", ["leader", "follower"])
def test_stop_covers_a_member_that_has_lost_the_cluster(group: MakeGroup, db: Databases, victim: str) -> None:
    db.only_pass(db.a)
    cluster = group(db.config(FOLLOW + STOP), workers=1).start()
    await_writes(db, cluster, "a")
    lost = cluster.leader() if victim == "leader" else cluster.followers()[0]
    with writing(*cluster):
        with suspended(lost.controller()):  # Its worker continues to relay.
            db.only_pass(db.b)
            await_writes(db, cluster, "b", but=lost)
        await_writes(db, cluster, "b")
    assert db.sequence() == "ab"


def test_serve_fails_over_without_a_quorum_and_keeps_the_result(group: MakeGroup, db: Databases) -> None:
    cluster = group(db.config(ELECT), workers=1).start()
    await_candidates(cluster["a"], 3)
    assert lb(cluster["a"], "upstream", "switch", "app", db.a.address).status == 0
    await_writes(db, cluster, "a")
    with contextlib.ExitStack() as stack:
        for name in "bc":
            stack.enter_context(suspended(cluster[name].controller()))
        until(lambda: "primary-disputed" in alarms(cluster["a"]), "the alarm")
        assert write_once(cluster["a"]) == "a"
        db.only_pass(db.b)
        until(lambda: write_once(cluster["a"]) == "b", "a failover")
        assert lb(cluster["a"], "upstream", "switch", "app", db.b.address).status != 0
    await_writes(db, cluster, "b")
    until(lambda: "primary-disputed" not in alarms(cluster["a"]), "the end of the alarm")


def test_old_primary_that_claims_the_role_again_gets_no_writes(group: MakeGroup, db: Databases) -> None:
    db.only_pass(db.a)
    cluster = group(db.config(FOLLOW), workers=1).start()
    await_writes(db, cluster, "a")
    lost = cluster.leader()
    others = [each for each in cluster if each is not lost]
    with writing(*others):
        lost.send_all(signal.SIGKILL)
        db.only_pass(db.b)
        await_writes(db, cluster, "b", but=lost)
        db.a.passes = True
        until(lambda: all("two-primaries" in alarms(each) for each in others), "the alarm")
        await_writes(db, cluster, "b", but=lost)
    assert db.sequence() == "ab"


def test_instances_on_an_external_store_agree(tmp_path: Path, db: Databases) -> None:
    store, pair = Etcd(tmp_path), [Instance(tmp_path / name, name, workers=1) for name in "ab"]

    def await_both(name: str) -> None:
        until(lambda: {write_once(each) for each in pair} == {name}, f"writes to {name}")

    db.only_pass(db.a)
    with contextlib.ExitStack() as stack:
        store.start()
        stack.callback(store.kill)
        for each in pair:
            each.configure(db.config(FOLLOW + STOP), {}, more=f'store = "{store.url}"')
            stack.callback(each.end)
            each.start()
        await_both("a")
        with writing(*pair):
            db.only_pass(db.b)
            await_both("b")
    assert db.sequence() == "ab"
