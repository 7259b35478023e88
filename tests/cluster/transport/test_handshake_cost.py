"""Handshakes are expensive, so the transport reuses them, finishes slow ones, and backs off."""

import asyncio
import itertools
import time
from dataclasses import replace

import pytest

from cluster.transport.harness import (
    CLUSTER_ID,
    WAIT_TIMEOUT_S,
    Instance,
    TcpProxy,
    claim_of,
    instances,
    make_instances,
    until,
    with_secret,
)
from lb.cluster.transport import call_connections, listener, peers
from lb.cluster.transport.backoff import longest_retry_delay
from lb.cluster.transport.connection import PeerTimeout
from lb.cluster.transport.handshake import PeerIdentity
from lb.support.json_types import JsonDict


async def test_calls_to_an_address_share_one_connection() -> None:
    a, b = make_instances(2, with_secret)
    async with instances(a, b), TcpProxy(b.address) as wire:
        for _ in range(3):
            await asyncio.gather(*(a.call(wire.address, "identity", {}, WAIT_TIMEOUT_S) for _ in range(3)))

        assert len(wire.dialled) == 1


async def test_handshake_continues_after_its_call_has_timed_out() -> None:
    a, b = make_instances(2, with_secret)
    async with instances(a, b), TcpProxy(b.address) as wire:
        wire.hold()
        for _ in range(3):
            with pytest.raises(PeerTimeout):
                await a.call(wire.address, "identity", {}, 0.05)
        wire.release()

        assert (await a.call(wire.address, "identity", {}, WAIT_TIMEOUT_S))["name"] == "b"
        assert len(wire.dialled) == 1


async def test_slow_handshake_with_a_member_outlasts_the_connect_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(peers, "CONNECT_TIMEOUT_S", 0.5)
    a, b = make_instances(2, with_secret)
    async with instances(a, b), TcpProxy(b.address) as wire:
        wire.hold()
        a.connect_to(b, by={"b": wire.address})
        await until(lambda: a.peers.is_in_handshake(b.id))
        began = a.peers._checked_at
        await until(lambda: a.peers._checked_at > began + 1.0)
        wire.release()
        await until(lambda: a.reaches(b))

        assert len(wire.dialled) == 1
        assert not a.peers.is_in_handshake(b.id)


async def test_stall_of_this_process_does_not_end_its_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "HANDSHAKE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(peers, "DIAL_HANDSHAKE_TIMEOUT_S", 1.0)
    a, b = make_instances(2, with_secret)
    async with instances(a, b), TcpProxy(b.address) as wire:
        wire.hold()
        a.connect_to(b, by={"b": wire.address})
        await until(lambda: a.peers.is_in_handshake(b.id) and b.peers._listener._handshakes)
        deadline = time.monotonic() + 1.2
        while time.monotonic() < deadline:
            pass  # Block the loop, as a lack of CPU time does.
        wire.release()
        await until(lambda: a.reaches(b))

        assert len(wire.dialled) == 1


async def test_losing_a_reused_connection_does_not_make_a_running_peer_look_absent() -> None:
    """A forced bootstrap would otherwise create a second cluster beside one that has just formed."""
    waiting, founder = Instance(claim_of("a"), with_secret()), Instance(claim_of("b"), with_secret())
    calls = itertools.count()

    async def identify(claim: PeerIdentity, params: JsonDict) -> JsonDict:
        if next(calls) == 1:
            founder.claim = replace(founder.claim, cluster=CLUSTER_ID, member=2)
            await asyncio.Event().wait()  # The new identity closes the connection.
        return {"cluster": founder.claim.cluster}

    founder.methods = {"identity": identify}
    async with instances(waiting, founder):
        replies = [await waiting.call(founder.address, "identity", {}, WAIT_TIMEOUT_S) for _ in range(2)]

    assert replies == [{"cluster": ""}, {"cluster": CLUSTER_ID}]


async def test_old_connection_is_closed_once_its_calls_have_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_connections, "CONNECTION_AGE_S_MAX", 0.0)
    a, b = make_instances(2, with_secret)

    async def slow(claim: PeerIdentity, params: JsonDict) -> JsonDict:
        began = a.peers._checked_at
        await until(lambda: a.peers._checked_at > began)
        return {}

    b.methods = {"slow": slow}
    async with instances(a, b):
        assert await a.call(b.address, "slow", {}, WAIT_TIMEOUT_S) == {}
        await until(lambda: not a.peers._connections and not b.peers._connections)


async def test_refused_member_of_a_large_cluster_backs_off_at_once() -> None:
    a, b = make_instances(2, with_secret)
    b.rejection_reason = "not yet"
    absent = {number: (f"m{number}", "127.0.0.1:1") for number in range(3, 21)}
    loop = asyncio.get_running_loop()
    async with instances(a, b), TcpProxy(b.address) as wire:
        began = loop.time()
        a.peers.set_members({b.id: ("b", wire.address), **absent})
        await until(lambda: len(wire.dialled) >= 3)

        assert loop.time() - began > 1.0, "after 0.05 and 0.1 s, the third attempt would be much earlier"


@pytest.mark.parametrize("others", [1, 2, 19, 100])
def test_retries_per_second_do_not_grow_with_the_cluster(others: int) -> None:
    assert others / longest_retry_delay(others, 0.5) < 7
    assert longest_retry_delay(2, 0.5) == 0.5
