"""Randomised test of Accord's HTTP/2 engine against `h2`, as both client and server."""

import random
from collections import defaultdict
from contextlib import suppress

import pytest
from h2 import events as theirs
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.exceptions import NoSuchStreamError
from h2.settings import SettingCodes
from h2.windows import WindowManager

from lb.http2 import events as ours
from lb.http2.connection import Connection
from lb.http2.flow_control import WORKER_BUDGET
from lb.http2.sender import H2ClosedError
from lb.http2.settings import new_downstream_connection, new_upstream_connection

REQUEST = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/"), (b":authority", b"a")]
TRAILERS = [(b"x-trailer", b"1")]


class PeerPair:
    """The two peers, the bytes in transit between them, and the expected messages."""

    def __init__(self, seed: int, *, server: bool) -> None:
        self.rng = random.Random(seed)
        self.server = server  # whether Accord is the server
        self.ours: Connection = new_downstream_connection(1000) if server else new_upstream_connection()
        how = H2Configuration(client_side=server, header_encoding=None)
        self.theirs = H2Connection(how)
        self.theirs.initiate_connection()
        self.to_us = self.to_them = b""
        # key: (sent by Accord, stream)
        self.sent: dict[tuple[bool, int], bytes] = defaultdict(bytes)
        self.came: dict[tuple[bool, int], bytes] = defaultdict(bytes)
        self.ended: set[tuple[bool, int]] = set()  # messages received completely
        self.done: set[tuple[bool, int]] = set()  # messages sent completely
        self.open: set[int] = set()
        self.asked: set[int] = set()  # streams that the server has seen
        self.cut: set[int] = set()
        self.unread: list[tuple[bool, int, int]] = []
        self.agreed = False  # whether h2's last SETTINGS frame was acknowledged
        while not self.agreed:
            self.move(1000)

    def move(self, most: int) -> None:
        """Deliver a random number of bytes in each direction, at most `most`."""
        self.to_them += self.ours.data_to_send(self.rng.choice([1, 20_000, 1 << 20]))
        self.to_us += self.theirs.data_to_send()
        some = self.rng.randint(0, most)
        data, self.to_us = self.to_us[:some], self.to_us[some:]
        self.ours.receive_data(data)
        self.take_ours()
        data, self.to_them = self.to_them[:some], self.to_them[some:]
        self.take_theirs(self.theirs.receive_data(data))

    def take_ours(self) -> None:
        for event in self.ours.events():
            match event:
                case ours.RequestReceived() | ours.ResponseReceived():
                    self.asked.add(event.stream_id)
                    self.end(event.end_stream, False, event.stream_id)
                case ours.DataReceived():
                    self.came[False, event.stream_id] += event.data
                    self.unread.append((True, event.stream_id, len(event.data)))
                    self.end(event.end_stream, False, event.stream_id)
                case ours.TrailersReceived():
                    self.end(True, False, event.stream_id)
                case ours.StreamClosed(error_code=code) if code:
                    assert not event.reason, event.reason
                    self.cut.add(event.stream_id)
                case ours.ConnectionClosed():
                    raise AssertionError(event.reason)
                case _:
                    pass

    def take_theirs(self, events: list[theirs.Event]) -> None:
        for event in events:
            match event:
                case theirs.RequestReceived():
                    self.asked.add(event.stream_id)
                case theirs.DataReceived():
                    self.came[True, event.stream_id] += event.data
                    self.unread.append((False, event.stream_id, event.flow_controlled_length))
                case theirs.SettingsAcknowledged():
                    self.agreed = True
                case theirs.StreamEnded():
                    self.end(True, True, event.stream_id)
                case theirs.StreamReset():
                    self.cut.add(event.stream_id)
                case theirs.ConnectionTerminated():
                    raise AssertionError(event)
                case _:
                    pass

    def end(self, whole: bool, by_us: bool, number: int) -> None:
        if whole:
            self.ended.add((by_us, number))

    def begin(self) -> None:
        """Start a request."""
        if len(self.open) - len(self.cut) > 60:
            return
        fields = [*REQUEST, (b"x-%d" % self.rng.randrange(99), b"a" * self.rng.randrange(300))]
        if self.server:
            number = self.theirs.get_next_available_stream_id()
            self.theirs.send_headers(number, fields)
        else:
            number = self.ours.send_request(fields)
        self.open.add(number)
        self.sent[not self.server, number] = b""

    def say(self, by_us: bool, number: int, *, last: bool) -> None:
        """Send more of a message from one peer, and end it if `last` is set."""
        if (by_us, number) in self.done or number in self.cut:
            return
        if (by_us, number) not in self.sent:  # start of a response
            if number not in self.asked:
                return
            self.sent[by_us, number] = b""
            fields = [(b":status", b"200"), (b"x-%d" % self.rng.randrange(99), b"b")]
            if by_us:
                self.ours.send_response(number, fields)
            else:
                self.theirs.send_headers(number, fields)
        data = self.rng.randbytes(self.rng.choice([0, 1, 100, 30_000]))
        trails = last and self.rng.random() < 0.3
        if by_us:
            self.ours.send_data(number, data, end_stream=last and not trails)
            if trails:
                self.ours.send_trailers(number, TRAILERS)
        else:
            room = self.theirs.local_flow_control_window(number)
            filling = self.rng.choice([None, None, 0, 255])
            room = min(room, 16_384) - (0 if filling is None else filling + 1)
            data = data[: max(0, room)]
            if room < 0:
                filling = None
            self.theirs.send_data(number, data, last and not trails, pad_length=filling)
            if trails:
                self.theirs.send_headers(number, TRAILERS, end_stream=True)
        self.sent[by_us, number] += data
        if last:
            self.done.add((by_us, number))

    def read(self, most: int) -> None:
        """Acknowledge up to `most` received DATA frames."""
        self.rng.shuffle(self.unread)
        for _ in range(min(most, len(self.unread))):
            by_us, number, size = self.unread.pop()
            if by_us:
                flows = self.rng.random() < 0.5
                self.ours.acknowledge_received_data(size, number, may_grow=flows)
            elif size:
                self.theirs.acknowledge_received_data(size, number)

    def act(self) -> None:
        """Perform one random action."""
        numbers = sorted(self.open - self.cut)
        number = self.rng.choice(numbers) if numbers else 0
        what = self.rng.random()
        if what < 0.1 or not number:
            self.begin()
        elif what < 0.5:
            by_us = self.rng.random() < 0.5
            self.say(by_us, number, last=self.rng.random() < 0.2)
        elif what < 0.52:
            self.ours.reset_stream(number, 8)
        elif what < 0.54 and number in self.asked:
            self.theirs.reset_stream(number, 8)
            self.cut.add(number)
        elif what < 0.57 and self.agreed:  # `h2` applies all pending settings at one ACK.
            self.agreed = False
            key, values = self.rng.choice(
                [
                    (SettingCodes.INITIAL_WINDOW_SIZE, [0, 1, 100, 65_535, 1 << 20]),
                    (SettingCodes.HEADER_TABLE_SIZE, [0, 100, 4096, 65_536]),
                    (SettingCodes.MAX_FRAME_SIZE, [16_384, 1 << 20]),
                ]
            )
            self.theirs.update_settings({key: self.rng.choice(values)})
        elif what < 0.75:
            self.read(3)
        else:
            self.move(self.rng.choice([1, 10, 1000, 100_000]))

    def finish(self) -> None:
        """Run all open streams to completion."""
        while not self.agreed:
            self.move(1 << 20)
        self.theirs.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1 << 24})
        for _ in range(3000):
            self.read(1000)
            self.move(1 << 20)
            waits = False
            for number in sorted(self.open - self.cut):
                for by_us in (True, False):
                    if (by_us, number) not in self.done:
                        self.attempt(by_us, number)
                    waits = waits or (number not in self.cut and (by_us, number) not in self.ended)
            if not (waits or self.unread or self.to_us or self.to_them):
                return
        raise AssertionError("something waits for ever")

    def attempt(self, by_us: bool, number: int) -> None:
        try:
            self.say(by_us, number, last=True)
        except H2ClosedError, NoSuchStreamError:
            self.cut.add(number)  # One of the peers has reset the stream.


@pytest.mark.parametrize("server", [True, False])
@pytest.mark.parametrize("seed", range(10))
def test_messages_arrive_intact_and_no_window_leaks(
    seed: int, server: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    consume = WindowManager.window_consumed  # `h2` wants window for empty frames too.
    monkeypatch.setattr(WindowManager, "window_consumed", lambda self, size: size and consume(self, size))
    before = WORKER_BUDGET.remaining
    talk = PeerPair(seed, server=server)
    for _ in range(1500):
        with suppress(H2ClosedError, NoSuchStreamError):  # The peer may have reset the stream.
            talk.act()
    talk.finish()

    for message in talk.ended:
        if message[1] not in talk.cut:
            assert talk.came[message] == talk.sent[message]
    end = talk.ours
    assert (end.unread, end.queued, len(end.streams)) == (0, 0, 0)
    end.close_and_release_resources()
    assert WORKER_BUDGET.remaining == before
