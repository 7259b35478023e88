"""A CA's rate limit is honoured at every step, after a reload or restart, and by other members."""

import json
from pathlib import Path

import pytest

from certificates.test_acme import DAY, NOW, USES_DNS, Member, lasts
from certificates.test_acme_invalid_responses import (
    NAME,
    FaultyCa,
    RawResponse,
    answer,
    faulty_ca,
    order_request,
)
from certificates.test_acme_renewal_info import ModernCa, Standalone, ca
from certificates.test_acme_retries import STEPS, problem, require_a_challenge
from lb.certificates import holds
from lb.certificates.holds import ACCOUNT, UNKNOWN, Hold, Holds, name_subject
from lb.certificates.order import order_messages as msg
from lb.certificates.order.order import run_order
from lb.certificates.order.order_process import RateLimitedError, RecordHandler
from lb.certificates.order.rate_limits import limit_scope, retry_after_s
from lb.certificates.renewal import hostnames_by_urgency

__all__ = ["ca", "faulty_ca"]

TWO_HOURS = {"Retry-After": "7200"}
SENT_AT = "Sun, 06 Nov 1994 08:49:37 GMT"


def limited(status: int = 429) -> RawResponse:
    return answer(problem("rateLimited"), status, **TWO_HOURS)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("120", 120),
        (" 0 ", 0),
        ("1.5", 1.5),
        ("60, 120", 120),
        ("604800", 7 * DAY),
        ("9" * 5000, DAY),
        ("Sun, 06 Nov 1994 09:49:37 GMT", 3600),
        ("Sunday, 06-Nov-94 09:49:37 GMT", 3600),
        ("Sun Nov  6 09:49:37 1994", 3600),
        ("Sun, 06 Nov 1994 10:49:37 +0100", 3600),
        ("Sat, 05 Nov 1994 09:49:37 GMT", 0),
        ("Fri, 31 Dec 9999 23:59:59 GMT", DAY),
        *[(text, None) for text in ("", "-5", "soon", "nan", "1e9", "Sun, 36 Nov 1994 09:49:37 GMT")],
    ],
    ids=lambda value: str(value)[:32],
)
def test_retry_after_is_parsed_against_the_clock_of_the_ca(value: str, seconds: float | None) -> None:
    assert retry_after_s({"Retry-After": value, "Date": SENT_AT}, NOW) == seconds


def test_date_is_compared_with_the_local_clock_if_the_ca_sends_none() -> None:
    assert retry_after_s({"Retry-After": SENT_AT}, 784_111_777 - 90) == 90


@pytest.mark.parametrize(
    ("message", "scope"),
    [
        ("too many new orders (300) from this account in the last 3h0m0s", ACCOUNT),
        ("too many currently pending authorizations: see https://ca.example/#failed", ACCOUNT),
        ("too many certificates (5) already issued for this exact set of identifiers", holds.NAME),
        ('too many certificates (50) already issued for "shop.example" in the last 168h', holds.NAME),
        ("too many failed authorizations recently for this account", holds.NAME),
        ("too many orders for www.shop.example.", holds.NAME),
        ("slow down", UNKNOWN),
    ],
)
def test_scope_of_a_limit(message: str, scope: str) -> None:
    assert limit_scope(message, "*.www.shop.example") == scope


@pytest.mark.parametrize("status", [429, 503])
def test_limit_at_any_step_ends_the_order_without_another_request(faulty_ca: FaultyCa, status: int) -> None:
    for path in STEPS:
        faulty_ca.asked.clear()
        faulty_ca.overrides.clear()
        require_a_challenge(faulty_ca)
        faulty_ca.overrides[path] = lambda: limited(status)

        result = run_order(order_request(faulty_ca))

        scope = ACCOUNT if status == 503 or path in STEPS[:3] else UNKNOWN
        assert isinstance(result, msg.RateLimited)
        assert (result.wait_s, result.scope) == (7200, scope), path
        assert faulty_ca.asked.index(path) == len(faulty_ca.asked) - 1


@pytest.mark.parametrize(
    ("response", "wait_s", "scope"),
    [
        (limited(403), 7200, UNKNOWN),
        (answer(problem("rateLimited"), 429), None, UNKNOWN),
        ((429, TWO_HOURS, b"<p>Too many"), 7200, ACCOUNT),
        (answer(["busy"], 429, **TWO_HOURS), 7200, ACCOUNT),
        ((503, {"Retry-After": "86400"}, b"Maintenance"), holds.ACCOUNT_HOLD_MAX_S, ACCOUNT),
        (
            answer(
                problem("compound")
                | {"subproblems": [problem("rateLimited") | {"identifier": {"type": "dns", "value": NAME}}]},
                400,
                **TWO_HOURS,
            ),
            7200,
            holds.NAME,
        ),
    ],
)
def test_forms_of_a_limit(
    faulty_ca: FaultyCa, response: RawResponse, wait_s: float | None, scope: str
) -> None:
    faulty_ca.overrides["/order"] = lambda: response
    result = run_order(order_request(faulty_ca))
    assert isinstance(result, msg.RateLimited)
    assert (result.wait_s, result.scope, faulty_ca.asked.count("/order")) == (wait_s, scope, 1)


def test_limit_in_the_error_of_an_order(faulty_ca: FaultyCa) -> None:
    failed = json.loads(faulty_ca.say("/order", b"")[2]) | {
        "status": "invalid",
        "error": problem("rateLimited"),
    }
    faulty_ca.overrides["/order"] = lambda: answer(
        failed, 201, Location=f"{faulty_ca.url}/order", **TWO_HOURS
    )
    result = run_order(order_request(faulty_ca))
    assert isinstance(result, msg.RateLimited)
    assert result.wait_s == 7200


async def test_limit_survives_a_reload_and_a_restart(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca.server.overrides["/dir"] = limited
    first = Standalone(ca, tmp_path, monkeypatch)
    await first.load()
    await first.run_until((tmp_path / holds.HOLDS_FILE).exists)
    await first.load("short")
    await first.run_until(lambda: first.store.failed)

    second = Standalone(ca, tmp_path, monkeypatch)
    second.clock_offset_s = 7000
    await second.load()
    await second.run_until(lambda: "waiting for a rate limit" in str(second.store.failed))
    assert ca.server.asked == ["/dir"]

    del ca.server.overrides["/dir"]
    second.clock_offset_s = 7200
    second.manager._next_check.clear()
    await second.run_until(second.is_settled)


async def test_limit_on_renewal_information_is_honoured(
    ca: ModernCa, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Standalone(ca, tmp_path, monkeypatch)
    await one.load()
    await one.run_until(one.is_settled)
    ca.advice, queries = limited(), []
    for one.clock_offset_s in (0, 7000, 7300):
        await one.manager.advice.refresh()
        queries.append(sum(path.startswith("/ari/") for path in ca.server.asked))
    assert queries == [1, 1, 2]


@pytest.mark.parametrize(
    ("scopes", "others_wait_s"),
    [([holds.NAME] * 2, None), ([UNKNOWN], None), ([UNKNOWN] * 2, 3 * 3600), ([ACCOUNT], 3 * 3600)],
)
def test_only_a_limit_on_the_account_delays_other_names(scopes: list[str], others_wait_s: int | None) -> None:
    known = Holds()
    for number, scope in enumerate(scopes):
        known.add_rate_limit(Hold("ca", name_subject(f"{number}.example"), NOW, DAY, "no", scope))

    hold = known.longest("ca", [ACCOUNT], NOW)
    assert (hold and hold.wait_s) == others_wait_s
    assert known.longest("ca", [name_subject("0.example")], NOW + DAY - 1)
    assert not known.longest("another CA", [ACCOUNT, name_subject("0.example")], NOW)


@pytest.mark.parametrize("wait_s", [7200, None])
async def test_member_with_other_settings_honours_the_limit(wait_s: float | None) -> None:
    first, second = Member(), Member(**USES_DNS)
    second.peers = [first]
    assert not await second.defers_order()

    error = RateLimitedError("no", wait_s, holds.NAME)
    first.manager._record_failure("a.example", first.config.acme.directory, error)

    assert await second.defers_order()


async def test_limit_does_not_lengthen_the_backoff() -> None:
    member = Member()
    for _ in range(10):
        error = RateLimitedError("no", 36, ACCOUNT)
        member.manager._record_failure("a.example", member.config.acme.directory, error)
    member.record_refusal()
    assert member.manager._managed.failures["a.example"].backoff_s() == 60


def test_held_names_come_last_and_take_turns() -> None:
    pairs = {"a.example": None, "b.example": None, "c.example": lasts(10)}
    held = {"a.example": 2.0, "b.example": 1.0}
    assert hostnames_by_urgency(pairs, {}, NOW, held=held)[0] == "c.example"
    assert hostnames_by_urgency(pairs, {}, NOW, held=held | {"c.example": 3.0})[0] == "b.example"


async def test_challenge_record_is_held_for_its_ttl_even_after_a_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    member, after_crash = Member(**USES_DNS), Holds()
    directory = member.config.acme.directory

    async def validate(_: object, on_record: RecordHandler) -> msg.Success:
        await on_record(msg.RecordInUse("record.", 300))
        await after_crash.load(str(tmp_path), NOW)
        return msg.Issued("")

    monkeypatch.setattr(member.manager.orders, "run", validate)
    await member.manager.holds.load(str(tmp_path), NOW)
    await member.manager._run_order(msg.OrderRequest(NAME, "", directory))

    for known in (member.manager.holds, after_crash):
        assert [known.cached_records(directory, NOW + later) for later in (300, 400)] == [["record."], []]


@pytest.mark.parametrize("content", ["{", "[1]", '[{"ca": 1}]', "null"])
async def test_damaged_file_is_reported_and_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, content: str
) -> None:
    (tmp_path / holds.HOLDS_FILE).write_text(content)
    await Holds().load(str(tmp_path), NOW)
    assert "cannot read" in caplog.text
