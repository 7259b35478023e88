"""Running members that do not participate report why, and are not lost while they can vote."""

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from lb.cluster.embedded.raft_driver import describe_log_conflict, describe_log_rollback
from lb.cluster.membership.calls import GetIdentity, IdentityReport
from lb.cluster.membership.peer_diagnosis import (
    ClusterIdAndStore,
    MemberDiagnosis,
    explain_no_quorum,
    format_diagnoses,
    probe_member,
)
from lb.cluster.transport.connection import PeerRefused, PeerTimeout, PeerUnreachable
from lb.cluster.transport.peers import PeerTransport
from lb.raft.log import MemoryLog
from lb.raft.messages import ConfState, Entry, EntryKind, HardState, Message, MessageType
from lb.raft.node import Config, Node
from lb.registry.values import Actor, ChangeStamp, Member


def test_conflicting_commit_is_reported_and_halts_if_a_majority_differs() -> None:
    def message(kind: MessageType, frm: int, term: int, *entries: Entry) -> Message:
        before = 1 if entries else 0
        return Message(kind, frm, 2, term, log_index=before, log_term=before, entries=entries)

    log = MemoryLog(Entry(index, 1, EntryKind.NORMAL) for index in range(1, 4))
    voters = ConfState(frozenset({1, 2, 3}))
    node = Node(Config(2), log, HardState(1, 0, 3), voters, 0, random.Random(1))
    assert (describe_log_conflict(node), describe_log_rollback(node)) == ("", "")

    node.step(message(MessageType.APPEND, 1, 2, Entry(2, 2, EntryKind.NORMAL)))
    assert "committed conflicting entries" in describe_log_conflict(node)
    assert not describe_log_rollback(node), "the other may be the one who is wrong"

    for _ in range(4 * node.config.election_ticks):
        node.tick()
        node.step(message(MessageType.HEARTBEAT, 1, 2))
    assert "conflict with those of most voters" in describe_log_rollback(node)


B = Member(2, "b", "10.0.0.2:9901", voter=True, changed=ChangeStamp(Actor(), 1, 1.0))


OURS = ClusterIdAndStore("g", None)


def peers_replying(reply: Any) -> PeerTransport:
    """Return this response to every call."""

    async def call(address: str, request: object, *_: object) -> Any:
        assert (address, request) == (B.address, GetIdentity())
        if isinstance(reply, Exception):
            raise reply
        return IdentityReport(**{"name": "b", "cluster": "g", **reply})

    return cast(PeerTransport, SimpleNamespace(call=call))


@pytest.mark.parametrize(
    ("reply", "reason", "votes"),
    [
        ({}, "", True),
        ({"halted": "damaged"}, "not participating (damaged)", False),
        ({"store": "etcd://10.0.0.9"}, "was migrated to etcd://10.0.0.9: set cluster.store", True),
        ({"cluster": "k"}, "the member belongs to a different cluster, k", False),
        (PeerRefused("removed-member", "a has left"), "a has left", False),
        (PeerRefused("not-admitted", "b belongs to cluster k"), "b belongs to cluster k", False),
        (PeerRefused("malformed-reply", "b sent a malformed reply"), "is running, but b sent", True),
        (PeerRefused("secret", "the secret is another"), "the secret is another", True),
        (PeerUnreachable("certificate has expired", tls_untrusted=True), "is running, but certificate", True),
        (PeerUnreachable("no name server answers", dns_failed=True), "may be running, but no", True),
    ],
)
async def test_running_member_reports_why_it_does_not_participate(
    reply: Any, reason: str, votes: bool
) -> None:
    diagnosis = await probe_member(peers_replying(reply), B, OURS)

    assert diagnosis is not None
    assert reason in diagnosis.reason
    assert bool(diagnosis.reason) is bool(reason)
    assert diagnosis.can_vote is votes


@pytest.mark.parametrize("reply", [PeerUnreachable("refused"), PeerTimeout("silent"), {"name": "another"}])
async def test_member_is_not_found_without_a_matching_response(reply: Any) -> None:
    assert await probe_member(peers_replying(reply), B, OURS) is None


def test_members_with_the_same_reason_are_listed_together() -> None:
    diagnoses = {
        "c": MemberDiagnosis("its clock is wrong"),
        "b": MemberDiagnosis("its clock is wrong"),
        "d": MemberDiagnosis(""),
    }

    assert format_diagnoses(diagnoses) == "b, c: its clock is wrong"


def test_recovery_is_suggested_only_if_no_running_member_can_vote() -> None:
    stuck, votes = (
        MemberDiagnosis("damaged", can_vote=False, stuck=True),
        MemberDiagnosis("its clock is wrong"),
    )

    assert "recover --lost b,c" in explain_no_quorum({"b": stuck}, ["c", "b"])
    assert "recover" not in explain_no_quorum({"b": stuck, "c": votes}, ["b", "c"])
    assert "recover" not in explain_no_quorum({}, ["b", "c"])
