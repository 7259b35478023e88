"""The forked parser process returns the same result as `load`."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from config.harness import SMALLEST, ConfigDir
from harness.tested_build import IMPORT_PATH
from lb.control.parsing.parser_process import (
    ConfigValid,
    ParserCrashed,
    ParseRequest,
    ParseResult,
    send_parse_request,
)
from lb.ipc.build_id import BUILD_ID
from lb.ipc.message import decode_message

PLUGIN = """
from lb.plugin import Plugin
{code}
class Greeter(Plugin):
    name = "greeter"
"""
USES_IT = SMALLEST + "[plugins]\ndirs = 'plugins'\nuse = 'greeter'\n"

Parse = Callable[[str], Any]


@pytest.fixture(scope="module")
def parser() -> Iterator[Parse]:
    """One parser for all tests, since no file may affect the next one."""
    with subprocess.Popen(
        [sys.executable, "-m", "lb.control.parsing.parser_process"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(IMPORT_PATH)},
    ) as process:
        stdin, stdout = process.stdin, process.stdout
        assert stdin is not None
        assert stdout is not None

        def request(path: str) -> Any:
            send_parse_request(stdin, ParseRequest(path))
            return decode_message(json.loads(stdout.read(int(stdout.readline()))), ParseResult)

        yield request
        stdin.close()
        assert process.wait(60) == 0


@pytest.fixture
def parse(parser: Parse, workdir: ConfigDir) -> Parse:
    return lambda name: parser(str(workdir.path / name))


def test_good_and_bad_files_one_after_another(workdir: ConfigDir, parse: Parse) -> None:
    workdir.write(SMALLEST)
    workdir.write("[upstream.a]\nx = 1\n", "bad.toml")

    good, bad, again = parse("lb.toml"), parse("bad.toml"), parse("lb.toml")

    assert good == again
    assert good.build == bad.build == BUILD_ID
    assert "panic_threshold" not in good.loaded["config"]["upstream"]["app"]  # Default values are omitted.
    assert bad.problems[0].line == 2


def test_a_path_may_have_any_name(workdir: ConfigDir, parse: Parse) -> None:
    workdir.write(SMALLEST, "a\nb ü.toml")
    assert parse("a\nb ü.toml").loaded["files"] == [str(workdir.path / "a\nb ü.toml")]


@pytest.mark.parametrize(
    ("code", "output"),
    [
        ("import os; print('oops', flush=True); os._exit(3)", "oops"),
        ("import os; os._exit(3)", "exit status 3"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", "killed by SIGKILL"),
    ],
)
def test_plugin_that_exits_affects_only_its_parser_process(
    workdir: ConfigDir, parse: Parse, code: str, output: str
) -> None:
    write_plugin(workdir, code)
    workdir.write(USES_IT)
    workdir.write(SMALLEST, "other.toml")

    assert parse("lb.toml") == ParserCrashed(BUILD_ID, output)
    assert isinstance(parse("other.toml"), ConfigValid)


def test_plugin_output_does_not_corrupt_the_result(workdir: ConfigDir, parse: Parse) -> None:
    write_plugin(workdir, "print('hello')")
    workdir.write(USES_IT)
    assert isinstance(parse("lb.toml"), ConfigValid)


def test_plugin_code_is_reread_each_time(workdir: ConfigDir, parse: Parse) -> None:
    workdir.write(USES_IT)
    write_plugin(workdir, "import sys; sys.left_behind = 1")
    assert isinstance(parse("lb.toml"), ConfigValid)
    write_plugin(workdir, "import sys; assert not hasattr(sys, 'left_behind')")
    assert isinstance(parse("lb.toml"), ConfigValid)
    write_plugin(workdir, "assert False, 'changed'")
    assert "changed" in str(parse("lb.toml").problems[0])


def write_plugin(workdir: ConfigDir, code: str) -> None:
    (workdir.path / "plugins").mkdir(exist_ok=True)
    workdir.write(PLUGIN.format(code=code), "plugins/greeter.py")
