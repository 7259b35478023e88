"""An edit of only new servers replaces the deployed backends, and a rollback restores what it found."""

import json
from dataclasses import replace

import pytest

from edits.site_cluster import SiteCluster, SiteMember, backends, load_text, site
from edits.test_file_histories import address_of, quick_retries
from edits.test_late_commits import serving
from harness.waiting import async_until
from lb.cluster.log.registry_store import NoQuorum
from lb.config.source.rollout import AppliedRollout
from lb.edits.file_edits import FileUpstreams
from lb.model import State
from lb.registry.commands import BackendFields, Command, PatchBackend, PatchUpstream, Reply
from lb.registry.rollouts import EndRollout, ProposeRollout, VoteOnRollout
from lb.registry.values import Actor

__all__ = ["quick_retries"]

A, B, C, D = map(address_of, "abcd")


def shop(letters: str, settings: str = "") -> str:
    return site("shop", backends(letters) + settings)


async def deployed(
    commands: str = "deploy shop b", names: str = "ab"
) -> tuple[SiteCluster, list[SiteMember]]:
    cluster = SiteCluster(names)
    members = await cluster.start_with(shop("a"))
    cluster.run(commands)
    return cluster, members


@pytest.mark.parametrize(
    ("commands", "edited", "expected"),
    [
        ("deploy shop b", backends("c"), "c"),
        ("deploy shop b; deploy shop de", backends("c"), "c"),
        ("deploy shop b; fail-deploy shop d", backends("c"), "c"),
        ("deploy shop b; add shop d", backends("c"), "cd"),
        ("deploy shop b; lease shop b", backends("c"), "bc"),
        ("deploy shop b", backends("ac"), "bc"),
        ("deploy shop bd", backends("bc"), "bcd"),
        ("deploy shop b", f'backends = [{{ address = "{C}", backup = true }}]', "bc"),
        ("deploy shop b; begin-deploy shop d", backends("c"), "bcd"),
    ],
)
async def test_only_a_list_of_new_servers_replaces_the_deployed_ones(
    commands: str, edited: str, expected: str
) -> None:
    cluster, members = await deployed(commands)
    text = site("shop", edited)
    dry_run = await members[0].load(text, dry_run=True)
    [change] = (await members[0].preview(text)).traffic

    replies = [await each.load(text) for each in members]

    assert cluster.serving("shop") == expected
    assert replies[0]["changed"] == dry_run["changed"]
    assert (B in change.after) == ("b" in expected)


async def test_a_list_with_a_retired_address_is_told_to_catch_up() -> None:
    _, [a, _] = await deployed()

    warnings = (await a.load(shop("ac")))["warnings"]

    assert [("upstream export shop" in each, "`lb backend" in each) for each in warnings] == [
        (True, False)
    ] * 2


@pytest.mark.parametrize("event", ["crash", "no quorum"])
async def test_an_interrupted_replacement_is_finished(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, [a, _] = await deployed()
    a.text, propose = shop("c"), a.propose

    async def lose_quorum(command: Command) -> Reply:
        if isinstance(command, PatchUpstream):
            raise NoQuorum("no leader is known")
        return await propose(command)

    if event == "crash":
        await a.crash_in_reload()
        assert cluster.serving("shop") == "bc"
        await a.start()
    else:
        with monkeypatch.context() as patch:
            patch.setattr(a, "propose", lose_quorum)
            assert (await a.reload())["pending"]["upstreams"] == ["shop"]
        await a.reconnect()

    assert cluster.serving("shop") == "c"


async def test_a_later_load_keeps_a_deployed_backend_that_was_added_again() -> None:
    cluster, [a, b] = await deployed()
    await a.load(shop("c"))
    cluster.run("add shop b")

    await b.load(shop("c"))
    await a.reload(reapply=True)

    assert cluster.serving("shop") == "bc"


async def test_a_replacement_respects_active_min() -> None:
    cluster, [a, _] = await deployed("deploy shop bde")

    [refusal] = (await a.load(shop("c", 'active_min = "75%"')))["refused"]
    assert (refusal["reason"], cluster.serving("shop")) == ("would-empty", "bcde")

    await a.reload(force=True)
    assert cluster.serving("shop") == "c"


@pytest.mark.parametrize("index", [0, 1])
async def test_a_rollback_on_any_member_restores_the_deployed_backends(index: int) -> None:
    cluster, members = await deployed("deploy shop bd; drain shop d")
    cluster.command(PatchBackend, upstream="shop", key=B, fields=BackendFields(weight=3))
    for member in members:
        await member.load(shop("c"))

    reply = await members[index].reload(undo=True)

    assert not any("lb backend enable" in each for each in reply["warnings"])
    restored = cluster.registry.upstreams["shop"].backends
    assert (cluster.serving("shop"), set(restored), restored[B].weight) == ("b", {A, B, D}, 3)


@pytest.mark.parametrize(
    "others", ["", f', {{ address = "{B}", backup = true }}', f', {{ address = "{B}", weight = 0 }}']
)
async def test_a_rollback_to_the_only_regular_backend_enables_it(others: str) -> None:
    cluster = SiteCluster("a")
    [a] = await cluster.start_with(site("shop", f'backends = ["{A}"{others}]'))
    cluster.command(PatchBackend, upstream="shop", key=A, fields=BackendFields(weight=0), force=True)
    await a.load(shop("c"))

    [warning] = (await a.reload(undo=True))["warnings"]

    assert "a" in cluster.serving("shop")
    assert f"uses {A} again" in warning


async def test_a_rollback_keeps_the_drain_of_a_server_whose_name_was_reused() -> None:
    def named(first: str) -> str:
        return site("shop", f'backends = [{{ name = "web", address = {json.dumps(first)} }}, "{B}"]')

    cluster = SiteCluster("a")
    [a] = await cluster.start_with(named(A))
    cluster.drain("a", "shop")
    await a.load(named(C))
    cluster.command(PatchBackend, upstream="shop", key="web", fields=BackendFields(state=State.ACTIVE))

    await a.reload(undo=True)

    assert (cluster.serving("shop"), set(cluster.registry.upstreams["shop"].backends)) == ("b", {"web", B})


async def roll_out(cluster: SiteCluster, members: list[SiteMember], text: str) -> int:
    cluster.command(ProposeRollout, name="lb.toml", config="#", voters=("a",))
    id_, declared = cluster.registry.revision, FileUpstreams.from_config(load_text(text).config)
    cluster.command(VoteOnRollout, rollout=id_, digest=declared.digest(), declared=declared)
    for member in members:
        await member.reloader.apply_rollout(
            replace(load_text(text), rollout=AppliedRollout(id_, "lb.toml", ""))
        )
    return id_


async def test_the_rollback_of_a_rollout_needs_no_controller_that_remembers_the_deployed_backends() -> None:
    cluster, members = await deployed("deploy shop bd; drain shop d")
    id_ = await roll_out(cluster, members, shop("c"))
    assert cluster.serving("shop") == "c"
    for member in members:
        await member.start(member.reloader.active)

    cluster.command(EndRollout, rollout=id_, action="rollback")

    await async_until(lambda: cluster.serving("shop") == "b")


async def test_an_operators_rollback_of_a_rollout_never_leaves_the_upstream_empty() -> None:
    cluster, members = await deployed()
    id_ = await roll_out(cluster, members, shop("c"))

    await members[0].reloader.rollout_drains.prepare_rollback(
        EndRollout(rollout=id_, action="rollback", by=Actor(), at=1.0)
    )
    cluster.command(EndRollout, rollout=id_, action="rollback")

    assert cluster.serving("shop") == "b"


async def test_the_replaced_backends_are_removed_when_the_rollout_is_detached() -> None:
    cluster, members = await deployed()

    cluster.command(EndRollout, rollout=await roll_out(cluster, members, shop("c")), action="detach")

    await async_until(lambda: set(cluster.registry.upstreams["shop"].backends) == {C})


@pytest.mark.parametrize("event", ["reload", "start"])
async def test_a_returning_site_does_not_use_its_former_backends_even_without_a_quorum(event: str) -> None:
    cluster, [a, _] = await deployed("")
    await a.load(site("blog", backends("e"), "blog.test"))
    a.isolated_at, a.text = a.registry, shop("c")

    await (a.reload() if event == "reload" else a.start())

    assert serving(a.reloader.with_undecided_commands(a.registry), "shop") == "c"
    assert cluster.serving("shop") == "a"
    await a.reconnect()
    assert cluster.serving("shop") == "c"
    assert a.reloader.with_undecided_commands(a.registry) is a.registry
