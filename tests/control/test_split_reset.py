"""A live split ends when the config file changes its route, and not before."""

import os
from pathlib import Path

import pytest

from config.harness import ConfigDir
from harness.admin_api import MemoryStore
from lb.control.reload.split_reset import latest_mtime, reset_superseded_splits
from lb.registry.splits import SetSplits
from lb.registry.values import Actor

FILE = """
[listener.web]
address = ":8080"
[route.r]
upstream = {upstream}
[upstream.old]
backends = ["127.0.0.1:1"]
[upstream.new]
backends = ["127.0.0.1:2"]
"""
OLD, NEW = FILE.format(upstream='"old"'), FILE.format(upstream='{ old = "99%", new = "1%" }')
BY = Actor(token="ops")


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ConfigDir:
    monkeypatch.chdir(tmp_path)
    return ConfigDir(tmp_path)


@pytest.mark.parametrize(
    ("before", "after", "written", "stays", "message"),
    [
        (OLD, NEW, 200.0, False, "route r uses the config file again"),
        (OLD, OLD.replace(":1", ":3"), 200.0, True, ""),
        (OLD, NEW, 50.0, True, "`lb split reset r` to use the file"),
        (NEW, OLD.replace("route.r", "route.s"), 200.0, False, "uses the config file again"),
    ],
)
async def test_reload_ends_a_split_only_if_its_route_changed(
    workdir: ConfigDir, before: str, after: str, written: float, stays: bool, message: str
) -> None:
    store = MemoryStore()
    split = SetSplits(splits=(("r", (("new", 1.0),)),), by=BY, at=100.0)
    assert (await store.propose(split)).refusal is None

    running = workdir.load(before).config
    messages = await reset_superseded_splits(store, running, workdir.load(after), written, BY, 300.0)

    assert ("r" in store.registry.splits) is stays
    assert message in " ".join(messages)
    assert bool(messages) is bool(message)


@pytest.mark.parametrize(("routes_max", "writes"), [(1, 2), (2, 1)])
async def test_reload_resets_as_many_routes_together_as_one_command_allows(
    workdir: ConfigDir, routes_max: int, writes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lb.control.reload.split_reset.ROUTES_MAX", routes_max)
    store = MemoryStore()
    for route in "st":
        await store.propose(SetSplits(splits=((route, (("new", 1.0),)),), by=BY, at=100.0))
    running = workdir.load(
        OLD + "".join(f"[route.{each}]\npath = '/{each}'\nupstream = 'new'\n" for each in "st")
    )
    revision = store.registry.revision

    messages = await reset_superseded_splits(store, running.config, workdir.load(OLD), 200.0, BY, 300.0)

    assert (len(messages), store.registry.splits, store.registry.revision) == (2, {}, revision + writes)


def test_modification_time_ignores_missing_files(tmp_path: Path) -> None:
    (tmp_path / "a").touch()
    os.utime(tmp_path / "a", (7.0, 7.0))
    assert latest_mtime([str(tmp_path / "a"), str(tmp_path / "gone")]) == 7.0
