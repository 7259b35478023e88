"""Real instances keep requests in their zones, and show that. Each backend is named after its zone."""

import re
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.cluster import Cluster
from harness.daemons.daemon import TOKEN, Backend, Daemon, connection_to, under_load
from harness.daemons.programs import lb
from harness.waiting import until

ZONES = '[zones]\na = "127.0.1.0/24"\nb = "127.0.2.0/24"\n'
SWAPPED_ZONES = '[zones]\nb = "127.0.1.0/24"\na = "127.0.2.0/24"\n'
IN_ZONE_A = 'zone = "a"'


@pytest.fixture(scope="module")
def serving() -> Iterator[str]:
    """A config without `[zones]`, which ends in the upstream's table. The backend `c` is in no zone."""
    with ExitStack() as stack:
        made = [Backend(name, f"127.0.{number}.1") for number, name in enumerate("abc", start=1)]
        for each in made:
            stack.enter_context(closing(each))
        yield (
            '[listener.web]\naddress = "127.0.0.1:{port}"\nupstream = "app"\n'
            f"[upstream.app]\nbackends = {[each.address for each in made]}\n"
        )


def served(instance: Daemon, count: int = 30) -> Counter[str]:
    return Counter(instance.ask().text for _ in range(count))


def wait_until_preferring(instance: Daemon, name: str) -> None:
    """A stall of the machine makes the zone look slow, so this may take a few rounds."""
    until(lambda: served(instance)[name] >= 28, f"nearly all requests to reach {name}")


def attempts(instance: Daemon) -> dict[tuple[str, str], int]:
    """Return `lb_zone_requests_total` by zone and locality."""
    instance.tick()
    found = {}
    for labels, count in re.findall(
        r"(?m)^lb_zone_requests_total{(.*)} (\d+)", instance.admin("/metrics").text
    ):
        values = dict(re.findall(r'(\w+)="(\w*)"', labels))
        found[values.get("zone", ""), values["locality"]] = int(count)
    return found


def reload(instance: Daemon, config: str, node: str = IN_ZONE_A) -> None:
    instance.node = node
    instance.write(config)
    assert lb(instance, "reload").status == 0


def test_reloads_change_the_zones_and_cost_no_request(daemon: Make, serving: str) -> None:
    instance = daemon(serving).start()
    assert attempts(instance) == {}
    assert "ZONE" not in lb(instance, "backend", "list").out

    for config, node, preferred in (
        (serving + ZONES, IN_ZONE_A, "a"),
        (serving + ZONES, 'zone = "b"', "b"),
        (serving + SWAPPED_ZONES, 'zone = "b"', "a"),
        (serving + "prefer_zone = false\n" + ZONES, IN_ZONE_A, ""),
        (serving + ZONES, IN_ZONE_A, "a"),
        (serving, "", ""),
    ):
        with under_load(instance.port, 2) as load:
            reload(instance, config, node)
        assert not load.failures
        if preferred:
            wait_until_preferring(instance, preferred)
        else:
            until(lambda: all(8 <= served(instance)[name] <= 12 for name in "abc"), "an even spread")


@pytest.mark.core
def test_list_overview_and_metric_show_the_zones(daemon: Make, serving: str) -> None:
    instance = daemon(serving + "prefer_zone = false\n" + ZONES, node=IN_ZONE_A).start()
    until(lambda: instance.admin("/v1/overview").json()["coverage"]["window_s"], "the first sample")

    counts = served(instance)

    expected = {("a", "local"): counts["a"], ("b", "remote"): counts["b"], ("", "remote"): counts["c"]}
    assert attempts(instance) == expected
    crossing = 1 - counts["a"] / counts.total()
    [row] = until(
        lambda: [
            each
            for each in instance.admin("/v1/overview").json()["upstreams"]
            if each["zones"]["crossing"] == pytest.approx(crossing, abs=0.001)
        ],
        "the share in the overview",
    )
    assert (row["zones"]["own"], row["zones"]["preferred"]) == ("a", False)
    assert [each["zones"] for each in row["backends"]] == [["a"], ["b"], []]
    *table, last = lb(instance, "backend", "list", "app").out.splitlines()
    assert [line.split()[1] for line in table] == ["ZONE", "a", "b", "-"]
    assert last == f"{crossing:.0%} of the recent requests crossed zones"


def test_tcp_connections_are_spread_over_all_zones_and_counted(daemon: Make, serving: str) -> None:
    config = serving.replace('upstream = "app"', 'upstream = "app"\nprotocol = "tcp"') + ZONES
    instance = daemon(config, node=IN_ZONE_A, workers=1).start()
    names = Counter[bytes]()

    with ExitStack() as stack:
        for _ in range(9):
            connection = stack.enter_context(closing(connection_to(instance.port, 30.0)))
            connection.request("GET", "/")
            names[connection.getresponse().read()] += 1

    assert names == {b"a": 3, b"b": 3, b"c": 3}
    assert attempts(instance) == {("a", "local"): 3, ("b", "remote"): 3, ("", "remote"): 3}


def test_rollout_gives_each_member_its_zone_which_needs_no_quorum(tmp_path: Path, serving: str) -> None:
    cluster = Cluster(tmp_path, serving, "ab", token=TOKEN)
    with ExitStack() as stack:
        stack.callback(cluster.end)
        for member in cluster:
            member.environ = {"PORT": str(member.port)}
            member.node += f'\nzone = "{member.name}"'
            member.configure(serving, cluster.members)
        cluster.start()
        rollout = tmp_path / "rollout.toml"
        rollout.write_text(serving.replace("{port}", "${PORT}") + ZONES)

        assert lb(cluster["a"], "rollout", "apply", str(rollout)).status == 0

        for member in cluster:
            wait_until_preferring(member, member.name)
        until(
            lambda: (
                all(each.ask().status == 200 for each in cluster)
                and cluster["a"].admin("/v1/status").json()["load_from"] == ["b"]
            ),
            "the members to share the load of short requests",
        )
        cluster["b"].end()
        wait_until_preferring(cluster["a"], "a")
