"""Unauthenticated clients on the peer port, and members that violate the protocol."""

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import ExitStack

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.transport.harness import (
    CLUSTER_ID,
    SECRET,
    WAIT_TIMEOUT_S,
    Instance,
    Member,
    MitmProxy,
    RawClient,
    TcpProxy,
    address_of,
    claim_of,
    instances,
    listening_socket,
    make_instances,
    message,
    run,
    until,
    unverified_context,
    with_secret,
)
from lb.cluster.transport import listener, peers
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.frames import FrameKind, encode_frame
from lb.cluster.transport.handshake import AuthMode, ConnectionPurpose
from lb.cluster.transport.security import PeerCredentials
from lb.errors import AccordError, OperatorError
from lb.raft.codec import BadMessageError

Bend = Callable[[bytes], bytes]


BODIES = [
    message(2, 1),
    message(2, 1)[:-1],
    message(1, 2),
    b"\1\0\0\0{}",
    b"\1\0\0\0[",
    b"\1\0\0\0\10identity{}",
    b'\1\0\0\0\10identity{"x":1e999}',
    b'\1\0\0\0{"code":1}',
    b'{"code":"x","detail":"y"}',
    b"\0\0\0\0\0\0\xf0\xff",  # Minus infinity, if read as a time.
]


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.parametrize("secured", [False, True])
@pytest.mark.parametrize(
    "data",
    [
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"x" * 500,  # TLS.
        b"\xff\xff\xff\xff",  # Rejected after four bytes, without allocating a buffer.
        b"\0\0\0\0",
        b"\1\0\0\0\x10",  # A message before any handshake.
        b"\x05\0\0\0\1abcd",
        b"\x02\0\0\0\3x",  # A proof without a greeting.
    ],
)
async def test_client_with_another_protocol_is_rejected(
    data: bytes, secured: bool, caplog: pytest.LogCaptureFixture
) -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        for _ in range(3):
            stranger = await RawClient.to(a.address)
            if secured:
                await stranger.start_tls()
            await stranger.write_bytes(data)
            if not secured:  # An incomplete start of TLS is awaited.
                stranger.sock.shutdown(socket.SHUT_WR)
            await stranger.wait_closed()
        assert a.received == []

    assert len(warnings_in(caplog)) <= 1
    assert warnings_in(caplog) or not secured


@settings(max_examples=60)
@given(st.lists(st.binary(min_size=1, max_size=120), max_size=5))
def test_arbitrary_garbage_is_handled(pieces: list[bytes]) -> None:
    """It is rejected or awaited: a partial frame is not an error until the timeout."""

    async def test() -> None:
        (a,) = make_instances(1, with_secret)
        async with instances(a):
            stranger = await (await RawClient.to(a.address)).start_tls()
            try:
                for piece in pieces:
                    await stranger.write_bytes(piece)
            except OSError:
                pieces.clear()  # The server has already closed the connection.
            stranger.sock.close()
            assert a.received == []

    run(test())


async def test_silent_or_partial_handshake_times_out(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_TIMEOUT_S", 2.0)
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        silent, idle, halfway = [await RawClient.to(a.address) for _ in "123"]
        await idle.start_tls()
        await (await halfway.start_tls()).write_bytes(b"\x50\0\0\0\1accrdgrp")
        unproved = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await unproved.write_bytes(unproved.hello())
        for each in (silent, idle, halfway, unproved):
            await each.wait_closed()

    assert len(warnings_in(caplog)) == 1


async def test_byte_by_byte_handshake_gets_no_extra_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_TIMEOUT_S", 2.0)
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        hello = member.hello()
        left = asyncio.ensure_future(member.wait_closed())
        deadline = asyncio.get_running_loop().time() + WAIT_TIMEOUT_S
        for byte in hello[:-1]:
            if left.done() or asyncio.get_running_loop().time() > deadline:
                break
            with_more = bytes([byte])
            try:
                await member.write_bytes(with_more)
            except OSError:
                break
            seen = a.peers._loop.time()
            await until(lambda seen=seen: a.peers._loop.time() > seen + 0.005)  # type: ignore[misc]
        await left


async def test_unauthenticated_connections_are_limited_and_members_get_in(
    caplog: pytest.LogCaptureFixture,
) -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        held = [await RawClient.to(a.address, f"127.0.0.{2 + number % 2}") for number in range(32)]
        await until(lambda: len(a.peers._listener._handshakes) == 32)
        member = await (await Member.to(a.address, "127.0.0.4")).prepare(claim_of("b", 2))
        await held[0].wait_closed()  # The oldest of the source with the most connections.
        more = [await RawClient.to(a.address, "127.0.0.2") for _ in range(32)]
        await member.handshake()
        await until(lambda: 2 in a.peers.connected)
        assert len(a.peers._listener._handshakes) <= 32
        for each in (*held, *more, member):
            each.sock.close()
        await until(lambda: not a.peers._listener._handshakes)

    assert ["rejecting idle cluster connections" in text for text in warnings_in(caplog)] == [True]


async def test_new_connections_are_rate_limited(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "BURST_MAX", 5)
    monkeypatch.setattr(listener, "RATE", 0.01)
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        for _ in range(5):
            member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
            await member.handshake()
            member.sock.close()
        for _ in range(3):
            await (await RawClient.to(a.address)).wait_closed()
        other = await (await Member.to(a.address, "127.0.0.2")).prepare(claim_of("b", 2))
        await other.handshake()
        other.sock.close()

    assert ["per second" in text for text in warnings_in(caplog)] == [True]


async def test_wrong_secret_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    (a,) = make_instances(1, with_secret)
    b = Instance(claim_of("b", 2), PeerCredentials.secret((b"another",)))
    async with instances(a, b):
        a.connect_to(b)
        b.connect_to(a)
        for caller, other in ((a, b), (b, a)):
            for _ in range(3):
                with pytest.raises(PeerRefused) as refused:
                    await caller.call(other.address, "identity", {}, WAIT_TIMEOUT_S)
                assert refused.value.code == "wrong-secret"
        assert not a.peers.connected
        assert not a.peers.refusals, "unauthenticated claims are not trusted"
        logged = warnings_in(caplog)  # Read now, because shutdown logs unreachable peers.

    # Each side logs that it rejected 127.0.0.1 and that the dialled address rejected it.
    assert len(logged) == 4
    assert sum("127.0.0.1, which claims to be b is refused" in text for text in logged) == 1


@pytest.mark.parametrize("theirs", [PeerCredentials.none, lambda: PeerCredentials.secret((b"x",))])
async def test_mismatched_security_modes_are_rejected(theirs: Callable[[], PeerCredentials]) -> None:
    (a,) = make_instances(1, with_secret)
    b = Instance(claim_of("b", 2), theirs())
    async with instances(a, b):
        for caller, other in ((a, b), (b, a)):
            with pytest.raises(PeerRefused) as refused:
                await caller.call(other.address, "identity", {}, WAIT_TIMEOUT_S)
            assert refused.value.code in ("auth-mismatch", "wrong-secret")


async def test_recorded_handshake_cannot_be_replayed() -> None:
    a, b = make_instances(2, with_secret)
    async with instances(a, b):
        async with TcpProxy(b.address) as wire:
            a.connect_to(b, by={"b": wire.address})
            await until(lambda: a.reaches(b))
            a.peers.send(2, message(1, 2, 5))
            await until(lambda: b.received)
            a.connect_to()
            await until(lambda: not b.reaches(a))
        b.received.clear()
        replay = await RawClient.to(b.address)
        await replay.write_bytes(bytes(wire.dialled[0]))
        await replay.wait_closed()
        assert b.received == []
        assert not b.peers.connected


async def test_man_in_the_middle_is_detected_by_its_certificate(caplog: pytest.LogCaptureFixture) -> None:
    """It can read the greetings and forward the proofs, but neither side accepts them."""
    a, b = make_instances(2, with_secret)
    async with instances(a, b), MitmProxy(b.address) as middle:
        with pytest.raises(PeerRefused) as refused:
            await a.call(middle.address, "identity", {"our": "words"}, 5.0)
        assert refused.value.code == "wrong-secret"
        assert b"accrdgrp" in middle.dialled[0]
        assert b"words" not in middle.dialled[0]
        a.connect_to(b, by={"b": middle.address})
        await until(lambda: len(middle.dialled) > 2)
        assert not a.peers.connected
        assert not b.peers.connected

    assert any("the connection was intercepted" in text for text in warnings_in(caplog))


@pytest.mark.parametrize("place", [8, 10, 12, 13], ids=["oldest", "newest", "guard", "purpose"])
async def test_handshake_cannot_be_downgraded(place: int) -> None:
    """An attacker changes the greeting's protocol version, security mode or purpose."""
    a, b = make_instances(2, with_secret)

    def bend(there: bool, data: bytes) -> bytes:
        at = 5 + place  # After the frame header.
        greeting = data[5:13] == b"accrdgrp"
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] if greeting else data

    async with instances(a, b), MitmProxy(b.address) as middle:
        middle.change = bend
        with pytest.raises((PeerRefused, PeerUnreachable)):
            await a.call(middle.address, "identity", {"our": "words"}, 5.0)
        assert b"words" not in middle.dialled[0]
        assert not b.received


async def test_connecting_client_gets_nothing_for_offline_guessing() -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2), secret=b"a guess")
        await member.write_bytes(member.hello())
        ((kind, body),) = await member.frames()
        assert kind == FrameKind.WELCOME
        await member.write_bytes(encode_frame(FrameKind.PROOF, member.initiator.handle_welcome(body)))
        assert [kind for kind, _ in await member.frames()] == [FrameKind.REFUSED]
        await member.wait_closed()


async def test_dialler_rejects_reflected_messages() -> None:
    """Neither a reflected greeting nor an old response with a reflected proof is accepted."""
    a, b = make_instances(2, with_secret)
    async with instances(a, b):
        async with TcpProxy(a.address) as wire:
            with pytest.raises(PeerRefused) as refused:
                await a.call(wire.address, "identity", {}, WAIT_TIMEOUT_S)
            assert refused.value.code == "self-connection"
        member = await (await Member.to(b.address)).prepare(claim_of("a", 1))
        await member.write_bytes(member.hello())
        old = await member.receive()  # A real welcome from b.
        member.sock.close()
        sock = listening_socket()
        sock.setblocking(False)
        loop = asyncio.get_running_loop()
        for reply, code in ((b"", "self-connection"), (old, "wrong-secret")):
            call = asyncio.ensure_future(a.call(address_of(sock), "identity", {"o": "words"}, 5.0))
            near, _ = await loop.sock_accept(sock)
            near.setblocking(False)
            drawn = PeerCredentials.secret((b"a guess",)).contexts.server
            client = await RawClient(near).start_tls(drawn, answers=True)
            received = await client.receive()
            await client.write_bytes(reply or received[:4] + b"\2" + received[5:])
            await client.write_bytes(await client.receive())
            await client.wait_closed()
            with pytest.raises(PeerRefused) as refused:
                await call
            assert refused.value.code == code
            assert b"words" not in client.got
        sock.close()


@pytest.mark.parametrize("guard", [with_secret, PeerCredentials.none])
async def test_older_tls_versions_are_rejected(guard: Callable[[], PeerCredentials]) -> None:
    (a,) = make_instances(1, guard)
    old = unverified_context()
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with instances(a):
        stranger = await RawClient.to(a.address)
        with pytest.raises(ssl.SSLError):
            await stranger.start_tls(old)
        stranger.sock.close()
        sock = listening_socket()
        sock.setblocking(False)
        call = asyncio.ensure_future(a.call(address_of(sock), "identity", {}, WAIT_TIMEOUT_S))
        near, _ = await asyncio.get_running_loop().sock_accept(sock)
        near.setblocking(False)
        server = guard().contexts.server
        server.minimum_version = server.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(ssl.SSLError):
            await RawClient(near).start_tls(server, answers=True)
        near.close()
        with pytest.raises(PeerUnreachable):
            await call
        sock.close()


def flip(data: bytes) -> bytes:
    return data[:-40] + bytes([data[-40] ^ 1]) + data[-39:]


@pytest.mark.parametrize(
    "bend",
    [
        flip,
        lambda data: data + data,  # Duplicated.
        lambda data: data[len(data) // 2 :] + data[: len(data) // 2],  # Reordered.
        lambda data: data[len(data) // 2 :],  # One is dropped.
        lambda data: b"\xff" * 4 + data[4:],
        lambda data: data[:4] + b"\x13" + data[5:],  # A different type.
        lambda data: os.urandom(len(data)),
    ],
)
async def test_frames_tampered_with_in_transit_are_rejected(
    bend: Bend, caplog: pytest.LogCaptureFixture
) -> None:
    """The tampering is repeated to check that it is logged once, not once per attempt."""
    a, b = make_instances(2, with_secret)
    async with instances(a, b), TcpProxy(b.address) as wire:
        a.peers._loop.time()
        member = await (await Member.to(wire.address)).prepare(claim_of("m", 9))
        await member.handshake()
        await until(lambda: 9 in b.peers.connected)
        wire.change = lambda there, data: bend(data) if there else data
        two = [encode_frame(FrameKind.RAFT, message(9, 2, number)) for number in (1, 2)]
        assert len(two[0]) == len(two[1])
        await member.write_bytes(two[0] + two[1])
        await member.wait_closed()
        await until(lambda: not b.peers.connected)
        assert b.received in ([], [(9, message(9, 2, 1))], [(9, message(9, 2, n)) for n in (1, 2)])
        assert len(b.received) < 2 or bend(b"12") == b"1212"

    assert len(warnings_in(caplog)) == 1


async def test_frames_from_another_connection_are_rejected(caplog: pytest.LogCaptureFixture) -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        b = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        c = await (await Member.to(a.address)).prepare(claim_of("c", 3))
        for each in (b, c):
            await each.handshake()
        taken = b.encrypt(encode_frame(FrameKind.RAFT, message(3, 1)))
        await asyncio.get_running_loop().sock_sendall(c.sock, taken)
        await c.wait_closed()
        assert a.received == []
        await until(lambda: list(a.peers.connected) == [2])
        b.sock.close()

    assert len(warnings_in(caplog)) == 1


@pytest.mark.parametrize(
    "frames",
    [
        [(FrameKind.RAFT, message(3, 1))],  # A forged sender.
        [(FrameKind.RAFT, message(2, 3))],  # A wrong recipient.
        [(FrameKind.RAFT, b"")],
        [(FrameKind.RAFT, message(2, 1)[:40])],
        [(FrameKind.HELLO, b"")],
        [(FrameKind.CALL, b"")],
        [(FrameKind.RESPONSE, b"\0")],
        [(99, b"")],
    ],
)
async def test_member_that_violates_the_protocol_is_disconnected(
    frames: list[tuple[int, bytes]], caplog: pytest.LogCaptureFixture
) -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        for _ in range(2):
            member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
            await member.handshake(ConnectionPurpose.CALLS if frames[0][0] == 99 else ConnectionPurpose.LINK)
            for kind, body in frames:
                await member.write_bytes(encode_frame(kind, body))
            await member.wait_closed()
            assert a.received == []

    (text,) = warnings_in(caplog)
    assert text.startswith("b is refused: ")


@settings(max_examples=60)
@given(
    st.lists(
        st.tuples(
            st.sampled_from([*FrameKind, 0, 99, 255]),
            st.one_of(st.binary(max_size=60), st.sampled_from(BODIES)),
        ),
        max_size=6,
    )
)
def test_arbitrary_member_input_causes_no_internal_error(frames: list[tuple[int, bytes]]) -> None:
    """Input is handled, ignored or closes the connection."""
    bugs: list[dict[str, object]] = []

    async def test() -> None:
        (a,) = make_instances(1, with_secret)
        asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
        async with instances(a):
            member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
            await member.handshake()
            await until(lambda: 2 in a.peers.connected)
            asked = asyncio.ensure_future(answer_of(a))
            await member.write_bytes(b"".join(encode_frame(*frame) for frame in frames))
            member.sock.shutdown(socket.SHUT_WR)
            await member.wait_closed()
            assert isinstance(await asked, dict | AccordError)
            assert all(frm == 2 for frm, _ in a.received)

    run(test())
    assert not bugs


async def answer_of(instance: Instance) -> object:
    try:
        return await instance.call(2, "identity", {}, WAIT_TIMEOUT_S)
    except AccordError as error:
        return error


async def test_a_connection_for_calls_carries_no_messages(caplog: pytest.LogCaptureFixture) -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await member.handshake(ConnectionPurpose.CALLS)
        await member.send(message(2, 1))
        await member.wait_closed()
        assert a.received == []

    assert len(warnings_in(caplog)) == 1


async def test_unexpected_responses_are_ignored() -> None:
    (a,) = make_instances(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await member.handshake()
        for kind in (FrameKind.RESPONSE, FrameKind.FAILURE):
            await member.write_bytes(encode_frame(kind, b"\1\0\0\0{}"))
        await member.write_bytes(encode_frame(FrameKind.PONG, b"short"))
        await member.send(message(2, 1))
        await until(lambda: a.received)
        member.sock.close()


async def test_a_message_that_the_replica_cannot_read_ends_the_connection() -> None:
    (a,) = make_instances(1, with_secret)

    def unreadable(frm: int, data: bytes) -> None:
        raise BadMessageError("no message")

    a.on_received = unreadable
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await member.handshake()
        await member.send(message(2, 1))
        await member.send(message(2, 1))
        await member.wait_closed()
        assert len(a.received) == 1


async def test_wrong_cluster_and_mismatched_ids_are_rejected(caplog: pytest.LogCaptureFixture) -> None:
    (a,) = make_instances(1, with_secret)
    b = Instance(claim_of("b", 2, "beef" * 8), with_secret())
    c = Instance(claim_of("c", 4), with_secret())
    async with instances(a, b, c):
        a.peers.set_members({2: ("b", b.address), 3: ("c", c.address)})
        await until(lambda: len(warnings_in(caplog)) >= 3)
        assert not a.peers.connected

    logged = "\n".join(warnings_in(caplog))
    assert f"b belongs to cluster {'beef' * 8}, but a belongs to cluster {CLUSTER_ID}" in logged or (
        f"a belongs to cluster {CLUSTER_ID}, but b belongs to cluster {'beef' * 8}" in logged
    )
    assert "is member c (ID 4), but c (ID 3) was expected" in logged


async def test_removed_member_is_notified() -> None:
    a, b = make_instances(2, with_secret)
    a.rejection_reason = "b (id 2) was removed from the group"
    async with instances(a, b):
        b.connect_to(a)
        await until(lambda: b.peers.refusals)
        assert b.peers.refusals[1].message == a.rejection_reason
        with pytest.raises(PeerRefused, match="was removed"):
            await b.call(a.address, "status", {}, WAIT_TIMEOUT_S)


async def test_without_tls_or_secret_only_local_peers_are_allowed() -> None:
    (a,) = make_instances(1, PeerCredentials.none)
    async with instances(a):
        with pytest.raises(OperatorError, match="without TLS or a secret"):
            await a.peers.open(listening_socket("0.0.0.0"))
        for address in ("192.0.2.1:7000", "[2001:db8::1]:7000"):
            with pytest.raises(OperatorError, match="loopback address"):
                await a.call(address, "identity", {}, WAIT_TIMEOUT_S)
        a.peers.set_members({2: ("b", "192.0.2.1:7000")})
        await until(lambda: a.peers._log.logged)
        stranger = await (await Member.to(a.address)).prepare(
            claim_of("b", 2), secret=b"", mode=AuthMode.NONE
        )
        assert a.peers._listener._rejection_reason("192.0.2.1")
        stranger.sock.close()


async def test_callers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "CALLERS_MAX", 2)
    (a,) = make_instances(1, with_secret)
    fresh = Instance(claim_of("new"), with_secret())
    async with instances(a, fresh):
        held = []
        for name in "xy":
            member = await (await Member.to(a.address)).prepare(claim_of(name), SECRET)
            await member.handshake(ConnectionPurpose.CALLS)
            held.append(member)
        with pytest.raises(PeerRefused) as refused:
            await fresh.call(a.address, "identity", {}, WAIT_TIMEOUT_S)
        assert refused.value.code == "busy"
        for member in held:
            member.sock.close()
        await until(lambda: not a.peers._connections)
        assert await fresh.call(a.address, "identity", {}, WAIT_TIMEOUT_S)


async def test_one_caller_cannot_keep_all_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "CALLERS_MAX", 3)
    (a,) = make_instances(1, with_secret)
    fresh = Instance(claim_of("new"), with_secret())
    async with instances(a, fresh):
        with ExitStack() as stack:
            for name in "yxx":
                member = await (await Member.to(a.address)).prepare(claim_of(name), SECRET)
                stack.enter_context(member.sock)
                await member.handshake(ConnectionPurpose.CALLS)

            assert await fresh.call(a.address, "identity", {}, WAIT_TIMEOUT_S)
            held = sorted(each.peer.name for each in a.peers._connections if not each.is_closed())
            assert held == ["new", "x", "y"]


@pytest.mark.parametrize("sends_proof", [False, True])
async def test_strangers_do_not_use_up_the_places_of_callers(
    monkeypatch: pytest.MonkeyPatch, sends_proof: bool
) -> None:
    """A connection lingers after a wrong proof, so the limit on handshakes does not cover it."""
    monkeypatch.setattr(peers, "CALLERS_MAX", 2)
    monkeypatch.setattr(peers, "LINGER_S", WAIT_TIMEOUT_S)
    (a,) = make_instances(1, with_secret)
    fresh = Instance(claim_of("new"), with_secret())
    async with instances(a, fresh):
        with ExitStack() as stack:
            for _ in range(2):
                stranger = await (await Member.to(a.address)).prepare(claim_of("x"), b"a guess")
                stack.enter_context(stranger.sock)
                await stranger.write_bytes(stranger.hello(ConnectionPurpose.CALLS))
                ((_, welcome),) = await stranger.frames()
                if sends_proof:
                    proof = stranger.initiator.handle_welcome(welcome)
                    await stranger.write_bytes(encode_frame(FrameKind.PROOF, proof))
                    await stranger.frames()

            assert await fresh.call(a.address, "identity", {}, WAIT_TIMEOUT_S)


async def test_call_to_an_unreachable_address_fails() -> None:
    (a,) = make_instances(1, with_secret)
    deaf = listening_socket()
    async with instances(a):
        with pytest.raises(PeerTimeout):
            await a.call(f"127.0.0.1:{deaf.getsockname()[1]}", "identity", {}, 0.1)
    deaf.close()
