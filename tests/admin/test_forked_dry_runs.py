"""The dry runs that the harness forks behave like real ones, so that no test passes because of a fork."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.daemons.daemon import is_alive
from harness.daemons.dry_runs import DryRunStarter
from harness.waiting import async_until
from harness.worker_config import build_worker_config
from lb.admin.explain import plugin_dry_run
from lb.config.load import load
from lb.ipc.worker_messages import SimulatedRequest

CONFIG = """
plugins.dirs = "plugins"
[listener.web]
address = "127.0.0.1:80"
plugins = "probe"
[route.a]
respond = { status = 204 }
"""
PLUGIN = """
import os, pathlib, signal, sys
from lb.plugin import Plugin

class Probe(Plugin):
    name = "probe"

    def on_request(self, req):
        print("this is not part of the result")
        if req.path == "/crash":
            os._exit(1)
        if req.path.endswith("/pid"):
            pathlib.Path(req.path).write_text(str(os.getpid()))
            signal.pause()
        sys.runs = getattr(sys, "runs", 0) + 1
        raise ValueError(f"run {sys.runs} with lb in {sys.modules['lb'].__path__}")
"""


@pytest.fixture
def starter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DryRunStarter]:
    (tmp_path / "plugins").mkdir()
    (tmp_path / "plugins/probe.py").write_text(PLUGIN)
    (tmp_path / "lb.toml").write_text(CONFIG)
    made = DryRunStarter()
    monkeypatch.setattr(asyncio, "create_subprocess_exec", made)
    yield made
    made.close()


async def dry_run(directory: Path, path: str) -> str:
    config = load(str(directory / "lb.toml"), {}).config
    uses = build_worker_config(config, "a", "lb-1").listeners[0].plugins
    request = SimulatedRequest(f"GET {path}", "192.0.2.1", "http", listener="", route="", upstream="")
    return (await plugin_dry_run.dry_run_plugins(uses, config, request)).plugins[0]["message"]


async def test_a_fork_has_the_result_of_a_real_start_whatever_ran_before(
    starter: DryRunStarter, tmp_path: Path
) -> None:
    real = await dry_run(tmp_path, "/")
    assert "run 1 with lb in" in real
    first_server = starter.server

    assert [await dry_run(tmp_path, "/") for _ in range(2)] == [real, real]
    assert first_server is None, "the first dry run is a real start"
    assert starter.server is not None
    assert "the dry run crashed" in await dry_run(tmp_path, "/crash")

    pid_file = tmp_path / "pid"
    hanging = asyncio.create_task(dry_run(tmp_path, str(pid_file)))
    await async_until(lambda: pid_file.exists() and pid_file.read_text(), step_s=0.01)
    hanging.cancel()
    await asyncio.wait([hanging])
    await async_until(lambda: not is_alive(int(pid_file.read_text())), step_s=0.01)

    assert await dry_run(tmp_path, "/") == real
