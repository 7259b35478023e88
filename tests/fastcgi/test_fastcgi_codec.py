"""FastCGI records, request variables and CGI responses."""

from contextlib import suppress
from io import BytesIO
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from harness.wire.fastcgi import (
    END,
    END_REQUEST,
    STDERR,
    STDOUT,
    decode_variables,
    read_request,
    record,
    stdout,
)
from lb.errors import BackendError, ClientError
from lb.fastcgi.records import (
    END_OF_STDIN,
    RecordDecoder,
    encode_request_start,
    encode_stdin,
    encode_variable,
)
from lb.fastcgi.responses import ERROR_END_BYTES_MAX, ERROR_START_BYTES_MAX, ErrorExcerpt, ResponseDecoder
from lb.fastcgi.variables import header_variables

CUTS = st.lists(st.integers(0, 200), max_size=6)
SIZED = st.sampled_from([0, 1, 127, 128, 30_000, 65_000]).map(lambda size: b"v" * size)
RECORDS = st.lists(
    st.tuples(st.sampled_from([STDOUT, STDERR]), st.binary(max_size=20), st.integers(0, 9)), max_size=6
)
VALID = (
    stdout(b"Status: 201 Created\r\nContent-Length: 4\r\n\r\nbo") + record(STDERR, b"e") + stdout(b"dy") + END
)


def pieces(data: bytes, cuts: list[int]) -> list[bytes]:
    return [data[start:end] for start, end in pairwise([0, *sorted(cuts), None])]


def decode(*parts: bytes, method: bytes = b"GET") -> tuple[ResponseDecoder, bytes]:
    response = ResponseDecoder(method)
    return response, b"".join([response.feed(part) for part in parts])


@given(st.dictionaries(st.binary(min_size=1, max_size=200), SIZED, max_size=5), st.integers(0, 200_000))
def test_an_application_reads_what_was_encoded(variables: dict[bytes, bytes], size: int) -> None:
    body = (bytes(range(251)) * 800)[:size]

    start = encode_request_start([encode_variable(name, value) for name, value in variables.items()])
    request = read_request(BytesIO(start + encode_stdin(body) + END_OF_STDIN).read)

    assert (request.variables, request.body, request.is_complete) == (variables, body, True)


def test_a_variable_larger_than_a_record_is_rejected() -> None:
    encode_request_start([encode_variable(b"A", b"v" * (65_535 - 6))])

    with pytest.raises(ClientError) as caught:
        encode_request_start([encode_variable(b"A", b"v" * (65_535 - 5))])

    assert caught.value.status == 431


@given(RECORDS, CUTS)
def test_records_are_decoded_however_they_are_split(
    records: list[tuple[int, bytes, int]], cuts: list[int]
) -> None:
    data = b"".join(record(kind, content, padding=padding) for kind, content, padding in records)
    decoder = RecordDecoder()

    output = b"".join([decoder.feed(each) for each in pieces(data + END + b"ignored", cuts)])

    assert output == b"".join(content for kind, content, _ in records if kind == STDOUT)
    assert decoder.take_errors() == b"".join(content for kind, content, _ in records if kind == STDERR)
    assert decoder.is_ended


@given(st.lists(st.tuples(st.integers(0, len(VALID) - 1), st.binary(max_size=3)), max_size=3), CUTS)
def test_a_mutated_response_is_rejected_or_consistent(
    edits: list[tuple[int, bytes]], cuts: list[int]
) -> None:
    data = VALID
    for at, replacement in edits:
        data = data[:at] + replacement + data[at + 1 :]

    with suppress(BackendError):
        response, body = decode(*pieces(data, cuts))
        if response.records.is_ended:
            assert response.head is not None
            assert 200 <= response.head.status <= 599
            assert response.body is None or response.head.fields.length in (-1, len(body))
            assert not {0, 10, 13} & set(response.head.fields.forwarded.replace(b"\r\n", b""))


def test_no_truncated_response_counts_as_ended() -> None:
    assert [size for size in range(len(VALID) + 1) if decode(VALID[:size])[0].records.is_ended] == [
        len(VALID)
    ]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "the backend uses HTTP"),
        (b"SSH-2.0-OpenSSH\r\n", "not FastCGI"),
        (record(11, bytes(8)), "unexpected type 11"),
        (record(STDOUT, b"a", request_id=2), "another request"),
        (record(END_REQUEST, bytes(4)), "malformed"),
        (record(END_REQUEST, b"\0\0\0\0\2\0\0\0"), "overloaded"),
        (END, "before it had sent its response headers"),
        (stdout(b"A: b\r\n") + END, "before it had sent its response headers"),
        (stdout(b"hello\n\n"), "valid response headers"),
        (stdout(b"HTTP 403 Forbidden\r\nA: b\r\n\r\n"), "valid response headers"),
        (stdout(b"Status: 103 Early Hints\r\n\r\n"), "200 to 599"),
        (stdout(b"Status: 2000\r\n\r\n"), "200 to 599"),
        (stdout(b"A: b\rSet-Cookie: c\r\n\r\n"), "CR|malformed"),
        (stdout(b"Content-Length: 5\r\n\r\nabc") + END, "shorter than its Content-Length"),
        (stdout(b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab") + END, "Content-Length"),
        pytest.param(stdout(b"A: " + b"b" * 70_000 + b"\r\n\r\n"), "larger than 65536", id="large"),
    ],
)
def test_malformed_responses_are_rejected(data: bytes, message: str) -> None:
    with pytest.raises(BackendError, match=message):
        decode(data)


@pytest.mark.parametrize(
    ("output", "text", "forwarded", "body"),
    [
        (b"A: b\r\n\r\nx", b"200 OK", b"\r\nA: b", b"x"),
        (b"A: b\nC: d\r\n\nx\n\n", b"200 OK", b"\r\nA: b\r\nC: d", b"x\n\n"),
        (b"\r\nx", b"200 OK", b"", b"x"),
        (b"status: 404\r\n\r\n", b"404 Not Found", b"", b""),
        (b"text/html\r\nA: b\r\n\r\nx", b"200 OK", b"\r\nA: b", b"x"),
        (b"status: 404: Gone\r\n\r\n", b"404 Not Found", b"", b""),
        (b"Location: /a\r\n\r\n", b"302 Found", b"\r\nLocation: /a", b""),
        (b"Location: /a\r\nStatus: 201 Made\r\n\r\n", b"201 Made", b"\r\nLocation: /a", b""),
        (b"Status: 204\r\n\r\nx", b"204 No Content", b"", b""),
        (b"Status: 304\r\n\r\nx", b"304 Not Modified", b"", b""),
        (b"Transfer-Encoding: chunked\r\nConnection: close\r\n\r\nx", b"200 OK", b"", b"x"),
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\n", b"200 OK", b"", b"1\r\n"),
        (b"A: b\r\nSTATUS: 404\r\nTrailer: C\r\n\r\n", b"404 Not Found", b"\r\nA: b", b""),
        (b"Content-Length: 1\r\n\r\nxy", b"200 OK", b"", b"x"),
        (b"Content-Length: \r\n\r\nxy", b"200 OK", b"", b"xy"),
        (b"Content-Length: 1\r\ncontent-length:1\r\n\r\nxy", b"200 OK", b"", b"x"),
    ],
)
def test_output_becomes_an_http_response(output: bytes, text: bytes, forwarded: bytes, body: bytes) -> None:
    for parts in [stdout(output) + END], [*(stdout(bytes([byte])) for byte in output), END]:
        response, received = decode(*parts)

        assert response.head is not None
        assert (response.head.text, response.head.fields.forwarded, received) == (text, forwarded, body)


def test_the_response_to_head_has_no_body_and_no_invented_length() -> None:
    response, body = decode(stdout(b"A: b\r\n\r\nx") + END, method=b"HEAD")

    assert response.head is not None
    assert (body, response.body, response.head.fields.length) == (b"", None, -1)


def test_only_the_start_and_the_end_of_long_error_output_are_logged() -> None:
    excerpt = ErrorExcerpt()

    start = b"".join([excerpt.add(b"w" * 1000) for _ in range(100)]) + excerpt.add(b"fatal")
    end = excerpt.finish()

    assert len(start) == ERROR_START_BYTES_MAX
    assert end.startswith(b"(%d bytes omitted) w" % (100_005 - ERROR_START_BYTES_MAX - ERROR_END_BYTES_MAX))
    assert end.endswith(b"wfatal")


def variables_for(lines: bytes, scheme: bytes = b"http") -> dict[bytes, bytes]:
    variables = header_variables(lines, 1, scheme)
    return dict(decode_variables(b"".join(variables.values())))


def test_headers_that_could_pass_for_others_become_no_variables() -> None:
    lines = b"Proxy: a\r\nX_A: b\r\nX.A: c\r\nX-A: d\r\nx-a: e\r\nCookie: f\r\nCookie: g\r\nContent-Length: 1"

    headers = {name: value for name, value in variables_for(lines).items() if name.startswith(b"HTTP_")}

    assert headers == {b"HTTP_X_A": b"d, e", b"HTTP_COOKIE": b"f; g"}


@pytest.mark.parametrize(
    ("host", "scheme", "name", "port"),
    [
        (b"A.example:8443", b"https", b"a.example", b"8443"),
        (b"a.example", b"https", b"a.example", b"443"),
        (b"[::1]", b"http", b"[::1]", b"80"),
        (b"[::1]:81", b"http", b"[::1]", b"81"),
    ],
)
def test_the_server_is_described_by_the_host_and_the_scheme(
    host: bytes, scheme: bytes, name: bytes, port: bytes
) -> None:
    found = variables_for(b"Host: " + host, scheme)

    assert (found[b"HTTP_HOST"], found[b"SERVER_NAME"], found[b"SERVER_PORT"]) == (host, name, port)
    assert found.get(b"HTTPS") == (b"on" if scheme == b"https" else None)
