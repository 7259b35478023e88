"""Follows `docs/start/release.md` with real Docker, on a test machine."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from harness.daemons.container_hosts import install_checkout, missing_requirement, start_engine
from harness.daemons.daemon import ROOT
from harness.daemons.systemd_machine import machine

pytestmark = pytest.mark.long("needs a container engine")

PAGE = (ROOT / "docs/start/release.md").read_text()
BLOCKS: list[tuple[str, str]] = re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
FILES = {"dockerfile": "Dockerfile", "toml": "lb.toml"}
SEPARATOR = "=== next block ==="


def stable_lines(output: str) -> list[str]:
    """Return the lines without their counts, IDs and reasons, and omit those that depend on timing."""
    lines = [
        re.sub(r"^ +\d+ |(?<=deploy )\d+ |(?<=rolled back): .*", "", each) for each in output.splitlines()
    ]
    return [each for each in lines if not re.search(r"^\d+% |^STEP |is waiting|sends 10%|is draining", each)]


def test_tutorial_works_from_start_to_end(tmp_path: Path) -> None:
    if reason := missing_requirement():
        pytest.skip(reason)
    # The reader's shell continues after an error, so a trap reports each failed command.
    script = "trap 'echo \"failed: $BASH_COMMAND\"' ERR\n" + "".join(
        f"{text if language == 'sh' else ''}echo '{SEPARATOR}'\n" for language, text in BLOCKS
    )
    with machine(tmp_path) as host:
        start_engine(host)
        install_checkout(host)
        for language, text in BLOCKS:
            if language in FILES:
                host.put(f"/tutorial/{FILES[language]}", text)
        host.put("/script", script)
        output = host.run("cd /tutorial; HOME=/root bash /script")
        logs = host.run("cat /tutorial/accord.log /tutorial/docker.log")

    assert re.findall(r"failed: (.*)", output) == ["lb deploy shop --follow"], output
    for printed, (language, shown) in zip(output.split(SEPARATOR), BLOCKS[1:], strict=False):
        if language == "text":
            lines = stable_lines(printed)
            assert [each for each in stable_lines(shown) if each not in lines] == [], printed
            assert printed.count(", status") == shown.count(", status")
    assert "Traceback" not in logs
