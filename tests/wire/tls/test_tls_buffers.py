"""TLS connections share their ciphertext buffers, but never their data."""

import asyncio
import os
import ssl
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from types import FrameType
from typing import Any

import pytest

from harness.wire.tls import PEM_FILES, trusting_context
from lb.net.tls import load_cert_and_key
from lb.proxy.sockets import tls
from lb.proxy.sockets.tls import TlsTransport

SERVER = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
load_cert_and_key(SERVER, PEM_FILES["a"])
CLIENT = trusting_context()


class Link:
    """A client connected in memory to a `TlsTransport`. It is also its socket, observer and application."""

    def __init__(self) -> None:
        self.to_client, self.from_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.client = CLIENT.wrap_bio(self.to_client, self.from_client, server_hostname="a.example")
        self.received = b""
        self.closed = False
        self.on_event: Callable[[], None] = lambda: None  # Runs in every callback from the transport.
        this: Any = self
        self.transport = TlsTransport(SERVER, this, this, server=True)
        self.transport.connection_made(this)

    def handshake(self, first_data: bytes = b"") -> Link:
        with suppress(ssl.SSLWantReadError):
            self.client.do_handshake()
        self.transport.data_received(self.from_client.read())
        self.client.do_handshake()
        self.upload(first_data)  # It arrives together with the client's last handshake message.
        return self

    def upload(self, data: bytes, trailing: bytes = b"") -> None:
        if data:
            self.client.write(data)
        self.transport.data_received(self.from_client.read() + trailing)

    def download(self, data: bytes) -> bytes:
        """Send `data` to the client, which raises SSLError if it gets any foreign byte."""
        self.transport.write(data)
        found = b""
        while self.to_client.pending:
            found += self.client.read(65_536)
        return found

    def close_from_client(self, trailing: bytes) -> None:
        with suppress(ssl.SSLWantReadError):
            self.client.unwrap()
        self.upload(b"", trailing)

    def write(self, data: bytes) -> None:
        self.on_event()
        self.to_client.write(data)

    def data_received(self, data: bytes) -> None:
        self.on_event()
        self.received += data

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self.closed

    def close(self) -> None:
        self.closed = True

    abort = close

    def _notify(self, *_: object) -> None:
        self.on_event()

    connection_made = on_handshake_data = on_handshake_done = _notify

    def eof_received(self) -> bool:
        self.on_event()
        return False

    def on_handshake_failed(self, *_: object) -> bytes:
        self.on_event()
        return b""


def check_download(link: Link) -> None:
    assert link.download(b"for the bystander") == b"for the bystander"


def check_upload(link: Link) -> None:
    link.received = b""
    link.upload(b"from the bystander")
    assert link.received == b"from the bystander"


def check_close(link: Link) -> None:
    link.transport.close()
    assert link.client.read(100) == b""
    assert not link.to_client.pending


def check_handshake(_: Link) -> None:
    assert Link().handshake(b"new").received == b"new"


ACTIONS: dict[str, Callable[[Link], object]] = {
    "handshake": lambda link: link.handshake(b"secret"),
    "failed handshake": lambda link: link.upload(b"", b"\x16\x03\x01\x00\x05hello, and more"),
    "download": lambda link: link.download(b"secret" * 9000),
    "upload": lambda link: link.upload(b"secret" * 9000),
    "bad record": lambda link: link.upload(b"secret", b"\x17\x03\x03\x00\x20" + bytes(200)),
    "bytes after close_notify": lambda link: link.close_from_client(b"secret"),
    "close": lambda link: link.transport.close(),
}


def link_for(action: str) -> Link:
    return Link() if "handshake" in action else Link().handshake()


def fail_at_line(number: int, action: Callable[[], object]) -> bool:
    """Raise an exception at the `number`th line that `action` runs in the TLS layer, if it gets so far."""
    lines = count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if frame.f_code.co_filename != tls.__file__:
            return None
        if event == "line" and next(lines) == number:
            raise MemoryError
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        action()
    except MemoryError:
        return True
    finally:
        sys.settrace(previous)
    return False


@pytest.mark.heavy
@pytest.mark.pure_only("compiled code runs no trace function")
@pytest.mark.parametrize(
    "check",
    [
        check_download,
        check_upload,
        *(each for each in (check_close, check_handshake)),
    ],
)
@pytest.mark.parametrize("action", ACTIONS)
def test_exception_at_any_line_leaves_other_connections_intact(
    action: str, check: Callable[[Link], None]
) -> None:
    bystander = Link().handshake()
    for number in count():
        victim = link_for(action)
        failed = fail_at_line(number, lambda: ACTIONS[action](victim))  # noqa: B023
        check(bystander)
        if not failed:
            break
        if bystander.closed:
            bystander = Link().handshake()
    assert number > 5


@pytest.mark.parametrize("action", ACTIONS)
def test_callbacks_may_use_another_connection(action: str) -> None:
    alone, busy, bystander = link_for(action), link_for(action), Link().handshake()

    def use_bystander() -> None:
        check_upload(bystander)
        check_download(bystander)

    busy.on_event = use_bystander
    results = [ACTIONS[action](each) for each in (alone, busy)]

    assert bystander.received
    assert (busy.received, busy.closed) == (alone.received, alone.closed)
    assert action != "download" or results[0] == results[1]


def test_pieces_are_sent_in_order() -> None:
    link = Link().handshake()
    link.transport.writelines([b"head ", memoryview(b"and body")])

    assert link.client.read(100) == b"head and body"


def test_layer_has_the_methods_of_a_transport() -> None:
    """mypy cannot check this, because `as_transport` is a cast."""
    missing = {name for name in dir(asyncio.Transport) if name[0] != "_" and not hasattr(TlsTransport, name)}

    # Only the kernel's copying between sockets needs `get_protocol`, and that is impossible with TLS.
    assert missing == {"get_protocol", "get_write_buffer_limits", "is_reading"}


def test_incomplete_records_of_two_connections_do_not_mix() -> None:
    links = {Link().handshake(): os.urandom(40_000) for _ in range(2)}
    for link, data in links.items():
        link.client.write(data)
    while any(link.from_client.pending for link in links):
        for link in links:
            link.transport.data_received(link.from_client.read(997))

    assert [link.received for link in links] == list(links.values())


def test_connections_share_buffers_only_within_a_thread() -> None:
    links = [Link(), Link()]
    thread = threading.Thread(target=lambda: links.append(Link()))
    thread.start()
    thread.join()

    first, second, other = ((each.transport._incoming, each.transport._outgoing) for each in links)
    assert first == second
    assert not set(first) & set(other)
