"""The peers' mutual authentication handshake, and the attacks that it must reject."""

import hashlib
import hmac
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.transport.harness import CLUSTER_ID, claim_of
from lb.cluster.transport.handshake import (
    AuthMode,
    ClientHandshake,
    ConnectionPurpose,
    Greeting,
    HandshakeParams,
    PeerIdentity,
    Refusal,
    ServerHandshake,
    decode_refusal,
)

SHOWN = b"f" * 32  # The fingerprint of the accepting side's certificate.
NEW, OLD, OTHER = b"the new secret", b"the old secret", b"another cluster's"
A, B = claim_of("a", 1), claim_of("b", 2)


def side(
    claim: PeerIdentity, *secrets: bytes, mode: AuthMode = AuthMode.SECRET, draw: int = 0
) -> HandshakeParams:
    """Return one side's parameters; `draw` replaces its random values."""
    drawn = claim.name.encode()[0] + draw
    return HandshakeParams(claim, mode, secrets or (b"",), bytes([drawn]) * 8, bytes([drawn]) * 32)


def shake(initiator: ClientHandshake, responder: ServerHandshake) -> None:
    proof = initiator.handle_welcome(
        responder.handle_hello(initiator.build_hello(ConnectionPurpose.LINK, SHOWN))
    )
    initiator.verify_proof(responder.verify_proof(proof))


def code_of(work: Any) -> str:
    with pytest.raises(Refusal) as refused:
        work()
    return refused.value.code


@pytest.mark.parametrize("mode", AuthMode)
def test_both_sides_learn_the_identity_of_the_other(mode: AuthMode) -> None:
    secrets = (NEW,) if mode is AuthMode.SECRET else ()
    initiator = ClientHandshake(side(A, *secrets, mode=mode))
    responder = ServerHandshake(side(B, *secrets, mode=mode), SHOWN)

    shake(initiator, responder)

    assert (initiator.peer, responder.peer) == (B, A)
    assert initiator.protocol == responder.protocol == 7


def test_handshake_bytes_match_the_protocol_reference() -> None:
    """These bytes are specified in docs/design/formats.md, and must not change."""
    a, b = replace(A, feature_level=1), replace(B, feature_level=1)
    initiator, responder = ClientHandshake(side(a, NEW)), ServerHandshake(side(b, NEW), SHOWN)
    hello = initiator.build_hello(ConnectionPurpose.LINK, SHOWN)

    text = (
        f'{{"cluster":"{CLUSTER_ID}","member":1,"name":"a","address":"127.0.0.1:1",'
        '"version":"1.0","build":"b1","feature_level":1}'
    ).encode()
    head = b"accrdgrp" + b"\7\0\7\0" + b"\1\1" + b"a" * 8 + b"a" * 32
    assert hello == head + len(text).to_bytes(2, "little") + text
    welcome = responder.handle_hello(hello)
    sizes = len(hello).to_bytes(4, "little") + len(welcome).to_bytes(4, "little")
    seen = hashlib.sha256(sizes + hello + welcome + SHOWN).digest()
    proof = initiator.handle_welcome(welcome)
    assert proof == hmac.digest(NEW, b"accord peer protocol: initiator" + seen, "sha256")
    responder_proof = responder.verify_proof(proof)
    assert responder_proof == hmac.digest(NEW, b"accord peer protocol: responder" + seen, "sha256")


def test_man_in_the_middle_certificate_fails_the_handshake() -> None:
    """If the two sides see different certificates, neither proof verifies."""
    initiator, responder = ClientHandshake(side(A, NEW)), ServerHandshake(side(B, NEW), SHOWN)
    proof = initiator.handle_welcome(
        responder.handle_hello(initiator.build_hello(ConnectionPurpose.LINK, b"m" * 32))
    )

    assert code_of(lambda: responder.verify_proof(proof)) == "wrong-secret"
    same = ClientHandshake(side(A, NEW))
    responder_proof = responder.verify_proof(
        same.handle_welcome(responder.handle_hello(same.build_hello(ConnectionPurpose.LINK, SHOWN)))
    )
    assert code_of(lambda: initiator.verify_proof(responder_proof)) == "wrong-secret"


@pytest.mark.parametrize(
    ("dials", "replies", "code"),
    [
        ([NEW], [NEW], ""),
        ([NEW, OLD], [OLD, NEW], ""),  # During a rotation, in either order.
        ([OLD, NEW], [NEW, OLD], ""),
        ([NEW], [NEW, OLD], ""),
        ([OLD], [NEW], "wrong-secret"),
        ([NEW], [OTHER], "wrong-secret"),
        ([OTHER, NEW], [NEW], "wrong-secret"),  # An initiator uses only its first secret.
    ],
)
def test_handshake_works_during_secret_rotation(dials: list[bytes], replies: list[bytes], code: str) -> None:
    initiator, responder = ClientHandshake(side(A, *dials)), ServerHandshake(side(B, *replies), SHOWN)

    if code:
        assert code_of(lambda: shake(initiator, responder)) == code
        assert initiator.secret is responder.secret is None
    else:
        shake(initiator, responder)
        assert initiator.secret == responder.secret == dials[0]


def test_proof_cannot_be_replayed() -> None:
    initiator, responder = ClientHandshake(side(A, NEW)), ServerHandshake(side(B, NEW), SHOWN)
    hello = initiator.build_hello(ConnectionPurpose.LINK, SHOWN)
    proof = initiator.handle_welcome(responder.handle_hello(hello))
    responder.verify_proof(proof)
    later = ServerHandshake(side(B, NEW, draw=9), SHOWN)
    later.handle_hello(hello)

    assert code_of(lambda: later.verify_proof(proof)) == "wrong-secret"


def test_response_cannot_be_replayed() -> None:
    initiator, responder = ClientHandshake(side(A, NEW)), ServerHandshake(side(B, NEW), SHOWN)
    welcome = responder.handle_hello(initiator.build_hello(ConnectionPurpose.LINK, SHOWN))
    responder_proof = responder.verify_proof(initiator.handle_welcome(welcome))
    later = ClientHandshake(side(A, NEW, draw=9))
    later.build_hello(ConnectionPurpose.LINK, SHOWN)
    later.handle_welcome(welcome)

    assert code_of(lambda: later.verify_proof(responder_proof)) == "wrong-secret"


def test_messages_cannot_be_reflected() -> None:
    initiator = ClientHandshake(side(A, NEW))
    hello = initiator.build_hello(ConnectionPurpose.LINK, SHOWN)
    assert code_of(lambda: initiator.handle_welcome(hello)) == "self-connection"

    initiator = ClientHandshake(side(A, NEW))
    proof = initiator.handle_welcome(
        ServerHandshake(side(B, NEW), SHOWN).handle_hello(
            initiator.build_hello(ConnectionPurpose.LINK, SHOWN)
        )
    )
    assert code_of(lambda: initiator.verify_proof(proof)) == "wrong-secret"


def test_proof_cannot_be_relayed_to_another_peer() -> None:
    """An attacker who poses as b cannot use the proof that a gave to c."""
    initiator, b, c = (
        ClientHandshake(side(A, NEW)),
        ServerHandshake(side(B, NEW), SHOWN),
        ServerHandshake(side(claim_of("c", 3), NEW), SHOWN),
    )
    hello = initiator.build_hello(ConnectionPurpose.LINK, SHOWN)
    c.handle_hello(hello)
    proof = initiator.handle_welcome(b.handle_hello(hello))

    assert code_of(lambda: c.verify_proof(proof)) == "wrong-secret"


def test_tampered_message_is_rejected() -> None:
    hello = ClientHandshake(side(A, NEW)).build_hello(ConnectionPurpose.LINK, SHOWN)
    for place in range(len(hello)):
        for bit in (1, 0x20):
            initiator, responder = ClientHandshake(side(A, NEW)), ServerHandshake(side(B, NEW), SHOWN)
            changed = bytearray(initiator.build_hello(ConnectionPurpose.LINK, SHOWN))
            changed[place] ^= bit
            with pytest.raises(Refusal):
                responder.verify_proof(initiator.handle_welcome(responder.handle_hello(bytes(changed))))
    welcome = ServerHandshake(side(B, NEW), SHOWN).handle_hello(hello)
    for place in range(len(welcome)):
        initiator, responder = ClientHandshake(side(A, NEW)), ServerHandshake(side(B, NEW), SHOWN)
        responder.handle_hello(initiator.build_hello(ConnectionPurpose.LINK, SHOWN))
        changed = bytearray(welcome)
        changed[place] ^= 1
        with pytest.raises(Refusal):
            responder.verify_proof(initiator.handle_welcome(bytes(changed)))


@pytest.mark.parametrize(
    ("ours", "theirs", "agreed"),
    [
        ((1, 1), (1, 1), 1),
        ((1, 2), (1, 1), 1),
        ((2, 4), (3, 5), 4),
        ((1, 1), (2, 3), 0),
        (A.protocol, (5, 6), 0),  # The last builds before version 1.0.0.
        (A.protocol, (7, 8), 7),  # A later version that adds a protocol.
    ],
)
def test_newest_common_protocol_version_is_chosen(
    ours: tuple[int, int], theirs: tuple[int, int], agreed: int
) -> None:
    initiator = ClientHandshake(side(replace(A, protocol=ours), NEW))
    responder = ServerHandshake(side(replace(B, protocol=theirs), NEW), SHOWN)

    if agreed:
        shake(initiator, responder)
        assert initiator.protocol == responder.protocol == agreed
    else:
        assert code_of(lambda: shake(initiator, responder)) == "protocol"


@pytest.mark.parametrize("theirs", [AuthMode.NONE, AuthMode.CERTIFICATES])
def test_peer_with_a_secret_rejects_a_peer_without_one(theirs: AuthMode) -> None:
    initiator, responder = ClientHandshake(side(A, mode=theirs)), ServerHandshake(side(B, NEW), SHOWN)

    assert code_of(lambda: shake(initiator, responder)) == "auth-mismatch"


def test_copied_data_dir_is_detected() -> None:
    initiator, responder = (
        ClientHandshake(side(A, NEW)),
        ServerHandshake(side(replace(B, member=1), NEW), SHOWN),
    )

    assert code_of(lambda: shake(initiator, responder)) == "same-member-id"


@pytest.mark.parametrize(
    "claim",
    [
        replace(A, name=""),
        replace(A, name="a" * 64),
        replace(A, name="a\nb"),
        replace(A, cluster="0" * 65),
        replace(A, member=-1),
        replace(A, member=1 << 63),
        replace(A, address="x" * 301),
        replace(A, version="\x1b[2J"),
        replace(A, feature_level=1 << 20),
    ],
)
def test_out_of_range_claims_are_rejected(claim: PeerIdentity) -> None:
    responder = ServerHandshake(side(B, NEW), SHOWN)
    drawn = HandshakeParams(claim, AuthMode.SECRET, (NEW,), b"x" * 8, b"x" * 32)

    assert (
        code_of(
            lambda: responder.handle_hello(ClientHandshake(drawn).build_hello(ConnectionPurpose.LINK, SHOWN))
        )
        == "malformed"
    )


@given(st.binary(max_size=300))
def test_garbage_greeting_is_rejected(data: bytes) -> None:
    with pytest.raises(Refusal):
        ServerHandshake(side(B, NEW), SHOWN).handle_hello(data)


@given(st.data())
def test_corrupted_greeting_is_rejected_or_parsed(data: st.DataObject) -> None:
    hello = bytearray(ClientHandshake(side(A, NEW)).build_hello(ConnectionPurpose.LINK, SHOWN))
    for _ in range(data.draw(st.integers(1, 4))):
        place = data.draw(st.integers(0, len(hello) - 1))
        hello[place] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(hello)))
    try:
        claim = Greeting.decode(bytes(hello[:cut]), B).claim
    except Refusal:
        return
    assert claim.name.isprintable()
    assert claim.protocol[0] <= claim.protocol[1]


def test_newer_version_may_add_claim_fields() -> None:
    hello = ClientHandshake(side(A, NEW)).build_hello(ConnectionPurpose.LINK, SHOWN)
    text = claim_of("a", 1).to_bytes()[:-1] + b',"colour":"blue"}'
    longer = hello[:54] + len(text).to_bytes(2, "little") + text

    assert Greeting.decode(longer, B).claim == A


@given(st.binary(max_size=200))
def test_any_refusal_can_be_parsed(data: bytes) -> None:
    assert decode_refusal(data).from_peer


def test_refusal_keeps_its_message() -> None:
    refusal = decode_refusal(Refusal("removed", "b was removed", "empty it").to_bytes())

    assert (refusal.code, refusal.message, refusal.hint) == ("removed", "b was removed", "empty it")
