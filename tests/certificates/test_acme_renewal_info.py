"""Renewal information (ARI, RFC 9773) and certificate profiles, with a stand-in for the CA."""

import asyncio
import json
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme
from acme import errors
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from josepy.b64 import b64decode

from certificates.test_acme import DAY, NOW, SECRET, lasts
from certificates.test_acme_invalid_responses import (
    NAME,
    FaultyCa,
    RawResponse,
    answer,
    faulty_ca,
    order_request,
)
from certificates.test_acme_retries import problem
from harness.waiting import async_until
from lb.certificates import renewal
from lb.certificates.managed import NAMES_PER_POLL
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order import RetryingAcmeHttpClient, ari_identifier, run_order
from lb.certificates.order.order_process import check_result
from lb.certificates.peer_copies import SharedCertificate, is_newer_certificate
from lb.certificates.renewal import AcmeManager
from lb.certificates.schedule import RenewalInfo
from lb.certificates.store import CertificateStore
from lb.cluster.member import ClusterMember
from lb.config.sections.schema import Config
from lb.support.wall_clock import wall_time

__all__ = ["faulty_ca"]

# The example of RFC 9773 4.1. The serial number needs a leading zero byte.
ISSUER_KEY_ID, SERIAL = bytes.fromhex("69885B6B87464041E1B37B847BA0AE2CDE01C8D4"), 0x87654321
IDENTIFIER = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
PAST = {"suggestedWindow": {"start": "2025-01-02T04:00:00Z", "end": "2025-01-03T04:00:00.123456789Z"}}


def make_certificate(public_key: Any = None, serial: int = SERIAL, days: int = 90, age_s: int = 60) -> bytes:
    key, start = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC) - timedelta(seconds=age_s)
    builder = x509.CertificateBuilder(
        x509.Name([]), x509.Name([]), public_key or key.public_key(), serial, start, start + timedelta(days)
    )
    builder = builder.add_extension(x509.AuthorityKeyIdentifier(ISSUER_KEY_ID, None, None), critical=False)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(NAME)]), critical=True)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


class ModernCa:
    """Adds ARI and profiles to the stand-in. `orders` has the payload of each new order."""

    def __init__(self, server: FaultyCa, monkeypatch: pytest.MonkeyPatch) -> None:
        self.orders: list[dict[str, Any]] = []
        self.advice: RawResponse = answer(PAST, 200, **{"Retry-After": "7200"})
        self.refusal_of_replaces: RawResponse | None = None
        self.age_s = 60  # Of the certificates that it issues.
        self.server, self._respond = server, server.say
        directory = json.loads(server.say("/dir", b"")[2]) | {"renewalInfo": f"{server.url}/ari/"}
        server.overrides["/dir"] = lambda: answer(
            directory | {"meta": {"profiles": {"long": "", "short": ""}}}
        )
        monkeypatch.setattr(server, "say", self._say)
        monkeypatch.setattr(server, "signed", self._issue)

    def _say(self, path: str, body: bytes) -> RawResponse:
        if path.startswith("/ari/"):
            return self.advice
        if path == "/order" and (payload := json.loads(body)["payload"]):
            self.orders.append(json.loads(b64decode(payload)))
            if "replaces" in self.orders[-1] and self.refusal_of_replaces:
                return self.refusal_of_replaces
        return self._respond(path, body)

    def _issue(self, csr: x509.CertificateSigningRequest) -> bytes:
        days = 6 if self.orders[-1].get("profile") == "short" else 90
        return make_certificate(csr.public_key(), SERIAL + len(self.orders) - 1, days, self.age_s)


@pytest.fixture
def ca(faulty_ca: FaultyCa, monkeypatch: pytest.MonkeyPatch) -> ModernCa:
    monkeypatch.setattr(RetryingAcmeHttpClient, "delays", ())
    return ModernCa(faulty_ca, monkeypatch)


def test_identifier_matches_the_example_of_the_rfc() -> None:
    assert ari_identifier(make_certificate().decode()) == IDENTIFIER
    assert ari_identifier(trustme.CA().cert_pem.bytes().decode()) == ""


def fetch_advice(ca: ModernCa, certificates: dict[str, str]) -> dict[str, msg.Advice]:
    result = run_order(msg.RenewalInfoRequest(f"{ca.server.url}/dir", str(ca.server.ca), certificates))
    assert isinstance(result, msg.RenewalAdvice)
    return result.by_name


def test_any_refusal_of_replaces_leads_to_an_order_without_it(ca: ModernCa) -> None:
    request = replace(order_request(ca.server), replaces=make_certificate().decode(), profile="short")
    for status, code in ((409, "alreadyReplaced"), (403, "unauthorized"), (500, "serverInternal")):
        ca.refusal_of_replaces, ca.orders = answer(problem(code), status), []
        assert isinstance(run_order(request), msg.Issued)
        assert [(each.get("replaces"), each["profile"]) for each in ca.orders] == [
            (IDENTIFIER, "short"),
            (None, "short"),
        ]


def test_ca_without_ari_or_profiles_is_not_sent_either(ca: ModernCa) -> None:
    request, pem = order_request(ca.server), make_certificate().decode()
    assert run_order(replace(request, profile="other")) == msg.OrderFailed(
        "error", 'the CA does not offer the profile "other"; choose one of long, short'
    )
    del ca.server.overrides["/dir"]
    assert run_order(replace(request, profile="short")) == msg.OrderFailed(
        "error", 'the CA does not offer the profile "short"; remove acme.profile'
    )
    assert fetch_advice(ca, {NAME: pem}) == {NAME: msg.Advice()}
    assert isinstance(run_order(replace(request, replaces=pem)), msg.Issued)
    assert [list(each) for each in ca.orders] == [["identifiers"]]


def test_window_and_retry_after_are_read_and_invalid_advice_is_an_error(ca: ModernCa) -> None:
    certificates = {NAME: make_certificate().decode()}
    found = fetch_advice(ca, certificates)[NAME]
    assert found.window == pytest.approx((1_735_790_400, 1_735_876_800), abs=1)
    assert found.interval_s == pytest.approx(7200, abs=30)
    assert ca.server.asked[-1] == f"/ari/{IDENTIFIER}"

    empty = {"suggestedWindow": dict.fromkeys(("start", "end"), "2025-01-02T04:00:00Z")}
    for ca.advice in (
        *map(answer, (empty, {}, [], {"suggestedWindow": {"start": 1, "end": "never"}})),
        answer(problem("malformed"), 404),
        (200, {}, b"not JSON"),
    ):
        assert fetch_advice(ca, certificates)[NAME].error


def test_timeout_keeps_the_advice_that_has_arrived(ca: ModernCa, monkeypatch: pytest.MonkeyPatch) -> None:
    get = RetryingAcmeHttpClient.get

    def time_out_for_others(self: RetryingAcmeHttpClient, url: str) -> Any:
        if "/ari/" in url and not url.endswith(IDENTIFIER):
            raise errors.TimeoutError  # As from the order process's alarm.
        return get(self, url)

    monkeypatch.setattr(RetryingAcmeHttpClient, "get", time_out_for_others)
    good, stuck = make_certificate().decode(), make_certificate(serial=1).decode()
    certificates = {"first": good, "stuck": stuck, "last": good}

    found = fetch_advice(ca, certificates)

    assert found["first"].window
    assert found["stuck"] == msg.Advice(error="the CA did not respond in time")
    assert "last" not in found, "it stays due, so the next batch starts with it"


def test_renewal_times_are_spread_over_the_window() -> None:
    advice = [RenewalInfo(f"digest {number}", (NOW, NOW + DAY), NOW, 0.0) for number in range(200)]
    due = [sum(each.is_due(NOW + DAY * part) for each in advice) for part in (-0.01, 0.5, 1)]
    assert due == [0, pytest.approx(100, abs=25), 200]


@pytest.mark.parametrize(("retry_after", "interval"), [(-5, 60), (7200, 7200), (365 * DAY, DAY)])
def test_retry_after_is_limited(retry_after: float, interval: float) -> None:
    info = RenewalInfo("", None, NOW, retry_after)
    assert [info.is_stale(NOW + interval + more) for more in (-1, 0)] == [False, True]


def test_only_an_unusually_early_window_is_overdue() -> None:
    info = RenewalInfo("", (NOW - 2 * DAY, NOW - DAY), NOW, 0.0)
    assert info.is_overdue(lasts(80), NOW)
    assert not info.is_overdue(lasts(28), NOW)
    assert not replace(info, window=(NOW, NOW + DAY)).is_overdue(lasts(80), NOW)


def test_latest_certificate_is_copied_even_if_it_expires_sooner() -> None:
    old, short = lasts(80), lasts(5, whole=6)
    assert is_newer_certificate(
        SharedCertificate(not_before=short.not_before, not_after=short.not_after), old, NOW
    )
    assert not is_newer_certificate(
        SharedCertificate(not_before=old.not_before, not_after=old.not_after), short, NOW
    )
    assert not is_newer_certificate(
        SharedCertificate(not_before=old.not_before, not_after=old.not_after), old, NOW
    )
    assert not is_newer_certificate(
        SharedCertificate(not_before=NOW - 7 * DAY, not_after=NOW - DAY), old, NOW
    ), "it has expired"
    assert not is_newer_certificate(SharedCertificate(not_before=0.0, not_after=0.0), None, NOW)


class Standalone:
    """The ACME tasks of a standalone instance. Orders run in a thread, which is cheaper than a process."""

    def __init__(self, ca: ModernCa, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.clock_offset_s = 0.0
        self._ca, self._directory = ca, directory
        self.config = self._make_config(None)
        self.store = CertificateStore(wall_time, lambda: None)
        member = ClusterMember(str(directory), "a", lambda: None, wall_time)
        self.manager = AcmeManager(
            member, self.store, lambda: self.config, lambda: True, lambda: wall_time() + self.clock_offset_s
        )

        async def run_in_thread(request: msg.Request, _on_record: object = None) -> msg.Success:
            chains = request.replaces if isinstance(request, msg.OrderRequest) else request.certificates
            assert "PRIVATE" not in str(chains)
            return check_result(await asyncio.to_thread(run_order, request))

        monkeypatch.setattr(self.manager.orders, "run", run_in_thread)
        monkeypatch.setattr(renewal, "POLL_S", 0.01)
        monkeypatch.setattr(renewal, "RECHECK_S", 0.0)

    def _make_config(self, profile: str | None) -> Config:
        server = self._ca.server
        acme = {"directory": f"{server.url}/dir", "ca": str(server.ca), "secret": SECRET, "profile": profile}
        listener = {"address": ":1", "tls": {"acme": NAME, "*directory": str(self._directory)}}
        return Config.model_validate({"listener": {"web": listener}, "acme": acme})

    async def load(self, profile: str | None = None) -> None:
        self.config = self._make_config(profile)
        await self.store.preload(self.config)
        self.store.activate(self.config)
        self.manager.shorten_backoffs()

    async def run_until(self, condition: Callable[[], object]) -> None:
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(self.manager.run())
            await async_until(condition, 30, 0.01)
            running.cancel()

    def is_settled(self) -> bool:
        """Return whether a certificate is served that needs no early renewal."""
        pair = self.manager._managed.served(NAME)
        return pair is not None and not self.manager._is_due_early(NAME, pair)


async def test_first_order_is_reported_while_pending_and_logged_when_complete(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", renewal.log.name)
    one = Standalone(ca, tmp_path, monkeypatch)
    await one.load()
    [pending] = one.store.status()
    assert f"{NAME}.pem has not been obtained from the CA yet" in str(pending["problem"])
    assert pending["error"] is None

    await one.run_until(lambda: f"{NAME}: obtained a certificate from" in caplog.text)
    assert one.store.status()[0]["problem"] is None


async def test_idle_pause_grows_with_the_hostnames_but_ends_at_a_change(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Standalone(ca, tmp_path, monkeypatch)
    await one.load()
    monkeypatch.setattr(one.manager._managed, "paths", lambda: range(NAMES_PER_POLL * 10**9))
    pause = asyncio.create_task(one.manager._managed.pause_while_idle(0.001))
    done, _ = await asyncio.wait([pause], timeout=0.05)
    assert not done

    await one.load()
    await asyncio.wait_for(pause, 30)


async def test_past_window_causes_one_renewal_rather_than_a_series(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Standalone(ca, tmp_path, monkeypatch)
    await one.load()
    await one.run_until(one.is_settled)
    await one.manager.advice.refresh()
    assert not one.is_settled()

    await one.run_until(lambda: one.manager._managed.renewed_at)
    assert [each.get("replaces") for each in ca.orders] == [None, IDENTIFIER]
    await one.manager.advice.refresh()
    assert one.manager.advice._renewal_info[NAME].is_due(wall_time())
    assert one.is_settled()


async def test_advice_is_fetched_again_after_retry_after_and_survives_an_error(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    one = Standalone(ca, tmp_path, monkeypatch)
    await one.load()
    await one.run_until(one.is_settled)
    queries = []
    for one.clock_offset_s in (0, 7000, 7300, 7400):
        await one.manager.advice.refresh()
        queries.append(ca.server.asked.count(f"/ari/{IDENTIFIER}"))
        ca.advice = answer(problem("serverInternal"), 500)
    assert queries == [1, 1, 2, 2]
    assert f"{NAME}: cannot fetch renewal information" in caplog.text
    assert not one.is_settled()


async def test_changed_profile_causes_a_new_order(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Standalone(ca, tmp_path, monkeypatch)
    for profile in (None, "short", "short", None):
        await one.load(profile)
        await one.run_until(one.is_settled)
    assert [each.get("profile") for each in ca.orders] == [None, "short", None]

    ca.age_s = -3600  # This machine's clock is slow, so the old certificate stays in use.
    await one.load("long")
    await one.run_until(lambda: one.store.failed)
    assert "check the system clock" in str(one.store.failed)
    assert one.manager._in_backoff(NAME)
