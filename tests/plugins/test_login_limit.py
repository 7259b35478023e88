"""login_limit: its settings, its responses, and what it tells the other members."""

import asyncio
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest

from lb.errors import OperatorError
from lb.http.client_info import direct_client
from lb.plugin import Plugin, Request
from lb.plugin.message_state import report_password_check
from lb.testing import FakeContext, FakeRequestSource, call, make, request_head
from plugins.member_context import Member

PLUGIN = Path(__file__).parents[2] / "plugins" / "login_limit.py"
WRONG = "401 Unauthorized"


def guess(password: object) -> str:
    return "GET /\nAuthorization: Basic " + b64encode(f"alice:{password}".encode()).decode()


def answered(plugin: Plugin[Any], requests: int = 20, **given: Any) -> int:
    return sum(call(plugin, guess(number), **given).reply is None for number in range(requests))


def test_client_gets_five_wrong_passwords_and_then_one_a_minute() -> None:
    context = FakeContext()
    plugin = make(PLUGIN, {}, context)
    assert answered(plugin, response=WRONG) == 5

    context.time += 17
    refusal = call(plugin, guess("right")).received
    assert (refusal.status, refusal.headers.get("Retry-After")) == (429, "43")
    assert refusal.body.endswith(b"too many wrong passwords from your address; try again in 43 seconds\n")

    context.time += 43
    assert [call(plugin, guess(each), response=WRONG).received.status for each in "ab"] == [401, 429]
    assert answered(plugin, response=WRONG, client="192.0.2.2") == 5


@pytest.mark.parametrize(
    ("settings", "counted", "free"),
    [
        ({}, guess("x"), ["GET /", "POST /", guess(""), "GET /\nAuthorization: Bearer x\nCookie: a=b"]),
        ({"success": [302]}, "POST /", ["GET /", "HEAD /", "OPTIONS /", guess("x")]),
    ],
)
def test_only_requests_with_a_password_are_counted_or_refused(
    settings: dict[str, Any], counted: str, free: list[str]
) -> None:
    plugin = make(PLUGIN, {"burst": 1, **settings})

    statuses = [
        call(plugin, each, response=WRONG).received.status for each in (*free, counted, counted, *free)
    ]

    assert statuses == [401] * (len(free) + 1) + [429] + [401] * len(free)


def test_form_counts_a_get_with_a_body() -> None:
    plugin = make(PLUGIN, {"burst": 1, "success": [302]})

    assert [call(plugin, "GET /", body=b"pin=1").received.status for _ in range(2)] == [200, 429]


def test_other_requests_pay_for_no_response_hook() -> None:
    assert not {"on_response", "on_finish"} & set(dir(make(PLUGIN)))


def test_exempt_clients_are_not_counted() -> None:
    plugin = make(PLUGIN, {"exempt": ["10.0.0.0/8"]})

    assert answered(plugin, response=WRONG, client="10.1.2.3") == 20
    assert answered(plugin, response=WRONG, client="10.1.2.3", client_is_verified=False) == 5


@pytest.mark.parametrize(("result", "is_locked_out"), [(True, False), (False, True), (None, True)])
async def test_password_check_decides_after_the_client_has_left(
    result: bool | None, is_locked_out: bool
) -> None:
    plugin: Any = make(PLUGIN, {"burst": 1})
    head = request_head(guess("x"))
    req = Request(FakeRequestSource(head, direct_client("192.0.2.1"), ("web", "r", "app"), b"1", ()))
    check: asyncio.Future[bool | None] = asyncio.get_running_loop().create_future()
    assert plugin.on_request(req) is None
    report_password_check(req, check)

    req.response_watchers[0](None)
    check.set_result(result)
    await asyncio.sleep(0)

    assert plugin.login_limit.reservations.is_empty
    assert bool(plugin.login_limit.lockouts(plugin.ctx.now())) is is_locked_out


def test_passwords_are_shared_only_as_keyed_digests() -> None:
    def shared_key(secret: str) -> bytes:
        member = Member(secret)
        call(make(PLUGIN, {}, member), guess("hunter2"), response=WRONG)
        [[(key, count)]] = [each.by_key.items() for each in member.shared()]
        assert count == 10
        return key

    assert shared_key("a" * 64) == shared_key("a" * 64) != shared_key("b" * 64)
    assert shared_key("") == b"192.0.2.1"


@pytest.mark.parametrize(
    ("config", "message"),
    [({"burst": 0}, "burst must be between 1"), ({"success": [401]}, "between 200 and 399")],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)
