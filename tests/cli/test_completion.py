"""Shell completion with names from a running instance, including a test in real bash."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from admin import dashboard_fixture
from harness.fake_admin import FakeAdmin, fake_admin
from harness.tested_build import IMPORT_PATH
from lb.cli.root import lb

LINE = '#!/bin/sh\nPYTHONPATH="{root}" exec "{python}" -m lb.cli "$@"\n'
BACKENDS = [{"name": None, "address": f"127.0.0.1:900{i}"} for i in (1, 2)]


@pytest.fixture
def fake() -> Iterator[FakeAdmin]:
    with fake_admin() as made:
        made.respond("GET /v1/overview", dashboard_fixture.overview())
        made.respond("GET /v1/upstreams/app", {"backends": BACKENDS})
        yield made


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
@pytest.mark.parametrize(
    ("words", "word", "offered"),
    [
        ("lb backend drain ", "s", ["shop", "search"]),
        ("lb backend drain app ", "", ["127.0.0.1:9001", "127.0.0.1:9002"]),
        ("lb split set ", "", ["shop", "api", "search"]),
        ("lb backend enable nobody ", "", []),
    ],
)
def test_completions_come_from_the_running_instance(
    fake: FakeAdmin, shell: str, words: str, word: str, offered: list[str]
) -> None:
    env = {"LB_ADMIN": fake.address, "_LB_COMPLETE": f"{shell}_complete"}
    env |= {"COMP_WORDS": words + word, "COMP_CWORD": str(len(words.split()))}
    if shell == "fish":
        env["COMP_CWORD"] = word

    shown = CliRunner().invoke(lb, [], env=env, prog_name="lb", complete_var="_LB_COMPLETE")

    completions = shown.output.replace(",", "\n").split("\n")
    assert [each for each in completions if each not in ("plain", "_", "")] == offered


@pytest.mark.slow
@pytest.mark.needs("bash")
@pytest.mark.parametrize(
    ("line", "reply"),
    [
        ("lb backend drain app 12", "127.0.0.1:9001 127.0.0.1:9002"),
        ("lb backend drain app 127.0.0.1:9", "9001 9002"),  # Bash keeps the part before a colon.
        ("lb backend dr", "drain"),
    ],
)
def test_bash_completes_addresses(fake: FakeAdmin, tmp_path: Path, line: str, reply: str) -> None:
    command = tmp_path / "lb"
    command.write_text(LINE.format(root=IMPORT_PATH, python=sys.executable))
    command.chmod(0o755)
    script = 'eval "$(lb completion bash)"; COMP_LINE=$1 COMP_POINT=${#1}; _lb_completion lb; '
    done = subprocess.run(
        ["bash", "-c", script + 'echo "${COMPREPLY[*]}"', "bash", line],
        env={**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "LB_ADMIN": fake.address},
        capture_output=True,
        text=True,
        check=True,
    )

    assert (done.stdout.strip(), done.stderr) == (reply, "")
