"""jwt: token validation, caching and the claims passed to the backend."""

import hashlib
import hmac
import json
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.builtin.jwt.hooks import has_token_form
from lb.errors import OperatorError
from lb.http.header_lists import COOKIES_MAX
from lb.testing import FakeContext, call, make
from plugins.jwt_harness import (
    PLUGIN,
    SECRET,
    RelativeTime,
    ask,
    encode_segment,
    jwk,
    jwt,
    make_plugin,
    pem,
    rejection_reason,
    resolve_times,
    secret_token,
    status,
    token,
    unsigned_token,
)

# --- Token validation -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "algorithm"),
    [
        ("RSA", "RS256"), ("RSA", "RS512"), ("RSA", "PS384"), ("P-256", "ES256"),
        ("P-384", "ES384"), ("P-521", "ES512"), ("secp256k1", "ES256K"), ("Ed25519", "EdDSA"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("source", ["key_file", "jwks_file"])
def test_public_key_algorithms_are_verified(kind: str, algorithm: str, source: str, tmp_path: Path) -> None:
    file = tmp_path / "keys"
    content = {"key_file": pem(kind), "jwks_file": json.dumps({"keys": [jwk(kind, "1")]})}
    file.write_text(content[source])
    config: dict[str, Any] = {source: str(file), "algorithms": [algorithm]}
    plugin = make_plugin(**config)

    assert status(plugin, token(None, kind, algorithm, kid="1")) == 200
    other = "RSA" if kind != "RSA" else "P-256"
    assert status(plugin, token(None, other, "RS256" if kind != "RSA" else "ES256", kid="1")) == 401


@given(st.lists(st.text("aZ9-_") | st.text("a=+/ \né", max_size=2), max_size=4).map(".".join))
def test_a_token_has_three_parts_in_base64(text: str) -> None:
    assert has_token_form(text) == bool(re.fullmatch(r"[\w-]+\.[\w-]*\.[\w-]+", text, re.ASCII))


def test_a_public_key_never_serves_as_a_secret() -> None:
    secret = "ssh-ed25519 " + "A" * 68
    plugin = make_plugin(secret=secret)
    text = unsigned_token({"alg": "HS256"}).removesuffix(".")
    signature = encode_segment(hmac.digest(secret.encode(), text.encode(), "sha256"))

    for _ in range(2):
        assert rejection_reason(plugin, f"{text}.{signature}") == "the token is malformed"


@pytest.mark.parametrize("algorithm", ["HS256", "HS384", "HS512"])
def test_hmac_algorithms_are_verified(algorithm: str) -> None:
    plugin = make_plugin(algorithms=[algorithm])

    assert status(plugin, secret_token(algorithm=algorithm)) == 200
    wrong = jwt.encode(resolve_times({}), jwt.Key.load("t" * 64, algorithm))
    assert rejection_reason(plugin, wrong) == "the signature is invalid"


@pytest.mark.parametrize("word", ["none", "None", "NONE", "", "HS256", "RS384", 5, ["RS256"], None])
def test_a_token_does_not_choose_its_algorithm(word: object, tmp_path: Path) -> None:
    file = tmp_path / "key.pem"
    file.write_text(pem("RSA"))
    plugin = make_plugin(key_file=str(file))

    for signature in (b"", b"x" * 32):
        assert status(plugin, unsigned_token({"alg": word, "typ": "JWT"}, signature)) == 401


def test_public_key_is_not_accepted_as_an_hmac_key(tmp_path: Path) -> None:
    """Algorithm confusion: the token is signed with HMAC, using the public key's PEM as the key."""
    file = tmp_path / "key.pem"
    file.write_text(pem("RSA"))
    forged = unsigned_token({"alg": "HS256", "typ": "JWT"}).rstrip(".")
    mac = hmac.digest(pem("RSA").encode(), forged.encode(), hashlib.sha256)
    forged += "." + encode_segment(mac)

    assert (
        rejection_reason(make_plugin(key_file=str(file)), forged) == "the signature algorithm is not allowed"
    )


@pytest.mark.parametrize(
    ("config", "claims", "expected"),
    [
        ({}, {"exp": RelativeTime(-60)}, "the token has expired"),
        ({"leeway": "60s"}, {"exp": RelativeTime(-30)}, None),
        ({"leeway": "0s"}, {"exp": RelativeTime(-5)}, "the token has expired"),
        ({}, {"nbf": RelativeTime(600)}, "the token is not valid yet"),
        ({}, {"iat": RelativeTime(600)}, "the token is not valid yet"),
        ({}, {"exp": "soon"}, "the token is malformed"),
        ({"require": ["exp", "tenant"]}, {}, "a required claim is missing"),
        ({"require": ["exp", "tenant"]}, {"tenant": "t"}, None),
        ({"issuer": ["a", "b"]}, {"iss": "b"}, None),
        ({"issuer": "a"}, {"iss": "b"}, "the token is from a different issuer"),
        ({"issuer": "a"}, {}, "the token is from a different issuer"),
        ({"issuer": "a"}, {"iss": ["a"]}, "the token is from a different issuer"),
        ({}, {"exp": 1e400}, "the token is malformed"),
        ({}, {"exp": [1]}, "the token is malformed"),
        ({"audience": "x"}, {"aud": {"x": 1}}, "the token is for a different audience"),
        ({"audience": ["x", "y"]}, {"aud": "y"}, None),
        ({"audience": "x"}, {"aud": ["w", "x"]}, None),
        ({"audience": "x"}, {"aud": "y"}, "the token is for a different audience"),
        ({"audience": "x"}, {}, "a required claim is missing"),
        ({}, {"aud": "y"}, "the token is for a different audience"),
        ({}, {"sub": 7}, None),
    ],
)
def test_claims_are_validated(config: dict[str, Any], claims: dict[str, Any], expected: str | None) -> None:
    plugin = make_plugin(**config)

    if expected is None:
        assert status(plugin, secret_token(claims)) == 200
    else:
        assert rejection_reason(plugin, secret_token(claims)) == expected


def test_token_without_expiry_is_refused_unless_allowed() -> None:
    endless = jwt.encode({"sub": "alice"}, jwt.Key.load(SECRET, "HS256"))

    assert rejection_reason(make_plugin(), endless) == "a required claim is missing"
    assert status(make_plugin(require=[]), endless) == 200


@pytest.mark.parametrize(
    "odd",
    [
        "", ".", "..", "a.b", "a.b.c", "a.b.c.d", "x" * 10_000, "ä.ö.ü",
        unsigned_token({"alg": "HS256", "crit": ["x"]}, b"s"),
        unsigned_token({"alg": "HS256", "b64": False}, b"s"),
        unsigned_token({"alg": "HS256", "kid": ["x"]}, b"s"),
        f"{encode_segment(b'[' * 5000)}.e30.c2ln",
        f"{encode_segment(b'9' * 5000)}.e30.c2ln",
        f"{encode_segment(b'7')}.e30.c2ln",
    ],
    ids=range(14),
)  # fmt: skip
def test_malformed_token_is_refused_without_raising(odd: str) -> None:
    assert rejection_reason(make_plugin(), odd) in (
        "the token is not a JWT",
        "the token is malformed",
        "the signature is invalid",
    )


@pytest.mark.parametrize("algorithm", ["HS256", "HS512"], ids=["allowed", "other algorithm"])
def test_malformed_payload_is_reported_whatever_the_header_says(algorithm: str) -> None:
    header, _, signature = secret_token(algorithm=algorithm).split(".")

    assert rejection_reason(make_plugin(), f"{header}.A.{signature}") == "the token is malformed"


def test_header_of_several_tokens_is_read_once_and_without_a_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    read: list[str] = []
    original = jwt.get_unverified_header

    def spy(text: str) -> Any:
        read.append(text)
        return original(text)

    monkeypatch.setattr(jwt, "get_unverified_header", spy)
    plugin = make_plugin()

    assert [status(plugin, secret_token({"sub": name})) for name in "ab"] == [200, 200]
    assert read == [secret_token().partition(".")[0] + ".."]


@given(st.data())
def test_tampered_token_is_refused(data: st.DataObject) -> None:
    good = secret_token()
    # The last base64 character of a segment may contain unused bits.
    at = data.draw(st.integers(0, len(good) - 2).filter(lambda at: good[at + 1] != "."))
    # The token changes with the time, so the draw must not depend on its letters.
    letter = [each for each in "abcXYZ019-_" if each != good[at]][data.draw(st.integers(0, 9))]

    assert status(make_plugin(), good[:at] + letter + good[at + 1 :]) == 401


# --- Token location and forwarding ------------------------------------------------------------


def test_missing_token_returns_a_challenge() -> None:
    outcome = call(make_plugin(realm="a pi"))

    assert outcome.received.status == 401
    assert outcome.received.headers.get("WWW-Authenticate") == 'Bearer realm="a pi"'


@pytest.mark.parametrize(
    ("config", "head", "expected"),
    [
        ({}, "authorization: bearer {}", 200),
        ({}, "Authorization: {}", 401),
        ({}, "Authorization: Basic {}", 401),
        ({}, "Authorization: Bearer {}\nAuthorization: Bearer {}", 401),
        ({}, "Cookie: token={}", 401),
        ({"cookie": "token"}, "Cookie: a=b; token={}", 200),
        ({"cookie": "token"}, "Authorization: Basic YTpi\nCookie: token={}", 200),
        ({"cookie": "token"}, "Authorization: Bearer x\nCookie: token={}", 401),
        ({"header": "x-token"}, "X-Token: {}", 200),
        ({"header": "x-token"}, "X-Token: Bearer {}", 200),
        ({"header": "x-token"}, "Authorization: Bearer {}", 401),
    ],
)
def test_token_is_read_from_the_configured_location(config: dict[str, Any], head: str, expected: int) -> None:
    plugin = make_plugin(**config)
    request = "GET /\n" + head.replace("{}", secret_token())

    assert [call(plugin, request).received.status for _ in range(2)] == [expected, expected]


def test_claims_become_headers_that_clients_cannot_spoof() -> None:
    names = {
        "sub": "x-user",
        "admin": "x-admin",
        "roles": "x-roles",
        "level": "x-level",
        "who": "x-who",
        "not": "x-not",
    }
    plugin = make_plugin(claims=names)
    good = secret_token({"admin": True, "roles": ["a", "b"], "level": 3, "who": {"ä": 1}, "sub": "Zoë"})
    forged = "".join(f"\n{name}: forged" for name in names.values())
    for _ in range(2):  # The second request uses the cache.
        sent = ask(plugin, good, forged).sent
        assert sent is not None
        assert sent.user == "Zoë"
        assert {name: sent.headers.all(name) for name in names.values()} == {
            "x-user": ["Zoë".encode().decode("latin-1")],
            "x-admin": ["true"],
            "x-roles": ["a,b"],
            "x-level": ["3"],
            "x-who": ['{"\\u00e4":1}'],
            "x-not": [],
        }


@pytest.mark.parametrize("value", ["a\r\nx-admin: 1", "a\0", pytest.param("x" * 17_000, id="long"), "\x7f"])
def test_token_with_a_claim_invalid_in_a_header_is_refused(value: str) -> None:
    assert rejection_reason(make_plugin(claims={"sub": "x-user"}), secret_token({"sub": value})) == (
        "a token claim cannot be passed to the backend in a header: its value is too long or has a "
        "forbidden character"
    )


@pytest.mark.parametrize("verified", [False, "false"])
@pytest.mark.parametrize("accept", [False, True])
def test_unverified_email_address_is_used_only_on_request(verified: object, accept: bool) -> None:
    bearer = secret_token({"email": "ann@example.com", "email_verified": verified})
    plugin = make_plugin(claims={"email": "x-email"}, accept_unverified_email=accept)

    sent = ask(plugin, bearer, "\nX-Email: forged").sent

    assert sent is not None
    assert sent.identity is not None
    expected = "ann@example.com" if accept else None
    assert (sent.headers.get("x-email"), sent.identity.claims.get("email")) == (expected, expected)
    assert status(make_plugin(require=["email"], accept_unverified_email=accept), bearer) == (
        200 if accept else 401
    )


def test_list_claim_containing_commas_is_passed_as_json() -> None:
    sent = ask(make_plugin(claims={"roles": "x-roles"}), secret_token({"roles": ["a,b", "c"]})).sent

    assert sent is not None
    assert sent.headers.get("x-roles") == '["a,b","c"]'


@pytest.mark.parametrize("strip", [True, False])
def test_token_is_forwarded_unless_stripped(strip: bool) -> None:
    sent = ask(make_plugin(strip=strip), secret_token()).sent

    assert sent is not None
    assert ("authorization" in sent.headers) is not strip


def test_valid_token_is_cached_until_it_expires() -> None:
    bench = FakeContext()
    plugin = make_plugin(bench)
    good = secret_token({"exp": RelativeTime(600)})
    for _ in range(3):
        assert status(plugin, good) == 200
    assert bench.counts["verified"] == 1

    bench.time += 580
    assert status(plugin, good) == 200
    assert bench.counts["verified"] == 1
    # By this clock the expiry and leeway have passed, so the token is verified again.
    bench.time += 40
    assert status(plugin, good) == 200
    assert bench.counts["verified"] == 2


def test_invalid_token_is_not_cached() -> None:
    bench = FakeContext()
    plugin = make_plugin(bench)
    for _ in range(2):
        assert status(plugin, secret_token({"exp": RelativeTime(-60)})) == 401

    assert bench.counts["refused"] == 2


# --- Settings ---------------------------------------------------------------------------------

HS: dict[str, Any] = {"algorithms": ["HS256"], "secret": SECRET}


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"secret": SECRET}, "algorithms"),
        ({"algorithms": [], "secret": SECRET}, "at least one"),
        ({"algorithms": ["none"], "secret": SECRET}, "none"),
        ({"algorithms": ["HS256"]}, "exactly one"),
        ({**HS, "jwks_file": "/x"}, "exactly one"),
        ({"algorithms": ["HS256"], "secret": "short"}, "at least 32"),
        ({"algorithms": ["HS512"], "secret": "s" * 63}, "at least 64"),
        ({"algorithms": ["RS256"], "secret": SECRET}, "RS256 signatures cannot be verified with secret"),
        ({"algorithms": ["RS256", "HS256"], "key_file": "/x"}, "HS256 signatures cannot be"),
        ({"algorithms": ["RS256"], "jwks_url": "login.example.com"}, "is not a valid URL"),
        ({"algorithms": ["RS256"], "jwks_url": "ftp://a/b"}, "is not a valid URL"),
        ({"algorithms": ["RS256"], "jwks_url": "http://[::1"}, "is not a valid URL"),
        ({"algorithms": ["RS256"], "jwks_url": "https://a/", "refresh": "1s"}, "at least 30s"),
        ({**HS, "claims": {"sub": "host"}}, "Accord manages this header"),
        ({**HS, "realm": "\n"}, "realm"),
    ],
)
def test_invalid_config_is_refused(config: dict[str, Any], message: str) -> None:
    with pytest.raises(OperatorError, match=message):
        make(PLUGIN, config)


@pytest.mark.parametrize(
    ("fields", "sent"),
    [
        ("Cookie: a=1; login={mine}; login={forged}; b=2", "a=1; login={mine}; b=2"),
        ("Cookie: login={mine}\nCookie: LOGIN={forged}", "login={mine}"),
        ("Cookie: login={mine}; a=1, login={forged}; b=2 login={forged}", "login={mine}"),
        ("Cookie: login={mine}; log%69n={forged}; relogin=1", "login={mine}; relogin=1"),
        ("Cookie: login={mine}; a=%%20LOGIN={forged}; b=1", "login={mine}; b=1"),
        pytest.param(
            "Cookie: login={mine}" + ";a" * 300 + ";log%69n={forged}",
            "login={mine}" + ";a" * (COOKIES_MAX - 1),
            id="behind many cookies",
        ),
        ("Authorization: Basic YTpi\nCookie: login={mine}", "login={mine}"),
        ("Authorization: Bearer {mine}\nCookie: login={forged}", None),
        ("Authorization: Bearer {mine}\nCookie: login={mine}; a=1", "login={mine}; a=1"),
    ],
)
def test_only_the_verified_token_is_forwarded(fields: str, sent: str | None) -> None:
    tokens = {"mine": secret_token(), "forged": unsigned_token({"alg": "none"})}

    outcome = call(make_plugin(cookie="login"), "GET /\n" + fields.format(**tokens))

    assert outcome.sent is not None
    cookies = outcome.sent.headers.all("cookie")
    assert "; ".join(cookies) == (sent or "").format(**tokens)


def test_second_token_under_another_scheme_is_refused() -> None:
    cookie = f"\nCookie: login={secret_token()}"
    for scheme in ("JWT ", "Bearer\t", "", 'Token token="'):
        request = f"GET /\nAuthorization: {scheme}{unsigned_token({'alg': 'none'})}{cookie}"
        assert call(make_plugin(cookie="login"), request).received.status == 401


@pytest.mark.parametrize("name", ["access_token", "%61ccess%5Ftoken", "a=1;Access_Token", "a=%&access_token"])
def test_different_token_in_the_query_is_refused(name: str) -> None:
    mine = secret_token()
    bearer = f"\nAuthorization: Bearer {mine}"

    assert call(make_plugin(), f"GET /?{name}=other{bearer}").received.status == 401
    assert call(make_plugin(), f"GET /?{name}={mine}{bearer}").received.status == 200
    assert call(make_plugin(), f"GET /?token=other{bearer}").received.status == 200


QUERY_PIECES = ["access", "ACCESS", "_", "%5f", "token", "%74oken", "to\u212aen", "=", "%3d", "&", ";", "x"]


@given(st.lists(st.sampled_from([*QUERY_PIECES, "access_token="]), max_size=8).map("".join))
def test_query_precheck_never_hides_a_token(query: str) -> None:
    module = make_plugin().start.__globals__
    assert module["may_contain_token"](query) or not module["_query_tokens"](query)


def test_tokens_of_one_user_do_not_evict_those_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lb.plugin.credential_cache.SIZE_MAX", 10_000)
    context = FakeContext()
    plugin = make_plugin(context)
    quiet, greedy = secret_token(), [secret_token({"sub": "bob", "jti": each}) for each in range(10)]

    assert {status(plugin, each) for each in (quiet, *greedy, quiet)} == {200}
    assert context.counts["verified"] == 11
    assert status(plugin, greedy[0]) == 200
    assert context.counts["verified"] == 12


@pytest.mark.parametrize(
    ("claim", "header"),
    [("ann ", '"ann "'), ("\tann", '"\\tann"'), (["a", " b"], '["a"," b"]'), ("Ann Lee", "Ann Lee")],
)
def test_padded_claim_stays_distinct_from_the_plain_one(claim: object, header: str) -> None:
    plugin = make_plugin(algorithms=["HS256"], claims={"name": "x-user"})
    signed = jwt.encode(resolve_times({"name": claim}), jwt.Key.load(SECRET, "HS256"))

    sent = call(plugin, f"GET /\nAuthorization: Bearer {signed}").sent

    assert sent is not None
    assert sent.headers.get("x-user") == header
