"""The controller parses configs in one child process, which is replaced if it dies."""

import asyncio
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from config.harness import SMALLEST, ConfigDir
from harness.daemons.daemon import is_alive, until
from harness.tested_build import IMPORT_PATH
from harness.waiting import async_until
from lb.config.load import ConfigErrors, load
from lb.control.parsing import parser_client as module
from lb.control.parsing.parser_client import ParserClient, ParserProcess
from lb.control.parsing.parser_process import ForkedParser, ParseRequest, fork_parser, send_parse_request
from lb.errors import InternalError, OperatorError


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ConfigDir:
    monkeypatch.setenv("PYTHONPATH", str(IMPORT_PATH))
    monkeypatch.chdir(tmp_path)
    return ConfigDir(tmp_path)


@asynccontextmanager
async def parsing(path: str = "lb.toml", first: ParserProcess | None = None) -> AsyncIterator[ParserClient]:
    made = ParserClient(path, first)
    try:
        yield made
    finally:
        made.close()


def parse_once() -> Any:
    async def once() -> Any:
        async with parsing() as parser:
            return await parser.parse()

    return asyncio.run(once())


def pid_of(parser: ParserClient) -> int:
    assert parser._process is not None
    return parser._process.pid


def kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


def test_result_equals_that_of_load(workdir: ConfigDir) -> None:
    workdir.write(SMALLEST + "[upstream.b]\nhealth = { path = '/h', interval = '250ms' }\n")
    assert parse_once() == load("lb.toml", os.environ)


def test_identical_config_returns_the_same_object(workdir: ConfigDir) -> None:
    async def thrice() -> None:
        async with parsing() as parser:
            workdir.write(SMALLEST)
            first = await parser.parse()
            workdir.write("# A comment.\n" + SMALLEST)
            second = await parser.parse()
            workdir.write(SMALLEST + "[upstream.b]\n")
            third = await parser.parse()
        assert second.config is first.config
        assert second.digest != first.digest
        assert "b" in third.config.upstream

    asyncio.run(thrice())


def test_errors_are_returned_intact(workdir: ConfigDir) -> None:
    workdir.write("x = 1\n" * 1 + "[listener.a]\n" + "".join(f"k{n} = 1\n" for n in range(200)))
    with pytest.raises(ConfigErrors) as there:
        load("lb.toml", {})
    with pytest.raises(ConfigErrors) as here:
        parse_once()

    assert here.value.problems == there.value.problems
    assert here.value.count == there.value.count
    assert str(here.value) == str(there.value)


async def test_one_process_parses_all_configs(workdir: ConfigDir) -> None:
    async with parsing() as parser:
        workdir.write(SMALLEST)
        await parser.parse()
        first = pid_of(parser)
        before, same = await asyncio.gather(parser.parse(), parser.parse())
        assert before == same
        workdir.write("oops")
        with pytest.raises(ConfigErrors):
            await parser.parse()
        workdir.write(SMALLEST.replace("app", "web"))
        assert set((await parser.parse()).config.upstream) == {"web"}
        assert pid_of(parser) == first


async def test_killed_parser_is_replaced(workdir: ConfigDir) -> None:
    workdir.write(SMALLEST)
    async with parsing() as parser:
        await parser.parse()
        first = pid_of(parser)
        kill(first)
        await parser.parse()
        assert pid_of(parser) != first


async def test_parser_killed_while_parsing_fails_once(workdir: ConfigDir) -> None:
    workdir.write(SMALLEST)
    async with parsing() as parser:
        await parser.parse()
        os.kill(pid_of(parser), signal.SIGSTOP)
        task = asyncio.ensure_future(parser.parse())
        await asyncio.sleep(0)
        os.kill(pid_of(parser), signal.SIGKILL)
        with pytest.raises(InternalError, match="died: no error output"):
            await task
        await parser.parse()


def test_parser_startup_failure_is_reported(workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch) -> None:
    workdir.write(SMALLEST)
    workdir.write("raise SystemExit('no lb here')", "lb/__init__.py")
    monkeypatch.setenv("PYTHONPATH", str(workdir.path))

    with pytest.raises(InternalError, match="no lb here"):
        parse_once()


def test_plugin_that_exits_the_parser_is_reported(workdir: ConfigDir) -> None:
    code = "from lb.plugin import Plugin\nimport os\nprint('bye', flush=True)\nos._exit(1)\n"
    (workdir.path / "plugins").mkdir()
    workdir.write(code + "class A(Plugin):\n    name = 'a'\n", "plugins/a.py")
    workdir.write(SMALLEST + "[plugins]\ndirs = 'plugins'\nuse = 'a'\n")

    with pytest.raises(InternalError, match="died: bye"):
        parse_once()


def test_error_includes_the_end_of_the_parser_output(workdir: ConfigDir) -> None:
    code = "print('x' * 100_000, flush=True)\nprint('bye', flush=True)\nimport os\nos._exit(1)\n"
    (workdir.path / "plugins").mkdir()
    workdir.write(f"{code}class A(Plugin):\n    name = 'a'\n", "plugins/a.py")
    workdir.write(SMALLEST + "[plugins]\ndirs = 'plugins'\nuse = 'a'\n")

    with pytest.raises(InternalError, match="xxx\nbye"):
        parse_once()


def test_blocking_plugin_code_ends_with_its_parser(workdir: ConfigDir) -> None:
    code = "import os, signal\nprint(os.getpid(), file=open('pid', 'w'), flush=True)\n"
    code += "assert not os.read(0, 1)\nsignal.pause()\n"
    (workdir.path / "plugins").mkdir()
    workdir.write(f"{code}class A(Plugin):\n    name = 'a'\n", "plugins/a.py")
    workdir.write(SMALLEST + "[plugins]\ndirs = 'plugins'\nuse = 'a'\n")
    first = fork_with_request()
    try:
        written = workdir.path / "pid"
        pid = int(until(lambda: written.exists() and written.read_text(), "its process id"))
    finally:
        first.kill()
        first.wait()
        first.stdin.close()
        first.stdout.close()
    until(lambda: not is_alive(pid), "its end")


def test_busy_parser_ends_with_its_controller(workdir: ConfigDir) -> None:
    # This stands for a validation that never ends, such as one of a backtracking regular expression.
    code = (
        "import os, signal\n"
        "from lb.control.parsing import parser_process as module\n"
        "module.read_and_validate = lambda *_, **__: (os.write(2, b'%d\\n' % os.getpid()), signal.pause())\n"
        "parser = module.fork_parser()\n"
        "module.send_parse_request(parser.stdin, module.ParseRequest('lb.toml'))\n"
        "signal.pause()\n"
    )
    with subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE) as controller:
        try:
            assert controller.stderr is not None
            pid = int(controller.stderr.readline())
        finally:
            controller.kill()
    try:
        until(lambda: not is_alive(pid), "the parser's end")
    finally:
        if is_alive(pid):
            kill(pid)


def test_parser_spawn_failure_is_reported(workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch) -> None:
    workdir.write(SMALLEST)
    monkeypatch.setattr(sys, "executable", "/no/python")

    with pytest.raises(OperatorError, match="/no/python, is gone"):
        parse_once()


def test_parser_from_another_build_is_rejected(workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch) -> None:
    workdir.write(SMALLEST)
    monkeypatch.setattr("lb.ipc.build_id.BUILD_ID", "another")

    with pytest.raises(OperatorError, match="differs from the running version"):
        parse_once()


def test_hanging_parser_times_out(workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch) -> None:
    workdir.write("import signal; signal.pause()", "lb/__init__.py")
    monkeypatch.setenv("PYTHONPATH", str(workdir.path))
    monkeypatch.setattr(module, "PARSE_TIMEOUT_S", 0.2)

    with pytest.raises(OperatorError, match="timed out after"):
        parse_once()


async def test_parse_at_startup_may_take_longer_than_a_reload(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    workdir.write(SMALLEST)
    monkeypatch.setattr(module, "PARSE_TIMEOUT_S", 0.0)
    async with parsing() as parser:
        assert (await parser.parse(at_start=True)).config.listener
        assert os.getpriority(os.PRIO_PROCESS, pid_of(parser)) == os.getpriority(os.PRIO_PROCESS, 0)


def test_expired_time_limit_of_the_fork_is_not_an_internal_error(workdir: ConfigDir) -> None:
    code = "import signal\nsignal.raise_signal(signal.SIGALRM)\n"
    (workdir.path / "plugins").mkdir()
    workdir.write(f"{code}class A(Plugin):\n    name = 'a'\n", "plugins/a.py")
    workdir.write(SMALLEST + "[plugins]\ndirs = 'plugins'\nuse = 'a'\n")

    with pytest.raises(OperatorError, match="timed out after"):
        parse_once()


async def test_parser_runs_at_a_lower_priority(workdir: ConfigDir) -> None:
    workdir.write(SMALLEST)
    ours = os.getpriority(os.PRIO_PROCESS, 0)
    async with parsing() as parser:
        await parser.parse()
        theirs = os.getpriority(os.PRIO_PROCESS, pid_of(parser))
        assert theirs == min(ours + module.NICE_INCREMENT, 19)


async def test_event_loop_runs_during_parsing(workdir: ConfigDir) -> None:
    workdir.write("import signal; signal.pause()", "lb/__init__.py")
    async with parsing() as parser:
        task = asyncio.ensure_future(parser.parse())
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert parser._process is None


def fork_with_request(path: str = "lb.toml") -> ForkedParser:
    """Start a parser as the controller does; see lb.control.__main__."""
    first = fork_parser()
    send_parse_request(first.stdin, ParseRequest(path))
    return first


async def test_first_parser_is_a_fork_that_parses_in_advance(workdir: ConfigDir) -> None:
    workdir.write(SMALLEST)
    first = fork_with_request()
    assert select.select([first.stdout], [], [], 10)[0]  # It has read the file by now.
    workdir.write(SMALLEST.replace("app", "web"))
    async with parsing(first=first) as parser:
        assert set((await parser.parse(at_start=True)).config.upstream) == {"app"}
        assert set((await parser.parse()).config.upstream) == {"web"}
        assert pid_of(parser) == first.pid


async def test_advance_result_is_skipped_when_a_fresh_one_is_needed(workdir: ConfigDir) -> None:
    workdir.write("oops")
    first = fork_with_request()
    assert select.select([first.stdout], [], [], 10)[0]
    workdir.write(SMALLEST)
    async with parsing(first=first) as parser:
        assert set((await parser.parse()).config.upstream) == {"app"}
        assert set((await parser.parse(at_start=True)).config.upstream) == {"app"}


async def test_dead_fork_is_replaced_by_a_new_process(workdir: ConfigDir) -> None:
    workdir.write(SMALLEST)
    first = fork_with_request()
    async with parsing(first=first) as parser:
        await parser.parse(at_start=True)
        kill(first.pid)
        assert set((await parser.parse()).config.upstream) == {"app"}
        assert pid_of(parser) != first.pid


def test_fork_inherits_no_descriptors_and_exits_with_its_parent(workdir: ConfigDir) -> None:
    ours, theirs = socket.socketpair()
    first = fork_with_request()
    try:
        assert select.select([first.stdout], [], [], 10)[0]
        assert Path(f"/proc/{first.pid}/comm").read_text() == "lb-parser\n"
        assert len(os.listdir(f"/proc/{first.pid}/fd")) == 5  # Requests, responses and stdio.
        theirs.close()
        assert ours.recv(1) == b""  # No other process holds the other end.
        first.stdin.close()
        first.wait()
    finally:
        first.kill()
        first.stdout.close()
        ours.close()


async def test_idle_parser_is_stopped_and_replaced_on_demand(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    workdir.write(SMALLEST)
    monkeypatch.setattr(module, "IDLE_S", 0.001)  # A parse takes longer, and must not be interrupted.
    async with parsing() as parser:
        first = await parser.parse()
        pid = pid_of(parser)
        assert Path(f"/proc/{pid}/comm").read_text() == "lb-parser\n"  # noqa: ASYNC240  # Not a disk.
        assert (await parser.parse()).config is first.config
        await async_until(lambda: not is_alive(pid))
        assert (await parser.parse()).config is first.config


async def test_parser_of_a_large_config_is_not_stopped(
    workdir: ConfigDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LARGE_CONFIG_TABLES", 3)
    async with parsing() as parser:
        for extra, will_stop in (("[upstream.b]\n[upstream.c]\n", False), ("[upstream.b]\n", True)):
            workdir.write(SMALLEST + extra)
            await parser.parse()
            assert (parser._idle_timer is not None) == will_stop
