"""
A connection to a FastCGI backend, which carries one request.

The connection closes as soon as END_REQUEST arrives, because the PHP worker is blocked until then.
PHP runs a script even if its request body is cut short. A request is therefore sent only once its body is
complete. If the request then ends early, the connection stays open as an *orphan* until the backend has the
rest of the body or closes the connection.

An orphan has no timeout, because closing it would free no PHP worker: PHP notices that only when it writes.
A script with endless output must be told, though. On a Unix socket, Accord refuses the output and continues
to send the body. TCP cannot refuse only one direction, so there such a script has `ORPHAN_OUTPUT_S_MAX`.

Closing a connection does not remove its request from PHP's queue either. A request that ends before its
response therefore keeps its place in `limits.requests_per_backend` until the script writes or takes the rest
of the body, but for no longer than the response timeout.
"""

import socket
from asyncio import TimerHandle
from collections.abc import Callable
from time import monotonic
from typing import Final

from lb.balance.retry import Failure
from lb.errors import BackendError, ClientError
from lb.fastcgi.records import END_OF_STDIN, encode_request_start, encode_stdin
from lb.fastcgi.responses import SCRIPT_UNKNOWN, ErrorExcerpt, ResponseDecoder
from lb.http.message import RequestHead
from lb.http.reply import Reply
from lb.http1.framing import BytesLike, as_bytes
from lb.proxy.backends.fastcgi_error_log import ScriptErrorLog
from lb.proxy.backends.fastcgi_variables import request_variables
from lb.proxy.bodies.buffer_store import BodyBufferQueue
from lb.proxy.interfaces.backend import (
    BackendExchange,
    BackendStream,
    describe_expired_timeout,
    grant_streaming_extension,
)
from lb.proxy.interfaces.request_body import RequestBody
from lb.proxy.sockets.deadlines import NEVER
from lb.proxy.worker_state import WorkerState
from lb.support.linux import kernel_unacked_bytes

READ_BYTES: Final = 128 * 1024
# With this many orphans, an endpoint gets no further large bodies from a worker.
ORPHANS_MAX: Final = 64
SMALL_BODY_BYTES_MAX: Final = 32 * 1024  # The kernel takes such a body even if no script reads it.
ORPHAN_OUTPUT_S_MAX: Final = 600.0  # How long a script may write to an orphan without reading from it.
_NO_SIGNAL: Final = int(socket.MSG_NOSIGNAL)
_UNIX_FAMILY: Final = int(socket.AF_UNIX)
_PROTOCOL_CHANGED: Final = Reply(503, "shutdown", "a reload has changed the upstream's protocol")
_TOO_MANY_ORPHANS: Final = Reply(
    503, "resource_limited", "the backend has yet to read the bodies of too many earlier requests"
)


class EndpointState:
    """What the connections of one endpoint share."""

    __slots__ = ("errors", "open_count", "orphan_count", "worker")

    def __init__(self, address: str, worker: WorkerState) -> None:
        self.worker = worker
        self.errors = ScriptErrorLog(address)
        self.open_count = 0
        self.orphan_count = 0


class FastCgiConnection(BackendStream):
    """Sends one request on a connected, non-blocking socket. The timeouts are in seconds."""

    __slots__ = (
        "_body",
        "_endpoint",
        "_excerpt",
        "_exchange",
        "_fd",
        "_is_orphan",
        "_is_reading",
        "_orphaned_body",
        "_output_until",
        "_place_timer",
        "_release_place",
        "_request_id",
        "_response",
        "_response_s",
        "_script_file",
        "_sock",
        "_stall_s",
        "_unacked",
        "_unsent",
        "_written_at",
        "deadline",
    )

    def __init__(
        self, sock: socket.SocketType, endpoint: EndpointState, response_s: float, stall_s: float
    ) -> None:
        self._sock = sock
        self._fd = sock.fileno()  # -1 once the connection is closed
        self._endpoint = endpoint
        self._response_s = response_s
        self._stall_s = stall_s
        self._exchange: BackendExchange | None = None
        self._response: ResponseDecoder | None = None
        self._excerpt: ErrorExcerpt | None = None  # exists once there is error output
        self._body: RequestBody | None = None
        self._orphaned_body: BodyBufferQueue | None = None  # the unsent rest, after the request has ended
        self._unsent = b""  # what the socket has not accepted yet
        self._request_id = b""
        self._script_file = b""
        self._written_at = 0.0
        self._output_until = NEVER  # See `ORPHAN_OUTPUT_S_MAX`.
        self._unacked = 0  # the bytes that the kernel held at an orphan's last output
        self._is_reading = False
        self._is_orphan = False
        self._release_place: Callable[[], None] | None = None  # See `keep_place`.
        self._place_timer: TimerHandle | None = None
        self.write_paused = False
        self.reuse_delay_s = 0.0
        self.deadline = NEVER
        endpoint.open_count += 1

    # Called by `Exchange`.

    def send_request(
        self,
        exchange: BackendExchange,
        head: RequestHead,
        host: bytes,
        via: bytes,
        body: RequestBody | None,
        now: float,
    ) -> bool:
        script = exchange.script
        if script is None or (body is not None and not body.complete):
            exchange.end_early(_PROTOCOL_CHANGED)
            return True
        if (
            body is not None
            and body.size > SMALL_BODY_BYTES_MAX
            and self._endpoint.orphan_count >= ORPHANS_MAX
        ):
            exchange.end_early(_TOO_MANY_ORPHANS)
            return True
        try:
            data = encode_request_start(request_variables(exchange, script, head, host, via, body))
        except ClientError as error:
            exchange.end_early(Reply(error.status, "too_large", error.message))
            return True
        if body is not None:
            data += encode_stdin(as_bytes(body.data_to_send_with_head()))
        self._exchange, self._body = exchange, body
        self._request_id, self._script_file = exchange.request_id, script.file
        self._response = ResponseDecoder(head.method)
        self._endpoint.worker.deadlines.watch(self)
        self.resume_reading()
        self._write(data + END_OF_STDIN if body is None or body.is_last_chunk else data)
        return True

    def send_body(self, payload: BytesLike, body: RequestBody) -> None:
        data = encode_stdin(as_bytes(payload))
        self._write(data + END_OF_STDIN if body.is_last_chunk else data)

    @property
    def unsent_bytes(self) -> int:
        return len(self._unsent)

    def wait_time(self, now: float) -> float:
        return now - self._written_at

    def pause_reading(self) -> None:
        # After a complete body, reading takes no memory, and only END_REQUEST frees the PHP worker.
        if self._response is None or not self._response.is_body_complete:
            self._stop_reading()

    def _stop_reading(self) -> None:
        self.deadline = NEVER
        if self._is_reading:
            self._is_reading = False
            self._endpoint.worker.read_poller.unwatch(self._fd, is_closing=False)

    def resume_reading(self) -> None:
        if not self._is_reading and self._fd >= 0:
            self._is_reading = True
            self._endpoint.worker.read_poller.watch(self._fd, self._on_readable)
            self._restart_timeout(monotonic())

    def close(self) -> None:
        """Stop notifying the request. Close the connection, unless it has a body to send or a place."""
        if self._is_orphan:
            return
        self._exchange, body = None, self._body
        if body is None or (body.is_last_chunk and self._is_flushed()):
            if self._release_place is None:
                self._close_socket()
            else:
                self.resume_reading()
            return
        self._body, self._is_orphan = None, True
        self._endpoint.orphan_count += 1
        self._endpoint.worker.undelivered_bodies += 1
        self._endpoint.worker.deadlines.unwatch(self)
        if not body.is_last_chunk:
            self._orphaned_body = body.hand_over(self._send_orphaned_body, self._close_socket)
        if self._sock.family == _UNIX_FAMILY:
            self._stop_reading()
            self._sock.shutdown(socket.SHUT_RD)
        else:
            self.resume_reading()
        self._send_orphaned_body()

    def keep_place(self, release: Callable[[], None]) -> None:
        response = self._response
        if self._exchange is None or response is None or response.head is not None or self._fd < 0:
            release()
            return
        self._release_place = release
        # `deadline` cannot limit this wait, because it is not watched while an orphaned body is sent.
        self._place_timer = self._endpoint.worker.loop.call_later(self._response_s, self._on_place_expired)

    def _on_place_expired(self) -> None:
        self._give_up_place()
        self.close()

    def _give_up_place(self) -> None:
        release, timer = self._release_place, self._place_timer
        if release is not None and timer is not None:
            self._release_place, self._place_timer = None, None
            timer.cancel()
            release()

    # Writing.

    def _write(self, data: bytes) -> None:
        self._unsent = self._unsent + data if self._unsent else data
        if not self.write_paused and self._fd >= 0:
            self._send_unsent()
            if self._unsent:
                self.write_paused = True
                self._endpoint.worker.loop.add_writer(self._fd, self._on_writable)

    def _send_unsent(self) -> None:
        try:
            sent = self._sock.send(self._unsent, _NO_SIGNAL)
        except BlockingIOError:
            return
        except OSError:  # The backend has closed the connection. Reading shows whether it has responded.
            self._unsent, self._body, self.write_paused = b"", None, True
            self._endpoint.worker.loop.remove_writer(self._fd)
            if self._is_orphan:
                self._close_socket()
            return
        self._unsent = self._unsent[sent:]
        self._written_at, self._output_until = monotonic(), NEVER
        self._restart_timeout(self._written_at)

    def _on_writable(self) -> None:
        self.write_paused = False
        self._send_unsent()
        if self.write_paused or self._unsent:
            self.write_paused = True
            return
        self._endpoint.worker.loop.remove_writer(self._fd)
        if self._exchange is not None:
            self._exchange.resume_request()
        else:
            self._send_orphaned_body()

    def _send_orphaned_body(self) -> None:
        rest = self._orphaned_body
        while rest is not None and not self.write_paused and (data := rest.read_next()):
            self._write(encode_stdin(data) + (b"" if rest.remaining else END_OF_STDIN))
        if self._is_orphan and (rest is None or not rest.remaining) and self._is_flushed():
            self._close_socket()  # Only this tells a script with endless output that its client has left.

    def _is_flushed(self) -> bool:
        """Whether the backend has all that was written. A TCP reset would discard what the kernel holds."""
        if self._unsent:
            return False
        return self._fd < 0 or self._sock.family == _UNIX_FAMILY or not kernel_unacked_bytes(self._fd)

    # Reading.

    def _on_readable(self) -> None:
        response = self._response
        assert response is not None, "internal error: a FastCGI response without a request"
        try:
            data = self._sock.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self._fail_attempt(Failure.RESET, "the backend reset the connection")
            return
        if not data:
            detail = "the backend closed the connection before the response was complete"
            self._fail_attempt(Failure.CLOSED, detail)
            return
        if self._is_orphan:
            self._discard_output(monotonic())
            return
        if self._release_place is not None:  # The script has started, and its next output will end it.
            self._close_socket()
            return
        had_head = response.head is not None
        try:
            payload = response.feed(data)
        except BackendError as error:
            self._log_errors(response.records.take_errors())
            self._abandon_attempt(Failure.BAD_RESPONSE, error.message)
            return
        self._log_errors(response.records.take_errors())
        self._deliver(response, payload, had_head=had_head)

    def _discard_output(self, now: float) -> None:
        """Handle output on an orphan. If that is closed now, PHP ends the script at its next output."""
        # A script can read slowly for a long time before the socket becomes writable again.
        unacked = kernel_unacked_bytes(self._fd)
        if unacked < self._unacked:
            self._output_until = NEVER
        self._unacked = unacked
        self._output_until = min(self._output_until, now + ORPHAN_OUTPUT_S_MAX)
        if now < self._output_until:
            self._send_orphaned_body()
        else:
            self._endpoint.errors.explain_unread_body(
                self._request_id, self._script_file, ORPHAN_OUTPUT_S_MAX
            )
            self._close_socket()

    def _deliver(self, response: ResponseDecoder, payload: BytesLike, *, had_head: bool) -> None:
        exchange, head, now = self._exchange, response.head, monotonic()
        if response.records.is_ended:
            self._close_socket()
        elif payload or (head is not None and not had_head):  # Error output alone is no progress.
            self._restart_timeout(now)
        if exchange is None or head is None:
            return
        if not had_head:
            if self._body is not None and not self._body.is_last_chunk:
                self._body.discard_replay_data()  # This script needs the rest, so a retry cannot have it.
            exchange.on_response_head(head, response.body, payload, now)
        elif payload:
            exchange.on_response_data(payload)
        if response.records.is_ended and self._exchange is not None:  # The request may have ended meanwhile.
            self._exchange = None
            exchange.on_response_end(now, reusable=False)

    def _log_errors(self, output: bytes) -> None:
        if not output:
            return
        errors = self._endpoint.errors
        if output.strip() == SCRIPT_UNKNOWN:
            errors.explain_unknown_script(self._request_id, self._script_file)
            return
        if self._excerpt is None:
            self._excerpt = ErrorExcerpt()
        errors.write(self._request_id, self._excerpt.add(output))

    # Timeouts and failures.

    def _restart_timeout(self, now: float) -> None:
        response = self._response
        if self._is_reading:
            self.deadline = now + (
                self._response_s if response is None or response.head is None else self._stall_s
            )

    def on_deadline(self, now: float) -> None:
        """Handle expiry of the response header timeout or the stall timeout."""
        self.deadline = NEVER
        exchange, head = self._exchange, None if self._response is None else self._response.head
        if exchange is None:
            self.close()
        elif extension := grant_streaming_extension(exchange, head, self._stall_s):
            self._stall_s += 0.0 if head is None else extension
            self.deadline = now + extension
        else:
            detail = describe_expired_timeout(exchange, has_response=head is not None)
            self._abandon_attempt(Failure.TIMEOUT, detail)

    def _abandon_attempt(self, failure: Failure, detail: str) -> None:
        """Fail the attempt while the script may still be running."""
        exchange = self._exchange
        self.close()
        if exchange is not None:
            exchange.on_backend_failure(failure, detail)

    def _fail_attempt(self, failure: Failure, detail: str) -> None:
        """Fail the attempt because the backend has ended the connection."""
        exchange, self._exchange = self._exchange, None
        self._close_socket()
        if exchange is not None:
            exchange.on_backend_failure(failure, detail)

    def _close_socket(self) -> None:
        if self._fd < 0:
            return
        endpoint = self._endpoint
        if self._is_reading:
            self._is_reading = False
            endpoint.worker.read_poller.unwatch(self._fd, is_closing=True)
        if self.write_paused:
            endpoint.worker.loop.remove_writer(self._fd)
        self._sock.close()
        self._fd, self._unsent, self._body, self.write_paused = -1, b"", None, True
        endpoint.worker.deadlines.unwatch(self)
        endpoint.open_count -= 1
        if self._is_orphan:
            endpoint.orphan_count -= 1
            endpoint.worker.undelivered_bodies -= 1
        rest, self._orphaned_body = self._orphaned_body, None
        if rest is not None:
            rest.close()
        if self._excerpt is not None:
            endpoint.errors.write(self._request_id, self._excerpt.finish())
        self._give_up_place()
