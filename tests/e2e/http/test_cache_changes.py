"""No outdated response returns after a change of the routes, of the host names, or of the whole registry."""

from contextlib import closing
from pathlib import Path

import pytest

from e2e.conftest import Make, MakeGroup
from e2e.http.test_cache_restarts import NO_DELAY, indexes, start, stop
from e2e.http.test_cache_upgrades import PAGES, Site, fill, is_cached, purge, site, upgrade, versions
from harness.daemons.daemon import TOKEN, Backend, Daemon, until
from harness.daemons.programs import lb

__all__ = ["site"]

ROUTE = '[route.pages]\nupstream = "app"\n'
CACHING = f'{ROUTE}path = "/page"\ncache = true\n'
# Each keeps a POST to /page?a from invalidating the response that CACHING has stored.
UNWATCHED = {
    "no cache": f'{ROUTE}path = "/page"\n',
    "no route": "",
    "other path": f'{ROUTE}path = "/other"\ncache = true\n',
    "other host": f'{CACHING}host = "other.test"\n',
    "ignored query": f'{CACHING}cache.ignore_query = "a"\n'.replace("cache = true\n", ""),
}
SHOPS = '[site.shops]\nruntime_hosts.allow = "*.test"\ntls = false\nupstream = "app"\ncache = true\n'


def with_route(site: Site, route: str) -> str:
    """Return a config in which only `route` and the route for /small have a cache."""
    always = '[route.small]\npath = "/small"\nupstream = "app"\ncache = true\n'
    return site.config().replace("cache = true\n", "") + always + route


def change_config(instance: Daemon, config: str, how: str) -> None:
    instance.write(config)
    if how == "restart":
        stop(instance)
        start(instance)
    else:
        assert instance.admin("/v1/config/reload", "POST").status == 200


def test_write_is_not_lost_while_a_route_does_not_cache_its_url(daemon: Make, site: Site) -> None:
    instance = daemon(with_route(site, CACHING), workers=1).start()
    fill(instance, "/small")
    for name, route in UNWATCHED.items():
        fill(instance, "/page?a")
        [before] = versions(instance, "/page?a")
        change_config(instance, with_route(site, route), "reload")
        assert instance.ask("/page?a", "POST").status == 200
        change_config(instance, with_route(site, CACHING), "reload")
        assert versions(instance, "/page?a", "/small") == [before + 1, 1], name


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("off", "on"), [("reload", "restart"), ("restart", "reload"), ("restart", "restart")]
)
def test_write_is_not_lost_if_a_restart_turns_the_cache_off_or_on(
    daemon: Make, site: Site, off: str, on: str
) -> None:
    instance = daemon(with_route(site, CACHING), workers=1, node=NO_DELAY).start()
    fill(instance, "/small", "/page")
    change_config(instance, with_route(site, UNWATCHED["no cache"]), off)
    assert instance.ask("/page", "POST").status == 200
    change_config(instance, with_route(site, CACHING), on)
    assert versions(instance, "/page", "/small") == [2, 1]


def test_route_keeps_its_responses_if_it_only_gains_a_host_a_path_or_an_ignored_parameter(
    daemon: Make, site: Site
) -> None:
    wider = 'host = ["127.0.0.1", "b.test"]\npath = ["/page", "/b"]\ncache.ignore_query = "b"\n'
    instance = daemon(with_route(site, f'{CACHING}host = "127.0.0.1"\n'), workers=1).start()
    fill(instance, "/page")
    change_config(instance, with_route(site, ROUTE + wider), "reload")
    assert is_cached(instance, "/page")


def run(instance: Daemon, *words: str | Path) -> None:
    result = lb(instance, *map(str, words))
    assert result.status == 0, result.err


@pytest.mark.heavy
def test_stopped_member_applies_the_purge_requests_host_names_and_restore_that_it_missed(
    group: MakeGroup, site: Site, tmp_path: Path
) -> None:
    cluster = group(site.config() + SHOPS, node=NO_DELAY, token=TOKEN).start()
    member, other, _ = cluster
    backup, names = tmp_path / "backup.json", ["kept.test", "purged.test", "taken.test", "new.test"]

    def set_host(name: str, method: str = "PUT") -> None:
        assert other.admin(f"/v1/sites/shops/hosts/{name}?wait=all", method).status < 300

    def host_versions() -> list[int]:
        return [int(member.ask(f"/large/{each}", fields={"Host": each}).text.strip()) for each in names]

    for name in names[:3]:
        set_host(name)
    fill(member, *PAGES, "/before", "/during", "/blog/post")
    run(other, "backup", backup)
    set_host("new.test")
    host_versions()
    until(lambda: all(is_cached(member, f"/large/{each}", Host=each) for each in names))
    assert member.admin("/before", "PURGE").json()["routed"]
    stop(member)
    cluster.leader()
    for path in ("/during", "/blog/*"):
        assert other.admin(path, "PURGE").status < 300
    assert other.admin("/*", "PURGE", fields={"Host": "purged.test"}).status < 300
    run(other, "restore", backup, "--yes")  # It removes new.test, and has none of the purges.
    for name, method in [("taken.test", "DELETE"), ("taken.test", "PUT"), ("new.test", "PUT")]:
        assert other.admin(f"/v1/sites/shops/hosts/{name}", method).status < 300
    member.start()
    until(lambda: not indexes(member), member.log)

    assert versions(member, *PAGES, "/before", "/during", "/blog/post") == [1, 1, 2, 2, 2]
    assert host_versions() == [1, 2, 2, 2]
    until(lambda: all(is_cached(member, f"/large/{each}", Host=each) for each in names))
    upgrade(member)
    assert host_versions() == [1, 2, 2, 2]


@pytest.mark.heavy
def test_restore_undoes_no_purge_but_drops_the_responses_of_an_undone_deploy(
    daemon: Make, site: Site, tmp_path: Path
) -> None:
    backup = tmp_path / "backup.json"
    config = site.config().replace("cache = true", 'cache.default_ttl = "1h"')
    config = config.replace("[route.all]", 'health.type = "tcp"\n[route.all]')
    instance = daemon(config, workers=1, node=NO_DELAY, token=TOKEN).start()
    fill(instance, *PAGES)
    run(instance, "backup", backup)
    purge(instance, "/large")
    run(instance, "restore", backup, "--yes")
    stop(instance)
    start(instance)
    assert versions(instance, *PAGES) == [1, 2]

    with closing(Backend("99")) as release:
        run(instance, "deploy", "app", "--now", release.address)
        fill(instance, "/small")
        assert versions(instance, "/small") == [99]
        run(instance, "restore", backup, "--yes")
    assert versions(instance, "/small") == [2]
