"""A data_dir copied to another machine must not let two processes vote as one member."""

import asyncio

import pytest

from cluster.transport.harness import (
    Instance,
    claim_of,
    instances,
    make_instances,
    message,
    until,
    with_secret,
)
from lb.cluster.transport import peers
from lb.cluster.transport.listener import DUPLICATE_REPORT_S, RejectedDuplicateTracker
from lb.cluster.transport.security import PeerCredentials


@pytest.mark.parametrize("copy_comes_first", [False, True])
async def test_copy_of_a_running_member_is_rejected_everywhere(
    copy_comes_first: bool, caplog: pytest.LogCaptureFixture
) -> None:
    a, b = make_instances(2, with_secret)
    copy = Instance(claim_of("a", 1), with_secret())
    async with instances(a, b, copy):
        if copy_comes_first:
            copy.connect_to(b)
            await until(lambda: copy.reaches(b))
        b.connect_to(a)
        a.connect_to(b)
        await until(lambda: a.reaches(b) and b.reaches(a))
        copy.connect_to(b)
        await until(lambda: 2 in copy.peers.refusals)
        await until(lambda: not copy.reaches(b))
        assert copy.peers.refusals[2].code == "duplicate-member"
        assert "is a copy: empty the copied directory" in caplog.text
        assert "is a copy: empty the copied directory" in copy.peers.refusals[2].hint
        assert "rejected a second process that claims to be a" in b.peers.duplicates.describe_recent()
        assert a.peers.duplicates.describe_recent() == ""
        assert not copy.peers.send(2, message(1, 2))
        assert a.peers.send(2, message(1, 2, 7))
        await until(lambda: b.received == [(1, message(1, 2, 7))])


def test_stopped_copy_is_no_longer_reported() -> None:
    now = [100.0]
    copies = RejectedDuplicateTracker(lambda: now[0])

    assert copies.refuse("a").code == "duplicate-member"
    assert copies.describe_recent().startswith("rejected a second process that claims to be a: ")
    now[0] += DUPLICATE_REPORT_S
    assert copies.describe_recent() == ""


async def test_moved_member_is_accepted_once_the_original_has_stopped() -> None:
    a, b = make_instances(2, with_secret)
    moved = Instance(claim_of("a", 1), with_secret())
    async with instances(a, b, moved):
        b.connect_to(a)
        await until(lambda: b.reaches(a))
        moved.connect_to(b)
        await until(lambda: 2 in moved.peers.refusals)
        await a.peers.close()
        await until(lambda: moved.reaches(b))


async def test_unknown_client_at_a_member_address_is_logged_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Resetting a member's log throttle must not reset it for other clients on the same host."""
    monkeypatch.setattr(peers, "STABLE_AFTER_S", 0.3)
    a, b = make_instances(2, with_secret)
    stranger = Instance(claim_of("x", 9), another_secret())
    async with instances(a, b, stranger):
        a.connect_to(b)
        b.connect_to(a)
        stranger.connect_to(a)
        await until(lambda: a.reaches(b) and "which claims to be x" in caplog.text)
        began = asyncio.get_running_loop().time()
        await until(lambda: asyncio.get_running_loop().time() > began + 2.0)
        warnings = [each for each in caplog.messages if "which claims to be x" in each]
        assert len(warnings) == 1


def another_secret() -> PeerCredentials:
    return PeerCredentials.secret((b"not the same secret, by no means",))
