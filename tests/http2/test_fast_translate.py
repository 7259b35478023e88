"""The fast conversion of HTTP/2 messages must agree with the conversion through HTTP/1.1 text."""

from collections.abc import Iterable
from contextlib import suppress
from itertools import product
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from http1.test_fast_parser import PROXY_FIELDS, facts, facts_of_answer, knows_names
from lb.http.client_info import direct_client
from lb.http.header_policy import IDENTITY_HEADERS, IDENTITY_PREFIXES
from lb.http.proxy_trust import ProxyTrust
from lb.http1.fast_parser import PLAIN_FIELDS_MAX
from lb.http1.parser import (
    CONDITIONAL_HEADERS,
    RESPONSE_FIELDS_MAX,
    SPECIAL_REQUEST_HEADERS,
    SPECIAL_RESPONSE_HEADERS,
    parse_request_head,
    parse_response_head,
)
from lb.http2.fast_translate import translate_request, translate_request_fast, translate_response_fast
from lb.http2.fields import DecodedField, Field, Headers, as_pairs, field_name
from lb.http2.stream import UNKNOWN, validate_request_headers, validate_response_headers
from lb.http2.translate import HTTP2, request_from_h2, response_from_h2
from lb.model import Listener

LINE_MAX, FIELDS_MAX = 60, 14
PSEUDO = [(b":method", b"GET"), (b":authority", b"a.example"), (b":scheme", b"https"), (b":path", b"/a/b?c")]
BROWSER = [
    *PSEUDO,
    (b"user-agent", b"Mozilla/5.0 (X11)"),
    (b"cookie", b"a=1"),
    (b"if-none-match", b'"7"'),
    (b"cookie", b"b=2"),
    (b"authorization", b"Bearer x"),
]
GRPC = [
    (b":method", b"POST"),
    *PSEUDO[1:],
    (b"content-type", b"application/grpc"),
    (b"te", b"trailers"),
    (b"grpc-timeout", b"5S"),
]
FROM_CDN = [*PSEUDO, (b"cookie", b"a=1"), *PROXY_FIELDS[:4], (b"te", b"trailers"), *PROXY_FIELDS[4:]]
UPLOAD = [(b":method", b"PUT"), *PSEUDO[1:], (b"content-length", b"5"), (b"accept", b"*/*")]
RESPONSE = [(b":status", b"200"), (b"date", b"today"), (b"content-length", b"5"), (b"set-cookie", b"a=b")]
GRPC_RESPONSE = [(b":status", b"200"), (b"content-type", b"application/grpc")]

NAMES = sorted(
    {*SPECIAL_REQUEST_HEADERS, *SPECIAL_RESPONSE_HEADERS, *CONDITIONAL_HEADERS}
    | {name for name, _ in BROWSER + RESPONSE}
    | {
        b"",
        b"X-A",
        b"x_a",
        b"x.a",
        b"x a",
        b"a:b",
        b":protocol",
        b"x-real_ip",
        b"x-ssl-a",
        b"x-ssl-a_b",
        b"x-ssl-a.b",
        b"n" * 200,
    }
)
WORDS = (
    b"GET HEAD POST OPTIONS CONNECT get * / // /. /.. /a. %41 ; \\ ? # a a:80 a:123456 [::1] [a%eth0] a,b"
    b" 0 5 05 +5 5,5 9999999999999999999 trailers Trailers chunked close NTLM Negotiate 100 101 204 304 999"
).split()
PIECES = st.sampled_from(
    [*WORDS, b"", b" ", b"\t", b"\0", b"\r", b"\n", b"\r\nx: y", b"\x7f", b"\xff", b"p" * 45]
)
PIECES |= st.binary(min_size=1, max_size=1)


def received(pairs: Iterable[Field]) -> Headers:
    return [DecodedField(field_name(name), value) for name, value in pairs]


@st.composite
def mutated(draw: st.DrawFn, messages: list[list[Field]]) -> list[Field]:
    """Return a typical message with a few changes, because the paths differ most on such input."""
    pairs = list(draw(st.sampled_from(messages)))
    for change in draw(st.lists(st.sampled_from(["add", "copy", "drop", "set", "splice"]), max_size=3)):
        at = draw(st.integers(0, len(pairs) - 1))
        name, value = pairs[at]
        if change == "add":
            pairs.insert(at + 1, (draw(st.sampled_from(NAMES)), draw(PIECES)))
        elif change == "copy":
            pairs.insert(draw(st.integers(0, len(pairs))), pairs[at])
        elif change == "drop" and len(pairs) > 1:
            del pairs[at]
        elif change == "set":
            pairs[at] = name, draw(PIECES)
        else:
            cut = draw(st.integers(0, len(value)))
            pairs[at] = name, value[:cut] + draw(PIECES) + value[cut:]
    return pairs


def compare_request(pairs: list[Field], *, end_stream: bool = True, known_host: bytes | None = None) -> bool:
    """Compare both paths on a request; return whether the fast path accepted it."""
    fields = received(pairs)
    fast = translate_request_fast(fields, known_host, LINE_MAX, FIELDS_MAX, end_stream=end_stream)
    if fast is None:
        return False
    assert facts(fast) == facts(
        request_from_h2(as_pairs(fields), LINE_MAX, FIELDS_MAX, end_stream=end_stream)
    )
    # In a compiled build, `request_from_h2` has a fast path of its own.
    assert facts(fast) == facts(parse_request_head(fast.raw, None, LINE_MAX, FIELDS_MAX)) | {"minor": HTTP2}
    assert knows_names(fast.fields)
    return True


def compare_response(pairs: list[Field], method: bytes = b"GET", *, end_stream: bool = False) -> bool:
    """Compare both paths on a response; return whether the fast path accepted it."""
    fields = received(pairs)
    fast = translate_response_fast(fields, method, end_stream=end_stream)
    if fast is None:
        return False
    reference = response_from_h2(as_pairs(fields), method, end_stream=end_stream)
    assert facts_of_answer(fast) == facts_of_answer(reference)
    assert facts_of_answer(fast) == facts_of_answer(parse_response_head(fast.raw, None))
    assert knows_names(fast.fields)
    return True


@pytest.mark.parametrize("end_stream", [True, False])
def test_typical_messages_use_the_fast_path(end_stream: bool) -> None:
    for request in (BROWSER, GRPC, UPLOAD, FROM_CDN):
        assert compare_request(request, end_stream=end_stream)
    for response in (RESPONSE, GRPC_RESPONSE, [(b":status", b"304")]):
        assert compare_response(response, end_stream=end_stream)


FORWARDING = [b"x-forwarded-for", b"x-forwarded-host", b"x-forwarded-proto"]


@pytest.mark.parametrize("setting", ["client_ip_header", "scheme_header"])
def test_the_proxy_lines_give_the_same_client_as_all_lines(setting: str) -> None:
    peer = direct_client("10.0.0.1")
    common = [(b"x-request-id", b"7"), (b"accept", b"*/*"), (b"x-forwarded-host", b"b.example")]
    for name in {*FORWARDING, *IDENTITY_HEADERS, *NAMES, b"x-visitor", b"x-forwarded-other"}:
        chosen: dict[str, Any] = {
            setting: name.decode(),
            "trusted_headers": ("x-forwarded-host", "x-request-id"),
        }
        trust = ProxyTrust(Listener("web", (), trusted_proxies=("10.0.0.0/8",), **chosen))
        for value, others in product(
            [b"203.0.113.5", b"https"], [[], common, [*common, (name, b"10.0.0.2")]]
        ):
            fields = received([*PSEUDO, (name, value), *others])
            head = translate_request_fast(fields, None, LINE_MAX, FIELDS_MAX, end_stream=True)
            if name in FORWARDING:
                assert head is not None
                assert name in head.fields.proxy_lines
            if head is not None:
                fast, reference = trust.client_of_request(head.fields, peer), trust.client_of(head.raw, peer)
                for fact in ("address", "verified_address", "forwarded_for", "proto", "host", "request_id"):
                    assert getattr(fast, fact) == getattr(reference, fact), name


@settings(max_examples=600)
@given(mutated([BROWSER, GRPC, UPLOAD, FROM_CDN]), st.booleans(), st.sampled_from([None, b"a.example", b""]))
def test_paths_agree_on_mutated_requests(
    pairs: list[Field], end_stream: bool, known_host: bytes | None
) -> None:
    compare_request(pairs, end_stream=end_stream, known_host=known_host)


@settings(max_examples=300)
@given(mutated([RESPONSE, GRPC_RESPONSE]), st.sampled_from([b"GET", b"HEAD"]), st.booleans())
def test_paths_agree_on_mutated_responses(pairs: list[Field], method: bytes, end_stream: bool) -> None:
    compare_response(pairs, method, end_stream=end_stream)


def test_paths_agree_on_every_special_name() -> None:
    for name in (*NAMES, *IDENTITY_HEADERS, *(prefix + b"a" for prefix in IDENTITY_PREFIXES)):
        for value in (b"5", b"trailers", b" NTLM x"):
            compare_request([*PSEUDO, (name, value)])
            compare_response([*GRPC_RESPONSE, (name, value)])


def test_paths_agree_on_every_byte_in_every_field() -> None:
    for piece in (*WORDS, *(bytes([byte]) for byte in range(256))):
        for message, compare in (
            (BROWSER, compare_request),
            (GRPC, compare_request),
            (FROM_CDN, compare_request),
            (RESPONSE, compare_response),
        ):
            for at, (name, value) in enumerate(message):
                for changed in (piece, value[:3] + piece + value[3:]):
                    compare([*message[:at], (name, changed), *message[at + 1 :]])


def test_paths_agree_at_the_limits() -> None:
    long_targets = [[*PSEUDO[:3], (b":path", b"/" * size)] for size in range(40, 55)]
    many = [
        [*start, (b"cookie", b"a"), (b"cookie", b"b"), *[(b"x", b"1")] * count]
        for start in (PSEUDO, [each for each in PSEUDO if each[0] != b":scheme"])
        for count in range(FIELDS_MAX)
    ]
    responses = [GRPC_RESPONSE + [(b"x", b"1")] * (RESPONSE_FIELDS_MAX + more) for more in range(-3, 2)]

    assert {compare_request(each) for each in long_targets} == {True, False}
    assert {compare_request(each, end_stream=False) for each in many} == {True, False}
    assert {compare_response(each) for each in responses} == {True, False}


def body_length_by_the_rfc(pairs: list[Field], pseudo_names: set[bytes]) -> int | None:
    """Return the body length, or None if RFC 9113 8.2 or 8.3 forbids a field or its position."""
    names = [name for name, _ in pairs]
    pseudo = [name for name in names if name.startswith(b":")]
    forbidden = {b"", b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"}
    if names[: len(pseudo)] != pseudo or len(pseudo_names.intersection(pseudo)) < len(pseudo):
        return None
    if forbidden & set(names) or any(name == b"te" and value.lower() != b"trailers" for name, value in pairs):
        return None
    length = dict(pairs).get(b"content-length", b"")
    return int(length) if length.isdigit() and len(length) < 19 else UNKNOWN


@settings(max_examples=300)
@given(mutated([BROWSER, GRPC, UPLOAD, [(b":method", b"CONNECT"), (b":authority", b"a:1")]]))
def test_request_validation_follows_the_rfc(pairs: list[Field]) -> None:
    fields = received(pairs)
    expected = body_length_by_the_rfc(as_pairs(fields), {name for name, _ in PSEUDO})
    pseudo = {name: value for name, value in pairs if name.startswith(b":")}
    if pseudo.get(b":method") == b"CONNECT":
        is_complete = set(pseudo) == {b":method", b":authority"}
    else:
        is_complete = bool(pseudo.get(b":method") and pseudo.get(b":path") and b":scheme" in pseudo)
    length = None
    with suppress(ValueError):
        length = validate_request_headers(fields)
    assert length == (expected if is_complete else None)


@given(mutated([RESPONSE, GRPC_RESPONSE]))
def test_response_validation_follows_the_rfc(pairs: list[Field]) -> None:
    fields = received(pairs)
    length, status = body_length_by_the_rfc(as_pairs(fields), {b":status"}), dict(pairs).get(b":status", b"")
    result = None
    with suppress(ValueError):
        result = validate_response_headers(fields)
    if length is None or len(status) != 3 or not status.isdigit() or status == b"101":
        assert result is None
    else:
        assert result == (status, 0 if status in (b"204", b"304") else length)


@pytest.mark.parametrize("total", [PLAIN_FIELDS_MAX, PLAIN_FIELDS_MAX + 1])
def test_request_with_very_many_fields_takes_the_full_conversion(total: int) -> None:
    added = total - len(PSEUDO)
    fields = received([*PSEUDO, *[(b"remote-user", b"ann")] * added])

    fast = translate_request_fast(fields, None, LINE_MAX, 10_000, end_stream=True)
    head = translate_request(fields, None, LINE_MAX, 10_000, end_stream=True)

    assert (fast is None) == (total > PLAIN_FIELDS_MAX)
    assert head.fields.identity == b"\r\nremote-user: ann" * added
