"""Masking single query parameters in the access log."""

from dataclasses import replace
from urllib.parse import parse_qsl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.model import AccessLog
from lb.telemetry.access_log_format import make_log_formatter
from lb.telemetry.credential_mask import NAMES_MAX, mask_credentials_in_text
from lb.telemetry.query_mask import QueryMask
from telemetry.records import record

REDACT = ("query:api_key", "query:clé", "query:user[pin]")
MASK = QueryMask(REDACT, ["query"])


@pytest.mark.parametrize(
    "before",
    [
        *("api_key=", "API_Key=", "%61pi%5fkey=", "%41pi%5Fkey=", "%u0061pi_key=", "cl%C3%A9="),
        *("api.key=", "api+key=", "api%20key=", "api[key=", "+%20api_key=", "api_key%00x="),
        *("api_key[]=", "api_key%5B0%5D=", "[api_key]=", "a[api_key][b]=", "user%5Bpin%5D="),
        *("a=1&api_key=", "a=1;api_key=", "api_key=&api_key=", "next=/a?api_key="),
        *("next=%2Fa%3Fapi_key%3D", "next=%252F%253Fa%253D1%2526api_key%255B%255D%253D"),
    ],
)
def test_every_spelling_of_the_name_is_masked(before: str) -> None:
    assert MASK.apply(f"{before}se;cr=et&page=2".encode()) == f"{before}***&page=2".encode()


@pytest.mark.parametrize(
    "query", [b"", b"api_key", b"api_key=", b"my_api_key=1&api_keys=2", b"q=api_key&a=[api_key]", b"pin=1"]
)
def test_other_parameters_are_unchanged(query: bytes) -> None:
    assert MASK.apply(query) == query


@given(st.lists(st.sampled_from(["api_key", "%61pi_key", "x", "=", "&", ";", "[", "]", "%", "%26", "?"])))
def test_a_parser_finds_no_value_in_a_masked_query(pieces: list[str]) -> None:
    masked = MASK.apply("".join(pieces).encode()).decode()
    assert {value for name, value in parse_qsl(masked) if name == "api_key"} <= {"***"}


@pytest.mark.parametrize("path", [b"/a", b'/needs"escapes'])
@pytest.mark.parametrize(
    "settings",
    [
        AccessLog(redact=REDACT),
        AccessLog(redact=REDACT, format="combined"),
        AccessLog(redact=REDACT, format="{query} {target} {referer} {response_header:location}"),
        AccessLog(redact=REDACT, format='{{"a":{query},"b":"{target}","c":{header:referer}}}'),
        AccessLog(redact=REDACT, fields=("default", "target", "referer", "response_header:location")),
    ],
)
@pytest.mark.parametrize("by_default", [False, True])
def test_every_format_masks_the_parameter(settings: AccessLog, path: bytes, by_default: bool) -> None:
    settings = replace(settings, redact=()) if by_default else replace(settings, reveal=("query",))
    request = record(
        target=path + b"?page=2&api_key=hunter2",
        raw_headers=b"GET / HTTP/1.1\r\nReferer: https://a.example/?api_key=hunter2&b=1\r\n\r\n",
        response_headers=b"\r\nLocation: /b#api_key=hunter2",
    )
    formatter = make_log_formatter(settings, "a", 1)

    for line in (*formatter.lines([request]), formatter.truncated_line(request, 4096)):
        assert b"page=2&api_key=***" in line
        assert b"hunter2" not in line


@pytest.mark.parametrize(
    "before",
    [
        *(f"{each}=" for each in ("token", "csrfToken", "client_secret", "X-Goog-Signature", "PHPSESSID")),
        *(f"{each}=" for each in ("APIKEY", "licenseKey", "key", "sig", "auth", "app_session", "session_id")),
        *("pass=", "user_pass=", "pass1=", "pw=", "adminPw="),
        *("password2=", "password_confirmation=", "user%5Bpassword%5D=", "password[first]=", "token[]="),
        *("%74oken=", "%u0074oken=", "api+key=", "token%00x=", "a=1;token=", "token=&token="),
        *("next=/a?token=", "next=%2Fa%3Fb%3D1%26token%3D", "next=%252F%253Ftoken%253D", "a=1#id_token="),
    ],
)
def test_credentials_are_masked_by_default(before: str) -> None:
    mask = QueryMask(())
    for _ in range(2):  # The second call finds the names memoised.
        assert mask.apply(f"{before}se;cr=et&page=2".encode()) == f"{before}***&page=2".encode()


@pytest.mark.parametrize(
    "name",
    ["tokens", "token_count", "secretariat", "session", "sortKey", "monkey", "keyword", "reauth", "design"],
)
def test_ordinary_parameters_are_not_masked(name: str) -> None:
    query = f"bypass=1&{name}=a%20b&q=token&token&password=&next=/a?{name}=1".encode()

    assert QueryMask(()).apply(query) == query


def test_reveal_undoes_only_the_default() -> None:
    query = b"Page%5FToken=1&token=2&user[password]=3"

    named = QueryMask((), ["query:page_token", "query:user[password]"])
    assert named.apply(query) == b"Page%5FToken=1&token=***&user[password]=3"
    assert QueryMask((), ["query"]).apply(query) == query
    assert QueryMask(["query:token"], ["query"]).apply(query) == named.apply(query)
    assert QueryMask(()).hides_more_than(named)
    assert not named.hides_more_than(QueryMask(()))


@pytest.mark.parametrize("filler", [b"a=%31&", b"a=%31;"])
def test_the_end_of_an_overlong_query_is_hidden_unread(filler: bytes) -> None:
    assert b"hunter2" not in QueryMask(()).apply(filler * (NAMES_MAX + 1) + b"b=hunter2")
    assert QueryMask(()).apply(filler * (NAMES_MAX - 1) + b"b=1").endswith(b"b=1")


def test_a_message_keeps_the_text_around_a_url() -> None:
    text = "why? GET 'http://a/b?page=1&token={}' failed"

    assert mask_credentials_in_text(text.format("hunter2")) == text.format("***")


@pytest.mark.parametrize(
    ("reveal", "logged"),
    [([], b"SSN=***&page=2"), (["query"], b"SSN=***&page=2"), (["query:SSN"], b"SSN=1&page=2")],
)
def test_a_name_without_a_prefix_also_hides_a_parameter(reveal: list[str], logged: bytes) -> None:
    assert QueryMask(["ssn", "referer"], reveal).apply(b"SSN=1&page=2") == logged


@pytest.mark.parametrize("path", [b"/a", b'/needs"escapes', b"/a;v=1/b", b"/a;b"])
@pytest.mark.parametrize("query", [b"", b"?page=2"])
@pytest.mark.parametrize(
    "settings",
    [
        AccessLog(),
        AccessLog(format="combined"),
        AccessLog(format="{path} {target} {referer}"),
        AccessLog(format='{{"a":{path},"b":"{path}","c":{target}}}'),
        AccessLog(fields=("path", "referer")),
    ],
)
def test_every_format_masks_a_session_in_the_path(settings: AccessLog, path: bytes, query: bytes) -> None:
    target = path + b";jsessionid=hunter2" + query
    request = record(target=target, raw_headers=b"GET / HTTP/1.1\r\nReferer: %b\r\n\r\n" % target)

    plain, line = make_log_formatter(settings, "a", 1).lines([record(target=b"/plain"), request])
    [revealed] = make_log_formatter(replace(settings, reveal=("query:jsessionid",)), "a", 1).lines([request])

    assert b"/plain" in plain
    assert b";jsessionid=***" in line
    assert line == revealed.replace(b"hunter2", b"***")
    assert b"hunter2" in revealed


def test_a_message_hides_a_session_in_a_path() -> None:
    assert mask_credentials_in_text("GET /a;jsessionid=1 failed; a=b") == "GET /a;jsessionid=*** failed; a=b"
