"""ACME order scheduling, and the account that members derive from their secret."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from time import monotonic
from types import SimpleNamespace
from typing import Any, cast

import orjson
import pytest
from acme import errors
from requests import Response

from certificates.test_acme_invalid_responses import account
from harness.daemons.daemon import WAIT_TIMEOUT_S
from harness.waiting import async_until
from lb.certificates.account import AcmeAccount, acme_account_for
from lb.certificates.ca_requests import order_request
from lb.certificates.managed import ManagedCertificates, OrderFailure
from lb.certificates.order.order import format_error
from lb.certificates.order.order_messages import Unfinished
from lb.certificates.order.order_process import CaRefusedError, TransientError
from lb.certificates.peer_copies import GetCertificate, SharedCertificate
from lb.certificates.renewal import AcmeManager, hostnames_by_urgency
from lb.certificates.schedule import needs_renewal
from lb.certificates.store import CertificateStore
from lb.cluster.member import ClusterMember
from lb.cluster.transport.rpc import Replies
from lb.config.files.certificates import CertKeyPair
from lb.config.sections.schema import Config
from lb.registry.commands import Outcome, Refusal, RefusalCode, Reply
from lb.registry.locks import AcquireLock
from lb.registry.values import Actor, Lock, LockRequest
from lb.support.wall_clock import wall_time

NOW, DAY = 1_764_000_000.0, 86_400.0
SECRET = "a-secret-of-the-tests-0123456789"


def ordered(workdir: Path) -> dict[str, object]:
    """Return the listener settings that request a certificate."""
    return {"acme": ["a.example"], "*directory": str(workdir)}


def lasts(left: float, whole: float = 90.0) -> CertKeyPair:
    """Return a certificate with the given number of days left."""
    return CertKeyPair("", (), NOW - (whole - left) * DAY, NOW + left * DAY, b"")


@pytest.mark.parametrize(
    ("pair", "due"),
    [
        (None, True),
        (lasts(90), False),
        (lasts(31), False),
        (lasts(29), True),
        (lasts(-1), True),
        (lasts(3.1, whole=6), False),
        (lasts(2.9, whole=6), True),
    ],
)
def test_renewal_starts_with_a_third_or_half_of_the_lifetime_left(
    pair: CertKeyPair | None, due: bool
) -> None:
    assert needs_renewal(pair, NOW) is due


def test_renewals_come_first_then_missing_certificates_then_early_renewals() -> None:
    pairs = {"new.example": lasts(90), "a.example": lasts(20), "b.example": lasts(10)}
    ordered = hostnames_by_urgency({**pairs, "none.example": None}, {}, NOW)
    assert ordered == ["b.example", "a.example", "none.example", "new.example"]


def test_failed_name_is_ordered_after_the_others() -> None:
    pairs = {"a.example": None, "b.example": lasts(10)}
    failures = {"a.example": OrderFailure("", 1, NOW - 59, "", refused=True)}
    assert hostnames_by_urgency(pairs, failures, NOW)[0] == "b.example"
    assert hostnames_by_urgency({"a.example": None}, failures, NOW)[0] == "a.example", "others may have it"


def test_hundreds_of_failing_names_do_not_delay_a_good_one() -> None:
    """This holds even after a day, when all of them are due for a retry."""
    dead = {f"{number}.example": None for number in range(300)}
    failures = {name: OrderFailure("", 9, NOW - 2 * DAY, "", refused=True) for name in dead}
    failures["0.example"] = OrderFailure("", 1, NOW - 2 * DAY, "", refused=True)

    assert hostnames_by_urgency({**dead, "good.example": lasts(10)}, failures, NOW)[0] == "good.example"
    assert hostnames_by_urgency({**dead, "new.example": None}, failures, NOW)[0] == "new.example"
    assert hostnames_by_urgency(dead, failures, NOW)[0] == "0.example", (
        "the name with the fewest failures is first"
    )


def tries(seconds: float) -> Sequence[float]:
    """Return the attempt times for a name that always fails."""
    at, times = [0.0], 1
    while (then := at[-1] + OrderFailure("", times, 0.0, "", refused=True).backoff_s()) < seconds:
        at.append(then)
        times += 1
    return at


def test_rejected_orders_back_off() -> None:
    """Let's Encrypt rate limits after five failures within an hour."""
    day = tries(DAY)
    for first in day:
        assert len([at for at in day if first <= at < first + 3600]) < 5
    month = tries(30 * DAY)
    assert len([at for at in month if at > 27 * DAY]) == 3, "three hundred leave room for others"
    assert month[-1] >= 29 * DAY, "nor is it given up"


async def test_only_a_ca_rejection_makes_other_members_back_off(tmp_path: Path) -> None:
    """One member's network failure or full disk must not delay the others."""
    directory, listener = "https://127.0.0.1:1/dir", {"address": ":1", "tls": ordered(tmp_path)}
    config = Config.model_validate({"listener": {"web": listener}, "acme": {"directory": directory}})
    certificates = CertificateStore(wall_time, lambda: None)
    await certificates.preload(config)
    certificates.activate(config)
    member = ClusterMember(str(tmp_path), "a", lambda: None, wall_time)
    one = AcmeManager(member, certificates, lambda: config, lambda: True, wall_time)
    running = asyncio.create_task(one.run())
    try:
        await async_until(lambda: bool(certificates.failed), WAIT_TIMEOUT_S, 0.01)
    finally:
        running.cancel()
        await asyncio.wait([running])
        await one.orders.close()
    assert ["cannot reach the CA" in why for why in certificates.failed.values()] == [True]
    assert (await one.copies.share_certificate(GetCertificate("a.example"))).refusal is None

    refused = OrderFailure(directory, 1, wall_time(), "no", refused=True)
    one.restore(orjson.dumps({"a.example": refused}))
    shared = await one.copies.share_certificate(GetCertificate("a.example"))
    assert shared.refusal == refused


@pytest.mark.parametrize(
    ("holder", "held_for", "left", "ordered"),
    [
        ("acme", 10.0, 5.0, False),
        ("acme", DAY, 5.0, True),
        ("api", 10.0, 5.0, True),
        ("api", 10.0, 20.0, False),
        (None, 0.0, 5.0, True),  # There are too many locks already.
    ],
)
async def test_lock_held_by_a_non_member_does_not_block_orders(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    holder: str | None,
    held_for: float,
    left: float,
    ordered: bool,
) -> None:
    """A lock that no current order holds is ignored, but only after a delay."""
    name, asked = "a.example", list[str]()
    config: Any = SimpleNamespace(
        acme=SimpleNamespace(directory="https://x/dir"), acme_dns=None, cluster=True
    )
    lock = Lock(LockRequest("x", 30.0, "k", Actor(source=holder)), 7, NOW - held_for) if holder else None

    async def propose(command: AcquireLock) -> Reply:
        refusal = Refusal(RefusalCode.LOCK_HELD, "the lock has another holder")
        return Reply(Outcome.REFUSED, 9, refusal, locks={command.lock: lock} if lock else {})

    async def no_reply(*_: object) -> Replies[SharedCertificate]:
        return Replies({}, {})

    async def order(self: AcmeManager, name: str, account: AcmeAccount) -> None:
        asked.append(name)

    monkeypatch.setattr(AcmeManager, "_place_order", order)
    monkeypatch.setattr(ManagedCertificates, "paths", lambda _: {name: ("a.pem", "a.key")})
    pair = replace(lasts(left), pem=b"# https://x/dir\n")
    certificates: Any = SimpleNamespace(served_cert=lambda _: pair, has_file_error=lambda _: False)
    member: Any = SimpleNamespace(name="a", propose=propose, ask_others=no_reply)
    one = AcmeManager(member, certificates, lambda: config, lambda: True, lambda: NOW)
    await one._obtain_certificate(name, AcmeAccount(SECRET.encode()))

    assert asked == [name] * ordered


async def test_reload_retries_repeatedly_failed_names_within_an_hour() -> None:
    certificates: Any = SimpleNamespace(has_file_error=lambda _: True)
    config: Any = SimpleNamespace(acme=SimpleNamespace(directory="d", profile=None), acme_dns=None)
    one = AcmeManager(cast(Any, None), certificates, lambda: config, lambda: True, lambda: NOW)
    one._managed._files_config, one._managed._files_cache = config, {"a.example": ("a.pem", "a.key")}
    one.restore(orjson.dumps({"a.example": OrderFailure("d", 9, NOW - 3601, "no", True)}))
    assert one._in_backoff("a.example")
    one.shorten_backoffs()
    assert not one._in_backoff("a.example")


class Member:
    """A member that has no certificate for a.example. `sections` are added to its config."""

    def __init__(self, **sections: Any) -> None:
        self.configure(**sections)
        certificates: Any = SimpleNamespace(
            account=account(), has_file_error=lambda _: True, served_cert=lambda _: None
        )
        self.manager = AcmeManager(
            cast(Any, self), certificates, lambda: self.config, lambda: True, lambda: NOW
        )
        self.manager.shorten_backoffs()
        self.peers: list[Member] = []

    def configure(self, **sections: Any) -> None:
        listener = {"address": ":1", "tls": ordered(Path("/acme"))}
        self.config = Config.model_validate({"listener": {"web": listener}, **sections})

    def record_refusal(self) -> None:
        self.manager._record_failure("a.example", self.config.acme.directory, CaRefusedError("no"))

    async def ask_others(self, request: GetCertificate, seconds: float) -> Replies[SharedCertificate]:
        replies = [await each.manager.copies.share_certificate(request) for each in self.peers]
        return Replies({str(number): reply for number, reply in enumerate(replies)}, {})

    async def defers_order(self) -> bool:
        return await self.manager._copy_from_peers_or_defer("a.example", account())


async def test_member_waits_for_the_unfinished_order_of_another() -> None:
    first, second = Member(), Member()
    second.peers = [first]
    request = order_request(first.config.acme, "a.example", account(), None)
    assert not await second.defers_order()

    for member, defers in ((first, True), (second, False)):  # With two orders, neither waits for the other.
        member.manager.orders.unfinished.add(request, Unfinished("url", "key"), monotonic())
        assert await second.defers_order() is defers


HOOK = {"provider": "command", "command": "/hook"}
USES_DNS = {"acme_dns": HOOK | {"names": ["a.example"]}}


@pytest.mark.parametrize(
    ("refused", "other", "backs_off"),
    [
        ({}, {}, True),
        (USES_DNS, USES_DNS, True),
        ({"acme_dns": HOOK}, USES_DNS, False),
        (USES_DNS, {}, False),
        ({"acme": {"profile": "short"}}, {}, False),
    ],
)
async def test_refusal_delays_only_members_that_would_place_the_same_order(
    refused: dict[str, Any], other: dict[str, Any], backs_off: bool
) -> None:
    first, second = Member(**refused), Member(**other)
    second.peers = [first]

    first.record_refusal()

    assert await second.defers_order() is backs_off


async def test_reload_ends_the_backoff_if_it_changes_the_challenge_type() -> None:
    member = Member(acme_dns=HOOK)
    member.record_refusal()

    for names, backs_off in ((["b.example"], True), (["a.example"], False)):
        member.configure(acme_dns=HOOK | {"names": names})
        member.manager.shorten_backoffs()
        assert await member.defers_order() is backs_off


def test_non_acme_response_gives_a_readable_error() -> None:
    """As during CA maintenance."""
    response = Response()
    response.status_code, response.reason = 503, "Service Unavailable"
    assert format_error(errors.ClientError(response)) == "the CA returned 503 Service Unavailable"


def test_members_derive_the_same_account_from_their_secret() -> None:
    """This must hold across upgrades, or members would give wrong challenge responses."""
    ours, theirs = AcmeAccount(SECRET.encode()), AcmeAccount(SECRET.encode())
    assert ours.thumbprint == theirs.thumbprint == "ASQ6KZWoa5HW7ew-Ek9XRoIA_e77NoHdG3sLMvEPcqA"
    assert theirs.decrypt(ours.encrypt(b"key", "a.example"), "a.example") == b"key"
    assert theirs.decrypt(ours.encrypt(b"key", "a.example"), "b.example") is None
    assert AcmeAccount(b"another").decrypt(ours.encrypt(b"key", "a.example"), "a.example") is None


def test_an_instance_alone_keeps_a_secret_of_its_own(tmp_path: Path) -> None:
    def config(workdir: str) -> Config:
        listener = {"address": ":1", "tls": ordered(tmp_path / workdir)}
        return Config.model_validate({"listener": {"web": listener}})

    one, other = acme_account_for(config("one")), acme_account_for(config("other"))
    assert one is not None
    assert other is not None
    assert one.thumbprint != other.thumbprint
    assert (tmp_path / "one/account.secret").stat().st_mode & 0o777 == 0o600
    acme_account_for.__globals__["_load_or_create_seed"].cache_clear()
    assert acme_account_for(config("one")) == one
    assert acme_account_for(Config()) is None


@pytest.mark.parametrize("life", [1, 6, 90])
def test_backoff_never_outlasts_the_certificate(life: int) -> None:
    pair = lasts(life / 3, whole=life)
    at, times = [NOW], 1
    while at[-1] < pair.not_after + 30 * DAY:
        at.append(at[-1] + OrderFailure("", times, at[-1], "", refused=True).backoff_s(pair))
        times += 1

    assert any(pair.not_after - 120 <= each < pair.not_after for each in at)
    assert 3 <= sum(pair.not_after + 60 < each <= pair.not_after + 3660 for each in at) <= 5
    assert at[-1] - at[-2] == DAY, "a permanently failing name does not starve the others"


async def test_transient_errors_neither_lengthen_nor_reset_the_backoff() -> None:
    name, certificates = "a.example", cast(Any, SimpleNamespace(has_file_error=lambda _: True))
    config: Any = SimpleNamespace(acme=SimpleNamespace(directory="d"))
    one = AcmeManager(cast(Any, None), certificates, lambda: config, lambda: True, lambda: NOW)
    one._managed._files_config, one._managed._files_cache = config, {name: ("a.pem", "a.key")}

    def pause_after(error: Exception) -> float:
        one._record_failure(name, "d", error)
        return one._managed.failures[name].backoff_s()

    assert pause_after(CaRefusedError("no")) == 60
    assert [pause_after(TransientError("503")) for _ in range(6)] == [5, 15, 30, 60, 60, 60]
    assert not one._managed.failures[name].refused, "other members need not wait"
    assert pause_after(CaRefusedError("no")) == 300
