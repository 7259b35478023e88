"""Test the fault-injecting proxy."""

import gc
import socket
import struct
import threading
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.proxy import Link, Proxy
from harness.daemons.daemon import WAIT_TIMEOUT_S, until

HELLO = b"hello"


def record(body: bytes) -> bytes:
    """Wrap `body` in a TLS record header."""
    return b"\x17\3\3" + struct.pack(">H", len(body)) + body


class Ends:
    """A client in the directory `a`, connected through the proxy to the member `b`."""

    def __init__(self, proxy: Proxy) -> None:
        self.proxy = proxy
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.settimeout(WAIT_TIMEOUT_S)
        host, port = proxy.expect("b", self.listener.getsockname()).split(":")
        self.dialer = socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT_S)
        self.dialer.sendall(record(HELLO))
        self.answerer, _ = self.listener.accept()
        self.answerer.settimeout(WAIT_TIMEOUT_S)
        assert read(self.answerer) == HELLO

    def close(self) -> None:
        for sock in (self.dialer, self.answerer, self.listener):
            sock.close()


def read(sock: socket.socket) -> bytes:
    """Read one record's body."""
    (length,) = struct.unpack(">3xH", exactly(sock, 5))
    return exactly(sock, length)


def exactly(sock: socket.socket, count: int) -> bytes:
    found = b""
    while len(found) < count:
        piece = sock.recv(count - len(found))
        if not piece:
            raise EOFError
        found += piece
    return found


def nothing_comes(sock: socket.socket, within: float = 0.3) -> bool:
    sock.settimeout(within)
    try:
        return sock.recv(1) == b"at the end of the stream"
    except TimeoutError:
        return True
    finally:
        sock.settimeout(WAIT_TIMEOUT_S)


@pytest.fixture
def proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    (tmp_path / "a").mkdir()
    monkeypatch.chdir(tmp_path / "a")
    made = Proxy(tmp_path, 7)
    yield made
    made.close()


@pytest.fixture
def ends(proxy: Proxy) -> Iterator[Ends]:
    made = Ends(proxy)
    yield made
    made.close()


def test_proxy_forwards_both_ways_and_identifies_the_source(ends: Ends) -> None:
    ends.dialer.sendall(record(b"there"))
    ends.answerer.sendall(record(b"back") + record(b""))
    assert read(ends.answerer) == b"there"
    assert (read(ends.dialer), read(ends.dialer)) == (b"back", b"")
    assert ends.proxy.connections() == [("a", "b")]


def test_slow_search_for_a_source_does_not_stop_other_links(
    ends: Ends, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, may_end = threading.Event(), threading.Event()

    def search(*_: object) -> str:
        began.set()
        may_end.wait()
        return "a"

    monkeypatch.setattr("chaos.proxy.who_dialled", search)
    try:
        with socket.create_connection(ends.dialer.getpeername()):
            assert began.wait(WAIT_TIMEOUT_S)
            ends.dialer.sendall(record(b"there"))
            assert read(ends.answerer) == b"there"
    finally:
        may_end.set()


def test_fragmented_records_are_forwarded_intact(ends: Ends) -> None:
    large = bytes(range(256)) * 64
    payload = record(large) * 64
    sender = threading.Thread(target=ends.dialer.sendall, args=(payload,))
    sender.start()
    assert all(read(ends.answerer) == large for _ in range(64))
    sender.join(WAIT_TIMEOUT_S)


def test_cut_blocks_only_one_direction(ends: Ends) -> None:
    ends.proxy.cut("a", "b")
    ends.dialer.sendall(record(b"lost"))
    ends.answerer.sendall(record(b"back"))
    assert read(ends.dialer) == b"back"
    assert nothing_comes(ends.answerer)
    ends.proxy.heal()
    assert read(ends.answerer) == b"lost"  # Delivered late, like a TCP retransmission.
    assert ends.proxy.fired["cut"] == 1


def test_cut_blocks_new_connections(ends: Ends) -> None:
    ends.proxy.cut("a", "b")
    address = ends.dialer.getpeername()
    with socket.create_connection(address, timeout=WAIT_TIMEOUT_S) as other:
        other.sendall(record(HELLO))
        ends.listener.settimeout(0.3)
        with pytest.raises(TimeoutError):
            ends.listener.accept()
        ends.listener.settimeout(WAIT_TIMEOUT_S)
        ends.proxy.heal()
        accepted, _ = ends.listener.accept()
        with accepted:
            assert read(accepted) == HELLO


def test_delayed_records_stay_in_order(ends: Ends) -> None:
    def change(link: Link) -> None:
        link.delay, link.jitter = 0.1, 0.1

    ends.proxy.set("a", "b", change)
    began = time.monotonic()
    for number in range(20):
        ends.dialer.sendall(record(b"%d" % number))
    assert [read(ends.answerer) for _ in range(20)] == [b"%d" % number for number in range(20)]
    assert 0.1 <= time.monotonic() - began < WAIT_TIMEOUT_S
    assert ends.proxy.fired["delayed"] == 20


def test_slow_link_limits_throughput(ends: Ends) -> None:
    def change(link: Link) -> None:
        link.pace = 10_000.0

    ends.proxy.set("a", "b", change)
    began = time.monotonic()
    ends.dialer.sendall(record(bytes(3_000)))
    read(ends.answerer)
    assert time.monotonic() - began >= 0.3


def test_records_are_swapped_duplicated_and_corrupted(ends: Ends) -> None:
    def swap(link: Link) -> None:
        link.swaps = 1

    ends.proxy.set("a", "b", swap)
    ends.dialer.sendall(record(b"one"))
    ends.dialer.sendall(record(b"two"))
    ends.dialer.sendall(record(b"three"))
    assert [read(ends.answerer) for _ in range(3)] == [b"two", b"one", b"three"]
    assert ends.proxy.fired["reordered"] == 1

    def repeat(link: Link) -> None:
        link.repeats = 1

    ends.proxy.set("a", "b", repeat)
    ends.dialer.sendall(record(b"five"))
    assert [read(ends.answerer) for _ in range(2)] == [b"five", b"five"]

    def spoil(link: Link) -> None:
        link.spoils = 1

    ends.proxy.set("a", "b", spoil)
    ends.dialer.sendall(record(b"six"))
    assert read(ends.answerer) != b"six"


def test_record_held_for_a_swap_is_sent_if_none_follows(ends: Ends) -> None:
    def swap(link: Link) -> None:
        link.swaps = 1

    ends.proxy.set("a", "b", swap)
    ends.dialer.sendall(record(b"alone") + record(b"half a record")[:6])
    assert ends.answerer.recv(1, socket.MSG_PEEK)
    assert read(ends.answerer) == b"alone"
    ends.dialer.sendall(record(b"half a record")[6:])
    assert read(ends.answerer) == b"half a record"


def test_connections_are_reset(ends: Ends) -> None:
    assert ends.proxy.reset("b", "a") == 0
    assert ends.proxy.reset("a", "b") == 1
    for sock in (ends.dialer, ends.answerer):
        with pytest.raises((ConnectionResetError, EOFError)):
            exactly(sock, 1)
    until(lambda: not ends.proxy.connections(), "nothing stands any more")


def test_eof_is_subject_to_the_same_faults_as_data(ends: Ends) -> None:
    ends.dialer.sendall(record(b"last"))
    ends.dialer.close()
    assert read(ends.answerer) == b"last"
    with pytest.raises((ConnectionResetError, EOFError)):
        exactly(ends.answerer, 1)


def test_connection_ends_if_the_target_is_not_listening(proxy: Proxy) -> None:
    host, port = proxy.expect("b", ("127.0.0.1", 1)).split(":")
    with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT_S) as dialer:
        dialer.sendall(record(HELLO))
        with pytest.raises((ConnectionResetError, EOFError)):
            exactly(dialer, 1)


def test_closing_leaks_no_connection_that_was_just_accepted(tmp_path: Path) -> None:
    """The ResourceWarning of a leaked transport would fail whichever test next collects garbage."""

    def close_while_accepting() -> None:
        proxy = Proxy(tmp_path)
        host, port = proxy.expect("b", ("127.0.0.1", 1)).split(":")
        with socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT_S):
            proxy.close()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        for _ in range(20):
            close_while_accepting()
        gc.collect()

    assert [str(each.message) for each in caught] == []
