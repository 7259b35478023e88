"""Unauthenticated clients on the peer port, and members that violate the protocol."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
from collections.abc import Callable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster.transport.harness import (
    GROUP,
    PATIENCE,
    SECRET,
    Instance,
    Member,
    Middle,
    Stranger,
    Wire,
    address_of,
    anybody,
    claim_of,
    instances,
    listening,
    message,
    run,
    some,
    until,
    with_secret,
)
from lb.cluster.transport import listener, peers
from lb.cluster.transport.frames import FrameKind, frame_of
from lb.cluster.transport.handshake import Mode, Purpose
from lb.cluster.transport.peers import PeerRefused, PeerTimeout, PeerUnreachable, Security
from lb.errors import AccordError, OperatorError
from lb.raft.codec import BadMessageError

Bend = Callable[[bytes], bytes]


BODIES = [
    message(2, 1),
    message(2, 1)[:-1],
    message(1, 2),
    b"\1\0\0\0{}",
    b"\1\0\0\0[",
    b"\1\0\0\0\3who{}",
    b'\1\0\0\0\3who{"x":1e999}',
    b'\1\0\0\0{"code":1}',
    b'{"code":"x","detail":"y"}',
    b"\0\0\0\0\0\0\xf0\xff",  # Minus infinity, if read as a time.
]


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


@pytest.mark.parametrize("secured", [False, True])
@pytest.mark.parametrize(
    "said",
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
    said: bytes, secured: bool, caplog: pytest.LogCaptureFixture
) -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        for _ in range(3):
            stranger = await Stranger.to(a.address)
            if secured:
                await stranger.secured()
            await stranger.say(said)
            if not secured:  # An incomplete start of TLS is awaited.
                stranger.sock.shutdown(socket.SHUT_WR)
            await stranger.is_left()
        assert a.heard == []

    assert len(warnings_in(caplog)) <= 1
    assert warnings_in(caplog) or not secured


@settings(max_examples=60)
@given(st.lists(st.binary(min_size=1, max_size=120), max_size=5))
def test_arbitrary_garbage_is_handled(pieces: list[bytes]) -> None:
    """It is rejected or awaited: a partial frame is not an error until the timeout."""

    async def test() -> None:
        (a,) = some(1, with_secret)
        async with instances(a):
            stranger = await (await Stranger.to(a.address)).secured()
            try:
                for piece in pieces:
                    await stranger.say(piece)
            except OSError:
                pieces.clear()  # The server has already closed the connection.
            stranger.sock.close()
            assert a.heard == []

    run(test())


async def test_silent_or_partial_handshake_times_out(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "GREETING_SECONDS", 2.0)
    (a,) = some(1, with_secret)
    async with instances(a):
        silent, unsaid, halfway = [await Stranger.to(a.address) for _ in "123"]
        await unsaid.secured()
        await (await halfway.secured()).say(b"\x50\0\0\0\1accrdgrp")
        unproved = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await unproved.say(unproved.hello())
        for each in (silent, unsaid, halfway, unproved):
            await each.is_left()

    assert len(warnings_in(caplog)) == 1


async def test_byte_by_byte_handshake_gets_no_extra_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listener, "GREETING_SECONDS", 2.0)
    (a,) = some(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        hello = member.hello()
        left = asyncio.ensure_future(member.is_left())
        deadline = asyncio.get_running_loop().time() + PATIENCE
        for byte in hello[:-1]:
            if left.done() or asyncio.get_running_loop().time() > deadline:
                break
            with_more = bytes([byte])
            try:
                await member.say(with_more)
            except OSError:
                break
            seen = a.peers._loop.time()
            await until(lambda seen=seen: a.peers._loop.time() > seen + 0.005)  # type: ignore[misc]
        await left


async def test_unauthenticated_connections_are_limited_and_members_get_in(
    caplog: pytest.LogCaptureFixture,
) -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        held = [await Stranger.to(a.address, f"127.0.0.{2 + number % 2}") for number in range(32)]
        await until(lambda: len(a.peers._listener._unknown) == 32)
        member = await (await Member.to(a.address, "127.0.0.4")).prepare(claim_of("b", 2))
        await held[0].is_left()  # The oldest of the source with the most connections.
        more = [await Stranger.to(a.address, "127.0.0.2") for _ in range(32)]
        await member.shake_hands()
        await until(lambda: 2 in a.peers.connected)
        assert len(a.peers._listener._unknown) <= 32
        for each in (*held, *more, member):
            each.sock.close()
        await until(lambda: not a.peers._listener._unknown)

    assert ["rejecting idle cluster connections" in text for text in warnings_in(caplog)] == [True]


async def test_new_connections_are_rate_limited(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "BURST_MAX", 5)
    monkeypatch.setattr(listener, "RATE", 0.01)
    (a,) = some(1, with_secret)
    async with instances(a):
        for _ in range(5):
            member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
            await member.shake_hands()
            member.sock.close()
        for _ in range(3):
            await (await Stranger.to(a.address)).is_left()
        other = await (await Member.to(a.address, "127.0.0.2")).prepare(claim_of("b", 2))
        await other.shake_hands()
        other.sock.close()

    assert ["per second" in text for text in warnings_in(caplog)] == [True]


async def test_wrong_secret_is_rejected(caplog: pytest.LogCaptureFixture) -> None:
    (a,) = some(1, with_secret)
    b = Instance(claim_of("b", 2), Security.secret((b"another",)))
    async with instances(a, b):
        a.meet(b)
        b.meet(a)
        for asks, other in ((a, b), (b, a)):
            for _ in range(3):
                with pytest.raises(PeerRefused) as refused:
                    await asks.peers.call(other.address, "who", {}, PATIENCE)
                assert refused.value.code == "wrong-secret"
        assert not a.peers.connected
        assert not a.peers.refusals, "unauthenticated claims are not trusted"
        said = warnings_in(caplog)  # Read now, because shutdown logs unreachable peers.

    # Each side logs that it rejected 127.0.0.1 and that the dialled address rejected it.
    assert len(said) == 4
    assert sum("127.0.0.1, which claims to be b is refused" in text for text in said) == 1


@pytest.mark.parametrize("theirs", [Security.none, lambda: Security.secret((b"x",))])
async def test_mismatched_security_modes_are_rejected(theirs: Callable[[], Security]) -> None:
    (a,) = some(1, with_secret)
    b = Instance(claim_of("b", 2), theirs())
    async with instances(a, b):
        for asks, other in ((a, b), (b, a)):
            with pytest.raises(PeerRefused) as refused:
                await asks.peers.call(other.address, "who", {}, PATIENCE)
            assert refused.value.code in ("security", "wrong-secret")


async def test_recorded_handshake_cannot_be_replayed() -> None:
    a, b = some(2, with_secret)
    async with instances(a, b):
        async with Wire(b.address) as wire:
            a.meet(b, by={"b": wire.address})
            await until(lambda: a.reaches(b))
            a.peers.send(2, message(1, 2, 5))
            await until(lambda: b.heard)
            a.meet()
            await until(lambda: not b.reaches(a))
        b.heard.clear()
        replay = await Stranger.to(b.address)
        await replay.say(bytes(wire.dialled[0]))
        await replay.is_left()
        assert b.heard == []
        assert not b.peers.connected


async def test_man_in_the_middle_is_detected_by_its_certificate(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """It can read the greetings and forward the proofs, but neither side accepts them."""
    a, b = some(2, with_secret)
    async with instances(a, b), Middle(b.address) as middle:
        with pytest.raises(PeerRefused) as refused:
            await a.peers.call(middle.address, "who", {"our": "words"}, 5.0)
        assert refused.value.code == "wrong-secret"
        assert b"accrdgrp" in middle.dialled[0]
        assert b"words" not in middle.dialled[0]
        a.meet(b, by={"b": middle.address})
        await until(lambda: len(middle.dialled) > 2)
        assert not a.peers.connected
        assert not b.peers.connected

    assert any("the connection was intercepted" in text for text in warnings_in(caplog))


@pytest.mark.parametrize("place", [8, 10, 12, 13], ids=["oldest", "newest", "guard", "purpose"])
async def test_handshake_cannot_be_downgraded(place: int) -> None:
    """An attacker changes the greeting's protocol version, security mode or purpose."""
    a, b = some(2, with_secret)

    def bend(there: bool, data: bytes) -> bytes:
        at = 5 + place  # After the frame header.
        greeting = data[5:13] == b"accrdgrp"
        return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] if greeting else data

    async with instances(a, b), Middle(b.address) as middle:
        middle.change = bend
        with pytest.raises((PeerRefused, PeerUnreachable)):
            await a.peers.call(middle.address, "who", {"our": "words"}, 5.0)
        assert b"words" not in middle.dialled[0]
        assert not b.heard


async def test_connecting_client_gets_nothing_for_offline_guessing() -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2), secret=b"a guess")
        await member.say(member.hello())
        ((kind, body),) = await member.frames()
        assert kind == FrameKind.WELCOME
        await member.say(frame_of(FrameKind.PROOF, member.dialer.welcomed(body)))
        assert [kind for kind, _ in await member.frames()] == [FrameKind.REFUSED]
        await member.is_left()


async def test_dialler_rejects_reflected_messages() -> None:
    """Neither a reflected greeting nor an old response with a reflected proof is accepted."""
    a, b = some(2, with_secret)
    async with instances(a, b):
        async with Wire(a.address) as wire:
            with pytest.raises(PeerRefused) as refused:
                await a.peers.call(wire.address, "who", {}, PATIENCE)
            assert refused.value.code == "ourselves"
        member = await (await Member.to(b.address)).prepare(claim_of("a", 1))
        await member.say(member.hello())
        old = await member.hear()  # A real welcome from b.
        member.sock.close()
        sock = listening()
        sock.setblocking(False)
        loop = asyncio.get_running_loop()
        for answer, code in ((b"", "ourselves"), (old, "wrong-secret")):
            call = asyncio.ensure_future(a.peers.call(address_of(sock), "who", {"o": "words"}, 5.0))
            near, _ = await loop.sock_accept(sock)
            near.setblocking(False)
            drawn = Security.secret((b"a guess",)).contexts.server
            somebody = await Stranger(near).secured(drawn, answers=True)
            heard = await somebody.hear()
            await somebody.say(answer or heard[:4] + b"\2" + heard[5:])
            await somebody.say(await somebody.hear())
            await somebody.is_left()
            with pytest.raises(PeerRefused) as refused:
                await call
            assert refused.value.code == code
            assert b"words" not in somebody.got
        sock.close()


@pytest.mark.parametrize("guard", [with_secret, Security.none])
async def test_older_tls_versions_are_rejected(guard: Callable[[], Security]) -> None:
    (a,) = some(1, guard)
    old = anybody()
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    async with instances(a):
        stranger = await Stranger.to(a.address)
        with pytest.raises(ssl.SSLError):
            await stranger.secured(old)
        stranger.sock.close()
        sock = listening()
        sock.setblocking(False)
        call = asyncio.ensure_future(a.peers.call(address_of(sock), "who", {}, PATIENCE))
        near, _ = await asyncio.get_running_loop().sock_accept(sock)
        near.setblocking(False)
        server = guard().contexts.server
        server.minimum_version = server.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(ssl.SSLError):
            await Stranger(near).secured(server, answers=True)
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
    a, b = some(2, with_secret)
    async with instances(a, b), Wire(b.address) as wire:
        a.peers._loop.time()
        member = await (await Member.to(wire.address)).prepare(claim_of("m", 9))
        await member.shake_hands()
        await until(lambda: 9 in b.peers.connected)
        wire.change = lambda there, data: bend(data) if there else data
        two = [frame_of(FrameKind.RAFT, message(9, 2, number)) for number in (1, 2)]
        assert len(two[0]) == len(two[1])
        await member.say(two[0] + two[1])
        await member.is_left()
        await until(lambda: not b.peers.connected)
        assert b.heard in ([], [(9, message(9, 2, 1))], [(9, message(9, 2, n)) for n in (1, 2)])
        assert len(b.heard) < 2 or bend(b"12") == b"1212"

    assert len(warnings_in(caplog)) == 1


async def test_frames_from_another_connection_are_rejected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        b = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        c = await (await Member.to(a.address)).prepare(claim_of("c", 3))
        for each in (b, c):
            await each.shake_hands()
        taken = b.sealed(frame_of(FrameKind.RAFT, message(3, 1)))
        await asyncio.get_running_loop().sock_sendall(c.sock, taken)
        await c.is_left()
        assert a.heard == []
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
        [(FrameKind.CALL, b"\0\0\0\0\3who{")],
        [(FrameKind.CALL, b"\0\0\0\0\3who[]")],
        [(FrameKind.ANSWER, b"\0")],
        [(99, b"")],
    ],
)
async def test_member_that_violates_the_protocol_is_disconnected(
    frames: list[tuple[int, bytes]], caplog: pytest.LogCaptureFixture
) -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        for _ in range(2):
            member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
            await member.shake_hands(Purpose.CALLS if frames[0][0] == 99 else Purpose.LINK)
            for kind, body in frames:
                await member.say(frame_of(kind, body))
            await member.is_left()
            assert a.heard == []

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
        (a,) = some(1, with_secret)
        asyncio.get_running_loop().set_exception_handler(lambda _, context: bugs.append(context))
        async with instances(a):
            member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
            await member.shake_hands()
            await until(lambda: 2 in a.peers.connected)
            asked = asyncio.ensure_future(answer_of(a))
            await member.say(b"".join(frame_of(*frame) for frame in frames))
            member.sock.shutdown(socket.SHUT_WR)
            await member.is_left()
            assert isinstance(await asked, dict | AccordError)
            assert all(frm == 2 for frm, _ in a.heard)

    run(test())
    assert not bugs


async def answer_of(instance: Instance) -> object:
    try:
        return await instance.peers.call(2, "who", {}, PATIENCE)
    except AccordError as error:
        return error


async def test_a_connection_for_calls_carries_no_messages(caplog: pytest.LogCaptureFixture) -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await member.shake_hands(Purpose.CALLS)
        await member.send(message(2, 1))
        await member.is_left()
        assert a.heard == []

    assert len(warnings_in(caplog)) == 1


async def test_unexpected_responses_are_ignored() -> None:
    (a,) = some(1, with_secret)
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await member.shake_hands()
        for kind in (FrameKind.ANSWER, FrameKind.FAILURE):
            await member.say(frame_of(kind, b"\1\0\0\0{}"))
        await member.say(frame_of(FrameKind.PONG, b"short"))
        await member.send(message(2, 1))
        await until(lambda: a.heard)
        member.sock.close()


async def test_a_message_that_the_replica_cannot_read_ends_the_connection() -> None:
    (a,) = some(1, with_secret)

    def unreadable(frm: int, data: bytes) -> None:
        raise BadMessageError("no message")

    a.on_heard = unreadable
    async with instances(a):
        member = await (await Member.to(a.address)).prepare(claim_of("b", 2))
        await member.shake_hands()
        await member.send(message(2, 1))
        await member.send(message(2, 1))
        await member.is_left()
        assert len(a.heard) == 1


async def test_wrong_cluster_and_mismatched_ids_are_rejected(
    caplog: pytest.LogCaptureFixture,
) -> None:
    (a,) = some(1, with_secret)
    b = Instance(claim_of("b", 2, "beef" * 8), with_secret())
    c = Instance(claim_of("c", 4), with_secret())
    async with instances(a, b, c):
        a.peers.meet({2: ("b", b.address), 3: ("c", c.address)})
        await until(lambda: len(warnings_in(caplog)) >= 3)
        assert not a.peers.connected

    said = "\n".join(warnings_in(caplog))
    assert f"b belongs to cluster {'beef' * 8}, but a belongs to cluster {GROUP}" in said or (
        f"a belongs to cluster {GROUP}, but b belongs to cluster {'beef' * 8}" in said
    )
    assert "is member c (ID 4), but c (ID 3) was expected" in said


async def test_removed_member_is_notified() -> None:
    a, b = some(2, with_secret)
    a.turned_down = "b (id 2) was removed from the group"
    async with instances(a, b):
        b.meet(a)
        await until(lambda: b.peers.refusals)
        assert b.peers.refusals[1].message == a.turned_down
        with pytest.raises(PeerRefused, match="was removed"):
            await b.peers.call(a.address, "standing", {}, PATIENCE)


async def test_without_tls_or_secret_only_local_peers_are_allowed() -> None:
    (a,) = some(1, Security.none)
    async with instances(a):
        with pytest.raises(OperatorError, match="without TLS or a secret"):
            await a.peers.open(listening("0.0.0.0"))
        for address in ("192.0.2.1:7000", "[2001:db8::1]:7000"):
            with pytest.raises(OperatorError, match="loopback address"):
                await a.peers.call(address, "who", {}, PATIENCE)
        a.peers.meet({2: ("b", "192.0.2.1:7000")})
        await until(lambda: a.peers._logged)
        stranger = await (await Member.to(a.address)).prepare(
            claim_of("b", 2), secret=b"", mode=Mode.NONE
        )
        assert a.peers._listener._turned_away("192.0.2.1")
        stranger.sock.close()


async def test_callers_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers, "CALLERS_MAX", 2)
    (a,) = some(1, with_secret)
    fresh = Instance(claim_of("new"), with_secret())
    async with instances(a, fresh):
        held = []
        for _ in range(2):
            member = await (await Member.to(a.address)).prepare(claim_of("x"), SECRET)
            await member.shake_hands(Purpose.CALLS)
            held.append(member)
        with pytest.raises(PeerRefused) as refused:
            await fresh.peers.call(a.address, "who", {}, PATIENCE)
        assert refused.value.code == "busy"
        for member in held:
            member.sock.close()
        await until(lambda: not a.peers._all)
        assert await fresh.peers.call(a.address, "who", {}, PATIENCE)


async def test_call_to_an_unreachable_address_fails() -> None:
    (a,) = some(1, with_secret)
    deaf = listening()
    async with instances(a):
        with pytest.raises(PeerTimeout):
            await a.peers.call(f"127.0.0.1:{deaf.getsockname()[1]}", "who", {}, 0.1)
    deaf.close()
