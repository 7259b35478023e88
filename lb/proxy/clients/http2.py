"""
A client's HTTP/2 connection: the state that its streams share.

`lb.http2` handles frames, HPACK and flow control, and `Http2Stream` handles one request. This
module batches the writes of all streams into one per event loop iteration, performs graceful
shutdown (GOAWAY), and closes connections that are silent, flood the proxy or stop reading.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Final

from lb.errors import ClientError
from lb.http.client_info import ClientInfo
from lb.http.local_reply import Reply
from lb.http.message import RequestHead, ResponseHead
from lb.http1.parser import HEAD_REMEMBERED_MAX
from lb.http2 import settings as engines
from lb.http2.budget import PROGRESS_BYTES_MIN, SHARE_BYTES_MAX, UNCOUNTED_BYTES_MAX, Account
from lb.http2.codes import ErrorCode
from lb.http2.events import (
    ConnectionClosed,
    DataReceived,
    Event,
    PingReceived,
    RequestReceived,
    SettingsReceived,
    StreamClosed,
    TrailersReceived,
)
from lb.http2.flow_control import FIRST_WINDOW, OF_THIS_WORKER, PROMISED_BYTES_MAX
from lb.http2.sender import OBJECT_BYTES, WINDOW_MAX, EngineError, size_in_memory
from lb.http2.translate import Fields, fields_of, read_request
from lb.model import Listener
from lb.net.proxy_protocol import Ends
from lb.proxy.clients.addresses import proxy_header_of
from lb.proxy.clients.connection_limits import BLAMED, TURNED_AWAY_MAX, ConnectionLimits
from lb.proxy.clients.http2_memory import ClientAccount
from lb.proxy.clients.http2_stream import Http2Stream
from lb.proxy.route_context import WRITE_HIGH, WRITE_LOW
from lb.proxy.sockets.deadlines import NEVER, TICK_S, Watched
from lb.proxy.sockets.http2_socket import ANSWER_S, WRITTEN_AT_ONCE, Http2Socket, HttpFields
from lb.proxy.sockets.send_progress import FIRST_LOOK_S, UNKNOWN, unacknowledged

if TYPE_CHECKING:
    from lb.proxy.clients.client import Server
    from lb.proxy.clients.http1 import ClientConnection
    from lb.proxy.exchange_interface import RunningExchange

STREAM_BYTES: Final = 2048  # of memory, for the objects of a stream that waits for its client
TIGHT_WRITE_BYTES: Final = 32 * 1024  # are written at a time while the budget is tight
# Maximum bytes of buffered uploads that do not count against the connection window. It covers all
# streams that wait for a backend, which could otherwise block a stream that already has one.
HELD_MAX: Final = engines.STREAMS_MAX * FIRST_WINDOW
LOOKED_AT_ONCE: Final = 64 * 1024  # bytes parsed per batch: about 1,000 cancelled requests
SILENT_S: Final = 60.0  # of silence with open streams before a PING is sent
NOTICE_S: Final = 1.0  # wait for a moment without open streams before each GOAWAY
LEAVES_S: Final = 10.0  # from the shutdown notice until new streams are refused
# The SETTINGS fingerprint of Python's `h2`, which cannot continue after a GOAWAY. It explicitly
# sends the defaults of HEADER_TABLE_SIZE, INITIAL_WINDOW_SIZE and MAX_FRAME_SIZE.
FRAIL: Final = ((1, 4096), (4, 65535), (5, 16384))
HOLD_S: Final = 2.0  # While draining, such a client's new requests are held for this long.
HOLD_EVERY_S: Final = 10.0  # interval between those holds
SETTLE_S: Final = 0.5  # time for it to finish sending requests; a partial one would be lost
FRAIL_S: Final = 45.0  # how long to keep trying: longer than the usual drain of an upgrade
PARTS_S: Final = 2.0  # time for the client to close after the final GOAWAY
# Silence after a complete response before an unfinished request is reset. More of the request may
# arrive only after a WINDOW_UPDATE, one round trip later.
PARTING_S = 1.0
PARTING_MAX_S: Final = 5.0  # total wait if the request body keeps arriving
# A reset costs one token of `engine.RESETS` at first, and nothing once its request has run for this
# long: from then on the limit on concurrent streams keeps the rate down.
SOON_S: Final = 0.1
CONTROL_COST: Final = 0.05  # of a SETTINGS or PING, in tokens of `engine.NUISANCES`
LONG_HEAD_COST: Final = 10.0


def _sent_of(stream: Http2Stream) -> int:
    return stream.sent


class Http2Connection(Http2Socket):
    """The asyncio protocol between a client's socket and its streams. No method awaits."""

    __slots__ = (
        "_account",
        "_answer",
        "_answer_key",
        "_asked",
        "_calmed",
        "_draining_since",
        "_fields",
        "_frail",
        "_greeted",
        "_head",
        "_heard",
        "_held",
        "_holds",
        "_host",
        "_idle_since",
        "_noticed_at",
        "_partial",
        "_patience",
        "_reset_at",
        "_resets",
        "_tried_at",
        "_unread",
        "_unsent",
        "_waiting",
        "_whole",
        "address",
        "body_bytes",
        "connection_limits",
        "deadline",
        "ends",
        "forwarded",
        "header_bytes",
        "info",
        "lagging",
        "listener",
        "network",
        "refusal",
        "server",
        "streams",
        "throttled",
        "worker",
    )  # fmt: skip

    def __init__(self, server: Server, before: ClientConnection) -> None:
        """Take over from `before`, which handled the connection until HTTP/2 was detected."""
        now = monotonic()
        engine = engines.with_client(before.listener.limits.header_size)
        super().__init__(engine, server.worker.loop)
        self._held = 0  # request body bytes that exchanges have not consumed
        self._unsent = 0  # queued response bytes, as last charged to the worker
        self._account = ClientAccount(now)
        self.header_bytes = self.body_bytes = 0  # the sums over all streams
        self.forwarded = 0  # bytes of request bodies that backends took without delay
        self.throttled = False  # No response is read, because too much waits for the client.
        self.server = server
        self.worker = server.worker
        self.address = before.address
        self.listener: Listener = before.listener
        self.connection_limits: ConnectionLimits = before.connection_limits
        self.network = before.network
        self.refusal: Reply | None = before.refusal
        self.ends: Ends | None = before.ends
        self.info: ClientInfo = before.info
        self.streams: dict[int, Http2Stream] = {}
        self.lagging: set[Http2Stream] = set()  # streams with a blocked or finished response
        self.deadline = NEVER
        # Requests not yet started (at most STREAMS_MAX), each with its headers and later events.
        self._waiting: dict[Http2Stream, tuple[HttpFields, list[Event]]] = {}
        self._greeted = False  # The client's SETTINGS have arrived.
        self._frail = False  # A GOAWAY makes this client fail its in-flight requests.
        self._holds = False  # New requests are held until none is in flight: see `_part`.
        self._heard = now  # when a frame last arrived or the last stream closed
        self._idle_since = now  # when the last stream ended
        self._partial = False  # Only an incomplete frame has arrived since `_heard`.
        self._asked = False  # A liveness PING is outstanding.
        self._unread = UNKNOWN
        self._draining_since = now if before.draining or before.refusal else NEVER
        self._noticed_at = NEVER
        self._patience = float(engines.NUISANCES[0])  # tokens left for control frames and the like
        self._resets = float(engines.RESETS[0])  # tokens that are left
        self._tried_at = self._reset_at = now
        self._calmed = False  # It has been sent a GOAWAY for too many resets.
        # The previous request and response headers, cached because they often repeat.
        self._fields: HttpFields = ()
        self._whole = False
        self._host: bytes | None = None
        self._head: RequestHead | None = None
        self._answer_key: tuple[int, bytes, int, bytes] = (0, b"", 0, b"")
        self._answer: tuple[Fields, int] = ([], 0)

    @property
    def peer(self) -> str:
        """The client's address."""
        return self.info.address

    @property
    def exchanges(self) -> tuple[RunningExchange, ...]:
        """The client's in-flight exchanges."""
        return tuple(each.exchange for each in self.streams.values() if each.exchange is not None)

    @property
    def silent(self) -> bool:
        """Whether the connection is open with no streams and no blocked writes."""
        return not (self.streams or self.clogged or self.end_reason)

    @property
    def has_asked(self) -> bool:
        """Whether the client has ever sent a request."""
        return self._host is not None

    # asyncio protocol callbacks.

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._account.connection = self
        transport.set_write_buffer_limits(WRITE_HIGH, WRITE_LOW)
        self._began = monotonic()
        self.deadline = self._began + self.listener.timeouts.header
        self.worker.deadlines.watch(self)
        if self.refusal is not None and self.connection_limits.turned_away > TURNED_AWAY_MAX:
            transport.abort()
        else:
            self.write()

    def data_received(self, data: bytes) -> None:
        if len(data) > LOOKED_AT_ONCE:  # Parse in batches, so that a flood is stopped early.
            for at in range(0, len(data), LOOKED_AT_ONCE):
                self._look_at(data[at : at + LOOKED_AT_ONCE])
        else:
            self._look_at(data)
        if not self.end_reason:
            self.write()

    def _look_at(self, data: bytes) -> None:
        if self.end_reason:
            return
        count = self.engine.receive_data(data)
        events = self.engine.events()
        now = monotonic()
        if events or (count and not self.engine.reads_head):
            self._heard = now
            self._partial = self._asked = False
            if events:
                self._take(self._without_withdrawn(events, now), now)
                if self.header_bytes or self.body_bytes:
                    self._free_shed_requests()
        elif not self._partial:
            self._partial = True
            self._heard = now
            self.deadline = min(self.deadline, now + self.listener.timeouts.header)

    def _free_shed_requests(self) -> None:
        """Enforce the budget, and end shed requests before another connection is read."""
        for account in self._report():
            if isinstance(account, ClientAccount) and account.connection is not None:
                account.connection.write()

    def eof_received(self) -> bool:
        return False  # The transport closes itself, connection_lost follows.

    def connection_lost(self, error: Exception | None) -> None:
        self.end_reason = self.end_reason or "client"
        self.deadline = NEVER
        self.worker.deadlines.forget(self)
        self.server.closed(self)
        self._lose("client_closed")
        self.engine.release()
        self._account.connection = None
        self.worker.budget.report(self._account, 0, monotonic())

    def pause_writing(self) -> None:
        self.clogged = True
        self._unread = UNKNOWN
        self.deadline = monotonic() + FIRST_LOOK_S

    def resume_writing(self) -> None:
        self.clogged = False
        self.deadline = monotonic() + TICK_S
        self.write()

    def on_deadline(self, now: float) -> None:
        """Handle the timeout that applies in the connection's current state."""
        timeouts = self.listener.timeouts
        wait = timeouts.header if self._partial or not self._greeted else timeouts.idle
        if self.end_reason in BLAMED:
            self.deadline = NEVER
            self._transport.abort()
        elif self.clogged or self.end_reason:
            self._cut_unless_it_reads(now)
        elif self._draining_since != NEVER:
            self._part(now)
        elif not self.streams:
            # Only a request renews the idle timeout; PING, SETTINGS and the like do not.
            self.deadline = self._idle_since + timeouts.idle
            if not self._greeted:
                self.deadline = self._heard + wait
            elif self._partial:
                self.deadline = min(self.deadline, self._heard + wait)
            if now >= self.deadline:
                self.end("idle" if self._greeted else "preface")
        elif self._asked:
            self.end("silent")
        else:
            self.deadline = self._heard + (wait if self._partial else SILENT_S)
            if now >= self.deadline:
                self._asked = True
                self.deadline = now + ANSWER_S
                self.ask()

    # Events.

    def _without_withdrawn(self, events: list[Event], now: float) -> list[Event]:
        """Drop requests that were opened and reset in one batch, so they never reach a backend."""
        codes = {
            each.stream_id: each.error_code
            for each in events
            if isinstance(each, StreamClosed) and each.stream_id not in self.streams
        }
        if not codes:
            return events
        kept = []
        for event in events:
            if self.end_reason:
                break
            if isinstance(event, RequestReceived) and event.stream_id in codes:
                self.worker.view[self.connection_limits.streams] += 1
                self.connection_limits.count_reset(engines.reason(codes[event.stream_id]))
                self._count_reset(1.0, now)
            else:
                kept.append(event)
        return kept

    def _take(self, events: list[Event], now: float) -> None:
        for event in events:
            if isinstance(event, RequestReceived):
                self._open(event.stream_id, event.headers, now, whole=event.end_stream)
            elif isinstance(event, StreamClosed):
                self._forget(event.stream_id, event.error_code, now)
            elif isinstance(event, DataReceived):
                if (stream := self.streams.get(event.stream_id)) is None:
                    self.acknowledge(event.stream_id, len(event.data))
                elif self._waiting and stream in self._waiting:
                    self._waiting[stream][1].append(event)
                    self.hold(len(event.data))
                    size = len(event.data) + 3 * OBJECT_BYTES
                    stream.charge(stream.header_bytes, stream.body_bytes + size)
                else:
                    stream.take(event.data, whole=event.end_stream)
            else:
                self._take_rare(event, now)

    def _take_rare(self, event: Event, now: float) -> None:
        if isinstance(event, TrailersReceived):
            if (stream := self.streams.get(event.stream_id)) in self._waiting:
                self._waiting[stream][1].append(event)
                size = size_in_memory(event.headers)
                stream.charge(stream.header_bytes + size, stream.body_bytes)
            elif stream is not None:
                stream.take_trailers(event.headers)
        elif isinstance(event, SettingsReceived | PingReceived):
            if not self._greeted and isinstance(event, SettingsReceived):
                said = event.settings
                self._frail = all(said.get(key) == value for key, value in FRAIL)
            self._greeted = True
            self._bear(CONTROL_COST, now)
        elif isinstance(event, ConnectionClosed):
            self.end(engines.reason(event.error_code))
        else:
            self.learn_distance(event, now)

    def _open(self, number: int, fields: HttpFields | None, now: float, *, whole: bool) -> None:
        if self.end_reason:
            return
        stream = self.streams[number] = Http2Stream(self, number, whole=whole)
        self.worker.view[self.connection_limits.streams] += 1
        if fields is None:
            self._bear(LONG_HEAD_COST, now)  # Reading it was work, too.
            error = ClientError(431, "the request headers are too large", "limits.header_size")
            stream.refuse((), stream.reply_to(error), now)
        elif self.refusal is not None:
            stream.refuse(fields, self.refusal, now)
        elif (
            self._waiting
            or self._holds
            or ((self.lagging or self.clogged) and not self._has_room())
        ):
            self._waiting[stream] = fields, []
            stream.charge(size_in_memory(fields) + STREAM_BYTES, 0)
        else:
            stream.begin(fields, now)

    def _has_room(self) -> bool:
        """
        Whether little enough is queued for the client to start another request.

        An unread response does not block other requests while the worker has buffer space.
        """
        self._report()
        unsent = self.engine.unsent + self._transport.get_write_buffer_size()
        if self.worker.budget.tight:
            return self._is_within_share(unsent)
        return unsent < SHARE_BYTES_MAX or (self.worker.room > 0 and not self.clogged)

    def _is_within_share(self, unsent: int) -> bool:
        """Whether more responses may be read while the budget is tight."""
        # A client that has paused one download must still get its other responses.
        flows = self.engine.flows and not self.clogged
        return unsent < (SHARE_BYTES_MAX if flows else self.worker.budget.share)

    def _forget(self, number: int, code: int, now: float) -> None:
        """Remove a closed stream, count its reset if any, and abort its exchange."""
        stream = self.streams.pop(number, None)
        if stream is None:
            return
        self.lagging.discard(stream)
        if code:
            self.connection_limits.count_reset(engines.reason(code))
        if stream in self._waiting:
            self._catch_up(self._waiting.pop(stream)[1], now)
        # However the client made the stream end, a backend may have worked for nothing.
        ran = SOON_S if stream.exchange is None or stream.is_shed else now - stream.exchange.started
        stream.closed()
        if not self.streams:
            self._rest(now)
        if ran < SOON_S:
            self._count_reset(1.0 - max(ran, 0.0) / SOON_S, now)

    def _count_reset(self, cost: float, now: float) -> None:
        """Accept no more streams from a client that cancels too many; running ones may finish."""
        burst, rate = engines.RESETS
        self._resets = min(self._resets + (now - self._reset_at) * rate, burst) - cost
        self._reset_at = now
        if self._resets >= 0 or self._calmed or self.end_reason:
            return
        if not self.engine.streams:
            self.end("enhance_your_calm")
            return
        self.connection_limits.count_goaway("enhance_your_calm", self.info.address)
        self._calmed = True
        with suppress(EngineError):  # The connection is ending already.
            self.engine.send_goaway(ErrorCode.ENHANCE_YOUR_CALM)
        self.write_soon()

    def _bear(self, cost: float, now: float) -> None:
        """Charge `cost` tokens for unproductive input, and close if the bucket is empty."""
        burst, rate = engines.NUISANCES
        self._patience = min(self._patience + (now - self._tried_at) * rate, burst) - cost
        self._tried_at = now
        if self._patience < 0:
            self.end("enhance_your_calm")

    def _rest(self, now: float) -> None:
        """Update the deadline after the last stream has closed."""
        self._heard = self._idle_since = now
        if self._draining_since != NEVER:
            self.deadline = min(self.deadline, now)
        else:
            self.deadline = now + self.listener.timeouts.idle

    # Called by streams.

    def watch(self, stream: Watched) -> None:
        self.worker.deadlines.watch(stream)

    def unwatch(self, stream: Watched) -> None:
        self.worker.deadlines.forget(stream)

    def read_head(self, fields: HttpFields, *, whole: bool) -> RequestHead:
        """Parse request headers, reusing the previous result if equal. Raises ClientError."""
        head = self._head
        if head is None or whole is not self._whole or fields != self._fields:
            limits = self.listener.limits
            head = read_request(fields, head, limits.request_line, limits.headers, whole=whole)
            if len(head.octets) > limits.header_size:
                raise ClientError(431, "the request headers are too large", "limits.header_size")
            if head.fields.host != self._host:
                self._judge_host(head.fields.host or b"")
            if len(head.octets) <= HEAD_REMEMBERED_MAX:  # Idle connections would retain large ones.
                self._head, self._fields, self._whole = head, fields, whole
            else:
                self._head, self._fields = None, ()
        return head

    def _judge_host(self, host: bytes) -> None:
        """Raise a 421 if a browser coalesced this host onto the wrong TLS connection."""
        transport = self._transport.get_extra_info("tls")
        tls = self.server.tls_of(self.listener)
        name = host.decode("ascii").lower().partition(":")[0]
        if transport is not None and tls is not None and tls.misdirects(transport, name):
            raise ClientError(421, "this connection is for another hostname")  # RFC 9110 15.5.20
        self._host = host

    def response_fields(self, head: ResponseHead) -> tuple[Fields, int]:
        """Return a response's HTTP/2 fields and their size in bytes."""
        fields = head.fields
        length = fields.length if head.status != 204 else -1
        key = (head.status, fields.kept, length, b"" if fields.dated else self.worker.date)
        if key != self._answer_key:
            answer = [(b":status", b"%d" % head.status), *fields_of(fields.kept)]
            # gRPC clients treat every field next to grpc-status as service metadata.
            if length > 0 or (length == 0 and b"\r\ngrpc-status:" not in fields.kept):
                answer.append((b"content-length", b"%d" % length))
            if not fields.dated:
                answer.append((b"date", self.worker.date))
            self._answer = answer, sum(len(name) + len(value) for name, value in answer)
            self._answer_key = key
        return self._answer

    def hold(self, octets: int) -> None:
        """
        Adjust the buffered request bytes by `octets`, which may be negative.

        While the worker has buffer space, these bytes do not count against the connection window,
        so one blocked upload does not stall the others.
        """
        self._held += octets
        self.worker.room -= octets
        engine = self.engine
        # Blocked streams may be waiting for a flowing one, which must never wait for them.
        grows = self.worker.room > 0 or any(each.flows for each in self.streams.values())
        engine.spare = min(self._held, HELD_MAX if grows else engine.spare)
        engine.open_up()
        self.write_soon()

    def finished(self, stream: Http2Stream) -> None:
        """Note that a response is complete, so its stream can close once it is written."""
        if stream.id in self.streams:
            self.lagging.add(stream)
            self.write_soon()

    def part_soon(self, stream: Http2Stream) -> None:
        """
        Schedule RST_STREAM for a stream whose response is sent but whose request is unfinished.

        The reset is delayed for two clients. Debian 12's curl (and thus git) loses the response if
        both arrive together. Java's HttpClient before 21 reads the response only after sending the
        whole request, and would wait forever for window on a reset stream. Clients that understand
        an early response stop sending on their own.
        """
        self.lagging.discard(stream)
        self._loop.call_later(PARTING_S, self._part_from, stream, monotonic() + PARTING_MAX_S)

    def _part_from(self, stream: Http2Stream, latest: float) -> None:
        if self.streams.get(stream.id) is not stream:
            return
        if stream.goes_on and monotonic() < latest:
            stream.goes_on = False
            self._loop.call_later(PARTING_S, self._part_from, stream, latest)
        else:
            self.reset(stream.id, ErrorCode.NO_ERROR)

    def proxy_header(self, version: str, address: str) -> bytes:
        return proxy_header_of(self._transport, self.ends, version, address)

    # Memory: see `lb.http2.budget`.

    @property
    def reads_ahead(self) -> bool:
        """Whether a backend may get a large window, whose bytes we could not refuse later."""
        budget = self.worker.budget
        promised = PROMISED_BYTES_MAX - OF_THIS_WORKER.left
        return self.engine.sends > 0 and (budget.held + promised) * 2 < budget.stalled_limit

    def _measure(self) -> int:
        size = self.engine.held + self._transport.get_write_buffer_size()
        if self.end_reason:
            return 0 if self.end_reason == "memory" else size
        return size + self.header_bytes + self.body_bytes + len(self.lagging) * STREAM_BYTES

    def _report(self) -> list[Account]:
        """Report current memory use to the budget; return the accounts that it shed."""
        size = self._measure()
        if size <= UNCOUNTED_BYTES_MAX and not self._account.held:
            return []
        return self.worker.budget.report(self._account, size, monotonic())

    def recount(self) -> int:
        """Return the bytes of memory that are held for this client, after updating each stream."""
        if self.body_bytes:
            for stream in self.streams.values():
                stream.count_body()
        if self.worker.budget.tight:
            self.engine.compact()
        if self.throttled or self._waiting:
            self.write_soon()  # Other clients may have freed memory.
        return self._measure()

    def transferred(self) -> int:
        """Return about how many body bytes the client has acknowledged or backends have taken."""
        if self._transport.is_closing():
            return 0
        unread = self.engine.backlog + unacknowledged(self._transport)
        # A new client has had no time to acknowledge anything, so its first bytes are trusted.
        sent = self.engine.sent
        return max(sent - unread, min(sent, PROGRESS_BYTES_MIN)) + self.forwarded

    def shed(self, size: int) -> None:
        """
        Free `size` bytes: reset the largest streams, or close the connection if that is too little.

        This may be called from within any exchange, so exchanges are only ended by a later `write`.
        """
        self.connection_limits.met("http2_memory")
        size = min(size, self._measure())  # Other connections have to free the rest.
        freed = 0  # The RST_STREAM frames are not deducted: the next write usually frees them.
        if not self.end_reason:
            for stream in sorted(self.streams.values(), key=self._held_by, reverse=True):
                held = self._held_by(stream)
                if not held or freed >= size:
                    break
                freed += held
                # A request that has not begun is safe to retry (RFC 9113 8.7).
                begun = stream not in self._waiting
                self.reset(
                    stream.id, ErrorCode.ENHANCE_YOUR_CALM if begun else ErrorCode.REFUSED_STREAM
                )
                stream.charge(0, 0)
                stream.is_shed = True
                self.lagging.discard(stream)
        if size - freed > (UNCOUNTED_BYTES_MAX if freed else 0):
            if not self.end_reason:
                self.connection_limits.count_goaway("memory", self.info.address)
            self.end_reason = "memory"
            self.engine.discard()
            self._transport.abort()

    def _held_by(self, stream: Http2Stream) -> int:
        queue = self.engine.streams.get(stream.id)
        if queue is None:
            return 0
        objects = STREAM_BYTES if stream in self.lagging else 0
        return queue.held + objects + stream.header_bytes + stream.body_bytes

    def _throttle(self) -> None:
        """Stop reading responses while more than this client's share waits for it."""
        self._report()
        tight = self.worker.budget.tight
        if not tight and self._write_size == WRITTEN_AT_ONCE:
            return  # Nothing has changed.
        self._write_size = TIGHT_WRITE_BYTES if tight else WRITTEN_AT_ONCE
        unsent = self.engine.queued + (WRITE_HIGH if self.clogged else 0)
        self.throttled = tight and not self._is_within_share(unsent)
        if self.throttled:
            for stream in tuple(self.streams.values()):
                stream.throttle()

    # Writing.

    def _written(self) -> None:
        self._throttle()
        if (unsent := self.engine.queued) != self._unsent and not self.end_reason:
            self.worker.room -= unsent - self._unsent
            self._unsent = unsent
        if self._waiting:
            self._begin_waiting()
        if self.lagging and not self.clogged:
            # If space is short, the responses that have sent the least go first.
            for stream in sorted(self.lagging, key=_sent_of):
                if stream.look():
                    self._throttle()
            if not self._writes:  # Otherwise the end of a response may still be unwritten.
                now = monotonic()
                for stream in tuple(self.lagging):
                    stream.part(now)
        if self._holds and self._is_untouched():
            self._loop.call_later(SETTLE_S, self._end_untouched)

    def _begin_waiting(self) -> None:
        while self._waiting and not self._holds and self._has_room() and not self.end_reason:
            now, stream = monotonic(), next(iter(self._waiting))
            fields, later = self._waiting.pop(stream)
            stream.charge(0, 0)
            if not stream.is_shed:
                stream.begin(fields, now)
            self._catch_up(later, now)

    def _end_untouched(self) -> None:
        if self._holds and self._is_untouched():
            self.end("drain")

    def _is_untouched(self) -> bool:
        """Whether all open requests are fully received and none has been started."""
        streams, waiting = self.engine.streams, self._waiting
        return len(self.streams) == len(waiting) and all(each.whole for each in streams.values())

    def _catch_up(self, events: list[Event], now: float) -> None:
        """Process the events that arrived while a request was waiting to start."""
        if events:
            self.hold(-sum(len(each.data) for each in events if isinstance(each, DataReceived)))
            self._take(events, now)

    def _cut_unless_it_reads(self, now: float) -> None:
        """Abort the connection unless the client has read `PROGRESS_BYTES_MIN` more bytes."""
        unread = unacknowledged(self._transport)
        if unread and (self._unread == UNKNOWN or self._unread - unread >= PROGRESS_BYTES_MIN):
            self._unread = unread
            self.deadline = now + self.listener.timeouts.stall
        else:
            self.deadline = NEVER
            self._transport.abort()

    # Called by the listener and on config changes.

    @property
    def draining(self) -> bool:
        return self._draining_since != NEVER

    @draining.setter
    def draining(self, value: bool) -> None:
        if value:
            self.leave()

    @property
    def idle(self) -> bool:
        """Whether the connection has no streams and has not begun to shut down."""
        return not self.streams and self._noticed_at == NEVER and not self.end_reason

    def drain(self) -> None:
        """Start a graceful shutdown now if streams are open, or else after the next request."""
        if self._draining_since == NEVER:
            self._draining_since = monotonic()
            if self.streams:
                self.deadline = min(self.deadline, self._draining_since)

    def leave(self) -> None:
        """Start a graceful shutdown now, and close once no request is in flight."""
        self.drain()
        if self._noticed_at == NEVER:
            self.deadline = min(self.deadline, monotonic())

    def adopt(self, listener: Listener) -> None:
        """Use this listener config for subsequent requests."""
        self.listener = listener
        self._head, self._fields = None, ()

    def kill(self, end: str) -> None:
        """Close immediately. In-flight requests get the outcome `end`."""
        if self.end_reason or self.clogged:
            self._lose(end)
            self._transport.abort()  # The client would not read a GOAWAY.
        else:
            self.end(end, lost=end)
            self._transport.close()

    # Shutdown.

    def _part(self, now: float) -> None:
        """
        Advance the graceful shutdown: a notice GOAWAY, then one with the last stream ID.

        Requests may be in transit between the two (RFC 9113 6.8). Some clients fail their in-flight
        requests on any GOAWAY, so each one waits briefly for a moment without streams. Clients
        known to do so (`FRAIL`) get a single GOAWAY in such a moment. To create that moment, their
        new requests are held and then reported as unprocessed, so the client can retry them.
        """
        self.deadline = monotonic() + TICK_S  # Not from `now`: eviction passes a far-future time.
        passed = now - self._draining_since
        tries = self._frail and passed < FRAIL_S
        self._holds = tries and (not self.streams or passed % HOLD_EVERY_S < HOLD_S)
        if tries:
            self.write()
        elif self._noticed_at == NEVER:
            if not self.streams or now >= self._draining_since + NOTICE_S:
                self._noticed_at = now
                with suppress(EngineError):  # The connection is already closed.
                    self.engine.send_shutdown_notice()
                self.write()
        elif now >= self._noticed_at + NOTICE_S and not self.streams:
            self.end("drain")
        elif now >= self._noticed_at + LEAVES_S:
            with suppress(EngineError):
                self.engine.send_goaway()
            self.deadline = NEVER  # The engine reports when the last stream closes.
            self.write()

    def end(self, why: str, lost: str = "client_closed") -> None:
        """Send GOAWAY and close. In-flight requests get the outcome `lost`."""
        if self.end_reason:
            return
        code = ErrorCode.NO_ERROR
        if why == "enhance_your_calm":
            code, lost = ErrorCode.ENHANCE_YOUR_CALM, "client_error"
        untouched = next(iter(self._waiting)).id if self._waiting else 0
        try:
            self.engine.terminate_connection(code, untouched)
            last = self.engine.data_to_send(0 if why in BLAMED else WINDOW_MAX)
        except EngineError:
            last = b""  # GOAWAY was already sent.
        self._leave(why, last)
        self._lose(lost)
        self._report()

    def _leave(self, why: str, last: bytes) -> None:
        self.end_reason = why
        self._unread = UNKNOWN
        if not self._calmed:
            self.connection_limits.count_goaway(why, self.info.address)
        transport = self._transport
        if last and not transport.is_closing():
            transport.write(last)
        self.deadline = monotonic() + PARTS_S
        if why in BLAMED:
            transport.close()
        elif not transport.is_closing():
            # Closing with unread input could make the client lose the GOAWAY.
            transport.write_eof()

    def _lose(self, end: str) -> None:
        """Abort all exchanges with the outcome `end`, and free their buffers."""
        streams, self.streams = self.streams, {}
        self.lagging.clear()
        self._waiting.clear()
        self.engine.discard()
        for stream in streams.values():
            exchange, stream.exchange = stream.exchange, None
            stream.closed()
            if exchange is not None:
                exchange.client_lost(end)
        self.worker.room += self._held + self._unsent
        self._held = self._unsent = 0
