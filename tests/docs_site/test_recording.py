"""The README's cluster commands work on a real cluster, and its recording shows them."""

import html
import re
import subprocess
import sys
from pathlib import Path

import pytest

from docs_site.recording import SHORT_STEPS, readme_commands
from harness.daemons.daemon import ROOT

RECORDING = ROOT / "docs/pictures/recording.svg"
SIZE_MAX = 16 * 1024


def rows_of(image: Path) -> list[str]:
    rows = re.findall(r"<text .*</text>", image.read_text())
    return [html.unescape(re.sub(r"<.*?>", "", row)) for row in rows]


def test_recording_is_small_and_shows_the_commands_of_the_readme() -> None:
    typed = [row.partition("$ ")[2].removesuffix(f" {SHORT_STEPS}") for row in rows_of(RECORDING)]

    assert len(readme_commands()) == 3
    assert set(readme_commands()) <= set(typed), "run `make -f tools/Makefile recording`"
    assert RECORDING.stat().st_size <= SIZE_MAX


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_commands_drain_deploy_and_add_a_domain_on_all_instances(tmp_path: Path) -> None:
    """Each command runs on another instance. The recording fails if a command or a request does."""
    image = tmp_path / "recording.svg"

    environment = (f"VENV={sys.prefix}", "-o", f"{sys.prefix}/.installed-dev")  # It has the build to test.

    subprocess.run(
        ["make", "-f", "tools/Makefile", "recording", f"SVG={image}", *environment], cwd=ROOT, check=True
    )

    rows = rows_of(image)
    assert "10.0.0.11:8000 has no requests left" in rows
    assert rows[-1] == "Hello from version 2.0"
