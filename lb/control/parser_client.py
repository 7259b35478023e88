"""
Client for the config parser process, which keeps the controller free for leases and probes.

The process (`lb.control.parser_process`) is reused between parses, because its imports cost a few
hundred milliseconds of CPU that each reload would otherwise take from the workers.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from contextlib import suppress
from typing import Any

from lb.config.load import ConfigErrors, Loaded
from lb.config.schema import Config
from lb.control.parser_process import (
    PARSE_SECONDS_MAX,
    SAID_BYTES_MAX,
    ForkedParser,
    ask,
    loaded_from_plain,
)
from lb.errors import OperatorError, OurError
from lb.ipc.build_id import BUILD
from lb.support.gc_control import no_collections

# Niceness increment of the parser: a reload may be slower if the workers need the CPU. Measured in
# alternating runs on two cores, the median request latency during a reload was 2.1 ms with 0, 1.4
# ms with 5 and 1.2 ms with 10. Differences in p99 were lost in the noise. On a saturated machine
# the reload took 3.6 s, 4.4 s and 6.7 s respectively.
NICER = 5

ParserProcess = subprocess.Popen[bytes] | ForkedParser


class Parser:
    """
    Parses one config file on demand, one request at a time.

    `first` is an already running parser process that has been sent one request.
    """

    def __init__(self, path: str, first: ParserProcess | None = None) -> None:
        self._path = path
        self._turn = asyncio.Lock()
        self._process = first
        self._answers: asyncio.StreamReader | None = None
        self._pipe: asyncio.BaseTransport | None = None
        self._known = ""  # The `content` of the last parsed config.
        self._config: Config | None = None  # Cached, because the next parse usually matches it.
        self._owed = 0 if first is None else 1  # Responses that have not been read yet.
        if first is not None:
            _be_nicer(first.pid)

    async def parse(self, offered: str = "", *, at_start: bool = False) -> Loaded:
        """
        Load the config. Raises the same errors as `config.load.load`.

        Args:
            offered: The file of a rollout that is not active yet.
            at_start: Accept the result of the parse that was requested when this process started.
        """
        async with self._turn:
            whole = False
            try:
                async with asyncio.timeout(PARSE_SECONDS_MAX):
                    loaded = await self._ask(offered, at_start=at_start)
                whole = True
            except ConfigErrors:
                whole = True
                raise
            except TimeoutError:
                raise OperatorError(
                    f"parsing {self._path} timed out after {PARSE_SECONDS_MAX:.0f} s",
                    "try again when this machine is less busy, or simplify the config",
                ) from None
            finally:
                if not whole:  # The process may be partway through an abandoned response.
                    self.close()
        return loaded

    async def _ask(self, offered: str, *, at_start: bool) -> Loaded:
        process = self._process
        if process is None or process.poll() is not None:
            self.close()
            process = self._process = _started()
        if self._answers is None:
            await self._listen(process)
        try:
            if not (at_start and self._owed):
                assert process.stdin is not None, "internal error: the config parser has no pipe"
                ask(
                    process.stdin, self._path, offered=offered, at_start=at_start, known=self._known
                )
                self._owed += 1
            answer = b""
            while self._owed:
                answer = await self._next_answer()
                self._owed -= 1
            # Thousands of upstreams take a second to decode, so keep that off the event loop.
            plain = await asyncio.to_thread(json.loads, answer)
        except (OSError, ValueError, asyncio.IncompleteReadError):
            raise _died(_last_words(process)) from None
        if plain["build"] != BUILD:
            raise OperatorError(
                "the installed version of Accord differs from the running version",
                "run `lb upgrade` to switch to the installed version",
            )
        if "died" in plain:
            raise _died(plain["died"])
        if "errors" in plain:
            raise ConfigErrors.from_plain(plain)
        known = self._config if plain["config"] is None else None
        loaded = await asyncio.to_thread(_loaded, plain, known)
        self._known, self._config = plain["content"], loaded.config
        return loaded

    async def _listen(self, process: ParserProcess) -> None:
        loop = asyncio.get_running_loop()
        answers = self._answers = asyncio.StreamReader()
        connecting = loop.create_task(
            loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(answers), process.stdout)
        )
        try:
            await asyncio.shield(connecting)
        # If cancelled, uvloop closes the descriptor, and the file object would later close a reused
        # one.
        finally:
            self._pipe, _ = await connecting

    async def _next_answer(self) -> bytes:
        assert self._answers is not None, "internal error: the config parser has no pipe"
        size = int(await self._answers.readline())
        return await self._answers.readexactly(size)

    def close(self) -> None:
        """Kill the parser process. The next parse starts a new one."""
        process, self._process = self._process, None
        pipe, self._pipe = self._pipe, None
        self._answers, self._owed = None, 0
        if process is not None:
            process.kill()
            process.wait()
            for file in (process.stdin, process.stderr, None if pipe else process.stdout):
                if file is not None:
                    file.close()
        if pipe is not None:
            pipe.close()  # This also closes stdout.


def _loaded(plain: dict[str, Any], known: Config | None) -> Loaded:
    with no_collections():
        return loaded_from_plain(plain, known)


def _started() -> ParserProcess:
    try:
        process = subprocess.Popen(
            [sys.executable, "-m", "lb.control.parser_process"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
        )
    except OSError as error:
        raise OperatorError(
            f"cannot start the config parser process: {error.strerror or error}",
            "the running config is unchanged; free memory or file descriptors, and reload again",
        ) from None
    _be_nicer(process.pid)
    return process


def _be_nicer(pid: int) -> None:
    # The process may have exited, which the next request reports, or a hardened systemd unit may
    # forbid the call.
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + NICER)


def _last_words(process: ParserProcess) -> str:
    process.kill()  # Otherwise reading stderr could block.
    process.wait()
    if process.stderr is None:
        return ""
    return os.read(process.stderr.fileno(), SAID_BYTES_MAX).decode(errors="replace").strip()


def _died(words: str) -> OurError:
    return OurError(f"the config parser process died: {words[-500:] or 'no error output'}")
