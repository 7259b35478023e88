"""
Client for the config parser process, which keeps the controller free for leases and probes.

The process (`lb.control.parsing.parser_process`) is reused between parses, because its imports cost a few
hundred milliseconds of CPU that each reload would otherwise take from the workers. It is
stopped when the reloads stop, because it holds a seventh of an idle instance's memory. With a large
config it keeps running, because it remembers the config and so makes the next reload much cheaper.
"""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import suppress
from dataclasses import replace

from lb.config.load import ConfigErrors, LoadedConfig
from lb.config.sections.schema import Config
from lb.config.source.written import WrittenConfig
from lb.config.validation.table_cache import TableCache
from lb.control.parsing.parser_process import (
    PARSE_TIMEOUT_S,
    START_TIMEOUT_S,
    STDERR_BYTES_MAX,
    ConfigInvalid,
    ConfigValid,
    ForkedParser,
    LoadedConfigJson,
    ParserCrashed,
    ParseRequest,
    ParseResult,
    ParserTimedOut,
    loaded_config_from_dict,
    send_parse_request,
)
from lb.errors import BusyError, InternalError, InterpreterGoneError, OperatorError
from lb.ipc.build_id import require_same_build
from lb.ipc.message import decode_message
from lb.support.gc_control import gc_paused

# Niceness increment of the parser: a reload may be slower if the workers need the CPU. Measured in
# alternating runs on two cores, the median request latency during a reload was 2.1 ms with 0, 1.4
# ms with 5 and 1.2 ms with 10. Differences in p99 were lost in the noise. On a saturated machine
# the reload took 3.6 s, 4.4 s and 6.7 s respectively.
NICE_INCREMENT = 5
# Seconds without a parse after which the process is stopped. This is longer than the interval at
# which `FileWatcher` parses invalid files again.
IDLE_S = 45.0
LARGE_CONFIG_TABLES = 500  # With at least this many routes and upstreams, the process is never stopped.

ParserProcess = subprocess.Popen[bytes] | ForkedParser


class ParserClient:
    """
    Parses one config file on demand, one request at a time.

    `first` is an already running parser process that has been sent one request.
    """

    def __init__(self, path: str, first: ParserProcess | None = None) -> None:
        self._path = path
        self._lock = asyncio.Lock()
        self._process = first
        self._reader: asyncio.StreamReader | None = None
        self._pipe: asyncio.BaseTransport | None = None
        self._last_digest = ""  # The `config_digest` of the last parsed config.
        self._config: Config | None = None  # Cached, because the next parse usually matches it.
        self._tables = TableCache()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._has_unread = first is not None  # The response to the first request has not been read.
        if first is not None:
            self._set_idle_timer(IDLE_S)  # A restarted controller does not need the first response.

    async def parse(self, proposed: str = "", *, at_start: bool = False) -> LoadedConfig:
        """
        Load the config. Raises the same errors as `config.load.load`.

        Args:
            proposed: The file of a rollout that is not active yet.
            at_start: Accept the result of the parse that was requested when this process started.
        """
        return await self._parse(ParseRequest(self._path, proposed, at_start))

    async def parse_local_file(self) -> LoadedConfig:
        """Like `parse`, but ignore the stored rollout."""
        return await self._parse(ParseRequest(self._path, ignores_rollout=True))

    async def parse_for_upgrade(self, written: WrittenConfig | None) -> LoadedConfig:
        """Like `parse`, but load `written`, or else the files, for the new version of an upgrade."""
        return await self._parse(ParseRequest(self._path, for_upgrade=True, written=written))

    async def _parse(self, request: ParseRequest) -> LoadedConfig:
        async with self._lock:
            self._set_idle_timer(None)
            complete, timeout_s = False, START_TIMEOUT_S if request.at_start else PARSE_TIMEOUT_S
            try:
                async with asyncio.timeout(timeout_s):
                    loaded = await self._request_parse(replace(request, known_digest=self._last_digest))
                complete = True
            except ConfigErrors:
                complete = True
                raise
            except TimeoutError:
                raise BusyError(
                    f"parsing {self._path} timed out after {timeout_s:.0f} s",
                    "try again when this machine is less busy, or simplify the config",
                ) from None
            finally:
                if not complete:  # The process may be partway through an abandoned response.
                    self.close()
                elif len(self._tables) < LARGE_CONFIG_TABLES:
                    self._set_idle_timer(IDLE_S)
        return loaded

    def _set_idle_timer(self, seconds: float | None) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._idle_timer = (
            None if seconds is None else asyncio.get_running_loop().call_later(seconds, self.close)
        )

    async def _request_parse(self, request: ParseRequest) -> LoadedConfig:
        process = self._process
        if process is None or process.poll() is not None:
            self.close()
            process = self._process = _spawn_parser()
        if not (request.at_start or request.for_upgrade):  # New workers are waiting for these.
            _lower_priority(process.pid)
        if self._reader is None:
            await self._connect_reader(process)
        try:
            # The parser reads no request while it is blocked in writing its first response.
            response = await self._read_response() if self._has_unread else b""
            self._has_unread = False
            if not (request.at_start and response):
                assert process.stdin is not None, "internal error: the config parser has no pipe"
                send_parse_request(process.stdin, request)
                response = await self._read_response()
            # Thousands of upstreams take a second to decode, so keep that off the event loop.
            data = await asyncio.to_thread(json.loads, response)
        except OSError, ValueError, asyncio.IncompleteReadError:
            raise _parser_died_error(_kill_and_read_stderr(process)) from None
        require_same_build(data["build"])  # Check this first, because the other fields may differ too.
        return await self._load_result(decode_message(data, ParseResult))

    async def _load_result(self, result: ParseResult) -> LoadedConfig:
        match result:
            case ParserCrashed():
                raise _parser_died_error(result.output)
            case ParserTimedOut():
                raise TimeoutError
            case ConfigInvalid():
                raise ConfigErrors(result.problems, result.count)
            case ConfigValid():
                known = self._config if result.loaded["config"] is None else None
                loaded = await asyncio.to_thread(_decode_loaded_config, result.loaded, known, self._tables)
                self._last_digest, self._config = result.config_digest, loaded.config
                return loaded

    async def _connect_reader(self, process: ParserProcess) -> None:
        loop = asyncio.get_running_loop()
        reader = self._reader = asyncio.StreamReader()
        connecting = loop.create_task(
            loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), process.stdout)
        )
        try:
            await asyncio.shield(connecting)
        finally:
            # If the task were cancelled, uvloop would close the descriptor, and the file object would
            # later close a reused one.
            self._pipe, _ = await connecting

    async def _read_response(self) -> bytes:
        assert self._reader is not None, "internal error: the config parser has no pipe"
        size = int(await self._reader.readline())
        return await self._reader.readexactly(size)

    def close(self) -> None:
        """Kill the parser process. The next parse starts a new one."""
        self._set_idle_timer(None)
        process, self._process = self._process, None
        pipe, self._pipe = self._pipe, None
        self._reader, self._has_unread = None, False
        if process is not None:
            process.kill()
            process.wait()
            for file in (process.stdin, process.stderr, None if pipe else process.stdout):
                if file is not None:
                    file.close()
        if pipe is not None:
            pipe.close()  # This also closes stdout.


def _decode_loaded_config(data: LoadedConfigJson, known: Config | None, tables: TableCache) -> LoadedConfig:
    with gc_paused():
        return loaded_config_from_dict(data, known, tables)


def _spawn_parser() -> ParserProcess:
    try:
        return subprocess.Popen(
            [sys.executable, "-m", "lb.control.parsing.parser_process"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
        )
    except FileNotFoundError:
        raise InterpreterGoneError(sys.executable) from None
    except OSError as error:
        raise OperatorError(
            f"cannot start the config parser process: {error.strerror or error}",
            "the running config is unchanged; free memory or file descriptors, and reload again",
        ) from None


def _lower_priority(pid: int) -> None:
    # The process may have exited, which the next request reports, or a hardened systemd unit may
    # forbid the call.
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, pid, os.getpriority(os.PRIO_PROCESS, 0) + NICE_INCREMENT)


def _kill_and_read_stderr(process: ParserProcess) -> str:
    process.kill()  # Otherwise reading stderr could block.
    process.wait()
    if process.stderr is None:
        return ""
    return os.read(process.stderr.fileno(), STDERR_BYTES_MAX).decode(errors="replace").strip()


def _parser_died_error(output: str) -> InternalError:
    return InternalError(f"the config parser process died: {output[-500:] or 'no error output'}")
