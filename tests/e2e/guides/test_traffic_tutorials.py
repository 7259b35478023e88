"""Run the commands and configs of the load balancing and HTTPS tutorials, in page order."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from e2e.tls.test_acme import Web
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, free_ports, started, until

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)


class Terminal:
    """A reader's terminal: an empty directory, with `lb` and `python3` on the PATH."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.tools = directory / "tutorial", directory / "tools"
        self.directory.mkdir()
        self.tools.mkdir()
        for name, arguments in (("lb", "-m lb.cli"), ("python3", "")):
            (self.tools / name).write_text(f'#!/bin/sh\nexec {sys.executable} {arguments} "$@"\n')
            (self.tools / name).chmod(0o755)
        self._process_groups: list[int] = []

    def follow(self, page: str, replacements: Mapping[str, str], settings: str = "") -> None:
        """Append each TOML block to lb.toml and run each console block, after the replacements.

        A block replaces an earlier one that starts with the same line.
        `settings` are tables that the test needs, and precede the page's own config.
        """
        text = (ROOT / "docs/tutorials" / page).read_text()
        pattern = "|".join(map(re.escape, replacements))
        text = re.sub(pattern, lambda found: replacements[found[0]], text)
        [admin_port] = free_ports(1)
        config = f'[instance]\nworkers = 1\n[admin]\naddress = "127.0.0.1:{admin_port}"\n{settings}'
        blocks: dict[str, str] = {}
        for language, block in BLOCK.findall(text):
            if language == "toml":
                blocks[block.partition("\n")[0]] = block
                (self.directory / "lb.toml").write_text(config + "".join(blocks.values()))
            else:
                assert language == "console"
                for command, expected in COMMAND.findall(block):
                    self._check(command, expected)

    def logged_statuses(self) -> set[int]:
        """Return the status codes in the tutorial's access log."""
        lines = (self.directory / "access.log").read_text().splitlines()
        return {json.loads(line)["status"] for line in lines}

    def close(self) -> None:
        """Kill any background processes that are still running."""
        for group in self._process_groups:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)

    def _check(self, command: str, expected: str) -> None:
        if expected:
            # A reader pauses between commands, so repeat until the previous step has taken effect.
            until(
                lambda: self._run(command) == (0, expected),
                lambda: f"{command} to print {expected!r}, not {self._run(command)}",
            )
        else:
            status, output = self._run(command)
            assert status == 0, f"{command}\n{output}"

    def _run(self, command: str) -> tuple[int, str]:
        environ = {"PATH": f"{self.tools}:{os.environ['PATH']}", "CURL_HOME": str(self.tools)}
        # A pipe would stay open for as long as a background process runs.
        with tempfile.NamedTemporaryFile("w+", dir=self.tools, delete=False) as output:
            descriptor = output.fileno()
            process = started(["sh", "-c", command], self.directory, environ, descriptor, descriptor)
            self._process_groups.append(process.pid)
            status = process.wait(2 * WAIT_TIMEOUT_S)
            if "&" not in command:
                self._process_groups.pop()
            output.seek(0)
            return status, output.read()


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    with contextlib.closing(Terminal(tmp_path)) as made:
        yield made


def test_load_balancing_tutorial(terminal: Terminal) -> None:
    ports = dict(zip(("8080", "9001", "9002"), map(str, free_ports(3)), strict=True))

    terminal.follow("load-balancing.md", ports)

    assert terminal.logged_statuses() == {200, 308}  # No request failed during the failover.


def test_https_tutorial(terminal: Terminal, tmp_path: Path) -> None:
    web = Web(tmp_path, customers_only=False)
    https_port, backend_port = free_ports(2)
    settings = (
        f"{web.authority.section}"
        f'[listener.http]\naddress = "127.0.0.1:{web.port}"\n'
        f'[listener.https]\naddress = "127.0.0.1:{https_port}"\ntls = true\n'
    )
    with web.dns, web.authority.running():
        web.lead("www.example.com")
        root = tmp_path / "root.pem"
        root.write_text(web.authority.root())
        (terminal.tools / ".curlrc").write_text(
            f'cacert = "{root}"\nnoproxy = "*"\n'
            f'connect-to = "www.example.com:80:127.0.0.1:{web.port}"\n'
            f'connect-to = "www.example.com:443:127.0.0.1:{https_port}"\n'
        )

        terminal.follow("https.md", {"9001": str(backend_port)}, settings)

        assert web.authority.count_log_lines("Issued certificate") == 1
