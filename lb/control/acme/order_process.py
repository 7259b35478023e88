"""Runs `lb.control.acme.order` as a subprocess of the controller, and interprets its output."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
from asyncio.subprocess import PIPE
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from lb.control.acme import order_messages as msg
from lb.errors import OperatorError, error_reason
from lb.ipc.message import decode_message, encode_message

log = logging.getLogger(__name__)

ORDER_TIMEOUT_S: Final = 180.0
CLEANUP_S: Final = 2.0  # How long a cancelled order may take to remove its DNS-01 record.
LINE_BYTES_MAX: Final = 16 << 20  # Of the output. A result may quote a response of the CA.

RecordHandler = Callable[[msg.RecordInUse], Awaitable[None]]
_Output = msg.Progress | msg.Success | msg.Failure


class CaRefusedError(OperatorError):
    """The CA itself rejected the order."""


class TransientError(OperatorError):
    """The CA was unreachable or had an internal error, so the same order may soon succeed."""


class RateLimitedError(CaRefusedError):
    """The CA reported a rate limit. `wait_s` is its Retry-After, if any; for `scope`, see `limit_scope`."""

    def __init__(self, message: str, wait_s: float | None, scope: str) -> None:
        super().__init__(message)
        self.wait_s = wait_s
        self.scope = scope


async def run_order_process(request: msg.Request, on_record: RecordHandler | None = None) -> msg.Success:
    """
    Run a request in a subprocess, and return its result; see `order.run_order` and `check_result`.

    `on_record` is called when the CA is about to look up a challenge record.
    """
    timeout_s = ORDER_TIMEOUT_S + (request.dns_time_s if isinstance(request, msg.OrderRequest) else 0.0)
    argv = sys.executable, "-m", "lb.control.acme.order"
    try:
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, limit=LINE_BYTES_MAX
        )
    except OSError as error:
        raise OperatorError(f"cannot start the ACME client process: {error_reason(error)}") from None
    assert process.stderr is not None
    stderr = asyncio.get_running_loop().create_task(process.stderr.read())
    try:
        async with asyncio.timeout(timeout_s) as time_limit:
            result = await _exchange(process, request, time_limit, on_record)
            last_error = (await stderr).decode(errors="replace").strip().rpartition("\n")[2]
            await process.wait()
    except TimeoutError:
        raise TransientError(f"the CA did not respond within {timeout_s:.0f} s") from None
    finally:
        stderr.cancel()
        if process.returncode is None:
            await _stop_process(process)
    if result is None:
        raise OperatorError(f"the ACME client process died: {last_error or process.returncode}")
    return check_result(result)


async def _exchange(
    process: asyncio.subprocess.Process,
    request: msg.Request,
    time_limit: asyncio.Timeout,
    on_record: RecordHandler | None,
) -> msg.Success | msg.Failure | None:
    """Send the request and handle the events. Return the result, or None if the process sent none."""
    assert process.stdin is not None
    assert process.stdout is not None
    with suppress(OSError, RuntimeError):  # If the process has died already, the caller reports why.
        process.stdin.write(encode_message(request))
    process.stdin.close()
    name = request.name if isinstance(request, msg.OrderRequest) else request.directory
    while (line := await process.stdout.readline()).endswith(b"\n"):
        message: _Output = decode_message(json.loads(line), _Output)
        match message:
            case msg.OrderWarning():
                log.warning("%s: %s", name, message.text)
            case msg.CacheWait():
                log.info(
                    "%s: waiting up to %.0f s until a resolver drops its cached answer for %s",
                    *(name, message.wait_s, message.record),
                )
                time_limit.reschedule((time_limit.when() or 0.0) + message.wait_s)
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


async def _stop_process(process: asyncio.subprocess.Process) -> None:
    """Stop the order process, after giving it a moment to remove its DNS-01 record."""
    try:
        process.terminate()
        await asyncio.wait_for(process.wait(), CLEANUP_S)
    except (TimeoutError, ProcessLookupError):
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
