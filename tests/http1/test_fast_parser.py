"""The fast-path header parser must agree with the full parser."""

import os
import random
from collections.abc import Sequence
from itertools import count
from time import monotonic

import pytest

from harness.wire.inputs import INPUTS
from lb.errors import BackendError, ClientError
from lb.http.conditional import ConditionalHeaders
from lb.http.header_policy import IDENTITY_HEADERS, IDENTITY_PREFIXES
from lb.http.headers import FRAMING_HEADERS
from lb.http.message import (
    REQUEST_FIELDS,
    RESPONSE_FIELDS,
    RequestFields,
    RequestHead,
    ResponseFields,
    ResponseHead,
    name_hash_bits,
)
from lb.http1.fast_parser import PLAIN_FIELDS_MAX, parse_request, parse_request_fast, parse_response_fast
from lb.http1.parser import (
    CONDITIONAL_HEADERS,
    SPECIAL_REQUEST_HEADERS,
    SPECIAL_RESPONSE_HEADERS,
    parse_request_head,
    parse_response_head,
)

LINE_MAX, FIELDS_MAX = 200, 13
# Attributes that only one parser sets, that neither sets, or that the fast path abbreviates.
OURS = {"conditions", "fastcgi_memo", "lower_case", "memo", "memo_key", "names", "plain", "proxy_lines"}
ASKED = ("if_match", "if_modified", "if_none_match", "if_range", "if_unmodified", "range")
USUAL = (
    b"GET /catalogue/chairs?page=7 HTTP/1.1\r\nHost: shop.example.com\r\nConnection: keep-alive\r\n"
    b"User-Agent: Mozilla/5.0 (X11; Linux x86_64)\r\nAccept: text/html,*/*;q=0.8\r\n"
    b'Cookie: theme=dark; session=0011\r\nIf-None-Match: "7"\r\n\r\n'
)
PROXY_FIELDS = [
    (b"x-forwarded-for", b"203.0.113.5"),
    (b"via", b"1.1 edge"),
    (b"cf-connecting-ip", b"203.0.113.5"),
    (b"cf-ray", b"8f1"),
    (b"remote-user", b"ann"),
    (b"via", b"2.0 shield"),
]
FROM_CDN = (
    USUAL[:-2] + b"".join(b"%b: %b\r\n" % (name.title(), value) for name, value in PROXY_FIELDS) + b"\r\n"
)
# These pieces are spliced at random, because the parsers are most likely to disagree on input that
# almost fits the fast path.
WORDS = (
    b'GET POST HEAD PUT get M-SEARCH CONNECT PRI / /a * ?q=%41 # | " HTTP/1.1 HTTP/1.0 HTTP/1.10'
    rb" /. // /%41 /a;b /a\b"
    b" : , ; = Host host a.example [::1] a:80 a: a:999999 a_b Connection keep-alive close upgrade"
    b" x-a Content-Length 5 05 +5 5,5 9999999999999999999 Transfer-Encoding chunked Authorization"
    b" Basic NTLM Negotiate TE Expect 100-continue Max-Forwards Via X-Forwarded-For X_Forwarded_For"
    b" X-A Accept Cookie a=b If-Match if-range RANGE If-Modified-Since If-Unmodified-Since If-None"
)
ODD = (b" ", b"  ", b"\t", b"\x7f", b"\x80", b"\0", b"\x0b", b"\r\n", b"\r", b"\n", b"\r\n ", b": ")
PIECES = (*WORDS.split(), *ODD)


def facts(head: RequestHead) -> dict[str, object]:
    """Return all parsed values of a request."""
    names = set(REQUEST_FIELDS) - OURS
    values = {name: getattr(head.fields, name) for name in names}
    conditions = ConditionalHeaders(head.fields.conditions)
    values |= {name: getattr(conditions, name) for name in ASKED}
    names = {"raw", "method", "target", "minor", "normalised"}
    return values | {name: getattr(head, name) for name in names}


def knows_names(fields: RequestFields | ResponseFields) -> bool:
    """Return whether every end-to-end header has its name bit set, and the case that `fields` claim."""
    names = [line.partition(b":")[0] for line in fields.forwarded.split(b"\r\n")[1:]]
    if (
        isinstance(fields, RequestFields)
        and fields.lower_case
        and any(each != each.lower() for each in names)
    ):
        return False
    if isinstance(fields, RequestFields):  # Plugins also remove headers that a trusted proxy may pass on.
        received = [line.partition(b":")[0].lower() for line in fields.block.split(b"\r\n")[1:-1]]
        names += [name for name in received if name.decode() not in FRAMING_HEADERS]
    masks = [name_hash_bits(name[0], name[-1], len(name)) for each in names for name in (each, each.lower())]
    return all(fields.names & mask == mask for mask in masks)


def compare(data: bytes) -> bool:
    """Compare both parsers on a request; return whether the fast path accepted it."""
    plain = parse_request_fast(data, None, LINE_MAX, FIELDS_MAX)
    if plain is None:
        return False
    try:
        parsed = parse_request_head(data, None, LINE_MAX, FIELDS_MAX)
    except ClientError as error:
        pytest.fail(f"{data!r} is no request: {error}")
    assert facts(plain) == facts(parsed), data
    assert knows_names(plain.fields), data
    return True


def mutated(rng: random.Random, data: bytes = USUAL, pieces: Sequence[bytes] = PIECES) -> bytes:
    """Return typical headers with random mutations."""
    for _ in range(rng.randrange(1, 4)):
        start = rng.randrange(len(data) - 4)
        end = min(len(data) - 4, start + rng.choice((0, 0, 1, 1, 2, 9)))
        piece = rng.choice(pieces) if rng.random() < 0.8 else bytes([rng.randrange(256)])
        data = data[:start] + piece + data[end:]
    if rng.random() < 0.5:
        line = b"\r\n" + rng.choice(pieces) + b": " + rng.choice(pieces)
        at = data.find(b"\r\n", rng.randrange(len(data) - 4))
        data = data[:at] + line + data[at:]
    return data[: data.find(b"\r\n\r\n") + 4]


def test_typical_requests_use_the_fast_path() -> None:
    assert compare(USUAL)
    assert compare(FROM_CDN)
    assert compare(b"POST /a HTTP/1.1\r\nhost: a:80\r\nContent-Length: 5\r\n\r\n")
    assert compare(USUAL.replace(b"keep-alive", b"close"))


def test_special_headers_are_recognized_in_any_case() -> None:
    of_families = [family + b"a" * more for family in IDENTITY_PREFIXES for more in (0, 1, 7, 30, 70)]
    for name in (
        *SPECIAL_REQUEST_HEADERS,
        *SPECIAL_RESPONSE_HEADERS,
        *IDENTITY_HEADERS,
        *CONDITIONAL_HEADERS,
        *of_families,
    ):
        for spelt in (name, name.upper(), name.title()):
            line = b"\r\n%b: 5\r\n\r\n" % spelt
            compare(USUAL[:-4] + line)
            compare_answers(ANSWER[:-4] + line)


def test_bytes_after_the_headers_are_ignored() -> None:
    for rest in (b"x", b"\r\n", b"GET / HTTP/1.1\r\n\r\n"):
        request = parse_request_fast(USUAL + rest, None, LINE_MAX, FIELDS_MAX)
        response = parse_response_fast(ANSWER + rest, None)
        assert request is not None
        assert response is not None
        assert (request.raw, response.raw) == (USUAL, ANSWER)
        again = parse_request_fast(USUAL.replace(b"page=7", b"page=8") + rest, request, LINE_MAX, FIELDS_MAX)
        assert again is not None
        assert again.fields is request.fields
        assert again.raw == USUAL.replace(b"page=7", b"page=8")


def test_incomplete_headers_are_not_parsed() -> None:
    request, response = (
        parse_request_fast(USUAL, None, LINE_MAX, FIELDS_MAX),
        parse_response_fast(ANSWER, None),
    )
    for size in range(len(USUAL)):
        assert parse_request_fast(USUAL[:size], None, LINE_MAX, FIELDS_MAX) is None
        assert parse_request_fast(USUAL[:size], request, LINE_MAX, FIELDS_MAX) is None
    for size in range(len(ANSWER)):
        assert parse_response_fast(ANSWER[:size], None) is None
        assert parse_response_fast(ANSWER[:size], response) is None


def test_parsers_agree_on_ambiguous_requests() -> None:
    for data in INPUTS.values():
        end = data.find(b"\r\n\r\n")
        if end >= 0:
            compare(data[: end + 4])


def test_headers_of_the_previous_request_are_reused() -> None:
    before = parse_request_fast(USUAL, None, LINE_MAX, FIELDS_MAX)
    after = parse_request_fast(USUAL.replace(b"chairs", b"tables"), before, LINE_MAX, FIELDS_MAX)

    assert before is not None
    assert after is not None
    assert after.fields is before.fields
    assert after.target == b"/catalogue/tables?page=7"


@pytest.mark.parametrize("typical", [USUAL, FROM_CDN], ids=["browser", "cdn"])
def test_parsers_agree_on_mutated_requests(typical: bytes) -> None:
    """WIRE_SECONDS and WIRE_SEED work as they do for the wire fuzzers."""
    rng = random.Random(int(os.environ.get("WIRE_SEED", "7")))
    until = monotonic() + float(os.environ.get("WIRE_SECONDS", "0"))
    plain = 0
    for number in count(1):
        plain += compare(mutated(rng, typical))
        if number >= 3000 and monotonic() >= until:
            break

    assert plain > number / 10, "most changes leave no plain head, but many do"


ANSWER = (
    b"HTTP/1.1 200 OK\r\nServer: gunicorn\r\nDate: Thu, 24 Dec 2026 15:14:19 GMT\r\n"
    b"Connection: keep-alive\r\nContent-Type: text/html; charset=utf-8\r\nContent-Length: 1024\r\n"
    b'ETag: "7265f4d2"\r\nKeep-Alive: timeout=5\r\nSet-Cookie: a=b\r\nSet-Cookie: c=d\r\n\r\n'
)
ANSWER_WORDS = (
    b"HTTP/1.1 HTTP/1.0 HTTP/1.10 200 204 304 099 199 1000 20 OK : , ; = Date Keep-Alive timeout=7"
    b" Timeout=9 timeout=9999999 Connection keep-alive close upgrade x-a Content-Length 5 05 +5 5,5"
    b" 9999999999999999999 Transfer-Encoding chunked Chunked gzip Trailer Upgrade h2c grpc-status"
    b" Alt-Svc Proxy-Authenticate X_A X-A Set-Cookie a=b"
)
ANSWER_PIECES = (*ANSWER_WORDS.split(), *ODD)


def compare_answers(data: bytes) -> bool:
    """Compare both parsers on a response; return whether the fast path accepted it."""
    plain = parse_response_fast(data, None)
    if plain is None:
        return False
    try:
        parsed = parse_response_head(data, None)
    except BackendError as error:
        pytest.fail(f"{data!r} is no response: {error}")
    assert facts_of_answer(plain) == facts_of_answer(parsed), data
    assert knows_names(plain.fields), data
    return True


def facts_of_answer(head: ResponseHead) -> dict[str, object]:
    """Return all parsed values of a response."""
    values = {name: getattr(head.fields, name) for name in RESPONSE_FIELDS if name not in OURS}
    names = {"raw", "minor", "status", "text", "effective_status"}
    return values | {name: getattr(head, name) for name in names}


@pytest.mark.parametrize(
    "value", [b"timeout=0", b"timeout=999999", b"timeout=1234567", b"timeout=", b"timeout=5,x", b"TIMEOUT=5"]
)
def test_both_parsers_read_the_same_keep_alive_timeout(value: bytes) -> None:
    assert compare_answers(ANSWER.replace(b"timeout=5", value))


def test_typical_responses_use_the_fast_path() -> None:
    assert compare_answers(ANSWER)
    assert compare_answers(b"HTTP/1.1 304 Not Modified\r\n\r\n")
    chunked = ANSWER.replace(b"Content-Length: 1024", b"transfer-encoding: chunked")
    assert compare_answers(chunked)


def test_parsers_agree_on_mutated_responses() -> None:
    rng = random.Random(int(os.environ.get("WIRE_SEED", "7")))
    until = monotonic() + float(os.environ.get("WIRE_SECONDS", "0"))
    plain = 0
    for number in count(1):
        plain += compare_answers(mutated(rng, ANSWER, ANSWER_PIECES))
        if number >= 3000 and monotonic() >= until:
            break

    assert plain > number / 10, "most changes leave no plain head, but many do"


@pytest.mark.parametrize("total", [PLAIN_FIELDS_MAX, PLAIN_FIELDS_MAX + 1])
def test_request_with_very_many_headers_takes_the_full_parser(total: int) -> None:
    lines = b"\r\nRemote-User: ann" * (total - 1)
    data = b"GET / HTTP/1.1\r\nHost: a%b\r\n\r\n" % lines

    assert (parse_request_fast(data, None, LINE_MAX, 10_000) is None) == (total > PLAIN_FIELDS_MAX)
    assert parse_request(data, None, LINE_MAX, 10_000).fields.identity == lines
