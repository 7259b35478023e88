"""An unused connection to a quiet member costs no pings, but one that is in use is watched closely."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.transport.harness import (
    WAIT_TIMEOUT_S,
    Instance,
    TcpProxy,
    claim_of,
    instances,
    make_instances,
    until,
    with_secret,
)
from lb.cluster.transport import liveness
from lb.cluster.transport.connection import PeerUnreachable
from lb.cluster.transport.liveness import CHECK_INTERVAL_S, IN_USE_S, Liveness
from lb.cluster.transport.peers import IDLE_TIMEOUT_S


@pytest.fixture(autouse=True)
def no_quiet_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(liveness, "QUIET_PING_INTERVAL_S", 10 * WAIT_TIMEOUT_S)


async def checks(instance: Instance, seconds: float) -> None:
    """Wait until the instance has been checking its connections for `seconds`."""
    began = instance.peers._checked_at
    await until(lambda: instance.peers._checked_at > began + seconds)


@asynccontextmanager
async def quiet_pair() -> AsyncIterator[tuple[Instance, Instance, list[TcpProxy]]]:
    """Yield two members that are quiet to each other, and the proxies of their two connections."""
    a, b = make_instances(2, with_secret)
    async with instances(a, b), TcpProxy(a.address) as to_a, TcpProxy(b.address) as to_b:
        a.peers.quiet_members = b.peers.quiet_members = lambda: {a.id, b.id}
        a.connect_to(b, by={"b": to_b.address})
        b.connect_to(a, by={"a": to_a.address})
        await until(lambda: all(each.peers._inbound for each in (a, b)))
        await until(lambda: all(link.connection for each in (a, b) for link in each.peers._links.values()))
        await checks(a, IN_USE_S + 0.5)  # The handshake counts as use.
        yield a, b, [to_a, to_b]


@given(st.floats(0, CHECK_INTERVAL_S, exclude_max=True))
def test_watched_peer_is_found_dead_within_two_seconds(phase: float) -> None:
    peer, now = Liveness(0.0), phase
    while not peer.is_dead(now, IDLE_TIMEOUT_S):
        if peer.is_ping_due(now, is_quiet=False):
            peer.on_ping_sent(now)
        now += CHECK_INTERVAL_S

    assert IDLE_TIMEOUT_S < now < 2.0


def test_peer_that_is_sending_a_long_message_gets_pings() -> None:
    """Its own pings wait behind the message, so it would hear nothing otherwise."""
    peer = Liveness(0.0)
    peer.on_read(0.5)

    assert peer.is_ping_due(0.5, is_quiet=False)


@pytest.mark.slow
async def test_quiet_connections_stay_open_without_traffic() -> None:
    async with quiet_pair() as (a, b, wires):

        def traffic() -> list[int]:
            return [len(each) for wire in wires for each in (*wire.dialled, *wire.answered)]

        before = traffic()
        await checks(a, IDLE_TIMEOUT_S + 0.5)

        assert traffic() == before
        assert a.peers.connected[b.id].last_contact == a.peers._checked_at


@pytest.mark.slow
async def test_both_ends_notice_a_cut_while_reports_are_being_sent() -> None:
    async with quiet_pair() as (a, b, wires):
        received: list[bytes] = []
        b.peers.load_receiver = lambda _, report: received.append(report)

        def send_until_disconnected() -> bool:
            if len(received) > 3:
                for wire in wires:
                    wire.hold()
            if connection := a.peers.send_connections.get(b.id):
                connection.send_load(b"report")
            return not a.reaches(b) and not b.reaches(a)

        a.peers._timer.cancel()  # The receiver must not depend on the sender's closing the connection.
        await until(lambda: send_until_disconnected() or not b.reaches(a), step_s=0.05)
        a.peers._ping_and_enforce_timeouts()
        await until(send_until_disconnected, step_s=0.05)


@pytest.mark.slow
async def test_call_on_a_dead_quiet_connection_fails_before_its_timeout() -> None:
    async with quiet_pair() as (a, b, wires):
        for wire in wires:
            wire.hold()

        with pytest.raises(PeerUnreachable):
            await a.call(b.id, "status", {}, WAIT_TIMEOUT_S)
        await until(lambda: not a.reaches(b))


@pytest.mark.slow
@pytest.mark.parametrize("is_original_alive", [False, True])
async def test_second_process_of_a_quiet_member_is_a_copy_only_if_the_first_responds(
    is_original_alive: bool,
) -> None:
    second = Instance(claim_of("a", 1), with_secret())
    async with quiet_pair() as (a, b, wires), instances(second):
        await checks(b, 1.0)
        for wire in () if is_original_alive else wires:
            wire.hold()
        second.connect_to(b)
        await until(lambda: second.reaches(b) or b.peers.duplicates.describe_recent())

        assert bool(b.peers.duplicates.describe_recent()) is is_original_alive
        await a.peers.close()
        await b.peers.close()
