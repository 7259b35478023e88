"""Certificates of runtime host names, on members that share a registry in one process."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any, cast

import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from certificates.test_acme_invalid_responses import account
from harness.registries import new_registry
from harness.waiting import async_until
from lb.certificates import holds
from lb.certificates.holds import Holds
from lb.certificates.hosts import host_copies, host_orders
from lb.certificates.hosts.host_copies import GetHostCertificates, PutHostCertificate
from lb.certificates.hosts.host_files import RETAINED_S, HostFiles, file_content, parse_file
from lb.certificates.hosts.host_orders import HostOrders
from lb.certificates.hosts.host_policy import HostDeps, HostPolicy
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order_process import ORDERS_MAX, CaRefusedError, RateLimitedError, TransientError
from lb.cluster.log.registry_store import NoQuorum
from lb.cluster.transport.rpc import Call, Replies
from lb.config.sections.acme import Acme
from lb.discovery.dns import DnsAnswer, NoSuchNameError
from lb.registry.commands import Command, Reply
from lb.registry.host_commands import HostOrder, PutHosts, RecordHostOrders, RemoveHosts, RetryHosts
from lb.registry.hosts import HostFailure, HostState
from lb.registry.state_machine import apply
from lb.registry.values import Actor, ChangeStamp, Member
from lb.support.host_shards import certificate_path, shard_of
from lb.support.wall_clock import wall_time

SHOP, DAY, EDGE = "shop.example", 86_400, "192.0.2.1"
WAIT_S = 30


@cache
def authority() -> trustme.CA:
    return trustme.CA()


def issue(name: str, now: float) -> str:
    """Return a 90-day certificate and its key, as the order process does."""
    start = datetime.fromtimestamp(now, UTC)
    pair = authority().issue_cert(name, not_before=start, not_after=start + timedelta(days=90))
    key = serialization.load_pem_private_key(pair.private_key_pem.bytes(), None).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return (pair.cert_chain_pems[0].bytes() + key).decode()


class Cluster:
    """
    Three members, a CA and DNS. The member "a" leads at first.

    Attributes:
        errors: The CA's response by name. Orders for the names in `stalled` do not end.
        window: The CA's renewal information for every certificate.
    """

    def __init__(self, directory: Path, points_to: tuple[str, ...]) -> None:
        stamp = ChangeStamp(Actor(), 0, 0.0)
        members = {number: Member(number, name, "", True, stamp) for number, name in enumerate("abc", 1)}
        self.registry, self.leader, self.offset_s = new_registry("id", members=members), 1, 0.0
        self.policy = HostPolicy(Acme(), {"s": points_to}, lambda name, site: not name.startswith("covered"))
        self.ordered: list[str] = []
        self.errors: dict[str, Exception] = {}
        self.stalled: set[str] = set()
        self.addresses: dict[str, str] = {"edge.example": EDGE}
        self.window: tuple[float, float] | None = None
        self.nodes = {each.name: Node(self, each, directory / each.name) for each in members.values()}

    def wall(self) -> float:
        return wall_time() + self.offset_s

    def write(self, command: Command) -> Reply:
        self.registry, reply = apply(self.registry, command)
        assert reply.refusal is None, reply.refusal
        for node in self.nodes.values():
            node.orders.on_change()
        return reply

    def send(self, kind: Any, *names: str, **more: Any) -> None:
        self.write(kind(site="s", names=names, by=Actor(), at=self.wall(), **more))

    async def run_order(self, request: msg.Request) -> msg.Success:
        if isinstance(request, msg.RenewalInfoRequest):
            assert "PRIVATE" not in str(request.certificates)
            return msg.RenewalAdvice(dict.fromkeys(request.certificates, msg.Advice(self.window)))
        self.ordered.append(request.name)
        await async_until(lambda: request.name not in self.stalled, WAIT_S, 0.01)
        if request.name in self.errors:
            raise self.errors[request.name]
        return msg.Issued(issue(request.name, self.wall()))

    async def lookup(self, name: str) -> DnsAnswer:
        if name not in self.addresses:
            raise NoSuchNameError(0, "the name does not exist")
        return DnsAnswer(tuple(self.addresses[name].split()), 1.0)

    async def until(self, condition: Callable[[], object]) -> None:
        await async_until(condition, WAIT_S, 0.01)

    async def reach(self, state: HostState, *names: str) -> None:
        await self.until(lambda: all(self.registry.hosts[name].state(self.wall()) is state for name in names))

    def failure(self, name: str) -> HostFailure:
        failure = self.registry.hosts[name].failure
        assert failure is not None
        return failure

    def copies(self, name: str) -> list[bytes]:
        """Return the content of each existing file of a name."""
        return [node.path(name).read_bytes() for node in self.nodes.values() if node.path(name).exists()]


class Node:
    """One member, with the parts of `ClusterMember` that the orders use."""

    def __init__(self, cluster: Cluster, member: Member, directory: Path) -> None:
        self._cluster, self.name, self.own_id = cluster, member.name, member.id
        self.files = HostFiles(str(directory))
        self.policy: HostPolicy | None = None
        self.is_routed = True
        self.run_order: Any = cluster.run_order
        self.tasks: list[asyncio.Task[None]] = []
        self.orders = self._new_orders()

    def _new_orders(self) -> HostOrders:
        cluster = self._cluster
        deps = HostDeps(
            *(cast(Any, self), self.files, Holds(), lambda: self.policy or cluster.policy, account),
            *(self.wait_routed, self.run_order, cluster.lookup, cluster.wall),
        )
        return HostOrders(deps)

    registry = property(lambda self: self._cluster.registry)
    leader = property(lambda self: self._cluster.leader)
    has_leader = property(lambda self: bool(self._cluster.leader))

    async def wait_routed(self, revision: int, seconds: float) -> bool:
        return self.is_routed

    def path(self, name: str) -> Path:
        return Path(certificate_path(self.files.directory, name))

    def start(self) -> None:
        self.orders = self._new_orders()
        self.tasks = [asyncio.create_task(each()) for each in self.orders.tasks]

    async def stop(self) -> None:
        tasks, self.tasks = self.tasks, []
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(result, asyncio.CancelledError), result

    async def propose(self, command: Command) -> Reply:
        if not self.has_leader:
            raise NoQuorum("no leader")
        return self._cluster.write(command)

    async def ask_others(self, request: Call[Any], seconds: float, only: str = "") -> Replies[Any]:
        replies: Replies[Any] = Replies({}, {})
        for name, node in self._cluster.nodes.items():
            if node is not self and node.tasks and only in ("", name):
                replies.received[name] = await node.handle(request)
        return replies

    async def handle(self, request: Call[Any]) -> Any:
        [handler] = [each for each in self.orders.copies.rpc_handlers() if each.call is type(request)]
        return await handler.run(request, None)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("TICK_S", "RECORD_PAUSE_S", "RECHECK_S"):
        monkeypatch.setattr(host_orders, name, 0.01)
    monkeypatch.setattr(host_copies, "FETCH_RETRY_S", 0.01)


@asynccontextmanager
async def running(directory: Path, *names: str, points_to: tuple[str, ...] = ()) -> AsyncIterator[Cluster]:
    """Run a cluster in which `names` have certificates."""
    cluster = Cluster(directory, points_to)
    for node in cluster.nodes.values():
        node.start()
    try:
        if names:
            cluster.send(PutHosts, *names)
            await cluster.reach(HostState.READY, *names)
        yield cluster
    finally:
        for node in cluster.nodes.values():
            await node.stop()


async def test_each_name_is_ordered_once_and_is_on_all_members_when_ready(tmp_path: Path) -> None:
    names = [f"n{each}.example" for each in range(9)] + [".".join(["a" * 63] * 3 + ["b" * 61])]
    async with running(tmp_path, *names) as cluster:
        cluster.send(PutHosts, "covered.example", SHOP)
        await cluster.reach(HostState.READY, SHOP)

        assert sorted(cluster.ordered) == sorted([*names, SHOP])
        for name in names:
            assert cluster.copies(name) == cluster.copies(name)[:1] * 3
        assert cluster.nodes["b"].path(SHOP).stat().st_mode & 0o777 == 0o600


async def test_new_leader_adopts_a_certificate_that_was_never_recorded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as cluster:
        monkeypatch.setattr(cluster.nodes["a"], "propose", lambda _: asyncio.Event().wait())
        await cluster.nodes["b"].stop()
        cluster.send(PutHosts, SHOP)
        await cluster.until(lambda: len(cluster.copies(SHOP)) == 2)
        await cluster.nodes["a"].stop()

        cluster.leader = 2
        cluster.nodes["b"].start()
        await cluster.reach(HostState.READY, SHOP)
        assert cluster.ordered == [SHOP]


@pytest.mark.parametrize("damage", ["missing", "truncated", "outdated"])
async def test_member_fetches_files_when_it_starts(tmp_path: Path, damage: str) -> None:
    async with running(tmp_path, SHOP) as cluster:
        node = cluster.nodes["c"]
        await node.stop()
        if damage == "missing":
            node.path(SHOP).unlink()
        elif damage == "truncated":
            os.truncate(node.path(SHOP), 700)
        else:
            first = cluster.registry.hosts[SHOP]
            cluster.offset_s = 61 * DAY
            await cluster.until(lambda: cluster.registry.hosts[SHOP] != first)
            os.utime(node.path(SHOP), (cluster.wall() + DAY,) * 2)  # As after `cp` without -p.

        node.start()
        await cluster.until(lambda: cluster.copies(SHOP) == cluster.copies(SHOP)[:1] * 3)
        assert len(cluster.ordered) == 1 + (damage == "outdated")


async def test_certificate_is_ordered_again_only_if_no_member_has_it(tmp_path: Path) -> None:
    async with running(tmp_path, SHOP) as cluster:
        leader, holder = cluster.nodes["a"], cluster.nodes["c"]
        await holder.stop()
        for name in "ab":
            cluster.nodes[name].path(SHOP).unlink()
        leader.orders.copies.on_unusable_file(SHOP)
        await cluster.until(lambda: leader.orders.copies._missing)
        holder.start()
        # Both must have finished, or a write in a thread could outlast the removal below.
        await cluster.until(lambda: len(cluster.copies(SHOP)) == 3)
        assert cluster.ordered == [SHOP]

        first = cluster.registry.hosts[SHOP]
        for node in cluster.nodes.values():
            await node.stop()
            node.path(SHOP).unlink(missing_ok=True)
        cluster.offset_s = DAY  # Within the same second, the new certificate would have the same record.
        for node in cluster.nodes.values():
            node.start()
        await cluster.until(lambda: len(cluster.copies(SHOP)) == 3 and cluster.registry.hosts[SHOP] != first)
        assert cluster.ordered == [SHOP] * 2


async def test_removed_name_keeps_its_key_for_a_week(tmp_path: Path) -> None:
    async with running(tmp_path, SHOP) as cluster:
        node = cluster.nodes["b"]
        cluster.send(RemoveHosts, SHOP)
        await cluster.until(lambda: not cluster.copies(SHOP))
        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.READY, SHOP)
        assert cluster.ordered == [SHOP]

        await node.stop()
        for later_s, files in ((0, 1), (RETAINED_S - 1, 1), (RETAINED_S + 1, 0)):
            node.files.remove_others(shard_of(SHOP), (), cluster.wall() + later_s)
            assert len(os.listdir(node.path(SHOP).parent)) == files


async def test_order_waits_for_dns_and_is_placed_daily_regardless(tmp_path: Path) -> None:
    async with running(tmp_path, points_to=("edge.example",)) as cluster:
        names = SHOP, "cdn.example", "forced.example"
        cluster.addresses["cdn.example"] = "198.51.100.1"
        cluster.send(PutHosts, *names)
        await cluster.reach(HostState.WAITING_FOR_DNS, *names)
        assert cluster.failure("cdn.example").reason == (
            "the name resolves to 198.51.100.1; point it to edge.example"
        )

        cluster.addresses[SHOP], cluster.offset_s = EDGE, 11
        await cluster.reach(HostState.READY, SHOP)
        cluster.send(RetryHosts, "forced.example", force=True)
        await cluster.reach(HostState.READY, "forced.example")
        assert cluster.ordered == [SHOP, "forced.example"]

        cluster.offset_s = DAY + 2
        await cluster.reach(HostState.READY, "cdn.example")


async def test_name_with_an_old_aaaa_record_waits_for_dns_after_one_failure(tmp_path: Path) -> None:
    async with running(tmp_path, points_to=("edge.example", "2001:db8::1")) as cluster:
        cluster.addresses[SHOP] = f"{EDGE} 2001:db8::99"
        cluster.errors = {SHOP: CaRefusedError("404 from the previous provider")}
        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.FAILED, SHOP)

        cluster.offset_s = 62
        await cluster.reach(HostState.WAITING_FOR_DNS, SHOP)
        assert "AAAA record is 2001:db8::99; remove that record" in cluster.failure(SHOP).reason
        assert cluster.ordered == [SHOP]

        cluster.addresses[SHOP], cluster.errors, cluster.offset_s = f"{EDGE} 2001:db8::1", {}, 80
        await cluster.reach(HostState.READY, SHOP)


async def test_failing_names_back_off_and_leave_room_for_others(tmp_path: Path) -> None:
    bad = [f"bad{each}.example" for each in range(6)]
    async with running(tmp_path) as cluster:
        cluster.errors = dict.fromkeys(bad, CaRefusedError("no route\nto host"))
        cluster.send(PutHosts, *bad)
        await cluster.reach(HostState.FAILED, *bad)
        first = cluster.failure(bad[0])
        assert (first.count, first.reason) == (1, "no route to host")
        assert first.retry_at - first.at in (60, 61)

        cluster.stalled, cluster.offset_s = set(bad), 62
        await cluster.until(lambda: len(cluster.ordered) > len(bad) + 1)
        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.READY, SHOP)
        assert len(cluster.ordered) == len(bad) + 3


@pytest.mark.parametrize("is_address_known", [False, True])
async def test_new_names_that_point_elsewhere_leave_room_without_points_to(
    tmp_path: Path, is_address_known: bool
) -> None:
    bad, good = ([f"{kind}{each}.example" for each in range(8)] for kind in ("bad", "good"))
    async with running(tmp_path) as cluster:
        cluster.addresses |= dict.fromkeys([SHOP, *good], EDGE) | dict.fromkeys(bad, "198.51.100.1")
        if is_address_known:
            cluster.addresses |= {name: f"198.51.100.{number}" for number, name in enumerate(bad)}
            cluster.send(PutHosts, SHOP)
            await cluster.reach(HostState.READY, SHOP)
        cluster.stalled = set(bad)
        cluster.send(PutHosts, *bad)
        await cluster.until(lambda: all(name in cluster.nodes["a"].orders._orders for name in bad))

        cluster.send(PutHosts, *good)
        await cluster.reach(HostState.READY, *good)
        assert len(set(bad) & set(cluster.ordered)) < ORDERS_MAX


async def test_renewals_of_names_that_have_moved_leave_room_for_others(tmp_path: Path) -> None:
    moved = [f"moved{each}.example" for each in range(6)]
    async with running(tmp_path, points_to=(EDGE,)) as cluster:
        cluster.addresses |= dict.fromkeys([SHOP, *moved], EDGE)
        cluster.send(PutHosts, *moved)
        await cluster.reach(HostState.READY, *moved)
        cluster.addresses |= dict.fromkeys(moved, "198.51.100.1")
        cluster.stalled, cluster.offset_s = set(moved), 61 * DAY
        await cluster.until(lambda: all(name in cluster.nodes["a"].orders._orders for name in moved))

        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.READY, SHOP)


@pytest.mark.parametrize("member", ["a", "c"])
async def test_order_waits_until_all_workers_know_the_name(tmp_path: Path, member: str) -> None:
    async with running(tmp_path) as cluster:
        cluster.nodes[member].is_routed = False
        cluster.send(PutHosts, SHOP)
        await cluster.until(lambda: cluster.registry.hosts[SHOP].failure)
        assert f"waiting until {member} can serve" in cluster.failure(SHOP).reason
        assert not cluster.ordered

        cluster.nodes[member].is_routed = True
        await cluster.reach(HostState.READY, SHOP)


async def test_orders_pause_while_the_ca_is_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_orders, "RECHECK_S", 1000.0)
    names = [f"n{each}.example" for each in range(20)]
    async with running(tmp_path) as cluster:
        cluster.errors = dict.fromkeys(names, TransientError("connection refused"))
        cluster.send(PutHosts, *names)
        orders = cluster.nodes["a"].orders
        await cluster.until(lambda: orders._paused_until and not orders._orders.running)
        cluster.send(PutHosts, SHOP)
        await cluster.until(lambda: SHOP in orders._orders)

        assert len(cluster.ordered) < 2 * ORDERS_MAX


async def test_outage_of_the_ca_is_not_counted_and_retry_ends_the_backoff(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        cluster.errors[SHOP] = TransientError("the CA returned 503")
        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.FAILED, SHOP)
        assert cluster.failure(SHOP).count == 0

        cluster.errors.clear()
        cluster.offset_s = -60
        cluster.send(RetryHosts, SHOP)
        await cluster.reach(HostState.READY, SHOP)


@pytest.mark.parametrize("scope", [holds.NAME, holds.ACCOUNT])
async def test_rate_limit_is_honoured_even_by_a_retry(tmp_path: Path, scope: str) -> None:
    async with running(tmp_path) as cluster:
        cluster.errors[SHOP] = RateLimitedError("too many", 3600, scope)
        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.RATE_LIMITED, SHOP)
        cluster.errors.clear()
        cluster.send(RetryHosts, SHOP, force=True)
        cluster.send(PutHosts, "other.example")
        await cluster.reach(HostState.RATE_LIMITED, SHOP)
        await cluster.reach(
            HostState.READY if scope == holds.NAME else HostState.RATE_LIMITED, "other.example"
        )
        assert cluster.ordered.count(SHOP) == 1
        assert cluster.failure(SHOP).retry_at == pytest.approx(cluster.wall() + 3600, abs=WAIT_S)

        cluster.offset_s = 3602
        await cluster.reach(HostState.READY, SHOP, "other.example")


async def test_renewal_passes_new_names_that_wait(tmp_path: Path) -> None:
    new = [f"n{each}.example" for each in range(8)]
    async with running(tmp_path, SHOP) as cluster:
        cluster.stalled = set(new)
        cluster.send(PutHosts, *new)
        await cluster.until(lambda: len(cluster.ordered) == 5)
        cluster.offset_s = 61 * DAY
        await cluster.until(lambda: SHOP in cluster.nodes["a"].orders._orders)

        cluster.stalled.remove(cluster.ordered[1])
        await cluster.until(lambda: len(cluster.ordered) > 5)
        assert cluster.ordered[5] == SHOP


async def test_new_profile_is_ordered_once_all_members_have_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with running(tmp_path, SHOP) as cluster:
        first, cluster.nodes["b"].policy = cluster.registry.hosts[SHOP], cluster.policy
        cluster.policy = replace(cluster.policy, acme=Acme(profile="short"))
        await cluster.until(lambda: "delaying certificate requests until b can" in caplog.text)
        assert cluster.ordered == [SHOP]

        cluster.nodes["b"].policy = None
        await cluster.until(lambda: cluster.registry.hosts[SHOP].certificate != first.certificate)
        assert cluster.ordered == [SHOP] * 2


async def test_advice_of_the_ca_causes_an_early_renewal(tmp_path: Path) -> None:
    async with running(tmp_path, SHOP) as cluster:
        first = cluster.registry.hosts[SHOP]
        cluster.window, cluster.offset_s = (cluster.wall() - 2, cluster.wall() - 1), DAY
        cluster.nodes["a"].orders._advice_due_at = 0.0

        await cluster.until(lambda: cluster.registry.hosts[SHOP] != first)
        assert cluster.ordered == [SHOP] * 2


async def test_certificate_that_is_recorded_as_its_order_starts_is_not_ordered_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The previous leader has ordered it, and its outcome arrives after this leader has checked the name."""
    async with running(tmp_path) as cluster:
        leader = cluster.nodes["a"]
        start_due_work = leader.orders._start_due_work

        def start_and_record(tasks: asyncio.TaskGroup) -> None:
            start_due_work(tasks)
            if SHOP in leader.orders._orders.running and not cluster.copies(SHOP):
                now = cluster.wall()
                file = parse_file(SHOP, file_content(issue(SHOP, now), cluster.policy.issuer, int(now)))
                assert file is not None
                leader.files.write(SHOP, file)
                cluster.write(
                    RecordHostOrders(orders=(HostOrder(SHOP, file.certificate),), by=Actor(), at=now)
                )

        monkeypatch.setattr(leader.orders, "_start_due_work", start_and_record)
        cluster.send(PutHosts, SHOP)
        await cluster.until(lambda: cluster.copies(SHOP) and not leader.orders._orders.running)

        assert cluster.ordered == []


async def test_without_a_quorum_one_member_renews_urgently_and_records_it_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_orders, "LOCK_WAIT_S", 0.0)
    async with running(tmp_path, SHOP) as cluster:
        first, content = cluster.registry.hosts[SHOP], cluster.copies(SHOP)[0]
        cluster.leader, cluster.offset_s = 0, 76 * DAY
        await cluster.until(lambda: content not in cluster.copies(SHOP))

        cluster.leader = 3
        await cluster.until(lambda: cluster.registry.hosts[SHOP] != first)
        assert cluster.ordered == [SHOP] * 2


async def test_unwritable_directory_is_reported_before_an_order(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("not a directory")
    async with running(tmp_path) as cluster:
        cluster.send(PutHosts, SHOP)
        await cluster.reach(HostState.FAILED, SHOP)

        assert "member a cannot write to its data directory" in cluster.failure(SHOP).reason
        assert not cluster.ordered


async def test_member_accepts_only_a_valid_certificate_for_a_valid_name(tmp_path: Path) -> None:
    async with running(tmp_path, SHOP) as cluster:
        node, [content, *_] = cluster.nodes["b"], cluster.copies(SHOP)
        for name in ("other.example", "../../x.example"):
            await node.handle(PutHostCertificate(name, account().encrypt(content, name)))
        await node.handle(PutHostCertificate(SHOP, "junk"))

        assert [path.name for path in (tmp_path / "b").rglob("*.pem")] == [f"{SHOP}.pem"]
        assert node.path(SHOP).read_bytes() == content
        assert not (await node.handle(GetHostCertificates({"../x.example": 0, "\0": 0}))).encrypted
