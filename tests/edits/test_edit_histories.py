"""
Random histories of edits, renames, commands, starts and missed reloads on three members.

`Team` finds each member's traffic with the workers' router, and keeps its own record of the commands. It does
not use `lb.edits`, except to check that `lb config diff` predicts each reload.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import product
from random import Random
from typing import NamedTuple

import pytest

from edits.site_cluster import SiteCluster, SiteMember, backends, load_text, route, site, upstream
from edits.test_file_histories import address_of, quick_retries
from edits.test_late_commits import LETTERS, playing
from lb.control.reload.edit_guard import UndoesCommandsError
from lb.http.routes.routing import Router
from lb.ipc.snapshots.worker_config import build_route, route_inputs
from lb.model import Listener

__all__ = ["quick_retries"]

HISTORIES = 6  # In each batch.
STEPS = 40
SERVERS = "abcdef"
NAMES = ("red", "green", "blue", "grey")
HOSTS = ("shop.test", "blog.test", "*.test")
PROBES = tuple(product(("shop.test", "blog.test", "other.test"), ("/", "/api/x")))


def customer_domain(host: str) -> str:
    return f"customers{HOSTS.index(host)}.org"


class Site(NamedTuple):
    name: str
    letters: str
    pool: str = ""  # The name of its `[upstream]` table, if it has one.
    api: str = ""  # The backends of its route for /api.

    @property
    def upstream(self) -> str:
        return self.pool or self.name

    def lists(self) -> dict[str, str]:
        return {self.upstream: self.letters} | ({f"{self.name}.api": self.api} if self.api else {})

    def text(self, host: str) -> str:
        settings = f'upstream = "{self.pool}"' if self.pool else backends(self.letters)
        text = site(self.name, f'{settings}\nruntime_hosts.allow = "*.{customer_domain(host)}"', host)
        text += route(self.name, backends(self.api)) if self.api else ""
        return text + (upstream(self.pool, self.letters) if self.pool else "")


File = dict[str, Site]  # By host.


class Traffic(NamedTuple):
    """Where a member sends one request."""

    host: str  # The pattern that matches.
    site: str
    upstream: str
    letters: frozenset[str]
    is_closed: bool


Routes = dict[tuple[str, str], Traffic]  # By host and path.


@lru_cache(maxsize=32)
def router_of(text: str) -> Router:
    config = load_text(text).config
    routes = [each for inputs in route_inputs(config, {}) for each in build_route(*inputs)]
    return Router(routes, [Listener("http", (":80",), None)], config.upstream)


class Team:
    """The operators of a few sites, their repository and their pipeline."""

    def __init__(self, rng: Random) -> None:
        self.rng, self.cluster = rng, SiteCluster("abc")
        self.head: File = {"shop.test": Site("red", "abc"), "*.test": Site("green", "cd")}
        self.files: dict[str, File] = {}  # By text.
        self.given: dict[str, set[str]] = defaultdict(set)  # The servers that anyone gave to each name.
        self.taken_out: set[tuple[str, str]] = set()  # Upstreams and the servers that commands took out.
        self.retired: set[tuple[str, str]] = set()
        self.added: set[tuple[str, str]] = set()
        self.counts = Counter[str]()

    def publish(self, file: File) -> str:
        text = "".join(each.text(host) for host, each in file.items())
        self.files[text] = file
        for name, letters in (item for each in file.values() for item in each.lists().items()):
            self.given[name].update(letters.lower())
        return text

    def traffic(self, member: SiteMember) -> Routes:
        found, registry = {}, self.cluster.registry
        for host, path in PROBES:
            matched = router_of(member.running_text).find("http", host, path, "GET", lambda _: []).route
            if matched is not None and matched.upstream:
                letters = frozenset(self.cluster.serving(matched.upstream))
                name = matched.name.partition(".")[0]
                found[host, path] = Traffic(
                    matched.hosts[0], name, matched.upstream, letters, name in registry.maintenance
                )
        assert found
        return found

    def edit(self) -> File:
        rng, file = self.rng, dict(self.head)
        host = rng.choice(sorted(file))
        old = file[host]
        name = rng.choice([each for each in NAMES if all(each != x.name for x in file.values())])
        serving = (
            self.cluster.serving(old.upstream) if old.upstream in self.cluster.registry.upstreams else "a"
        )
        other = "".join(rng.sample(SERVERS, 2))
        file[host] = rng.choice(
            [
                old._replace(name=name),
                old._replace(name=name, pool=""),
                old._replace(name=name, letters=serving),
                old._replace(pool="" if old.pool else f"pool{HOSTS.index(host)}"),
                old._replace(api="" if old.api else rng.choice([old.letters, other])),
                old._replace(letters=rng.choice([serving, other])),
                old._replace(letters=old.letters.swapcase()),
                old,
            ]
        )
        if file[host] is old:
            if (toggled := rng.choice(HOSTS)) not in file:
                file[toggled] = Site(name, rng.choice([old.letters, other]))
            elif len(file) > 1:
                del file[toggled]
        return file

    def command(self, member: SiteMember) -> None:
        rng, cluster = self.rng, self.cluster
        host, target = rng.choice(sorted(self.files[member.running_text].items()))
        name = rng.choice(sorted(target.lists()))
        serving = cluster.serving(name)
        entries = cluster.registry.upstreams[name].backends.values()
        free = sorted(set(SERVERS) - {LETTERS[each.address] for each in entries})
        match action := rng.choice(
            ["drain", "drain", "remove", "zero", "add", "deploy", "maintenance", "host"]
        ):
            case "drain" | "remove" | "zero" if len(serving) > 1:
                cluster.run(f"{action} {name} {(letter := rng.choice(serving))}")
                self.taken_out.add((name, letter))
            case "add" | "deploy" if free:
                cluster.run(f"{action} {name} {(letter := rng.choice(free))}")
                self.given[name].add(letter)
                self.added.add((name, letter))
                enabled = (LETTERS[each.address] for each in entries if each.is_enabled)
                self.retired.update((name, each) for each in enabled if action == "deploy")
            case "maintenance":
                cluster.run(
                    f"maintenance {target.name} {'off' * (target.name in cluster.registry.maintenance)}"
                )
            case "host" if (domain := f"c.{customer_domain(host)}") not in cluster.registry.hosts:
                cluster.run(f"host {target.name} {domain}")

    def forget_ended_commands(self) -> None:
        """Apply the rules for an upstream's own list, which other tests check."""
        upstreams = self.cluster.registry.upstreams

        def is_listed(name: str, letter: str) -> bool:
            applied = upstreams[name].last_applied
            return applied is not None and address_of(letter) in applied.declared

        def is_serving(name: str, letter: str) -> bool:
            return letter in self.cluster.serving(name)

        known = {x for x in self.taken_out if is_listed(*x) or address_of(x[1]) in upstreams[x[0]].backends}
        self.taken_out = {each for each in known if not is_serving(*each)}
        self.retired = {x for x in self.retired if upstreams[x[0]].retirement and not is_serving(*x)}
        self.added = {each for each in self.added if is_serving(*each) and not is_listed(*each)}

    def losses(self, member: SiteMember, file: File, before: Routes) -> Iterator[str]:
        """Yield a text that a message must have for each command that a change from `file` has undone."""
        after, current = self.traffic(member), self.files[member.running_text]
        names = {name for each in current.values() for name in each.lists()}
        for probe in before.keys() & after.keys():
            old, new = before[probe], after[probe]
            # The host of a removed site gets what every unknown name gets.
            if old.host in current or new.host not in file:
                yield from self.request_losses(old, new, is_renamed=old.upstream not in names)
        for host in file.keys() & current.keys():
            row = self.cluster.registry.hosts.get(f"c.{customer_domain(host)}")
            if row is not None and file[host].name == row.site != current[host].name:
                yield f"`lb host add {row.site} "

    def request_losses(self, old: Traffic, new: Traffic, *, is_renamed: bool) -> Iterator[str]:
        # The rules for an upstream's own list decide about its retired addresses, until a file catches up.
        is_binding = new.upstream != old.upstream and self.cluster.registry.upstreams[old.upstream].retirement
        for letter in new.letters - old.letters:
            if (old.upstream, letter) in self.retired:
                yield from [f" of {old.upstream} (started by"] if is_binding else ()
            elif (old.upstream, letter) in self.taken_out:
                yield f"reach {address_of(letter)}"
        if old.is_closed and not new.is_closed and old.host == new.host:
            yield f"`lb maintenance on {old.site}`"
        if is_renamed and old.letters & new.letters:
            lost = (each for each in old.letters - new.letters if (old.upstream, each) in self.added)
            yield from (f"no longer reach {address_of(each)}" for each in lost)

    async def reload(self, member: SiteMember, text: str) -> bool:
        """Reload a member, check the result, and return whether the file was applied."""
        file, before, registry = self.files[member.running_text], self.traffic(member), self.cluster.registry
        is_edit, preview = text != member.running_text, await member.preview(text)
        is_forced = self.rng.random() < 0.15
        others = [each for each in self.cluster.members if each is not member]
        is_following = all(each.reloader.active.loaded.config == load_text(text).config for each in others)
        try:
            reply = await member.load(text, force=is_forced)
        except UndoesCommandsError as error:
            refusal = error.message
        else:
            assert not (preview.undone and is_edit) or is_forced or is_following
            losses = list(self.losses(member, file, before))
            for loss in losses:
                assert any(loss in each for each in reply["warnings"]), (
                    f"{loss!r} is not in {reply['warnings']}"
                )
            assert not losses or is_forced or is_following or not is_edit
            self.counts["warned"] += bool(losses)
            self.counts["applied"] += is_edit and not losses
            return True
        assert is_edit and not is_forced and not is_following  # noqa: PT018 - one condition for a refusal
        assert preview.undone[0].detail in refusal
        assert " at 1970-" in refusal
        assert (self.cluster.registry, self.traffic(member)) == (registry, before)
        self.counts["refused"] += 1
        return False

    async def restart(self, member: SiteMember, text: str) -> None:
        """Start a member with a new file. That is not checked, but an alarm reports lost drains."""
        before, member.text = self.traffic(member), text
        await member.start()
        after, config = self.traffic(member), member.reloader.active.loaded.config
        for probe in before.keys() & after.keys():
            old = before[probe].upstream
            is_drain_lost = any((old, each) in self.taken_out - self.retired for each in after[probe].letters)
            if is_drain_lost and old not in config.upstream:
                assert member.reloader.backend_differences().undone
                self.counts["alarms"] += 1

    async def play(self) -> None:
        members = await self.cluster.start_with(self.publish(self.head))
        for _ in range(STEPS):
            first, *others = self.rng.sample(members, len(members))
            action = self.rng.choice(["command", "command", "command", "commit", "commit", "catch up"])
            if action == "command":
                self.command(first)
            elif action == "catch up":
                await self.reload(first, self.publish(self.head))
            elif await self.reload(first, text := self.publish(file := self.edit())):
                self.head = file
                for member in (each for each in others if self.rng.random() < 0.8):
                    self.forget_ended_commands()
                    await self.reload(member, text)
            elif self.rng.random() < 0.3:  # The refused file is still on the disk at the next start.
                self.head = file
                await self.restart(first, text)
            self.forget_ended_commands()
            for name, entry in self.cluster.registry.upstreams.items():
                assert {LETTERS[each.address] for each in entry.backends.values()} <= self.given[name]


@pytest.mark.parametrize("batch", [0, *(pytest.param(each, marks=pytest.mark.heavy) for each in range(1, 6))])
async def test_no_edit_undoes_a_command_in_silence_or_gives_an_upstream_a_foreign_address(
    batch: int,
) -> None:
    counts = Counter[str]()
    for seed in range(batch * HISTORIES, (batch + 1) * HISTORIES):
        team = Team(Random(seed))
        async with playing(team.cluster, seed):
            await team.play()
        counts += team.counts

    assert min(counts["refused"], counts["applied"]) > HISTORIES
    assert min(counts["warned"], counts["alarms"]) > 0
