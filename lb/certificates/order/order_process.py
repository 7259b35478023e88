"""Runs `lb.certificates.order.order_server` as a subprocess of the controller, and interprets its output."""

import asyncio
import json
import logging
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from time import monotonic
from typing import Final, NamedTuple

from lb.certificates.account import AcmeAccount
from lb.certificates.order import order_messages as msg
from lb.certificates.order.unfinished_orders import UnfinishedOrders
from lb.errors import OperatorError, error_reason
from lb.ipc.build_id import BUILD_ID, build_id_on_disk
from lb.ipc.message import decode_message, encode_message

log = logging.getLogger(__name__)

ORDER_TIMEOUT_S: Final = 180.0
CLEANUP_S: Final = 2.0  # How long a cancelled order may take to remove its DNS-01 record.
IDLE_S: Final = 30.0
ORDERS_MAX: Final = 4  # Concurrent orders for the config file's names, and as many for runtime names.
REQUESTS_MAX: Final = 2 * (ORDERS_MAX + 1)  # Each kind of name also has a query for renewal information.
STDERR_BYTES_MAX: Final = 4096
LINE_BYTES_MAX: Final = 16 << 20  # Of the output. A result may quote a response of the CA.

RecordHandler = Callable[[msg.RecordInUse], Awaitable[None]]
RunRequest = Callable[[msg.Request], Awaitable[msg.Success]]  # The type of `OrderProcess.run`.
_Output = msg.Progress | msg.Success | msg.Failure


class CaRefusedError(OperatorError):
    """The CA itself rejected the order."""


class TransientError(OperatorError):
    """The same order may soon succeed: the CA had an outage, or this instance awaits `lb upgrade`."""


class RateLimitedError(CaRefusedError):
    """The CA reported a rate limit. `wait_s` is its Retry-After, if any; for `scope`, see `limit_scope`."""

    def __init__(self, message: str, wait_s: float | None, scope: str) -> None:
        super().__init__(message)
        self.wait_s = wait_s
        self.scope = scope


class _Connection(NamedTuple):
    """The connection to one fork of the order process."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class OrderProcess:
    """
    Runs requests concurrently in the order process, which exists only while there is work.

    Its imports take a second of CPU time, and a new connection to the CA costs as much as an order, so
    both are reused. The process exits `IDLE_S` after the last request, which frees its memory.

    After an installation, the process runs the new code under the old controller. Requests are still
    tried, because refusing them would let certificates expire on an instance that is never upgraded.

    `former_account` returns the key that may still own the account, after a rotation of the cluster secret.
    """

    def __init__(self, former_account: Callable[[], AcmeAccount | None] = lambda: None) -> None:
        self.unfinished = UnfinishedOrders()
        self._former_account = former_account
        self._process: asyncio.subprocess.Process | None = None
        self._control: socket.socket | None = None  # Passes new connections to the process.
        self._stderr: asyncio.Task[str] | None = None
        self._starting = asyncio.Lock()
        self._slots = asyncio.Semaphore(REQUESTS_MAX)
        self._idle: list[_Connection] = []
        self._running = 0
        self._idle_timer: asyncio.TimerHandle | None = None

    async def run(self, request: msg.Request, on_record: RecordHandler | None = None) -> msg.Success:
        """
        Run a request, and return its result; see `order.run_order` and `check_result`.

        `on_record` is called when the CA is about to look up a challenge record.
        """
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        self._running += 1
        try:
            async with self._slots:
                if isinstance(request, msg.OrderRequest):
                    return check_result(await self._run_order(request, on_record))
                return check_result(await self._run_on_connection(request, on_record))
        finally:
            self._running -= 1
            if not self._running:
                self._idle_timer = asyncio.get_running_loop().call_later(IDLE_S, self._disconnect)

    def has_unfinished(self, request: msg.OrderRequest) -> bool:
        """Return whether `request` would continue an order that the CA is still working on."""
        return self.unfinished.find(request, monotonic()) is not None

    async def _run_order(
        self, request: msg.OrderRequest, on_record: RecordHandler | None
    ) -> msg.Success | msg.Failure:
        former = self._former_account()
        request = replace(
            request,
            former_account_key=former.pem if former else "",
            unfinished=self.unfinished.find(request, monotonic()),
        )
        result = await self._run_on_connection(request, on_record)
        is_transient = isinstance(result, msg.OrderFailed) and result.cause == "transient"
        if not is_transient and not isinstance(result, msg.RateLimited):
            self.unfinished.forget(request.name)
        return result

    async def close(self) -> None:
        """Kill the process and its forks. Cancel the requests first, so that they can clean up."""
        process = self._process
        self._disconnect()
        if process is not None and process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        if self._stderr is not None:  # The pipe closes when the last fork has exited.
            await asyncio.wait([self._stderr], timeout=CLEANUP_S)

    async def _run_on_connection(
        self, request: msg.Request, on_record: RecordHandler | None
    ) -> msg.Success | msg.Failure:
        timeout_s = ORDER_TIMEOUT_S + (request.dns_time_s if isinstance(request, msg.OrderRequest) else 0.0)
        try:
            connection = await self._connect()
        except OSError as error:
            raise OperatorError(f"cannot start the ACME client process: {error_reason(error)}") from None
        result = None
        try:
            async with asyncio.timeout(timeout_s) as time_limit:
                result = await _exchange(connection, request, time_limit, on_record, self.unfinished)
        except TimeoutError:
            raise TransientError(f"the CA did not respond within {timeout_s:.0f} s") from None
        finally:
            if result is None:
                await _abort(connection)
        if result is None:
            if await asyncio.to_thread(build_id_on_disk) != BUILD_ID:
                raise TransientError(
                    "the ACME client process died, and the installed version of Accord differs from the "
                    "running version: run `lb upgrade`"
                )
            raise OperatorError(f"the ACME client process died: {await self._last_error()}")
        self._idle.append(connection)
        return result

    async def _connect(self) -> _Connection:
        """Return an idle connection, or a new one. The process is started if necessary."""
        while self._idle:
            connection = self._idle.pop()
            if not connection.reader.at_eof():
                return connection
            connection.writer.close()
        async with self._starting:
            if self._control is None or self._process is None or self._process.returncode is not None:
                await self._start()
        assert self._control is not None
        ours, theirs = socket.socketpair()
        with theirs:
            try:
                socket.send_fds(self._control, [b"\0"], [theirs.fileno()])
            except OSError:
                ours.close()
                raise
        return _Connection(*await asyncio.open_unix_connection(sock=ours, limit=LINE_BYTES_MAX))

    async def _start(self) -> None:
        self._disconnect()
        self._control, theirs = socket.socketpair()
        self._control.setblocking(False)
        self._process = None
        with theirs:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "lb.certificates.order.order_server",
                stdin=theirs.fileno(),
                stdout=DEVNULL,
                stderr=PIPE,
            )
        assert self._process.stderr is not None
        self._stderr = asyncio.get_running_loop().create_task(_last_line(self._process.stderr))

    def _disconnect(self) -> None:
        """Close the idle connections and the control socket, which makes the process exit."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        while self._idle:
            self._idle.pop().writer.close()
        if self._control is not None:
            self._control.close()
        self._control = None

    async def _last_error(self) -> str:
        """Return why a connection has closed, as far as that is known."""
        assert self._stderr is not None
        done, _ = await asyncio.wait([self._stderr], timeout=CLEANUP_S)
        return (done and done.pop().result()) or "it was killed, possibly for lack of memory"


async def _last_line(stream: asyncio.StreamReader) -> str:
    tail = b""
    while data := await stream.read(STDERR_BYTES_MAX):
        tail = (tail + data)[-STDERR_BYTES_MAX:]
    return tail.decode(errors="replace").strip().rpartition("\n")[2]


async def _exchange(
    connection: _Connection,
    request: msg.Request,
    time_limit: asyncio.Timeout,
    on_record: RecordHandler | None,
    unfinished: UnfinishedOrders,
) -> msg.Success | msg.Failure | None:
    """Send the request and handle the events. Return the result, or None if the process sent none."""
    with suppress(OSError, RuntimeError):  # If the process has died already, the caller reports why.
        connection.writer.write(encode_message(request) + b"\n")
    name = request.name if isinstance(request, msg.OrderRequest) else request.directory
    while (line := await _read_line(connection)).endswith(b"\n"):
        message: _Output = decode_message(json.loads(line), _Output)
        match message:
            case msg.OrderWarning():
                log.warning("%s: %s", name, message.text)
            case msg.CacheWait():
                log.info(
                    "%s: waiting up to %.0f s until a resolver drops its cached answer for %s",
                    name,
                    message.wait_s,
                    message.record,
                )
                time_limit.reschedule((time_limit.when() or 0.0) + message.wait_s)
            case msg.Unfinished():
                assert isinstance(request, msg.OrderRequest), (
                    "internal error: only an order can be unfinished"
                )
                unfinished.add(request, message, monotonic())
            case msg.RecordInUse():
                if on_record is not None:
                    await on_record(message)
            case _:
                return message
    return None


def check_result(result: msg.Success | msg.Failure) -> msg.Success:
    """Return a result of `order.run_order`, or raise its error."""
    if isinstance(result, msg.RateLimited):
        raise RateLimitedError(result.reason, result.wait_s, result.scope)
    if isinstance(result, msg.OrderFailed):
        errors = {"refused": CaRefusedError, "transient": TransientError, "error": OperatorError}
        raise errors[result.cause](result.reason)
    return result


async def _read_line(connection: _Connection) -> bytes:
    try:
        return await connection.reader.readline()
    except OSError:  # The process died before it had read the request.
        return b""


async def _abort(connection: _Connection) -> None:
    """End a connection's request, and give its fork a moment to remove its DNS-01 record."""
    try:
        with suppress(OSError, RuntimeError, TimeoutError):
            connection.writer.write_eof()
            await asyncio.wait_for(connection.reader.read(), CLEANUP_S)
    finally:
        connection.writer.close()
