"""With `cluster.tls`, a certificate speaks only for the member that the cluster records under its name."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cluster.fake_stores import MemoryJournal, Store
from cluster.test_member import alone, file
from cluster.transport.harness import (
    WAIT_TIMEOUT_S,
    Instance,
    address_of,
    claim_of,
    instances,
    listening_socket,
    until,
)
from cluster.transport.test_security import CA, OTHER_CA, Files
from harness.registries import new_registry
from lb.cluster.embedded.raft_replica import RaftReplica
from lb.cluster.log.registry_store import RefusedError
from lb.cluster.member import ClusterMember
from lb.cluster.membership import calls, member_directory, store_bootstrap
from lb.cluster.membership.member_directory import has_majority, speaks_for_another_member, trusted_seeds
from lb.cluster.operations.operations import ClusterOperations
from lb.cluster.stores.journal_replay import Batch, BatchItem, ItemKind, leader_claim_item
from lb.cluster.transport.connection import PeerConnection, PeerRefused
from lb.cluster.transport.handshake import REMOVED_MEMBER, ConnectionPurpose, Refusal
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.raft.codec import encode
from lb.raft.membership import ConfChange, MemberChange
from lb.raft.messages import Entry, EntryKind, Message, MessageType
from lb.registry.codec import encode_command
from lb.registry.commands import Command, MoveMember
from lb.registry.members import encode_member_context
from lb.registry.rollouts import VoteOnRollout
from lb.registry.state import Registry
from lb.registry.values import Actor, ChangeStamp, Member

INVENTED_ID = 4242
UNUSED_ADDRESS = "127.0.0.1:1"


class Machine:
    """An instance with a certificate, whose address and data survive a restart."""

    member: ClusterMember

    def __init__(self, workdir: Path, name: str) -> None:
        self.name, self.files, self.data_dir = name, Files(workdir, name), workdir / name
        self.data_dir.mkdir(exist_ok=True)
        self.sock = listening_socket()
        self.address = address_of(self.sock)
        self.is_running = False

    async def start(self, *, without: type | None = None, **settings: Any) -> None:
        """Start with `settings` in [cluster]. It does not serve the call `without`."""
        tls = {"cert": str(self.files.cert), "key": str(self.files.key), "ca": str(self.files.ca)}
        config = ClusterConfig.model_validate({"address": self.address, "tls": tls, **settings})
        self.member = ClusterMember(self.data_dir, self.name, lambda: config, lambda: 1_000.0)
        self.operations, self.is_running = ClusterOperations(self.member), True
        await self.member.open()
        if self.sock.fileno() < 0:
            self.sock = listening_socket(port=int(self.address.rpartition(":")[2]))
        handlers = [each for each in self.operations.rpc_handlers() if each.call is not without]
        await self.member.serve(self.sock, handlers)

    async def stop(self) -> None:
        if self.is_running:
            self.is_running = False
            await self.member.close()
        self.sock.close()

    @property
    def id(self) -> int:
        return self.member.own_id

    @property
    def by(self) -> Actor:
        return Actor(member=self.name)

    def lists(self, *others: Machine, voters: bool = False) -> bool:
        members = self.member.registry.members
        return all(each.id in members and (members[each.id].voter or not voters) for each in others)

    async def hand_over_to(self, other: Machine) -> None:
        await until(lambda: self.lists(other, voters=True) and other.lists(other, voters=True))
        await self.operations.call_leader(calls.TransferLeadership(other.name, self.by))


class Site:
    """Creates machines and strangers that have certificates from one CA."""

    def __init__(self, workdir: Path) -> None:
        self.workdir = workdir
        self.machines: list[Machine] = []

    def machine(self, name: str) -> Machine:
        self.machines.append(Machine(self.workdir, name))
        return self.machines[-1]

    async def first(self, name: str = "a", **settings: Any) -> Machine:
        machine = self.machine(name)
        await machine.start(members={name: machine.address}, **settings)
        return machine

    async def joined(self, name: str, seed: Machine, **settings: Any) -> Machine:
        machine = self.machine(name)
        await machine.start(join=[seed.address], **settings)
        await until(lambda: machine.lists(machine))
        return machine

    @asynccontextmanager
    async def stranger(
        self, cluster: str = "", member: int = 0, name: str = "old", also: tuple[str, ...] = ()
    ) -> AsyncIterator[Instance]:
        """A peer that claims any IDs, with a certificate for `name` and the names in `also`."""
        workdir = self.workdir / "stranger"
        workdir.mkdir(exist_ok=True)
        files, issued = Files(workdir, "key"), CA.issue_cert(*(also or (name,)), common_name=name)
        issued.cert_chain_pems[0].write_to_path(files.cert)
        issued.private_key_pem.write_to_path(files.key)
        peer = Instance(claim_of(name, member, cluster), files.security())
        await peer.start()
        try:
            yield peer
        finally:
            await peer.peers.close()


@asynccontextmanager
async def site_in(workdir: Path) -> AsyncIterator[Site]:
    site = Site(workdir)
    try:
        yield site
    finally:
        for each in site.machines:
            await each.stop()


async def refusal_of(peer: Instance, target: Machine, request: Any) -> str:
    with pytest.raises(PeerRefused) as refused:
        await peer.peers.call(target.address, request, WAIT_TIMEOUT_S)
    return refused.value.code


async def connect(peer: Instance, target: Machine) -> PeerConnection:
    addresses = await peer.peers._resolve(target.address)
    return await peer.peers._dial(target.address, addresses, ConnectionPurpose.CALLS)


def link(peer: Instance, target: Machine) -> None:
    peer.peers.set_members({target.id: (target.name, target.address)})


async def test_certificate_cannot_claim_a_member_id(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a)
        cluster = a.member.registry.id
        for claimed_cluster, member, name, also, code in [
            (cluster, b.id, "old", (), "wrong-member-id"),
            ("", b.id, "old", (), "wrong-member-id"),
            (cluster, b.id, "old", ("old", "b"), "wrong-member-id"),
            (cluster, b.id, "*.example", (), "wrong-member-id"),
            (cluster, INVENTED_ID, "old", (), "not-a-member"),
            (cluster, INVENTED_ID, "b", (), "not-a-member"),
        ]:
            async with site.stranger(claimed_cluster, member, name, also) as peer:
                assert await refusal_of(peer, a, calls.GetStatus()) == code
        assert a.member.peers is not None
        assert not a.member.peers.duplicates.describe_recent()
        assert b.id in a.member.peers.connected


async def test_join_cannot_take_an_id_or_a_wildcard_name(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        async with site.stranger() as peer:
            assert await refusal_of(peer, a, calls.Join(a.id, peer.address)) == "conflict"
        async with site.stranger(name="*.example") as peer:
            assert await refusal_of(peer, a, calls.Join(INVENTED_ID, peer.address)) == "bad-request"
        assert list(a.member.registry.members) == [a.id]


async def test_open_connections_follow_the_membership(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        cluster = a.member.registry.id
        async with (
            site.stranger(cluster, INVENTED_ID) as early,
            site.stranger(cluster, INVENTED_ID, "d") as d,
        ):
            waiting, joining = await connect(early, a), await connect(d, a)
            with pytest.raises(PeerRefused, match="only cluster members"):
                await joining.call("status", b"{}")
            await d.peers.call(a.address, calls.Join(INVENTED_ID, UNUSED_ADDRESS), WAIT_TIMEOUT_S)
            assert await joining.call("status", b"{}")
            await until(waiting.is_closed)
            in_another_name = calls.RemoveMember("d", False, a.by)
            assert await refusal_of(d, a, in_another_name) == "wrong-name"
            await a.operations.remove_member("d", a.by, force=False)
            await until(joining.is_closed)


async def test_stranger_cannot_tell_a_member_that_it_was_removed(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a)
        # Without a cluster ID, even the right name and member ID do not make it a member.
        async with site.stranger("", b.id, "b") as peer:
            await b.stop()
            connection = await connect(peer, a)
            connection.refuse(Refusal(REMOVED_MEMBER, "leave"))
            await connection.socket_closed
        assert a.member.peers is not None
        assert not a.member.peers.refusals


async def test_reply_cannot_claim_another_name(tmp_path: Path) -> None:
    async def identify(_: calls.GetIdentity) -> calls.IdentityReport:
        return calls.IdentityReport("b")

    peer = Instance(claim_of("old"), Files(tmp_path, "old").security())
    peer.handlers.append(calls.GetIdentity.handled_by(identify))
    asking = Instance(claim_of("a"), Files(tmp_path, "a").security())
    async with instances(peer, asking):
        with pytest.raises(PeerRefused, match="another instance's name"):
            await asking.peers.call(peer.address, calls.GetIdentity(), WAIT_TIMEOUT_S)


async def test_invitation_must_come_from_a_listed_name(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a, b, c = await site.first(), site.machine("b"), site.machine("c")
        await b.start(members={"a": UNUSED_ADDRESS, "b": b.address})
        await c.start(join=[UNUSED_ADDRESS])
        async with site.stranger() as peer:
            assert await refusal_of(peer, b, calls.Invite(peer.address)) == "conflict"
        await until(lambda: a.member.registry.members[a.id].address)
        for each in (b, c):
            await a.operations.add_member(each.name, each.address, a.by)
        await until(lambda: b.lists(b) and c.lists(c))


async def test_instance_does_not_join_a_stranger_at_a_listed_address(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        old, b = await site.first("old"), site.machine("b")
        await b.start(members={"a": old.address, "b": b.address})
        await until(lambda: 'is named "old"' in b.member.bootstrap.waiting.reason)
        assert b.member.replica is None


@pytest.mark.parametrize("is_isolated", [False, True])
async def test_removed_machine_cannot_lead_a_follower(
    is_isolated: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It still has its certificate and its address, which the follower's config file still lists."""
    monkeypatch.setattr(member_directory, "ISOLATED_AFTER_S", 0.0)
    async with site_in(tmp_path) as site:
        a, b = await site.first(), site.machine("b")
        async with site.stranger(a.member.registry.id, INVENTED_ID) as old:
            await old.peers.call(a.address, calls.Join(7, old.address), WAIT_TIMEOUT_S)
            await a.operations.remove_member("old", a.by, force=False)
            await b.start(members={"a": a.address, "b": b.address, "old": old.address})
            await until(lambda: b.lists(b))
            if is_isolated:
                await a.stop()
            link(old, b)
            await until(lambda: b.id in old.peers.refusals)
            if is_isolated:
                await until(lambda: "no reachable member confirms" in caplog.text)
                assert "belongs to this instance itself" not in caplog.text
            else:
                await b.member.propose(replace(file("10.0.0.1:80"), by=b.by))
            assert b.member.directory.name_of(INVENTED_ID) is None
            assert not old.peers.send(b.id, encode(Message(MessageType.HEARTBEAT, old.id, b.id, 99)))
            assert b.member.leader != INVENTED_ID


@pytest.mark.parametrize("witness", ["member", "configured address", "none"])
async def test_lagging_member_follows_a_leader_that_joined_in_its_absence(
    witness: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_directory, "ISOLATED_AFTER_S", 0.0)
    async with site_in(tmp_path) as site:
        a = await site.first()
        late = await site.joined("late", a, role="learner")
        await late.stop()
        d = await site.joined("d", a)
        await a.hand_over_to(d)
        if witness in ("configured address", "none"):
            await d.operations.remove_member("a", d.by, force=False)
            await a.stop()
        await late.start(join=[(d if witness == "configured address" else a).address], role="learner")
        await until(lambda: late.lists(d) and late.member.leader == d.id)
        await late.member.propose(replace(file("10.0.0.1:80"), by=late.by))


async def test_status_names_a_voter_whose_role_has_become_learner(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a)
        await site.joined("c", a, role="learner")
        await until(lambda: a.lists(b, voters=True))

        await b.stop()
        await b.start(join=[a.address], role="learner")
        await until(lambda: a.operations.status().detail.startswith("b: still voting despite cluster.role"))

        await a.operations.remove_member("b", a.by, force=False)
        await until(lambda: not a.operations.status().detail)


async def test_recovery_does_not_discard_the_changes_of_a_surviving_learner(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        b, c = [await site.joined(name, a) for name in "bc"]
        d = await site.joined("d", a, role="learner")
        await until(lambda: c.lists(a, b, c, voters=True) and c.lists(d))
        await c.stop()
        await a.member.propose(replace(file("10.0.0.1:80"), by=a.by))
        await until(lambda: bool(d.member.registry.upstreams))
        await b.stop()
        await a.stop()
        await c.start(join=[d.address])
        await until(lambda: "d" in c.member.monitor.reports)

        with pytest.raises(RefusedError, match="d has changes that this instance lacks"):
            await c.operations.recover(("a", "b"), c.by)

        await c.stop()
        await d.operations.recover(("a", "b", "c"), d.by)
        assert d.member.registry.upstreams


async def test_member_whose_addition_is_not_yet_applied_is_known(tmp_path: Path) -> None:
    """Its vote may be needed to commit that addition."""
    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a)
        await until(lambda: a.lists(b, voters=True))
        await b.stop()
        assert isinstance(a.member.replica, RaftReplica)
        context = encode_member_context("d", UNUSED_ADDRESS, a.by, 0.0)
        a.member.replica.node.propose_conf(ConfChange(MemberChange.ADD, INVENTED_ID, context), b"id")
        assert INVENTED_ID not in a.member.registry.members
        assert a.member.directory.name_of(INVENTED_ID) == "d"


async def test_forged_proposal_does_not_reach_the_log(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a, role="learner")
        assert b.member.peers is not None
        assert a.member.replica is not None
        forged = encode_command(MoveMember(by=b.by, at=0.0, member=a.id, address=UNUSED_ADDRESS))
        entry = Entry(0, 0, EntryKind.NORMAL, forged)
        message = Message(MessageType.PROPOSE, b.id, a.id, a.member.replica.term, entries=(entry,))
        assert b.member.peers.send(a.id, encode(message))
        await b.member.propose(replace(file("10.0.0.1:80"), by=b.by))
        assert a.member.registry.members[a.id].address == a.address


async def test_external_store_decides_the_membership(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    monkeypatch.setattr(store_bootstrap, "create_journal", lambda _: MemoryJournal(store))
    async with site_in(tmp_path) as site:
        a, b = site.machine("a"), site.machine("b")
        for each in (a, b):
            await each.start(store="etcd://127.0.0.1:1/lb")
        await until(lambda: a.member.connected_instances == b.member.connected_instances == 2)
        assert list((await a.member.ask_others(calls.GetStatus(), WAIT_TIMEOUT_S)).received) == ["b"]
        for member, code in [(b.id, "wrong-member-id"), (INVENTED_ID, "not-a-member")]:
            async with site.stranger(a.member.registry.id, member) as peer:
                assert await refusal_of(peer, a, calls.GetStatus()) == code


async def test_renamed_standalone_instance_can_become_a_cluster(tmp_path: Path) -> None:
    async with alone(tmp_path / "first") as standalone:
        await standalone.propose(file("10.0.0.1:80"))
    async with site_in(tmp_path) as site:
        b = await site.joined("b", await site.first("first"))
        assert {each.name for each in b.member.registry.members.values()} == {"first", "b"}
        assert "app" in b.member.registry.upstreams


async def test_removing_a_ca_closes_its_connections(tmp_path: Path) -> None:
    files = Files(tmp_path, "a")
    files.put("a", OTHER_CA)
    files.trust(CA, OTHER_CA)
    stolen = Files(tmp_path, "b")
    stolen.trust(CA, OTHER_CA)
    a, b = Instance(claim_of("a", 1), files.security()), Instance(claim_of("b", 2), stolen.security())
    async with instances(a, b):
        b.connect_to(a)
        await until(lambda: a.reaches(b))
        files.trust(OTHER_CA)
        await asyncio.to_thread(a.security.reload)
        await until(lambda: not a.reaches(b))


def registry_of(voters: str, removed: tuple[int, ...] = ()) -> Registry:
    stamp = ChangeStamp(Actor(), 0, 0.0)
    members = {number: Member(number, name, "", True, stamp) for number, name in enumerate(voters, 1)}
    return new_registry("", members=members, removed_members=removed)


@pytest.mark.parametrize(
    ("known", "participating", "expected"),
    [({1, 2, 3}, {1, 2}, True), ({1, 2, 3}, {1}, False), ({1, 2, 3, 9}, {1, 2}, False)],
)
def test_unlisted_members_count_towards_a_majority(
    known: set[int], participating: set[int], expected: bool
) -> None:
    assert has_majority(registry_of("abc"), known, participating) is expected


def test_configured_name_is_doubtful_after_a_removal() -> None:
    members = {"b": "b:1", "x": "x:1"}
    everyone = {"j:1": "", "b:1": "b", "x:1": "x"}
    assert trusted_seeds(members, ["j:1"], registry_of("ab"), 1) == everyone
    assert trusted_seeds(members, ["j:1"], registry_of("ab", (7,)), 1) == {"j:1": "", "b:1": "b"}
    assert trusted_seeds(members, ["j:1"], registry_of("ab", (7,)), 9) == everyone


def proposal(data: bytes) -> bytes:
    return encode(Message(MessageType.PROPOSE, 2, 1, 1, entries=(Entry(0, 0, EntryKind.NORMAL, data),)))


def is_forged_batch(item: BatchItem) -> bool:
    return speaks_for_another_member(proposal(Batch(1, 1, (item,)).encode()), 2, "b", has_embedded_log=False)


@pytest.mark.parametrize(
    ("command", "is_forged"),
    [
        (VoteOnRollout(rollout=1, by=Actor(member="b"), at=0.0), False),
        (VoteOnRollout(rollout=1, by=Actor(member="c"), at=0.0), True),
        (MoveMember(by=Actor(member="b"), at=0.0, member=2, address=""), False),
        (MoveMember(by=Actor(member="b"), at=0.0, member=3, address=""), True),
    ],
)
def test_forwarded_command_must_be_the_senders(command: Command, is_forged: bool) -> None:
    data = encode_command(command)
    assert speaks_for_another_member(proposal(data), 2, "b", has_embedded_log=True) is is_forged
    assert is_forged_batch(BatchItem(ItemKind.COMMAND, data)) is is_forged


def test_forwarded_batch_cannot_change_the_members_or_elect_another() -> None:
    assert not is_forged_batch(leader_claim_item(2, 5))
    assert is_forged_batch(leader_claim_item(3, 5))
    assert is_forged_batch(BatchItem(ItemKind.CONF_CHANGE, ConfChange(MemberChange.REMOVE, 3).encode()))
    assert is_forged_batch(BatchItem(ItemKind.COMMAND, b"not a command"))
