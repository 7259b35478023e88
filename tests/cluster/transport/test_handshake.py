"""The peers' mutual authentication handshake, and the attacks that it must reject."""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.transport.harness import GROUP, claim_of
from lb.cluster.transport.handshake import (
    Answerer,
    Claim,
    Dialer,
    Greeting,
    Mode,
    Ourselves,
    Purpose,
    Refusal,
    read_refusal,
)

SHOWN = b"f" * 32  # The fingerprint of the accepting side's certificate.
NEW, OLD, OTHER = b"the new secret", b"the old secret", b"another group's"
A, B = claim_of("a", 1), claim_of("b", 2)


def side(claim: Claim, *secrets: bytes, mode: Mode = Mode.SECRET, draw: int = 0) -> Ourselves:
    """Return one side's parameters; `draw` replaces its random values."""
    drawn = claim.name.encode()[0] + draw
    return Ourselves(claim, mode, secrets or (b"",), bytes([drawn]) * 8, bytes([drawn]) * 32)


def shake(dialer: Dialer, answerer: Answerer) -> None:
    proof = dialer.welcomed(answerer.greeted(dialer.hello(Purpose.LINK, SHOWN)))
    dialer.proved(answerer.proved(proof))


def code_of(work: Any) -> str:
    with pytest.raises(Refusal) as refused:
        work()
    return refused.value.code


@pytest.mark.parametrize("mode", Mode)
def test_both_sides_learn_the_identity_of_the_other(mode: Mode) -> None:
    secrets = (NEW,) if mode is Mode.SECRET else ()
    dialer = Dialer(side(A, *secrets, mode=mode))
    answerer = Answerer(side(B, *secrets, mode=mode), SHOWN)

    shake(dialer, answerer)

    assert (dialer.peer, answerer.peer) == (B, A)
    assert dialer.protocol == answerer.protocol == 1


def test_handshake_bytes_match_the_protocol_reference() -> None:
    """These bytes are specified in docs/reference/peer-protocol.md, and must not change."""
    dialer, answerer = Dialer(side(A, NEW)), Answerer(side(B, NEW), SHOWN)
    hello = dialer.hello(Purpose.LINK, SHOWN)

    text = (
        f'{{"group":"{GROUP}","member":1,"name":"a","address":"127.0.0.1:1",'
        '"version":"1.0","build":"b1","level":1}'
    ).encode()
    head = b"accrdgrp" + b"\1\0\1\0" + b"\1\1" + b"a" * 8 + b"a" * 32
    assert hello == head + len(text).to_bytes(2, "little") + text
    welcome = answerer.greeted(hello)
    sizes = len(hello).to_bytes(4, "little") + len(welcome).to_bytes(4, "little")
    seen = hashlib.sha256(sizes + hello + welcome + SHOWN).digest()
    proof = dialer.welcomed(welcome)
    assert proof == hmac.digest(NEW, b"accord members 1: dialer" + seen, "sha256")
    answer = answerer.proved(proof)
    assert answer == hmac.digest(NEW, b"accord members 1: answerer" + seen, "sha256")


def test_man_in_the_middle_certificate_fails_the_handshake() -> None:
    """If the two sides see different certificates, neither proof verifies."""
    dialer, answerer = Dialer(side(A, NEW)), Answerer(side(B, NEW), SHOWN)
    proof = dialer.welcomed(answerer.greeted(dialer.hello(Purpose.LINK, b"m" * 32)))

    assert code_of(lambda: answerer.proved(proof)) == "wrong-secret"
    same = Dialer(side(A, NEW))
    answer = answerer.proved(same.welcomed(answerer.greeted(same.hello(Purpose.LINK, SHOWN))))
    assert code_of(lambda: dialer.proved(answer)) == "wrong-secret"


@pytest.mark.parametrize(
    ("dials", "answers", "code"),
    [
        ([NEW], [NEW], ""),
        ([NEW, OLD], [OLD, NEW], ""),  # During a rotation, in either order.
        ([OLD, NEW], [NEW, OLD], ""),
        ([NEW], [NEW, OLD], ""),
        ([OLD], [NEW], "wrong-secret"),
        ([NEW], [OTHER], "wrong-secret"),
        ([OTHER, NEW], [NEW], "wrong-secret"),  # A dialer uses only its first secret.
    ],
)
def test_handshake_works_during_secret_rotation(
    dials: list[bytes], answers: list[bytes], code: str
) -> None:
    dialer, answerer = Dialer(side(A, *dials)), Answerer(side(B, *answers), SHOWN)

    if code:
        assert code_of(lambda: shake(dialer, answerer)) == code
        assert dialer.secret is answerer.secret is None
    else:
        shake(dialer, answerer)
        assert dialer.secret == answerer.secret == dials[0]


def test_proof_cannot_be_replayed() -> None:
    dialer, answerer = Dialer(side(A, NEW)), Answerer(side(B, NEW), SHOWN)
    hello = dialer.hello(Purpose.LINK, SHOWN)
    proof = dialer.welcomed(answerer.greeted(hello))
    answerer.proved(proof)
    later = Answerer(side(B, NEW, draw=9), SHOWN)
    later.greeted(hello)

    assert code_of(lambda: later.proved(proof)) == "wrong-secret"


def test_response_cannot_be_replayed() -> None:
    dialer, answerer = Dialer(side(A, NEW)), Answerer(side(B, NEW), SHOWN)
    welcome = answerer.greeted(dialer.hello(Purpose.LINK, SHOWN))
    answer = answerer.proved(dialer.welcomed(welcome))
    later = Dialer(side(A, NEW, draw=9))
    later.hello(Purpose.LINK, SHOWN)
    later.welcomed(welcome)

    assert code_of(lambda: later.proved(answer)) == "wrong-secret"


def test_messages_cannot_be_reflected() -> None:
    dialer = Dialer(side(A, NEW))
    hello = dialer.hello(Purpose.LINK, SHOWN)
    assert code_of(lambda: dialer.welcomed(hello)) == "ourselves"

    dialer = Dialer(side(A, NEW))
    proof = dialer.welcomed(
        Answerer(side(B, NEW), SHOWN).greeted(dialer.hello(Purpose.LINK, SHOWN))
    )
    assert code_of(lambda: dialer.proved(proof)) == "wrong-secret"


def test_proof_cannot_be_relayed_to_another_peer() -> None:
    """An attacker who poses as b cannot use the proof that a gave to c."""
    dialer, b, c = (
        Dialer(side(A, NEW)),
        Answerer(side(B, NEW), SHOWN),
        Answerer(side(claim_of("c", 3), NEW), SHOWN),
    )
    hello = dialer.hello(Purpose.LINK, SHOWN)
    c.greeted(hello)
    proof = dialer.welcomed(b.greeted(hello))

    assert code_of(lambda: c.proved(proof)) == "wrong-secret"


def test_tampered_message_is_rejected() -> None:
    hello = Dialer(side(A, NEW)).hello(Purpose.LINK, SHOWN)
    for place in range(len(hello)):
        for bit in (1, 0x20):
            dialer, answerer = Dialer(side(A, NEW)), Answerer(side(B, NEW), SHOWN)
            changed = bytearray(dialer.hello(Purpose.LINK, SHOWN))
            changed[place] ^= bit
            with pytest.raises(Refusal):
                answerer.proved(dialer.welcomed(answerer.greeted(bytes(changed))))
    welcome = Answerer(side(B, NEW), SHOWN).greeted(hello)
    for place in range(len(welcome)):
        dialer, answerer = Dialer(side(A, NEW)), Answerer(side(B, NEW), SHOWN)
        answerer.greeted(dialer.hello(Purpose.LINK, SHOWN))
        changed = bytearray(welcome)
        changed[place] ^= 1
        with pytest.raises(Refusal):
            answerer.proved(dialer.welcomed(bytes(changed)))


@pytest.mark.parametrize(
    ("ours", "theirs", "agreed"),
    [((1, 1), (1, 1), 1), ((1, 2), (1, 1), 1), ((2, 4), (3, 5), 4), ((1, 1), (2, 3), 0)],
)
def test_newest_common_protocol_version_is_chosen(
    ours: tuple[int, int], theirs: tuple[int, int], agreed: int
) -> None:
    dialer = Dialer(side(replace(A, protocol=ours), NEW))
    answerer = Answerer(side(replace(B, protocol=theirs), NEW), SHOWN)

    if agreed:
        shake(dialer, answerer)
        assert dialer.protocol == answerer.protocol == agreed
    else:
        assert code_of(lambda: shake(dialer, answerer)) == "protocol"


@pytest.mark.parametrize("theirs", [Mode.NONE, Mode.CERTIFICATES])
def test_peer_with_a_secret_rejects_a_peer_without_one(theirs: Mode) -> None:
    dialer, answerer = Dialer(side(A, mode=theirs)), Answerer(side(B, NEW), SHOWN)

    assert code_of(lambda: shake(dialer, answerer)) == "security"


def test_copied_data_dir_is_detected() -> None:
    dialer, answerer = Dialer(side(A, NEW)), Answerer(side(replace(B, member=1), NEW), SHOWN)

    assert code_of(lambda: shake(dialer, answerer)) == "same-member"


@pytest.mark.parametrize(
    "claim",
    [
        replace(A, name=""),
        replace(A, name="a" * 64),
        replace(A, name="a\nb"),
        replace(A, group="0" * 65),
        replace(A, member=-1),
        replace(A, member=1 << 63),
        replace(A, address="x" * 301),
        replace(A, version="\x1b[2J"),
        replace(A, level=1 << 20),
    ],
)
def test_out_of_range_claims_are_rejected(claim: Claim) -> None:
    answerer = Answerer(side(B, NEW), SHOWN)
    drawn = Ourselves(claim, Mode.SECRET, (NEW,), b"x" * 8, b"x" * 32)

    assert code_of(lambda: answerer.greeted(Dialer(drawn).hello(Purpose.LINK, SHOWN))) == "garbage"


@given(st.binary(max_size=300))
def test_garbage_greeting_is_rejected(data: bytes) -> None:
    with pytest.raises(Refusal):
        Answerer(side(B, NEW), SHOWN).greeted(data)


@given(st.data())
def test_corrupted_greeting_is_rejected_or_parsed(data: st.DataObject) -> None:
    hello = bytearray(Dialer(side(A, NEW)).hello(Purpose.LINK, SHOWN))
    for _ in range(data.draw(st.integers(1, 4))):
        place = data.draw(st.integers(0, len(hello) - 1))
        hello[place] = data.draw(st.integers(0, 255))
    cut = data.draw(st.integers(0, len(hello)))
    try:
        claim = Greeting.read(bytes(hello[:cut])).claim
    except Refusal:
        return
    assert claim.name.isprintable()
    assert claim.protocol[0] <= claim.protocol[1]


def test_newer_version_may_add_claim_fields() -> None:
    hello = Dialer(side(A, NEW)).hello(Purpose.LINK, SHOWN)
    text = claim_of("a", 1).to_bytes()[:-1] + b',"colour":"blue"}'
    longer = hello[:54] + len(text).to_bytes(2, "little") + text

    assert Greeting.read(longer).claim == A


@given(st.binary(max_size=200))
def test_any_refusal_can_be_parsed(data: bytes) -> None:
    assert read_refusal(data).heard


def test_refusal_keeps_its_message() -> None:
    refusal = read_refusal(Refusal("removed", "b was removed", "empty it").to_bytes())

    assert (refusal.code, refusal.message, refusal.hint) == ("removed", "b was removed", "empty it")
