"""Run the commands in the documentation verbatim and in page order."""

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import ROOT, TOKEN, WAIT_TIMEOUT_S
from harness.tested_build import IMPORT_PATH

PAGES = ("guides/clustering", "guides/running")
# Other tests run the commands on these pages, which cannot share one setup.
ELSEWHERE = {
    "README.md": "tests/docs_site/test_recording.py",  # test_demo.py runs those for the demo.
    "docs/guides/caching.md": "tests/e2e/cluster/test_cluster_purges.py",
    "docs/guides/backends.md": "tests/e2e/cluster/test_cluster_leases.py",
    "docs/start/first-site.md": "tests/e2e/guides/test_first_hour.py",
    "docs/start/cluster.md": "tests/e2e/guides/test_first_hour.py",
    "docs/guides/production.md": "tests/e2e/guides/test_first_hour.py",
    "docs/start/release.md": "tests/e2e/guides/test_first_hour.py",
    "docs/guides/tls.md": "tests/e2e/tls/test_acme.py",
    "docs/guides/troubleshooting.md": "tests/e2e/monitoring/test_slow_requests.py",
}
COMMANDS = re.compile(r"^```(?:sh|console)\n(.*?)^```", re.MULTILINE | re.DOTALL)
SITE = """
[listener.web]
address = "127.0.0.1:${PORT}"
[upstream.app]
backends = ["127.0.0.1:1"]
"""
# Third-party commands. test_debian.py covers the systemd unit.
STUBS = ("systemctl", "migrate.sh")


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("pages"), SITE, token=TOKEN)
    for instance in made:
        instance.environ = {"PORT": str(instance.port)}
    try:
        yield made.start()
    finally:
        made.end()


@pytest.fixture(scope="module")
def desk(three: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the operator's working directory for the first instance."""
    directory = tmp_path_factory.mktemp("desk")
    (directory / "lb").write_text(f'#!/bin/sh\nexec {sys.executable} -m lb.cli "$@"\n')
    for name in STUBS:
        (directory / name).write_text("#!/bin/sh\n")
    for name in ("lb", *STUBS):
        (directory / name).chmod(0o755)
    (directory / "new.toml").write_text(SITE + 'balance = "random"\n')
    return directory


def lines_of(page: Path) -> list[str]:
    return command_lines(page.read_text())


def command_lines(markdown: str) -> list[str]:
    text = "".join(COMMANDS.findall(markdown)).replace("\\\n", "")
    return [line for line in text.splitlines() if line]


def run(line: str, instance: Instance, desk: Path) -> subprocess.CompletedProcess[str]:
    """Run a command line in a terminal, and confirm any prompt."""
    line = line.replace("127.0.0.1:9900", f"127.0.0.1:{instance.admin_port}")
    environ = {
        "PATH": f"{desk}:{os.environ['PATH']}",
        "PYTHONPATH": str(IMPORT_PATH),
        "LB_TOKEN": instance.token,
        "LB_CONFIG": str(instance.path),
        **instance.environ,
    }
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"y\n")
        return subprocess.run(
            ["sh", "-c", line],
            cwd=desk,
            env=environ,
            stdin=terminal,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
    finally:
        os.close(keyboard)
        os.close(terminal)


@pytest.mark.heavy
@pytest.mark.parametrize("page", PAGES)
def test_commands_do_what_their_page_says(three: Cluster, desk: Path, page: str) -> None:
    for line in lines_of(ROOT / f"docs/{page}.md"):
        if line.startswith("lb lock break"):
            three["b"].admin("/v1/locks/migrate", "PUT", body={"owner": "b", "ttl": "1h"})
        if line.startswith("lb rollout detach"):
            run("lb rollout apply new.toml", three["a"], desk)
        if line.startswith("lb cluster recover"):
            three["b"].end()
            three["c"].end()
        done = run(line, three["a"], desk)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"


def test_no_page_is_left_out() -> None:
    pages = [*(ROOT / "docs").rglob("*.md"), ROOT / "README.md"]
    ours = re.compile(r"(^|[$ /])lb ")
    named = {
        page.relative_to(ROOT).as_posix()
        for page in pages
        if any(ours.search(line) for line in lines_of(page))
    }

    assert named == {*ELSEWHERE, *(f"docs/{page}.md" for page in PAGES)}
    assert [test for test in ELSEWHERE.values() if not (ROOT / test).exists()] == []
