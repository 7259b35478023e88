"""Parsing headers with `lb.http1.parser`, and rewriting them with `forwarding`."""

import h11
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lb.errors import BackendError, ClientError
from lb.http.client_info import direct_client
from lb.http.conditional import request_conditions
from lb.http.message import (
    REQUEST_FIELDS,
    RESPONSE_FIELDS,
    RequestFields,
    RequestHead,
    ResponseFields,
    build_response_head,
    cookie_value,
    header_values,
)
from lb.http.target import split_absolute_target
from lb.http1.forwarding import (
    build_request_headers,
    encode_head_cached,
    encode_response_head,
    response_framing_line,
)
from lb.http1.parser import parse_request_fields, parse_request_head, parse_response_fields, validate_request
from lb.http1.start_lines import parse_request_line, parse_status_line, validate_partial_request
from lb.http2 import translate
from lb.net.ip import UNIX

TOKEN = st.text("abcXYZ019-!#$", min_size=1, max_size=12).map(str.encode)
VALUE = st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E), max_size=20).map(str.encode)


@given(st.lists(st.tuples(TOKEN, VALUE), max_size=20))
def test_unknown_headers_are_forwarded_unchanged(fields: list[tuple[bytes, bytes]]) -> None:
    known = {b"via", b"host", b"te"}
    fields = [(name, value) for name, value in fields if name.lower() not in known]
    block = b"".join(b"\r\n%b: %b" % field for field in fields) + b"\r\n"

    read = parse_request_fields(block, 100)

    assert read.forwarded == block[:-2]


@pytest.mark.parametrize(
    "field",
    [b"X-Forwarded-Ssl: on", b"X-Forwarded-Protocol: ssl", b"X-Scheme: https",
     b"X-Forwarded-Scheme: https", b"Front-End-Https: on"],
)  # fmt: skip
def test_headers_that_could_contradict_x_forwarded_proto_are_removed(field: bytes) -> None:
    assert parse_request_fields(b"\r\n" + field + b"\r\nX: y\r\n", 100).forwarded == b"\r\nX: y"


@pytest.mark.parametrize(
    ("client", "real"), [("192.0.2.1", b"192.0.2.1"), ("2001:db8::1", b"2001:db8::1"), (UNIX, b"")]
)
def test_x_real_ip_contains_only_the_address(client: str, real: bytes) -> None:
    head = RequestHead(b"", b"GET", b"/", 1, parse_request_fields(b"\r\nX-Real-IP: a\r\n", 100))

    out = build_request_headers(head, host=b"a.example", client=direct_client(client), via=b"lb-1")

    assert header_values(out, b"x-real-ip") == ([real] if real else [])


@given(st.lists(st.tuples(TOKEN, VALUE), max_size=10), VALUE)
def test_forwarded_request_is_parsed_identically_by_h11(
    fields: list[tuple[bytes, bytes]], path: bytes
) -> None:
    reserved = {b"via", b"host", b"te"}
    fields = [(name, value) for name, value in fields if name.lower() not in reserved]
    block = b"\r\nHost: a.example" + b"".join(b"\r\n%b: %b" % f for f in fields) + b"\r\n"
    head = RequestHead(b"", b"GET", b"/", 1, parse_request_fields(block, 100))

    out = build_request_headers(head, host=b"a.example", client=direct_client("192.0.2.1"), via=b"lb-1")

    server = h11.Connection(h11.SERVER)
    server.receive_data(b"GET /" + path.replace(b"?", b"") + b" HTTP/1.1" + out)
    request = server.next_event()
    assert isinstance(request, h11.Request)
    ours = (b"x-forwarded", b"x-real-ip")
    got = [field for field in request.headers if not field[0].startswith(ours)]
    expected = [(name.lower(), value) for name, value in fields]
    assert got == [(b"host", b"a.example"), *expected, (b"via", b"1.1 lb-1")]


@pytest.mark.parametrize(
    ("line", "status"),
    [
        (b"GET / HTTP/1.1\r\n", None),
        (b"GET  / HTTP/1.1\r\n", 400),
        (b"GET / HTTP/1.1 \r\n", 400),
        (b"GET /a b HTTP/1.1\r\n", 400),
        (b"GET / HTTP/1.12\r\n", 400),
        (b"GET / http/1.1\r\n", 400),
        (b"G(T / HTTP/1.1\r\n", 400),
        (b"GET /\x7f HTTP/1.1\r\n", 400),
        (b"GET / HTTP/0.9\r\n", 400),
        (b"GET / HTTP/3.0\r\n", 505),
    ],
)
def test_request_lines_are_parsed_or_rejected(line: bytes, status: int | None) -> None:
    if status is None:
        assert parse_request_line(line) == (b"GET", b"/", 1, len(line) - 2)
    else:
        with pytest.raises(ClientError) as raised:
            parse_request_line(line)
        assert raised.value.status == status


def test_newer_minor_versions_are_treated_as_1_1() -> None:
    assert parse_request_line(b"GET / HTTP/1.7\r\n")[2] == 1


@pytest.mark.parametrize(
    "value", [b"", b"+1", b"-1", b"1 2", b"1,1", b"0x1", b"1_0", b"\xb2", b"9" * 19, b"1.0"]
)
def test_invalid_content_length_is_rejected(value: bytes) -> None:
    block = b"\r\nContent-Length: " + value + b"\r\n"

    with pytest.raises(ClientError):
        parse_request_fields(block, 100)
    with pytest.raises(BackendError):
        parse_response_fields(block)


def test_equal_response_content_lengths_are_merged() -> None:
    read = parse_response_fields(b"\r\nContent-Length: 42\r\nContent-Length: 42\r\n")

    assert response_framing_line(200, read, minor=1, until_close=False) == b"\r\nContent-Length: 42"
    with pytest.raises(BackendError):
        parse_response_fields(b"\r\nContent-Length: 42\r\nContent-Length: 43\r\n")


def test_connection_header_cannot_remove_host_or_framing_headers() -> None:
    block = b"\r\nHost: a\r\nConnection: host, content-length, X-A\r\nX-A: 1\r\nContent-Length: 3\r\n"

    read = parse_request_fields(block, 100)

    assert read.host == b"a"
    assert read.length == 3
    assert read.forwarded == b""


@given(st.binary(max_size=120))
def test_arbitrary_bytes_parse_or_raise_a_client_error(raw_bytes: bytes) -> None:
    head = raw_bytes + b"\r\n\r\n"
    try:
        method, _, _, end = parse_request_line(head)
        validate_request(head, method)
        parse_request_fields(head[end:-2], 100)
    except ClientError:
        pass
    try:
        parse_status_line(head)
        parse_response_fields(b"\r\n" + raw_bytes + b"\r\n")
    except BackendError:
        pass


WHOLE = b"GET /x?y HTTP/1.1\r\nHost: a\r\nX: 1\r\n\r\n"


def test_headers_may_arrive_byte_by_byte() -> None:
    for size in range(1, len(WHOLE)):
        for seen in (0, max(0, size - 4)):
            validate_partial_request(WHOLE[:size], seen)


@pytest.mark.parametrize(
    ("raw_bytes", "advice"),
    [
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "use http://"),
        (b"PROXY TCP4 192.0.2.1 192.0.2.2 5 80\r\n", "proxy_protocol"),
        (b"\0\r\nQUIT\n\x21\x11", "proxy_protocol"),
        (b"SSH-2.0-x\r\n", "malformed"),
        (b"\5\1\0", "malformed"),
        (b"GET  ", "malformed"),
        (b"GET / HTTP/1.1 ", "malformed"),
        (b"GET / HTTP/1.1\n", "malformed"),
        (b"GET / HTTP/1.1\r\nHost: a\n", "bare"),
        (b"GET / HTTP/1.1\r\nHost: a\rX", "bare"),
        (b"GET / HTTP/3.0\r\n", "expected HTTP/1.x"),
    ],
)
def test_invalid_request_prefix_is_rejected_early(raw_bytes: bytes, advice: str) -> None:
    with pytest.raises(ClientError, match=advice):
        validate_partial_request(raw_bytes, 0)


@given(st.binary(max_size=60))
def test_prefix_rejected_early_is_also_rejected_when_complete(raw_bytes: bytes) -> None:
    for head in (raw_bytes, WHOLE[:20] + raw_bytes):
        try:
            validate_partial_request(head, 0)
        except ClientError:
            with pytest.raises(ClientError):
                parse_request_head(head + b"\r\n\r\n", None, 8192, 100)


def test_header_and_cookie_values_are_extracted() -> None:
    block = b"\r\nCookie: a=1; b=2\r\nX-A:  one \r\nCOOKIE: c=3\r\nx-a: two\r\n"

    assert header_values(block, b"x-a") == [b"one", b"two"]
    assert [cookie_value(block, name) for name in (b"a", b"b", b"c", b"d")] == [b"1", b"2", b"3", None]


def test_absolute_targets_are_split() -> None:
    assert split_absolute_target(b"http://a:80/p?q") == (b"a:80", b"/p?q")
    assert split_absolute_target(b"HTTPS://a?q") == (b"a", b"/?q")
    for target in (b"ftp://a/", b"a:80", b"http:///p", b"http://u@a/", b"*"):
        with pytest.raises(ClientError):
            split_absolute_target(target)


@pytest.mark.parametrize(
    ("target", "read"),
    [
        ("/größe?q=größe", b"/gr%C3%B6%C3%9Fe?q=gr%C3%B6%C3%9Fe"),
        ("/%c3%b6/ö", b"/%c3%b6/%C3%B6"),  # Existing percent-encoding is unchanged.
        ("http://b/ö", b"http://b/%C3%B6"),
        ("http://b?ö", b"http://b?%C3%B6"),
    ],
)
def test_non_ascii_target_is_percent_encoded(target: str, read: bytes) -> None:
    data = f"GET {target} HTTP/1.1\r\nHost: a\r\nX: {target}\r\n\r\n".encode()

    head = parse_request_head(data, None, 60, 100)

    assert head.target == read
    assert head.fields.forwarded == b"\r\nX: " + target.encode()
    validate_partial_request(data[: data.index(b"HTTP")], 0)
    validate_partial_request(data[:-2], 0)


@pytest.mark.parametrize("target", ["http://ö/", "http://ö?", "ö", "*ö", "/ö ", "/ö\x7f", "/ö#", "/ö\t"])
def test_non_ascii_cannot_form_a_host_or_hide_invalid_input(target: str) -> None:
    with pytest.raises(ClientError) as raised:
        parse_request_head(f"GET {target} HTTP/1.1\r\nHost: a\r\n\r\n".encode(), None, 60, 100)
    assert raised.value.status == 400


def test_request_line_limit_applies_after_encoding() -> None:
    data = f"GET /{'ö' * 10} HTTP/1.1\r\nHost: a\r\n\r\n".encode()

    assert len(parse_request_head(data, None, 74, 100).target) == 61
    with pytest.raises(ClientError, match="too long"):
        parse_request_head(data, None, 73, 100)


def test_response_head_gets_a_date_only_where_it_has_none() -> None:
    dated = parse_response_fields(b"\r\nDate: then\r\n")
    undated = parse_response_fields(b"\r\nX: 1\r\n")

    assert encode_response_head(b"200 OK", dated, b"", b"now", close=False).count(b"Date") == 1
    assert b"Date: now" in encode_response_head(b"200 OK", undated, b"", b"now", close=False)


def test_generated_response_headers_are_cached_per_date() -> None:
    head = build_response_head(200, b"200 OK", b"\r\nETag: 1", 5, has_date=False)
    now, later = b"now", b"later"

    once = encode_head_cached(head, now)

    assert once == b"HTTP/1.1 200 OK\r\nETag: 1\r\nContent-Length: 5\r\nDate: now\r\n\r\n"
    assert encode_head_cached(head, now) is once
    assert encode_head_cached(head, later) == once.replace(now, later)


@pytest.mark.parametrize(
    ("host", "read"),
    [
        ("[fe80::1%eth0]:8080", b"[fe80::1]:8080"),
        ("[fe80::1%25en-0.5]", b"[fe80::1]"),
        ("[fe80::1]:80", b"[fe80::1]:80"),
        ("a%20b", b"a%20b"),  # This is a host name.
        ("[fe80::1%]", None),
        ("[fe80::1%a]b]", None),
        ("[a%eth0]x", None),
    ],
)
def test_host_header_excludes_the_clients_ipv6_zone(host: str, read: bytes | None) -> None:
    data = f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
    if read is None:
        with pytest.raises(ClientError, match="malformed Host"):
            parse_request_head(data, None, 99, 9)
        return
    assert parse_request_head(data, None, 99, 9).fields.host == read
    assert split_absolute_target(f"http://{host}/x".encode()) == (read, b"/x")
    fields = [(b":method", b"GET"), (b":path", b"/"), (b":authority", host.encode())]
    assert translate.request_from_h2(fields, 99, 9, end_stream=True).fields.host == read


@pytest.mark.parametrize(
    ("fields", "names"),
    [
        (
            RequestFields(b"\r\n"),
            set(REQUEST_FIELDS) - {"fastcgi_memo", "lower_case", "memo", "memo_key", "names", "proxy_lines"},
        ),
        (ResponseFields(b"\r\n"), set(RESPONSE_FIELDS) - {"names"}),
    ],
    ids=["request", "response"],
)
def test_copy_preserves_all_parsed_fields(fields: RequestFields | ResponseFields, names: set[str]) -> None:
    for number, name in enumerate(sorted(names)):
        before = getattr(fields, name)
        other = {bool: True, int: 7 + number}.get(type(before), b"%d" % number)
        setattr(fields, name, other)

    copied = fields.copy()

    assert {name: getattr(copied, name) for name in names} == {name: getattr(fields, name) for name in names}


@pytest.mark.parametrize("before", [b"", b"\r\nRange: bytes=1-2\r\nAuthorization: NTLM a"])
@pytest.mark.parametrize("after", [b"", b'\r\nIf-None-Match: "1"\r\nAuthorization: Negotiate b'])
def test_changed_request_headers_give_the_same_state_as_parsing_them(before: bytes, after: bytes) -> None:
    def derived(fields: RequestFields) -> tuple[object, ...]:
        conditions = request_conditions(fields)
        return fields.forwarded, fields.auth_scheme, conditions.range, conditions.if_none_match

    original = parse_request_fields(before + b"\r\n", 10)
    expected = derived(original), derived(parse_request_fields(after + b"\r\n", 10))

    changed = original.with_forwarded(after)

    assert (derived(original), derived(changed)) == expected


@pytest.mark.parametrize("before", [b"", b"\r\nDate: a\r\nX-Accel-Redirect: /a"])
@pytest.mark.parametrize("after", [b"\r\nDate: b\r\nX-Accel-Redirect:", b"\r\nX-Accel-Redirect: /b"])
def test_changed_response_headers_give_the_same_state_as_parsing_them(before: bytes, after: bytes) -> None:
    changed = parse_response_fields(before + b"\r\n").with_forwarded(after)
    parsed = parse_response_fields(after + b"\r\n")

    assert (changed.has_date, changed.accel_redirect) == (parsed.has_date, parsed.accel_redirect)
