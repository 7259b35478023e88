"""Throttling of token guessing, and dashboard session cookies."""

import contextlib
import http.client
import logging
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from admin.conftest import (
    TOKENS,
    Clock,
    admin_with_tokens,
    author_of,
    bearer,
    send_headers,
    tokens,
    with_admin,
)
from harness.admin_api import FIRST, WAIT_TIMEOUT_S, AdminHarness, AdminResponse
from lb.admin.auth.sessions import COOKIE, KEY_HEADER, KEY_PARAM, PER_TOKEN_MAX, SESSION_TTL_S, SessionStore
from lb.admin.auth.tokens import (
    ADDRESSES_MAX,
    INVALID_TOKENS_MAX,
    LOCKOUT_WINDOW_S,
    LOG_INTERVAL_S,
    SEPARATE_NETWORKS_MAX,
    TokenLockout,
)
from lb.admin.endpoints.events import TICK_S
from lb.config.sections.admin import Token

pytestmark = pytest.mark.core


@pytest.fixture
def admin_api(tmp_path: Path) -> Iterator[AdminHarness]:
    with admin_with_tokens(tmp_path) as opened:
        yield opened


# --- Token guessing ---------------------------------------------------------------------------


def test_caller_with_many_wrong_tokens_is_locked_out(admin_api: AdminHarness) -> None:
    for guess in range(INVALID_TOKENS_MAX):
        assert admin_api.get("/v1/status", Authorization=f"Bearer guess-{guess}").status == 401

    refused = admin_api.get("/v1/status", **bearer("admin"))

    assert (refused.status, refused.code) == (429, "too-many-attempts")
    assert refused.headers["Retry-After"] == "60"
    assert admin_api.ask("POST", "/v1/session", {"token": TOKENS["admin"]}).status == 429


def test_recently_authenticated_caller_is_exempt_from_the_lockout(admin_api: AdminHarness) -> None:
    assert admin_api.get("/v1/status", **bearer("read")).status == 200
    messages = [
        admin_api.get("/v1/status", Authorization=f"Bearer guess-{guess}").status
        for guess in range(INVALID_TOKENS_MAX + 1)
    ]

    assert messages[-1] == 429
    assert admin_api.get("/v1/status", **bearer("read")).status == 200
    assert admin_api.get("/v1/status", **bearer("write")).status == 429, (
        "the token is not known from this address"
    )
    path = "/v1/upstreams/app/backends/192.0.2.1:80"
    assert admin_api.ask("PUT", path, {"ttl": "15s"}, **bearer("register")).status != 429


def test_one_outdated_token_causes_no_lockout(admin_api: AdminHarness) -> None:
    for _ in range(INVALID_TOKENS_MAX * 2):
        assert admin_api.get("/v1/status", Authorization="Bearer out-of-date").status == 401

    assert admin_api.get("/v1/status", **bearer("admin")).status == 200


def test_failed_attempts_expire() -> None:
    clock = Clock()
    wrong = TokenLockout(clock)
    for guess in range(INVALID_TOKENS_MAX + 5):
        wrong.record_invalid("10.0.0.1", f"{guess}")

    assert 0 < wrong.lockout_remaining("10.0.0.1") <= LOCKOUT_WINDOW_S
    assert wrong.lockout_remaining("10.0.0.2") == 0
    clock.now += LOCKOUT_WINDOW_S
    assert wrong.lockout_remaining("10.0.0.1") == 0
    wrong.record_invalid("10.0.0.1", "x")
    assert wrong.lockout_remaining("10.0.0.1") == 0


def test_a_whole_ipv6_network_is_one_caller() -> None:
    wrong = TokenLockout(Clock())
    for guess in range(INVALID_TOKENS_MAX):
        wrong.record_invalid(f"2001:db8::{guess:x}", f"{guess}")

    assert wrong.lockout_remaining("2001:db8::ffff") > 0
    assert wrong.lockout_remaining("2001:db8:0:1::1") == 0
    assert wrong.lockout_remaining("fe80::1%eth0") == 0
    assert wrong.lockout_remaining("") == 0


def test_number_of_tracked_addresses_is_limited() -> None:
    wrong = TokenLockout(Clock())
    for each in range(ADDRESSES_MAX + 10):
        wrong.record_invalid(f"10.0.{each // 256}.{each % 256}", "x")

    assert len(wrong._by_address) == ADDRESSES_MAX


@pytest.mark.parametrize(("count", "stays_locked"), [(2000, True), (ADDRESSES_MAX + 100, False)])
def test_many_addresses_cannot_lock_out_a_new_client(count: int, stays_locked: bool) -> None:
    wrong = TokenLockout(Clock())
    for guess in range(INVALID_TOKENS_MAX):
        wrong.record_invalid("192.0.2.1", f"secret-{guess}")
    for each in range(count):
        wrong.record_invalid(f"10.0.{each // 256}.{each % 256}", f"secret-{each}")
    for guess in range(INVALID_TOKENS_MAX):
        wrong.record_invalid("192.0.2.2", f"secret-{guess}")

    addresses = ("192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1", "")
    locked = [wrong.lockout_remaining(each) > 0 for each in addresses]
    assert locked == [stays_locked, True, False, False, False]


def test_one_ipv6_subscriber_cannot_lock_out_other_addresses() -> None:
    wrong = TokenLockout(Clock())
    for each in range(SEPARATE_NETWORKS_MAX + INVALID_TOKENS_MAX):
        wrong.record_invalid(f"2001:db8:1:{each:x}::1", f"secret-{each}")

    addresses = ("2001:db8:1:ffff::1", "2001:db8:2::1", "192.0.2.1")
    assert [wrong.lockout_remaining(each) > 0 for each in addresses] == [True, False, False]


def test_failed_attempts_are_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    clock = Clock()
    wrong = TokenLockout(clock)
    with caplog.at_level(logging.WARNING, logger="lb.admin"):
        for guess in range(50):
            wrong.record_invalid("10.0.0.1", f"secret-{guess}")
        clock.now += LOG_INTERVAL_S
        wrong.record_invalid("10.0.0.2", "secret")

    assert len(caplog.messages) == 2
    assert "50 invalid tokens" in caplog.messages[1]
    assert "10.0.0.2" in caplog.messages[1]
    assert "secret" not in caplog.text


# --- Sessions ---------------------------------------------------------------------------------


def cookie_of(response: AdminResponse) -> str:
    found = str(response.headers["Set-Cookie"]).partition(";")[0]
    assert found.startswith(f"{COOKIE}_")
    return found


def sign_in(admin_api: AdminHarness, role: str) -> dict[str, Any]:
    """Return the headers that the dashboard sends after signing in."""
    response = admin_api.ask("POST", "/v1/session", {"token": TOKENS[role]})
    return {"Cookie": cookie_of(response), KEY_HEADER: response.plain["key"]}


def test_browser_exchanges_its_token_for_a_cookie(admin_api: AdminHarness) -> None:
    response = admin_api.ask("POST", "/v1/session", {"token": TOKENS["write"]})
    session = {"Cookie": cookie_of(response), KEY_HEADER: response.plain["key"]}
    attributes = {each.strip() for each in response.headers["Set-Cookie"].split(";")[1:]}

    who = {"name": "write", "role": "write", "ttl": int(SESSION_TTL_S)}
    assert response.plain == {**who, "key": session[KEY_HEADER]}
    assert {"HttpOnly", "SameSite=Strict", "Path=/"} <= attributes
    assert "Secure" not in attributes  # This listener has no TLS.
    assert TOKENS["write"] not in str(response.headers)
    assert admin_api.get("/v1/status", **session).status == 200
    assert admin_api.ask("PATCH", FIRST, {"weight": 2}, **session).status == 200
    assert author_of(admin_api)["token"] == "write"
    assert admin_api.ask("POST", "/v1/stop", {}, **session).status == 403


def test_instances_on_one_host_have_a_cookie_each(admin_api: AdminHarness) -> None:
    """Cookies ignore the port, so signing in to one instance used to sign out of the others."""
    token, session = {"token": TOKENS["write"]}, sign_in(admin_api, "write")
    other = cookie_of(admin_api.ask("POST", "/v1/session", token, Host="127.0.0.1:1"))
    odd = admin_api.ask("POST", "/v1/session", token, Host="[::1]:a b").headers["Set-Cookie"]

    assert other.startswith(f"{COOKIE}_1=")
    assert odd.startswith(f"{COOKIE}=")
    both = session | {"Cookie": f"{session['Cookie']}; {other}"}
    assert admin_api.get("/v1/status", **both).status == 200


def test_sign_in_body_size_is_limited(admin_api: AdminHarness) -> None:
    large = admin_api.ask("POST", "/v1/session", {"token": "x" * 16_384})

    assert (large.status, large.code) == (413, "too-large")


def test_a_session_ends_when_it_is_closed(admin_api: AdminHarness) -> None:
    session = sign_in(admin_api, "read")

    closed = admin_api.ask("DELETE", "/v1/session", **session)

    assert closed.status == 200
    assert "Max-Age=0" in closed.headers["Set-Cookie"]
    gone = admin_api.get("/v1/status", **session)
    assert gone.status == 401
    assert "the session was closed" in gone.plain["detail"]


def test_browser_that_has_dropped_its_cookie_is_told_of_the_expiry(admin_api: AdminHarness) -> None:
    key = sign_in(admin_api, "read")[KEY_HEADER]

    assert "has expired" in admin_api.get("/v1/status", **{KEY_HEADER: key}).plain["detail"]


def test_reason_for_the_end_of_a_session() -> None:
    clock, token = Clock(), tokens()[0]
    sessions = SessionStore(clock)
    cookie = sessions.open(token)

    assert "has restarted" in SessionStore(clock).reason_for_refusal(cookie, [token])
    assert "token was changed or removed" in sessions.reason_for_refusal(cookie, [])
    assert "lacks the key" in sessions.reason_for_refusal(cookie, [token])
    clock.now += SESSION_TTL_S
    assert "has expired" in sessions.reason_for_refusal(cookie, [token])


@pytest.mark.parametrize("key", ["", "0" * 64, "\xff", "another session's"])
def test_cookie_alone_grants_no_access(admin_api: AdminHarness, key: str) -> None:
    """Browsers send it to all ports of the host, so proxied sites receive it too."""
    another, session = sign_in(admin_api, "admin"), sign_in(admin_api, "admin")
    stolen = {"Cookie": session["Cookie"], KEY_HEADER: another[KEY_HEADER] if " " in key else key}

    for method, path in (("GET", "/v1/status"), ("GET", "/v1/events"), ("PATCH", FIRST)):
        body = {"weight": 2} if method == "PATCH" else None
        assert send_headers(admin_api, method, path, body, stolen)[0] == 401
    # It only reveals its owner.
    assert admin_api.get("/v1/session", **stolen).plain["role"] == "admin"
    assert admin_api.get("/v1/status", **session).status == 200


def test_session_has_the_rights_of_its_token(admin_api: AdminHarness) -> None:
    session = sign_in(admin_api, "admin")
    remaining = [each for each in tokens() if each.name != "admin"]
    changed = Token(name="admin", token="a-new-one", role="admin")

    admin_api.instance.config = with_admin(admin_api.instance.config, tokens=remaining)
    assert admin_api.get("/v1/status", **session).status == 401
    admin_api.instance.config = with_admin(admin_api.instance.config, tokens=[*remaining, changed])
    assert admin_api.get("/v1/status", **session).status == 401


def test_cross_site_page_cannot_use_the_cookie(admin_api: AdminHarness) -> None:
    session = sign_in(admin_api, "admin")

    response = admin_api.ask("DELETE", FIRST, **session, Origin="http://127.0.0.1:1")

    assert (response.status, response.code) == (403, "origin-not-allowed")


@pytest.mark.parametrize("body", [{}, {"token": ""}, {"token": "wrong"}])
def test_no_session_without_a_token(admin_api: AdminHarness, body: object) -> None:
    response = admin_api.ask("POST", "/v1/session", body)

    assert (response.status, response.code) == (401, "unauthorized")
    assert "Set-Cookie" not in response.headers


def test_no_cookie_is_set_if_no_token_is_required(tmp_path: Path) -> None:
    with AdminHarness(tmp_path) as open_admin_api:
        response = open_admin_api.ask("POST", "/v1/session", {})

    assert response.plain == {"name": "", "role": "admin", "ttl": None}
    assert "Set-Cookie" not in response.headers


def test_sessions_are_limited_and_expire() -> None:
    clock = Clock()
    sessions = SessionStore(clock)
    one, other = tokens()[0], tokens()[3]
    first = sessions.open(other)
    values = [sessions.open(one) for _ in range(PER_TOKEN_MAX + 5)]

    assert len(sessions) == PER_TOKEN_MAX + 1
    assert sessions.lookup(values[-1], [one, other]) is one
    assert sessions.lookup(values[0], [one, other]) is None
    assert sessions.lookup(first, [one, other]) is other
    assert len(set(values)) == len(values)
    clock.now += SESSION_TTL_S
    assert sessions.lookup(first, [one, other]) is None
    sessions.open(one)
    assert len(sessions) == 1


def test_event_stream_accepts_a_key_in_the_query(admin_api: AdminHarness) -> None:
    """EventSource cannot send headers."""
    session = sign_in(admin_api, "read")
    headers = {"Cookie": session["Cookie"]}

    path = f"/v1/events?{KEY_PARAM}={session[KEY_HEADER]}"
    status, code = send_headers(admin_api, "GET", path, None, headers)

    assert (status, code) == (200, "")


@pytest.mark.parametrize("by", ["token", "cookie", "closed session", "lesser role"])
def test_event_stream_ends_when_its_token_is_revoked(admin_api: AdminHarness, by: str) -> None:
    headers: dict[str, Any] = bearer("read")
    if by in ("cookie", "closed session"):
        headers = sign_in(admin_api, "read")
    connection = http.client.HTTPConnection("127.0.0.1", admin_api.port, timeout=WAIT_TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request("GET", "/v1/events", headers=headers)
        with contextlib.closing(connection.getresponse()) as response:
            assert response.status == 200
            if by == "closed session":
                admin_api.ask("DELETE", "/v1/session", **headers)
            else:
                left = [each for each in tokens() if each.name != "read"]
                if by == "lesser role":
                    register = Token(name="read", token=TOKENS["read"], role="register", upstreams=["app"])
                    left.append(register)
                admin_api.instance.config = with_admin(admin_api.instance.config, tokens=left)
            rest = response.read().decode()

    assert rest.rstrip().splitlines()[-3] == "event: closed"
    assert '"reason":"unauthorized"' in rest


def test_event_stream_survives_changes_to_other_tokens(admin_api: AdminHarness) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", admin_api.port, timeout=WAIT_TIMEOUT_S)
    with contextlib.closing(connection):
        connection.request("GET", "/v1/events", headers=bearer("read"))
        with contextlib.closing(connection.getresponse()) as response:
            left = [each for each in tokens() if each.name in ("read", "write")]
            admin_api.instance.config = with_admin(admin_api.instance.config, tokens=left)
            began = time.monotonic()
            weight = 1
            while time.monotonic() < began + 2 * TICK_S:
                weight += 1
                admin_api.ask("PATCH", FIRST, {"weight": weight}, **bearer("write"))
                assert any(line.startswith(b"data: ") for line in response), "the stream has ended"
