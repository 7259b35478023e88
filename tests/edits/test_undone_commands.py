"""Which edits are refused because they undo a command. `test_edit_histories` tests the rule as a property."""

import sys
from dataclasses import replace
from typing import Any

import pytest

from edits.site_cluster import SiteCluster, backends, load_text, route, site, upstream
from edits.test_file_histories import address_of, quick_retries
from harness.registries import new_registry
from lb.config.sections.schema import Config
from lb.config.source.rollout import AppliedRollout
from lb.control.reload.edit_guard import UndoesCommandsError
from lb.edits.comparison import Routing
from lb.edits.file_edits import FileUpstreams
from lb.edits.preview import find_traffic_changes
from lb.edits.redirects import Redirect, find_redirect
from lb.edits.undone_commands import find_undone_commands
from lb.model import State
from lb.registry.commands import BackendFields, PatchBackend, PutBackend
from lb.registry.hosts import Host
from lb.registry.rollouts import EndRollout, ProposeRollout, VoteOnRollout
from lb.registry.state_machine import apply
from lb.registry.values import Actor

__all__ = ["quick_retries"]

A, B, C = map(address_of, "abc")
AB = backends("ab")
SHOP, STORE = site("shop", AB), site("store", AB)
KEPT = site("store", 'upstream = "shop"') + upstream("shop", "ab")
CATCH_ALL = '[route.default]\nupstream = "default"\n' + upstream("default", "ab")
WEB = '[listener.web]\naddress = ":80"\n'
TENANTS = site("tenants", AB, "*.test")
CUSTOMERS = 'runtime_hosts.allow = "*.example.org"\n'
VERSIONS = upstream("stable", "a") + upstream("next", "b")
CANARY = 'upstream = { stable = "100%", next = "0%" }'
BLOG = site("blog", backends("ab"), "blog.test")
READERS = '[listener.readers]\nprotocol = "tcp"\naddress = ":5433"\nupstream = "{}"\n'
CONTAINERS = site("shop", 'upstream = "shop"') + upstream("shop", "") + upstream("api", "")
AUTH = 'plugins = [{{ use = "forward_auth", upstream = "{}" }}]'
KEY = "partner-key-0123456789abcdef"
WITH_BACKUP = f'backends = ["{A}", {{ address = "{B}", backup = true }}]\n'
MOVED = 'redirect_from = "shop.test"\n'


def tcp(name: str, port: int = 5432, settings: str = "") -> str:
    listener = f'[listener.{name}]\nprotocol = "tcp"\naddress = ":{port}"\nupstream = "{name}"\n'
    return listener + upstream(name, "ab", settings)


def with_tls(text: str) -> str:
    return text.replace("tls = false", 'tls = { cert = "site.pem", key = "site.key" }')


def elected(name: str) -> str:
    return tcp(name, settings='primary = "elect"\nwithout_quorum = "serve"\nhealth = { type = "tcp" }')


# The running config, the commands, the edited config, and a part of the refusal.
REFUSED = {
    "rename after a drain": (
        SHOP,
        "drain shop a",
        STORE,
        f"`lb backend drain shop {A}` (by an operator via a at 1970",
    ),
    "rename of a standby after a drain": (
        site("shop", f'{backends("c")}failover = "spare"') + upstream("spare", "ab"),
        "drain spare a",
        site("shop", f'{backends("c")}failover = "standby"') + upstream("standby", "ab"),
        f"`lb backend drain spare {A}`",
    ),
    "failover to a drained backend": (
        SHOP,
        "drain shop a",
        site("shop", f'{AB}failover = "standby"') + upstream("standby", "a"),
        f"`lb backend drain shop {A}`",
    ),
    "rename after a disable": (SHOP, "disable shop a", STORE, "`lb backend disable shop"),
    "rename after a removal": (SHOP, "remove shop a", STORE, f"`lb backend remove shop {A}` (by an operator"),
    "rename after weight 0": (SHOP, "zero shop a", STORE, "--weight 0` (by"),
    "rename after a deploy": (
        SHOP,
        "deploy shop c",
        STORE,
        "deploy 2 of shop (started by an operator via a at",
    ),
    "rename with a failed version": (
        SHOP,
        "fail-deploy shop c",
        site("store", backends("c")),
        "the rollback of deploy 2",
    ),
    "route to a failed version": (
        SHOP,
        "fail-deploy shop c",
        SHOP + route("shop", backends("c")),
        f"leave {C} out of shop.api, or deploy it to shop again first",
    ),
    "merge": (
        SHOP + BLOG,
        "drain blog a",
        site("shop", AB, ["shop.test", "blog.test"]),
        "blog.test would reach",
    ),
    "division": (
        site("shop", AB, ["shop.test", "blog.test"]),
        "drain shop a",
        SHOP + BLOG,
        "blog.test would reach",
    ),
    "new route": (SHOP, "drain shop a", SHOP + route("shop", AB), "shop.test (path /api) would reach"),
    "new route by method": (SHOP, "drain shop a", SHOP + route("shop", AB + 'method = "PUT"'), "method PUT"),
    "new route without an added backend": (
        SHOP,
        "add shop c",
        SHOP + route("shop", AB),
        f"no longer reach {C}",
    ),
    "second route hides nothing": (
        SHOP + route("shop", AB),
        "drain shop a",
        STORE + route("store", AB),
        "drain",
    ),
    "tenant that leaves a route of a wildcard": (
        TENANTS + route("tenants", AB),
        "drain tenants.api a",
        TENANTS + route("tenants", AB) + SHOP,
        "shop.test (path /api)",
    ),
    "tenant of a wildcard": (TENANTS, "drain tenants a", TENANTS + SHOP, "drain tenants"),
    "site in place of a catch-all": (WEB + CATCH_ALL, "drain default a", SHOP, "drain default"),
    "site with TLS in place of a catch-all": (
        WEB + CATCH_ALL,
        "drain default a",
        with_tls(SHOP),
        "drain default",
    ),
    "host becomes a wildcard": (SHOP, "drain shop a", TENANTS, "shop.test would reach"),
    "rename that enables TLS": (SHOP, "drain shop a", with_tls(STORE), "drain shop"),
    "move in two commits": (
        SHOP + upstream("web", "ab"),
        "drain shop a",
        site("shop", 'upstream = "web"') + upstream("web", "ab"),
        f"drain {A} in web first",
    ),
    "weight after a removal": (
        SHOP,
        "remove shop a",
        site("shop", backends("Ab")),
        "`lb upstream export shop`",
    ),
    "rename in maintenance": (SHOP, "maintenance shop", KEPT, "`lb maintenance on shop` (by"),
    "rename of a fixed response in maintenance": (
        site("shop", "respond = { status = 200 }"),
        "maintenance shop",
        site("store", "respond = { status = 200 }"),
        "maintenance",
    ),
    "rename with a split": (
        site("shop", CANARY) + VERSIONS,
        "split shop next",
        site("store", CANARY) + VERSIONS,
        "`lb split set shop` (by",
    ),
    "rename of a split's upstream": (
        site("shop", CANARY) + VERSIONS,
        "split shop next",
        (site("shop", CANARY) + VERSIONS).replace("next", "beta"),
        "split set",
    ),
    "route that leaves a split": (
        site("shop", CANARY) + VERSIONS,
        "split shop next",
        site("shop", CANARY) + route("shop", CANARY) + VERSIONS,
        "split set",
    ),
    "rename of an upstream with 0%": (
        site("shop", CANARY) + upstream("stable", "a") + upstream("next", "bc"),
        "drain next b",
        site("shop", CANARY.replace("next", "beta")) + upstream("stable", "a") + upstream("beta", "bc"),
        "drain next",
    ),
    "rename during a deploy": (
        SHOP,
        "begin-deploy shop c",
        site("store", backends("abc")),
        "wait until the deploy ends",
    ),
    "rename with runtime hosts": (
        site("shop", AB + CUSTOMERS),
        "host shop a.example.org; host shop b.example.org",
        site("store", AB + CUSTOMERS),
        "a.example.org and 1 more would no longer be served",
    ),
    "rename and new host with runtime hosts": (
        site("shop", AB + CUSTOMERS),
        "host shop a.example.org",
        site("store", AB + CUSTOMERS, "store.test"),
        "`lb host add shop a.example.org` (by",
    ),
    "narrower allow": (
        site("shop", AB + CUSTOMERS),
        "host shop a.example.org",
        site("shop", AB + CUSTOMERS.replace("*.", "*.eu.")),
        "`lb host remove shop a.example.org` first",
    ),
    "rename with an added backend": (SHOP, "add shop c", STORE, "list that backend too"),
    "rename with only leases": (
        site("shop", 'upstream = "x"') + upstream("x", ""),
        "lease x c",
        site("shop", 'upstream = "y"') + upstream("y", ""),
        "registration",
    ),
    "route to a retired container that is still running": (
        CONTAINERS,
        "lease shop a; deploy shop c; lease api a",
        CONTAINERS + route("shop", 'upstream = "api"'),
        "deploy",
    ),
    "merge into a site that awaits registrations": (
        CONTAINERS + site("blog", 'upstream = "api"', "blog.test"),
        "lease api c",
        site("shop", 'upstream = "shop"', ["shop.test", "blog.test"]) + upstream("shop", ""),
        "registration",
    ),
    "rename and new port with only leases": (
        tcp("db").replace(AB, ""),
        "lease db c",
        tcp("pg", 5433).replace(AB, ""),
        "registration",
    ),
    "route to a retired address of an upstream with permanent backends": (
        CONTAINERS,
        "add shop a; deploy shop c",
        CONTAINERS + route("shop", backends("a")),
        "deploy",
    ),
    "rename with a primary": (elected("db"), "primary db b", elected("pg"), f"{B} as the primary of db"),
    "rename behind a TCP listener": (tcp("db"), "drain db a", tcp("pg"), "any host on listener pg"),
    "rename and new port": (tcp("db"), "drain db a", tcp("pg", 5433), "drain db"),
    "rename of a login service": (
        site("shop", backends("c") + AUTH.format("sso")) + upstream("sso", "ab"),
        "drain sso a",
        site("shop", backends("c") + AUTH.format("idp")) + upstream("idp", "ab"),
        "drain sso",
    ),
    "rename on a route with a secret condition": (
        SHOP + route("shop", AB + f'query.key = "{KEY}"'),
        "drain shop.api a",
        STORE + route("store", AB + f'query.key = "{KEY}"'),
        "shop.test (path /api, query key = ***) would reach",
    ),
    "rename with a backup": (SHOP, "backup shop b", STORE, f"`lb backend set shop {B} --backup`"),
    "new route with a backup": (
        SHOP,
        "backup shop b",
        SHOP + route("shop", AB),
        "`backup = true` in shop.api",
    ),
    "new name for a backup": (
        SHOP,
        "backup shop b",
        site("shop", f'backends = ["{A}", {{ address = "{B}", name = "spare" }}]'),
        f"reach {B} as a regular backend of upstream shop",
    ),
    "new domain in maintenance": (
        SHOP,
        "maintenance shop",
        site("store", backends("c") + MOVED, "store.test"),
        "shop.test would be served again",
    ),
    "new domain with TLS after a deploy": (
        SHOP,
        "deploy shop c",
        with_tls(site("store", AB + MOVED, "store.test")),
        "deploy 2 of shop",
    ),
    "redirect to another site of the service": (
        SHOP + BLOG,
        "drain shop a",
        site("blog", AB + MOVED, "blog.test"),
        "drain shop",
    ),
    "redirect that follows a move": (
        site("old", AB + MOVED, "old.test"),
        "maintenance old",
        site("new", AB + MOVED, "new.test"),
        "maintenance on old",
    ),
    "new route that names the file's upstream during a split": (
        site("shop", 'upstream = "stable"') + VERSIONS,
        "split shop next",
        site("shop", 'upstream = "stable"') + route("shop", 'upstream = "stable"') + VERSIONS,
        "; omit `upstream` from route shop.api",
    ),
}
APPLIED = {
    "failover to other backends": (
        SHOP,
        "drain shop a",
        site("shop", f'{AB}failover = "spare"') + upstream("spare", "c"),
    ),
    "rename that lists the backup": (SHOP, "backup shop b", site("store", WITH_BACKUP)),
    "rename that promotes the file's backup": (site("shop", WITH_BACKUP), "", STORE),
    "route to the backup alone": (SHOP, "backup shop b", SHOP + route("shop", backends("b"))),
    "switch to the backup and a new server": (SHOP, "backup shop b", site("store", backends("bc"))),
    "new domain under the same name": (
        SHOP,
        "maintenance shop; drain shop a",
        site("shop", AB + MOVED, "store.test"),
    ),
    "closed site that redirects to another service": (
        SHOP + site("blog", backends("c"), "blog.test"),
        "maintenance shop",
        site("blog", backends("c") + MOVED, "blog.test"),
    ),
    "rename without commands": (SHOP, "", STORE),
    "rename that keeps the upstream": (SHOP, "drain shop a; add shop c", KEPT),
    "rename that keeps the upstream of a route": (
        SHOP + route("shop", AB),
        "drain shop.api a",
        STORE + route("store", 'upstream = "shop.api"') + upstream("shop.api", "ab"),
    ),
    "new route that names the site's upstream": (
        SHOP,
        "drain shop a",
        SHOP + route("shop", 'upstream = "shop"'),
    ),
    "rename with the serving backends": (SHOP, "drain shop a; add shop c", site("store", backends("bc"))),
    "rename with the deployed backends": (SHOP, "deploy shop c", site("store", backends("c"))),
    "rename after an enable": (SHOP, "drain shop a; enable shop a", STORE),
    "move after a drain under both names": (
        SHOP + upstream("web", "ab"),
        "drain shop a; drain web a",
        site("shop", 'upstream = "web"') + upstream("web", "ab"),
    ),
    "weight of a drained backend": (SHOP, "drain shop a", site("shop", backends("Ab"))),
    "export after a removal": (SHOP, "remove shop a", site("shop", backends("B"))),
    "route that inherits": (
        SHOP,
        "drain shop a; maintenance shop",
        SHOP + route("shop", 'body_max = "1MiB"'),
    ),
    "route for one listed server": (SHOP, "add shop c", SHOP + route("shop", backends("a"))),
    "route that awaits registrations": (
        SHOP,
        "lease shop c",
        SHOP + route("shop", 'upstream = "api"') + upstream("api", ""),
    ),
    "route that skips maintenance": (SHOP, "maintenance shop", SHOP + route("shop", 'skip = "maintenance"')),
    "catch up, with the old version on a route": (
        SHOP,
        "deploy shop c",
        site("shop", backends("c")) + route("shop", AB),
    ),
    "route to a container on the address of a retired one": (
        CONTAINERS,
        "lease shop a; deploy shop c; remove shop a; lease api a",
        CONTAINERS + route("shop", 'upstream = "api"'),
    ),
    "route to a server on the address of a retired container": (
        CONTAINERS,
        "lease shop a; deploy shop c; remove shop a; lease shop d; remove shop c",
        CONTAINERS + route("shop", backends("a")),
    ),
    "removal of a route from a site that awaits registrations": (
        CONTAINERS + route("shop", 'upstream = "api"'),
        "lease api c",
        CONTAINERS.replace(upstream("api", ""), ""),
    ),
    "another TCP service that awaits registrations": (
        tcp("db"),
        "add db c",
        tcp("redis", 6379).replace(AB, ""),
    ),
    "route to a failed version that was deployed again": (
        SHOP,
        "fail-deploy shop c; deploy shop c",
        SHOP + route("shop", backends("c")),
    ),
    "switch to another service": (
        site("shop", 'upstream = "stable"') + VERSIONS,
        "add stable c",
        site("shop", 'upstream = "next"') + VERSIONS,
    ),
    "unrelated site on the address": (SHOP, "drain shop a", SHOP + BLOG),
    "second TCP listener on the address": (tcp("db"), "drain db a", tcp("db") + tcp("reports", 5433)),
    "removal of a site": (SHOP + CATCH_ALL, "drain shop a; maintenance shop", CATCH_ALL),
    "removal of a site with runtime hosts": (
        site("shop", AB + CUSTOMERS) + BLOG,
        "host shop a.example.org",
        BLOG,
    ),
    "TLS in maintenance": (SHOP, "maintenance shop", with_tls(SHOP)),
    "site below a wildcard in maintenance": (
        TENANTS,
        "maintenance tenants",
        TENANTS + site("shop", backends("c")),
    ),
    "own site for a customer": (
        site("shop", AB + CUSTOMERS),
        "host shop a.example.org",
        site("shop", AB + CUSTOMERS) + site("vip", backends("c"), "a.example.org"),
    ),
    "rename with the current shares": (
        site("shop", CANARY) + VERSIONS,
        "split shop next",
        site("store", 'upstream = "next"') + VERSIONS,
    ),
    "edit of the shares": (
        site("shop", CANARY) + VERSIONS,
        "split shop next",
        site("shop", 'upstream = "stable"') + VERSIONS,
    ),
    "route that inherits a split": (
        site("shop", CANARY) + VERSIONS,
        "split shop next",
        site("shop", CANARY) + route("shop", 'body_max = "1MiB"') + VERSIONS,
    ),
    "readers that move from the primary to all servers": (
        elected("db") + READERS.format("db"),
        "primary db b",
        elected("db") + READERS.format("replicas") + upstream("replicas", "ab"),
    ),
    "primary chosen under both names": (
        elected("db") + elected("pg").replace("5432", "5433"),
        "primary db b; primary pg b",
        elected("pg"),
    ),
}


@pytest.mark.parametrize("name", REFUSED)
async def test_an_edit_that_undoes_a_command_is_refused_whole(name: str) -> None:
    running, commands, edited, expected = REFUSED[name]
    cluster = SiteCluster("ab")
    a, _ = await cluster.start_with(running)
    cluster.run(commands)
    registry, active = cluster.registry, a.reloader.active
    first, *_ = (await a.preview(edited)).undone

    for attempt in (
        a.load(edited, dry_run=True),
        a.load(edited),
        a.reloader.check_rollout(load_text(edited)),
    ):
        with pytest.raises(UndoesCommandsError) as raised:
            await attempt
        assert expected in f"{raised.value.message}; {raised.value.hint}"
        assert first.detail in raised.value.message

    assert (cluster.registry, a.reloader.active) == (registry, active)
    assert not (await a.load(running))["warnings"]
    assert f"with this config, {first.detail}" in (await a.load(edited, force=True))["warnings"]


@pytest.mark.parametrize("name", APPLIED)
async def test_an_edit_that_undoes_no_command_is_applied(name: str) -> None:
    running, commands, edited = APPLIED[name]
    cluster = SiteCluster("ab")
    members = await cluster.start_with(running)
    cluster.run(commands)

    assert not (await members[0].preview(edited)).undone
    await members[0].reloader.check_rollout(load_text(edited))
    for member in members:
        assert not any("undoes" in each for each in (await member.load(edited))["warnings"])


async def test_a_member_may_follow_most_of_the_others_but_not_half_of_them() -> None:
    cluster = SiteCluster("abc")
    a, b, c = await cluster.start_with(SHOP)
    await a.load(STORE)
    cluster.run("drain shop a")

    with pytest.raises(UndoesCommandsError):
        await c.load(STORE)
    await b.load(STORE, force=True)

    [warning] = (await c.load(STORE))["warnings"]
    assert f"`lb backend drain shop {A}`" in warning


async def test_the_rollback_of_a_rename_is_refused_after_a_deploy() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(SHOP)
    await a.load(STORE)
    cluster.run("deploy store c")

    with pytest.raises(UndoesCommandsError, match="of store"):
        await a.reload(undo=True)
    await a.load(site("shop", backends("c")))


@pytest.mark.parametrize("command", ["drain", "remove"])
@pytest.mark.parametrize("index", [0, 1])
async def test_a_rollback_returns_a_dropped_backend_drained(command: str, index: int) -> None:
    cluster = SiteCluster("ab")
    members = await cluster.start_with(SHOP)
    cluster.run(f"{command} shop a")
    for member in members:
        await member.load(site("shop", backends("b")))

    [warning] = (await members[index].reload(undo=True))["warnings"]

    assert f"`lb backend enable shop {A}`" in warning
    assert cluster.serving("shop") == "b"
    assert not (await members[1 - index].reload(undo=True))["unapplied"]
    assert cluster.serving("shop") == "b"


async def test_an_unchanged_file_only_warns_if_its_list_is_applied_late() -> None:
    cluster, edited = SiteCluster("ab"), site("shop", backends("Abc"))
    a, b = await cluster.start_with(SHOP)
    await a.load(site("shop", backends("abc")))
    assert (await b.load(edited))["skipped"] == ["shop"]
    cluster.run("remove shop a")

    [warning] = (await b.load(edited, reapply=True))["warnings"]

    assert f"`lb backend remove shop {A}`" in warning


async def test_a_start_applies_a_rename_and_reports_it_until_the_backend_is_drained_again() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(SHOP)
    cluster.run("drain shop a")

    await cluster.start_with(STORE)

    [text] = a.reloader.backend_differences().undone
    assert f"upstream store uses {A} despite `lb backend drain shop {A}` (by" in text
    cluster.run("drain store a")
    assert not a.reloader.backend_differences().undone


async def test_a_deploy_under_the_new_name_may_return_to_the_addresses_that_the_old_name_retired() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(SHOP)
    cluster.run("deploy shop c")
    await a.load(site("store", backends("c")))

    cluster.run("deploy store ab")

    assert not a.reloader.backend_differences().undone


async def test_the_rollback_of_a_rollout_only_warns() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(SHOP)
    cluster.command(ProposeRollout, name="lb.toml", config="#", voters=("a",))
    id_, declared = cluster.registry.revision, FileUpstreams.from_config(load_text(STORE).config)
    cluster.command(VoteOnRollout, rollout=id_, digest=declared.digest(), declared=declared)
    await a.reloader.apply_rollout(replace(load_text(STORE), rollout=AppliedRollout(id_, "lb.toml", "")))
    cluster.run("drain store a")
    assert (await a.preview(SHOP)).undone

    cluster.command(EndRollout, rollout=id_, action="rollback")

    [warning] = (await a.reload())["warnings"]
    assert f"`lb backend drain store {A}`" in warning


async def test_a_reload_warns_about_a_listed_backend_that_a_deploy_keeps_drained() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(site("shop", backends("a")))
    cluster.run("deploy shop b")
    edited = site("shop", f'backends = ["{B}", {{ address = "{A}", backup = true }}]')

    [warning] = (await a.load(edited))["warnings"]

    assert f"`lb backend enable shop {A}`" in warning
    assert not (await a.load(edited))["warnings"]


async def test_the_preview_shows_where_the_requests_of_each_affected_host_would_go() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(site("shop", AB + CUSTOMERS) + BLOG)
    cluster.run("drain shop a; maintenance shop; host shop a.example.org; host shop b.example.org")

    preview = await a.preview(
        site("store", AB + CUSTOMERS) + route("store", "respond = { status = 204 }") + BLOG
    )

    before = f"shop ({B}), in maintenance mode"
    assert [(each.host, each.requests, each.before, each.after) for each in preview.traffic] == [
        ("a.example.org and 1 more runtime hosts of site shop", "", before, "not served"),
        ("shop.test", "", before, f"store ({A}, {B})"),
        ("shop.test", "path /api", before, "a fixed response (204)"),
    ]


async def test_the_preview_names_redirects_and_backups() -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(SHOP)

    preview = await a.preview(with_tls(site("shop", WITH_BACKUP + MOVED, "store.test")))

    assert {(each.host, *each.listeners): each.after for each in preview.traffic} == {
        ("shop.test", "http"): "a redirect to HTTPS",
        ("store.test", "http"): "a redirect to HTTPS",
        ("shop.test", "https"): "a redirect to store.test",
        ("store.test", "https"): f"shop ({A}, {B} as a backup)",
    }


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ('to = "https://{host}:8443{path}?{query}"', Redirect("HTTPS")),
        ('to = "https://New.test:8443{path}?{query}"', Redirect("New.test", "new.test")),
        ('to = "https://new.test/shop{path}?"', Redirect("https://new.test/shop{path}")),
        ('to = "/login?token=1"', Redirect("/login")),
        ('to = "/new", match = "^/old"', None),
        ("https = true", None),
    ],
)
def test_only_a_redirect_of_every_request_is_a_destination(entry: str, expected: Redirect | None) -> None:
    config = load_text(site("shop", AB + f'plugins = {{ use = "redirect", {entry} }}')).config

    assert find_redirect(config.route["shop"]) == expected


def count_calls_for_renaming(count: int) -> int:
    """Rename sites that share an address and a catch-all, and return the calls that judging that takes."""

    def config(prefix: str) -> Config:
        sites = [site(f"{prefix}{n}", AB, f"s{n}.test") for n in range(count)]
        return load_text("".join([CATCH_ALL, site(prefix, AB + CUSTOMERS), *sites])).config

    before, after = config("old"), config("new")
    hosts = {f"c{n}.example.org": Host("old", "ops", 1.0) for n in range(count * 5 // 2)}
    registry = Routing(before, new_registry()).registry
    registry = replace(registry, hosts=registry.hosts.with_edits(hosts))
    for name in before.upstream:
        drain = PatchBackend(upstream=name, key=A, fields=BackendFields(weight=0), by=Actor(), at=1.0)
        registry = apply(registry, drain)[0]
    calls = 0

    def count_call(*_: Any) -> None:
        nonlocal calls
        calls += 1

    sys.setprofile(count_call)
    try:
        old, new = Routing(before, registry), Routing(after, registry)
        undone, traffic = find_undone_commands(old, new), find_traffic_changes(old, new)
    finally:
        sys.setprofile(None)
    assert (len(undone), len(traffic)) == (count + 3, count + 2)
    return calls


@pytest.mark.parametrize("count", [200, pytest.param(2_000, marks=pytest.mark.heavy)])
def test_the_work_is_linear_in_the_number_of_sites_and_runtime_hosts(count: int) -> None:
    assert count_calls_for_renaming(count) < 11 * count_calls_for_renaming(count // 10)


@pytest.mark.parametrize("fields", [BackendFields(weight=0), BackendFields(state=State.DRAINING)])
@pytest.mark.parametrize(("token", "is_refused"), [("agent", False), ("ops", True)])
async def test_an_agent_cannot_keep_an_address_out_of_the_config(
    fields: BackendFields, token: str, is_refused: bool
) -> None:
    scope = 'role = "register", upstreams = ["shop"], networks = []'
    agent = f'{{ name = "agent", {scope}, token = "0123456789abcdefgh" }}'
    running, cluster = f"{SHOP}[admin]\ntokens = [{agent}]\n", SiteCluster("a")
    await cluster.start_with(running)
    cluster.run("lease shop c")
    command = PatchBackend(upstream="shop", key=C, fields=fields, by=Actor(token), at=1.0)
    registry = apply(cluster.registry, command)[0]

    old, new = (Routing(load_text(running + x).config, registry) for x in ("", route("shop", backends("c"))))

    assert bool(find_undone_commands(old, new)) is is_refused


async def test_an_agent_cannot_hide_the_drain_of_a_listed_backend() -> None:
    scope = 'role = "register", upstreams = ["shop"], networks = []'
    agent = f'{{ name = "agent", {scope}, token = "0123456789abcdefgh" }}'
    admin, cluster = f"[admin]\ntokens = [{agent}]\n", SiteCluster("a")
    await cluster.start_with(SHOP + admin)
    cluster.run("drain shop a")
    fields = BackendFields(address=A, ttl=60.0, state=State.DISABLED)
    command = PutBackend(upstream="shop", key="twin", fields=fields, by=Actor("agent"), at=1.0)
    registry = apply(cluster.registry, command)[0]
    assert registry.upstreams["shop"].withdrawn[A].by.token == "agent"

    old, new = (Routing(load_text(each + admin).config, registry) for each in (SHOP, STORE))

    assert find_undone_commands(old, new)


@pytest.mark.parametrize(("listed", "is_lost"), [("ab", True), ("abc", False), ("e", False)])
async def test_a_rename_with_other_conditions_warns_about_an_added_backend(
    listed: str, is_lost: bool
) -> None:
    cluster, shop = SiteCluster("a"), site("shop", backends("d"))
    [a] = await cluster.start_with(shop + route("shop", AB + 'method = ["GET", "PUT"]'))
    cluster.run("add shop.api c")
    renamed = route("shop", backends(listed) + 'method = "GET"').replace("route.api", "route.read")

    warnings = (await a.load(shop + renamed))["warnings"]

    assert [f"added to shop.api at runtime ({C})" in each for each in warnings] == [True] * is_lost
