"""A start that renames a site does not end its maintenance mode."""

import pytest

from edits.site_cluster import SiteCluster, backends, site
from edits.test_file_histories import quick_retries
from lb.edits.renamed_sites import find_other_names
from lb.registry.maintenance import SetMaintenance

__all__ = ["quick_retries"]

AB = backends("ab")
SHOP, STORE = site("shop", AB), site("store", AB)
LISTENERS = '[listener.web]\naddress = ":80"\n[listener.inner]\naddress = ":81"\n'
REST = site("rest", AB, "*")


def on(listener: str, name: str) -> str:
    return site(name, f'{AB}listener = "{listener}"')


@pytest.mark.parametrize(
    ("before", "after", "closed"),
    [
        (SHOP, STORE, ["store"]),
        (SHOP, STORE.replace("tls = false", 'tls = { cert = "a.pem", key = "a.key" }'), ["store"]),
        (SHOP, site("store", AB + 'redirect_from = "shop.test"', "store.test"), ["store"]),
        (site("shop", AB, "*"), site("store", AB, "*"), ["store"]),
        (site("shop", AB, ["shop.test", "b.test"]), STORE + site("blog", AB, "b.test"), ["blog", "store"]),
        (
            LISTENERS + on("web", "shop") + on("inner", "staff"),
            LISTENERS + on("web", "store") + on("inner", "team"),
            ["store"],
        ),
        (LISTENERS + on("web", "shop") + on("inner", "staff"), LISTENERS + on("inner", "team"), []),
        (SHOP + REST, REST, []),
        (SHOP, site("store", AB, "store.test"), []),
    ],
)
async def test_a_new_site_with_the_host_of_a_closed_one_is_closed(
    before: str, after: str, closed: list[str]
) -> None:
    cluster = SiteCluster("ab")
    await cluster.start_with(before)
    cluster.command(SetMaintenance, site="shop", enabled=True, allow=("10.0.0.0/8",))

    await cluster.start_with(after)

    maintenance = cluster.registry.maintenance
    assert {name: row.allow for name, row in maintenance.items()} == dict.fromkeys(
        ["shop", *closed], ("10.0.0.0/8",)
    )
    assert find_other_names("shop", maintenance, closed) == closed
    assert all(find_other_names(each, maintenance, closed) == ["shop"] for each in closed)


@pytest.mark.parametrize("reloaded", [STORE, REST])
async def test_a_rename_or_a_removal_by_a_reload_is_final(reloaded: str) -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(SHOP)
    cluster.run("maintenance shop")
    await a.load(reloaded, force=True)

    await cluster.start_with(STORE)

    assert list(cluster.registry.maintenance) == ["shop"]


@pytest.mark.parametrize("has_ended", [False, True])
async def test_a_member_without_a_quorum_closes_the_site_until_it_knows_more(has_ended: bool) -> None:
    cluster = SiteCluster("ab")
    a, _ = await cluster.start_with(SHOP)
    cluster.run("maintenance shop")
    a.isolated_at, a.text = a.registry, STORE
    if has_ended:
        cluster.run("maintenance shop off")

    for _ in range(2):
        await a.start()
        assert "store" in a.reloader.with_undecided_commands(a.registry).maintenance
    await a.reconnect()

    assert ("store" in cluster.registry.maintenance) is not has_ended
    assert a.reloader.with_undecided_commands(a.registry) is a.registry
