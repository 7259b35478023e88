"""
Makes a controller fork its plugin dry runs, each of which is otherwise a new interpreter.

A controller's first dry run is a real start. For the later ones, it starts `dry_run_server` in the same way,
so they have its build, environment and limits. That server has no threads, and never runs a plugin itself.
"""

import asyncio
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

MODULE = "lb.admin.explain.plugin_dry_run"
SERVER = Path(__file__).with_name("dry_run_server.py")


class ForkedDryRun:
    """One dry run, with the parts of the `asyncio.subprocess.Process` interface that the controller uses."""

    def __init__(self, server: subprocess.Popen[bytes]) -> None:
        self._server = server
        self.returncode: int | None = None

    async def communicate(self, job: bytes) -> tuple[bytes, None]:
        """Return the output of the dry run."""
        output = await asyncio.to_thread(self._exchange, job)
        self.returncode = 0
        return output, None

    def _exchange(self, job: bytes) -> bytes:
        requests, responses = self._server.stdin, self._server.stdout
        assert requests is not None
        assert responses is not None
        with suppress(BrokenPipeError):
            requests.write(b"%d\n%s" % (len(job), job))
            requests.flush()
        return responses.read(int(responses.readline() or 0))

    def kill(self) -> None:
        """Kill the server, and thereby the fork. The next dry run starts another server."""
        self._server.kill()

    async def wait(self) -> None:
        """Wait for the end of a killed dry run."""
        self.returncode = self._server.wait()


class DryRunStarter:
    """Replaces `asyncio.create_subprocess_exec`, and leaves all other programs to it."""

    def __init__(self) -> None:
        self._start = asyncio.create_subprocess_exec
        self._is_first = True
        self.server: subprocess.Popen[bytes] | None = None

    async def __call__(self, *command: str, **options: Any) -> asyncio.subprocess.Process | ForkedDryRun:
        """Start a program."""
        if command != (sys.executable, "-m", MODULE):
            return await self._start(*command, **options)
        if self._is_first:
            self._is_first = False
            return await self._start(*command, **options)
        return ForkedDryRun(self._running_server(options))

    def _running_server(self, options: dict[str, Any]) -> subprocess.Popen[bytes]:
        if self.server is None or self.server.poll() is not None:
            self.close()
            self.server = subprocess.Popen([sys.executable, "-P", str(SERVER), MODULE], **options)
        return self.server

    def close(self) -> None:
        """Stop the server. Otherwise it exits when this process does."""
        if self.server is not None:
            with suppress(BrokenPipeError), self.server:
                self.server.kill()


def fork_dry_runs() -> None:
    """Fork the dry runs of this process, and of each process that is forked from it before its first one."""
    vars(asyncio)["create_subprocess_exec"] = DryRunStarter()
