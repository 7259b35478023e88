"""The forked parser process returns the same result as `load`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from config.harness import SMALLEST, ConfigDir
from lb.ipc.build_id import BUILD_ID

ROOT = Path(__file__).resolve().parents[2]
PLUGIN = """
from lb.plugin import Plugin
{what}
class Greeter(Plugin):
    name = "greeter"
"""
USES_IT = SMALLEST + "[plugins]\ndirs = 'plugins'\nuse = 'greeter'\n"

Ask = Callable[[str], dict[str, Any]]


@pytest.fixture(scope="module")
def parser() -> Iterator[Ask]:
    """One parser for all tests, since no file may affect the next one."""
    with subprocess.Popen(
        [sys.executable, "-m", "lb.control.parser_process"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    ) as process:
        to, back = process.stdin, process.stdout
        assert to is not None
        assert back is not None

        def asked(path: str) -> dict[str, Any]:
            to.write(json.dumps({"path": path}).encode() + b"\n")
            to.flush()
            return dict(json.loads(back.read(int(back.readline()))))

        yield asked
        to.close()
        assert process.wait(60) == 0


@pytest.fixture
def ask(parser: Ask, workdir: ConfigDir) -> Ask:
    return lambda name: parser(str(workdir.path / name))


def test_good_and_bad_files_one_after_another(workdir: ConfigDir, ask: Ask) -> None:
    workdir.write(SMALLEST)
    workdir.write("[upstream.a]\nx = 1\n", "bad.toml")

    good, bad, again = ask("lb.toml"), ask("bad.toml"), ask("lb.toml")

    assert good == again
    assert good["build"] == bad["build"] == BUILD_ID
    assert "panic_threshold" not in good["config"]["upstream"]["app"]  # Default values are omitted.
    assert bad["errors"][0]["line"] == 2


def test_a_path_may_have_any_name(workdir: ConfigDir, ask: Ask) -> None:
    workdir.write(SMALLEST, "a\nb ü.toml")
    assert ask("a\nb ü.toml")["files"] == [str(workdir.path / "a\nb ü.toml")]


@pytest.mark.parametrize(
    ("what", "died"),
    [
        ("import os; print('oops', flush=True); os._exit(3)", "oops"),
        ("import os; os._exit(3)", "exit status 3"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", "killed by SIGKILL"),
    ],
)
def test_plugin_that_exits_affects_only_its_parser_process(
    workdir: ConfigDir, ask: Ask, what: str, died: str
) -> None:
    write_plugin(workdir, what)
    workdir.write(USES_IT)
    workdir.write(SMALLEST, "other.toml")

    assert ask("lb.toml") == {"build": BUILD_ID, "died": died}
    assert "config" in ask("other.toml")


def test_plugin_output_does_not_corrupt_the_result(workdir: ConfigDir, ask: Ask) -> None:
    write_plugin(workdir, "print('hello')")
    workdir.write(USES_IT)
    assert "config" in ask("lb.toml")


def test_plugin_code_is_reread_each_time(workdir: ConfigDir, ask: Ask) -> None:
    workdir.write(USES_IT)
    write_plugin(workdir, "import sys; sys.left_behind = 1")
    assert "config" in ask("lb.toml")
    write_plugin(workdir, "import sys; assert not hasattr(sys, 'left_behind')")
    assert "config" in ask("lb.toml")
    write_plugin(workdir, "assert False, 'changed'")
    assert "changed" in ask("lb.toml")["text"]


def write_plugin(workdir: ConfigDir, what: str) -> None:
    (workdir.path / "plugins").mkdir(exist_ok=True)
    workdir.write(PLUGIN.format(what=what), "plugins/greeter.py")
