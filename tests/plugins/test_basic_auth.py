"""basic_auth: authentication, hashing cost and malformed credentials."""

import asyncio
import base64
import os
import sys
import threading
from pathlib import Path
from typing import Any

import argon2
import bcrypt
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import OperatorError
from lb.plugin import Plugin
from lb.testing import FakeContext, Outcome, call, call_async, make

PLUGIN = Path(__file__).parents[2] / "plugins" / "basic_auth.py"
THREADS, WAITING = 1, 32


def bcrypted(password: str, cost: int = 4) -> str:
    return bcrypt.hashpw(password.encode()[:72], bcrypt.gensalt(cost)).decode()


def argoned(password: str) -> str:
    return argon2.PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash(password)


USERS = {"alice": bcrypted("wonder:land"), "Zoë": argoned("pä$$")}


def made(bench: FakeContext | None = None, **config: Any) -> Plugin[Any]:
    if "file" not in config:
        config.setdefault("users", USERS)
    return make(PLUGIN, config, bench or FakeContext())


def field(name: str, password: str, scheme: str = "Basic") -> str:
    return f"{scheme} {base64.b64encode(f'{name}:{password}'.encode()).decode()}"


def ask(plugin: Plugin[Any], authorization: str, more: str = "") -> Outcome:
    return call(plugin, f"GET /\nAuthorization: {authorization}{more}")


def status(plugin: Plugin[Any], name: str, password: str) -> int:
    return ask(plugin, field(name, password)).received.status


# --- Authentication ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "password", "expected"),
    [
        ("alice", "wonder:land", 200),
        ("Zoë", "pä$$", 200),
        ("alice", "wonder", 401),
        ("alice", "", 401),
        ("Alice", "wonder:land", 401),
        ("bob", "wonder:land", 401),
        ("", "wonder:land", 401),
        ("Zoë", "wonder:land", 401),
    ],
)
def test_names_and_passwords(name: str, password: str, expected: int) -> None:
    assert status(made(), name, password) == expected


def test_exempt_request_gets_no_user_header() -> None:
    plugin = made(exempt=["10.0.0.0/8"], user_header="X-User")

    inside = call(plugin, "GET /\nX-User: alice", client="10.1.2.3").sent

    assert inside is not None
    assert "x-user" not in inside.headers
    assert call(plugin, "GET /", client="10.1.2.3", client_is_verified=False).received.status == 401
    assert call(plugin, "GET /", client="192.0.2.1").received.status == 401


@pytest.mark.parametrize(
    "given",
    [
        "Basic",
        "Basic !!!",
        "Basic YWxpY2U",
        "Bearer " + base64.b64encode(b"alice:wonder:land").decode(),
        "Basic " + base64.b64encode(b"alice").decode(),
        "Basic " + base64.b64encode(b"alice\x00:wonder:land").decode(),
        "Basic " + base64.b64encode(b"alice:wonder:land\x00").decode(),
        "Basic " + base64.b64encode(b"alice:" + b"x" * 3000).decode(),
        field("alice", "wonder:land") + "\nAuthorization: " + field("alice", "wonder:land"),
    ],
    ids=["empty", "odd", "cut", "bearer", "no colon", "control", "zero", "long", "twice"],
)
def test_malformed_credentials_return_401(given: str) -> None:
    assert ask(made(), given).received.status == 401


@given(st.text(st.characters(codec="latin-1", exclude_categories=["Cc"])))
def test_arbitrary_authorization_header_never_raises(given: str) -> None:
    outcome = call(PLUGIN, "GET /\nAuthorization: Basic " + given, config={"users": USERS})

    assert outcome.received.status == 401


def test_scheme_is_case_insensitive() -> None:
    assert ask(made(), field("alice", "wonder:land", "bAsIc")).received.status == 200


def test_long_password_is_truncated_to_the_bcrypt_limit() -> None:
    plugin = made(users={"a": bcrypted("x" * 72)})

    assert status(plugin, "a", "x" * 100) == 200
    assert status(plugin, "a", "x" * 71) == 401


def test_missing_credentials_return_a_challenge() -> None:
    outcome = call(made(realm='the "back" room'))

    assert outcome.received.status == 401
    expected = 'Basic realm="the \\"back\\" room", charset="UTF-8"'
    assert outcome.received.headers.get("WWW-Authenticate") == expected
    assert outcome.sent is None


def test_user_header_is_set_and_cannot_be_spoofed() -> None:
    plugin = made(user_header="x-user", strip=True)
    for _ in range(2):  # The second request uses the cache.
        outcome = ask(plugin, field("Zoë", "pä$$"), "\nX-User: admin")
        assert outcome.sent is not None
        assert outcome.sent.headers.all("x-user") == ["Zoë".encode().decode("latin-1")]
        assert "authorization" not in outcome.sent.headers


def test_authorization_header_is_forwarded_by_default() -> None:
    outcome = ask(made(), field("alice", "wonder:land"))

    assert outcome.sent is not None
    assert outcome.sent.headers.get("authorization") == field("alice", "wonder:land")


# --- Hashing cost -----------------------------------------------------------------------------


def test_valid_credentials_are_cached_temporarily() -> None:
    bench = FakeContext()
    plugin = made(bench, cache_ttl="60s")
    for _ in range(3):
        assert status(plugin, "alice", "wonder:land") == 200
    assert bench.counts["verified"] == 1

    bench.time += 61
    assert status(plugin, "alice", "wonder:land") == 200
    assert bench.counts["verified"] == 2


def test_invalid_credentials_are_not_cached() -> None:
    bench = FakeContext()
    plugin = made(bench)
    for _ in range(2):
        assert status(plugin, "alice", "wonderland") == 401

    assert (bench.counts["verified"], bench.counts["refused"]) == (2, 2)


def test_an_unknown_name_costs_a_hash_too() -> None:
    bench = FakeContext()
    plugin = made(bench)

    assert status(plugin, "bob", "wonder:land") == 401
    assert bench.counts["verified"] == 1


def test_unknown_user_is_rejected_with_another_users_password() -> None:
    plugin = made(users={"alice": bcrypted("x")})

    assert [status(plugin, f"bob{number}", "x") for number in range(5)] == [401] * 5


async def test_hashing_does_not_block_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    plugin = made(users={"alice": bcrypted("x", 4)})
    loop, check_password = asyncio.get_running_loop(), bcrypt.checkpw
    loop_ran = threading.Event()

    def check_once_the_loop_has_run(password: bytes, hashed: bytes) -> bool:
        loop.call_soon_threadsafe(loop_ran.set)
        return loop_ran.wait(30) and check_password(password, hashed)

    monkeypatch.setattr(bcrypt, "checkpw", check_once_the_loop_has_run)

    outcome = await call_async(plugin, f"GET /\nAuthorization: {field('alice', 'x')}")

    assert outcome.received.status == 200
    assert loop_ran.is_set()


async def test_concurrent_requests_with_the_same_credentials_share_one_hash() -> None:
    bench = FakeContext()
    plugin = made(bench, users={"alice": bcrypted("x", 8)})
    request = f"GET /\nAuthorization: {field('alice', 'x')}"

    outcomes = await asyncio.gather(*(call_async(plugin, request) for _ in range(10)))

    assert {outcome.received.status for outcome in outcomes} == {200}
    assert bench.counts["verified"] == 1


async def test_cancelled_request_does_not_cancel_a_shared_hash() -> None:
    plugin = made(users={"alice": bcrypted("x", 8)})
    request = f"GET /\nAuthorization: {field('alice', 'x')}"
    first, second = (asyncio.ensure_future(call_async(plugin, request)) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()

    assert (await second).received.status == 200


async def test_too_many_concurrent_hashes_return_503() -> None:
    bench = FakeContext()
    plugin = made(bench, users={"alice": bcrypted("x", 6)}, concurrent_max=THREADS)
    requests = [f"GET /\nAuthorization: {field('alice', str(n))}" for n in range(50)]

    outcomes = await asyncio.gather(*(call_async(plugin, request) for request in requests))

    statuses = [outcome.received.status for outcome in outcomes]
    assert statuses.count(401) == THREADS + WAITING
    assert statuses.count(503) == 50 - THREADS - WAITING == bench.counts["busy"]
    assert all(
        outcome.received.headers.get("Retry-After") for outcome in outcomes if outcome.received.status == 503
    )
    right = await call_async(plugin, f"GET /\nAuthorization: {field('alice', 'x')}")
    assert right.received.status == 200, "those that waited are through"


async def test_guessing_client_does_not_delay_other_clients() -> None:
    bench = FakeContext()
    plugin = made(bench, users={"alice": bcrypted("x", 6), "bob": bcrypted("y", 6)}, concurrent_max=1)
    assert (await call_async(plugin, f"GET /\nAuthorization: {field('alice', 'x')}")).received.status == 200
    bench.time += 3600  # The cache entry has expired, but the credentials are still recognized.

    def asks(name: str, password: str, client: str) -> asyncio.Future[Outcome]:
        request = f"GET /\nAuthorization: {field(name, password)}"
        return asyncio.ensure_future(call_async(plugin, request, client=client))

    order: list[str] = []

    def guess(count: int) -> list[asyncio.Future[Outcome]]:
        made = [asks("alice", f"{len(order)}-{n}", f"2001:db8:0:{n:x}::1") for n in range(count)]
        for each in made:
            each.add_done_callback(lambda _: order.append("guess"))
        return made

    guesses = guess(40)
    await asyncio.sleep(0)
    bob, alice = asks("bob", "y", "10.0.0.2"), asks("alice", "x", "10.0.0.1")
    for name, future in (("bob", bob), ("alice", alice)):
        future.add_done_callback(lambda _, name=name: order.append(name))  # type: ignore[misc]
    await asyncio.sleep(0)
    guesses += [asks("alice", f"more-{n}", f"2001:db8:0:{n + 40:x}::1") for n in range(40)]

    assert {(await alice).received.status, (await bob).received.status} == {200}
    assert order.index("alice") < order.index("bob")
    statuses = [(await each).received.status for each in guesses]
    assert statuses.count(503) == bench.counts["busy"] > 40


async def test_slow_verification_returns_503_and_a_retry_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    """With two-second hashes and many guessing clients, no hook may exceed its timeout."""
    bench, gate = FakeContext(), threading.Event()
    plugin = made(bench, users={"alice": bcrypted("x")}, concurrent_max=1)
    module = sys.modules[type(plugin).__module__]
    matches = module.verify_password
    monkeypatch.setattr(module, "WAIT_S", 0.05)
    monkeypatch.setattr(module, "verify_password", lambda *what: gate.wait(20) and matches(*what))
    requests = [f"GET /\nAuthorization: {field('alice', password)}" for password in "abcx"]

    outcomes = await asyncio.gather(*(call_async(plugin, request) for request in requests))

    assert [outcome.received.status for outcome in outcomes] == [503] * 4
    assert outcomes[0].received.headers.get("Retry-After") == "2"
    gate.set()
    async with asyncio.timeout(20):
        while (await call_async(plugin, requests[-1])).received.status != 200:
            pass
    assert bench.counts["verified"] == 4, "no hash was computed twice"
    plugin.stop()


def test_verified_credentials_are_shared_between_workers() -> None:
    one, other = FakeContext(), FakeContext()
    other.tables = one.tables
    assert status(made(one), "alice", "wonder:land") == 200
    assert status(made(other), "alice", "wonder:land") == 200
    assert status(made(other), "alice", "wonder") == 401
    changed = {"alice": bcrypted("other")}
    assert status(made(other, users=changed), "alice", "wonder:land") == 401
    assert (one.counts["verified"], other.counts["verified"]) == (1, 2)


def test_hash_error_does_not_affect_other_users(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise requests for a user with a truncated hash could lock out all other users."""
    plugin = made(users={"alice": bcrypted("x"), "bob": argoned("y")[:-41]})
    assert [status(plugin, "bob", "y") for _ in range(3)] == [503] * 3
    assert status(plugin, "alice", "x") == 200
    with monkeypatch.context() as patch:
        patch.setattr("threading.Thread.start", _no_thread)
        fresh = made(users={"alice": bcrypted("x")}, concurrent_max=1)
        assert [status(fresh, "alice", "x") for _ in range(3)] == [503] * 3
    assert status(fresh, "alice", "x") == 200
    plugin.stop()
    fresh.stop()
    assert len([text for text in caplog.messages if "cannot verify a password" in text]) == 2


def _no_thread(_: threading.Thread) -> None:
    raise RuntimeError("can't start new thread")


# --- The file ---------------------------------------------------------------------------------


def run_periodic_tasks(bench: FakeContext) -> None:
    for seconds, look in bench.periodic:
        assert seconds == 1.0
        look()


def replace(file: Path, text: str) -> None:
    new = file.with_suffix(".new")
    new.write_text(text)
    os.replace(new, file)


def test_changed_file_is_reloaded(tmp_path: Path) -> None:
    file = tmp_path / "users"
    file.write_text(f"# ours\n\nalice:{bcrypted('one')}\r\nZoë:{argoned('two')}\n")
    bench = FakeContext()
    plugin = made(bench, file=str(file))
    assert status(plugin, "alice", "one") == 200
    assert status(plugin, "Zoë", "two") == 200

    replace(file, f"alice:{bcrypted('other')}\n")
    assert status(plugin, "alice", "one") == 200, "not looked at yet"
    run_periodic_tasks(bench)
    assert status(plugin, "alice", "one") == 401, "nor remembered"
    assert status(plugin, "alice", "other") == 200
    assert status(plugin, "Zoë", "two") == 401


@pytest.mark.parametrize("text", [None, "alice\n", "alice:secret\n", "a:\x00\n"])
def test_invalid_file_keeps_the_previous_users(
    tmp_path: Path, text: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "users"
    file.write_text(f"alice:{bcrypted('one')}\n")
    bench = FakeContext()
    plugin = made(bench, file=str(file))
    if text is None:
        file.unlink()
    else:
        replace(file, text)

    run_periodic_tasks(bench)
    run_periodic_tasks(bench)

    assert status(plugin, "alice", "one") == 200
    records = [record for record in caplog.records if record.levelname == "ERROR"]
    assert len(records) == 1, "once"
    assert str(file) in records[0].getMessage()
    replace(file, f"alice:{bcrypted('two')}\n")
    run_periodic_tasks(bench)
    assert status(plugin, "alice", "two") == 200


def test_byte_order_mark_is_not_part_of_the_first_name(tmp_path: Path) -> None:
    file = tmp_path / "users"
    file.write_text(f"alice:{bcrypted('one')}\n", encoding="utf-8-sig")

    assert status(made(file=str(file)), "alice", "one") == 200


def test_empty_file_rejects_all_users(tmp_path: Path) -> None:
    file = tmp_path / "users"
    file.write_text("")

    assert status(made(file=str(file)), "alice", "one") == 401


ALICE, BOB = (f"{name}:{bcrypted(name)}\n" for name in ("alice", "bob"))


@pytest.mark.parametrize(
    ("text", "admitted"),
    [
        pytest.param(BOB + "typo\n", ["bob"], id="removed"),
        pytest.param("typo\n" + BOB.strip(), ["bob"], id="removed, without a final line break"),
        pytest.param(f"alice:{bcrypted('new')}\n{BOB}typo\n", ["bob"], id="replaced"),
        pytest.param(f"alice:{{SHA}}abc=\n{BOB}", ["bob"], id="replaced by an unknown hash"),
        pytest.param(f"{ALICE}{BOB}alice:{bcrypted('new')}\n", ["bob"], id="two lines"),
        pytest.param(f"{ALICE}{BOB}alice:{bcrypted('new')}\n{ALICE}", ["bob"], id="three lines"),
        pytest.param(f"<<<<<<< a\n{ALICE}=======\n{ALICE}{BOB}", ["alice", "bob"], id="the same line twice"),
        pytest.param(f"{ALICE}{BOB}carol:{bcrypted('carol')}\ntypo\n", ["alice", "bob"], id="added"),
        pytest.param("<html>Error: 502</html>\n", ["alice", "bob"], id="error page"),
        pytest.param(ALICE + BOB[:20], ["alice", "bob"], id="cut off"),
        pytest.param(f"alice:{bcrypted('new')}\nb", ["bob"], id="replaced and cut off"),
    ],
)
def test_invalid_file_revokes_but_never_admits(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, text: str, admitted: list[str]
) -> None:
    file, bench = tmp_path / "users", FakeContext()
    file.write_text(ALICE + BOB)
    basic = made(bench, file=str(file))
    assert status(basic, "alice", "alice") == 200  # It is now cached.

    replace(file, text)
    run_periodic_tasks(bench)

    assert [name for name in ("alice", "bob", "carol") if status(basic, name, name) == 200] == admitted
    assert status(basic, "alice", "new") == 401
    assert "reload failed" in caplog.text


@pytest.mark.parametrize(
    "hash_",
    [  # Generated with `openssl passwd`.
        "$1$abc$iCQ2D3nhptRYi27fDYv2s1",
        "$5$rounds=1000$abc$Mz4DiYKTnNKbZLo/mIp3d8Y4aQBhv3uhSwxLDy55/Y8",
        "$6$abc$IdWKNKTJEb8LxY7CGg8YBXlvtfZzFw7Mp/r6niK9YB2mdvgY..TKjv1T..8RadRt2qvUHYRLr/TsVArtr91iR1",
    ],
    ids=["MD5", "SHA-256", "SHA-512"],
)
def test_password_file_of_nginx_works(tmp_path: Path, hash_: str) -> None:
    file = tmp_path / "users"
    file.write_bytes(b"# B\xfcro\r\n" + f"alice:{hash_}:Staff: sales\r\n".encode())
    basic = made(file=str(file))

    assert [status(basic, "alice", each) for each in ("secret", "Secret", "x" * 1000)] == [200, 401, 401]


def test_htpasswd_default_hash_is_accepted_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    users = {  # Generated with `openssl passwd -apr1`.
        "alice": "$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/",
        "bob": "$apr1$x$IvoVrqqic3TU9DxEs5shC.",
    }
    basic = made(users=users)
    assert status(basic, "alice", "secret") == 200
    assert status(basic, "alice", "Secret") == 401
    assert status(basic, "bob", "a password of more than sixteen letters") == 200
    assert "2 of 2 password hashes use $apr1$" in caplog.text


# --- Settings ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({}, "exactly one of `file` and `users`"),
        ({"users": {}}, "exactly one of `file` and `users`"),
        ({"users": USERS, "file": "/x"}, "exactly one of `file` and `users`"),
        ({"users": {"a": "secret"}}, "users.a: the hash is neither bcrypt nor argon2"),
        ({"users": {"a": "$apr1$x$y"}}, "lb hash-password"),
        ({"users": {"a": bcrypted("x").replace("$04$", "$20$")}}, "cost"),
        ({"users": {"a": f"$5$rounds=99999999$salt${'a' * 43}"}}, "rounds"),
        ({"users": {"a": "$argon2id$v=19$m=8"}}, "incomplete"),
        ({"users": {"a": argoned("x").replace("m=8", "m=99999999")}}, "too much"),
        ({"users": {"a:b": bcrypted("x")}}, "colon"),
        ({"users": USERS, "realm": "ä"}, "realm"),
        ({"users": USERS, "concurrent_max": 0}, "concurrent_max"),
        ({"users": USERS, "user_header": "x-forwarded-for"}, "Accord manages this header"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "cannot be read: No such file"),
        ("a:b\n", ":1: the hash is neither"),
        (f"a:{bcrypted('x')}\na:{bcrypted('y')}\n", ":2: duplicate user name"),
        (":x\n", ":1: a user name"),
        ("a\0:\0b\0\n\0", ":1: the file is not UTF-8"),
    ],
)
def test_a_bad_file_refuses_the_reload(tmp_path: Path, text: str | None, message: str) -> None:
    file = tmp_path / "users"
    if text is not None:
        file.write_text(text)

    with pytest.raises(ValueError, match=message):
        made(file=str(file))


def test_no_message_shows_a_hash(tmp_path: Path) -> None:
    with pytest.raises(OperatorError) as caught:
        make(PLUGIN, {"users": {"a": "very-secret"}})

    assert "very-secret" not in str(caught.value.message)
