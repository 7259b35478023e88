"""
A header or path made of thousands of tiny items costs about as much as an ordinary one of its size.

`test_parsing_cost.py` checks that cost grows linearly. These tests check the constant factor, and what
happens at the limits that keep it small.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest

from harness.cost import cpu_seconds
from lb.errors import AccordError, BackendError, ClientError
from lb.http.caching.cache_policy import parse_cache_tags
from lb.http.client_info import direct_client
from lb.http.conditional import ConditionalHeaders, evaluate_conditions
from lb.http.files.static_paths import (
    accepted_precompressed_encodings,
    non_hidden_file_name,
    wants_fallback_page,
)
from lb.http.header_lists import COOKIES_MAX, LIST_ITEMS_MAX, remove_cookies, split_list_header
from lb.http.headers import Headers
from lb.http.long_lived import is_long_poll
from lb.http.message import RequestHead, cookie_value
from lb.http.paths import normalise_aggressively, normalise_path, path_readings, percent_decode
from lb.http.proxy_trust import HOPS_MAX, ProxyTrust
from lb.http1 import parser as heads
from lb.http1.framing import TRAILER_FIELDS_MAX, ChunkedDecoder, FramingError
from lb.http1.parser import CONNECTION_OPTIONS_MAX, parse_request_head
from lb.http1.start_lines import validate_partial_request, validate_partial_response
from lb.model import Listener
from lb.net.proxy_protocol import TLVS_MAX, V2_SIGNATURE, ProxyHeaderError, parse_proxy_header
from lb.plugin import Request
from lb.telemetry.access_log_format import escape
from lb.testing import FakeRequestSource, call, make

HEAD_BYTES: Final = 28_000
LINE_BYTES: Final = 7_900
TIMES_MAX: Final = 10  # Relative to parsing ordinary headers, half of a request's cost.
TRIES: Final = 20
PLUGINS: Final = Path(__file__).parents[3] / "plugins"
PROXY: Final = direct_client("10.0.0.1")
TRUSTED: Final = ProxyTrust(Listener("web", (), trusted_proxies=("10.0.0.0/8", "fd00::/8")))
SECRET: Final = "s" * 32
NUMBERS: Final = count()  # Makes each input distinct, so that no memoized result is measured.

Work = Callable[[], object]


def many(item: bytes, size: int = HEAD_BYTES) -> bytes:
    return item * (size // len(item))


def read(lines: bytes = b"A: b", target: bytes = b"/", method: bytes = b"GET") -> RequestHead:
    data = b"%b %b HTTP/1.1\r\nHost: a\r\n%b\r\n\r\n" % (method, target, lines)
    return parse_request_head(data, None, 8192, 100)


def ordinary() -> object:
    """Parse headers that contain no lists. Their names are unique, like those of the inputs."""
    number = next(NUMBERS)
    return read(b"\r\n".join(b"X-%d-%d: %b" % (number, each, b"v" * 280) for each in range(95)))


def late(lines: bytes = b"A: b", target: bytes = b"/") -> Work:
    head = read(lines, target, b"POST")
    return lambda: is_long_poll(head)


def path(item: bytes, last: str = "") -> Work:
    text = many(item, LINE_BYTES).decode() + last
    return lambda: normalise_aggressively(normalise_path(f"/{next(NUMBERS)}{text}"))


def readings(item: bytes) -> Work:
    text = many(item, LINE_BYTES).decode()
    return lambda: path_readings(normalise_path(f"/{next(NUMBERS)}{text}"))


def forwarded(entry: bytes) -> Work:
    lines = b"\r\nX-Forwarded-For: %b\r\n" % many(entry).rstrip(b",")
    return lambda: TRUSTED.client_of(lines, PROXY)


def conditional(line: bytes) -> Work:
    conditions = ConditionalHeaders(b"\r\n" + line)
    return lambda: evaluate_conditions(b"GET", conditions, etag=b'"x"', modified=b"", size=10)


@cache
def bearer() -> bytes:
    jwt = import_module("jwt")
    return b"Authorization: Bearer %b" % jwt.encode({"exp": 2**32}, jwt.Key.load(SECRET, "HS256")).encode()


def plugin(name: str, config: dict[str, Any], lines: bytes, target: bytes = b"/") -> Work:
    made: Any = make(PLUGINS / f"{name}.py", config)
    origin = FakeRequestSource(read(lines, target), PROXY, ("web", "r", "app"), b"id", ())
    return lambda: made.on_request(Request(origin))


def jwt(lines: bytes = b"A: b", target: bytes = b"/") -> Work:
    config = {"secret": SECRET, "algorithms": ["HS256"], "cookie": "token"}
    token = b"" if lines.startswith(b"Authorization") else bearer() + b"\r\n"
    return plugin("jwt", config, token + lines, target)


def compress(lines: bytes) -> Work:
    return plugin("compress", {"encodings": ["gzip"]}, lines)


def responding(name: str, config: dict[str, Any], header: bytes) -> Work:
    """Run a plugin on a response with a header of commas."""
    made = make(PLUGINS / f"{name}.py", config)
    response = f"200 OK\nContent-Type: text/html\n{header.decode()}: {',' * 2 * HEAD_BYTES}"
    return lambda: call(made, response=response, response_body=b"a" * 2000)


def lookalikes() -> Work:
    marks = [bytes([each]) for each in b".!#$%&'*+"]
    lines = b"".join(b"\r\nx%ba%bb: %b" % (a, b, b"v" * 300) for a in marks for b in marks)
    return lambda: Headers(lines, lines).set("X-A-B", "1")


def calling(function: Callable[..., object], *arguments: object) -> Callable[[], Work]:
    return lambda: lambda: function(*arguments)


INPUTS: Final[dict[str, Callable[[], Work]]] = {
    "Accept of prefixes": lambda: late(b"Accept: " + many(b"text/")),
    "Accept of types": lambda: late(b"Accept: " + many(b"text/a,")),
    "Accept of parameters": lambda: late(b"Accept: " + many(b"text/;")),
    "Prefer": lambda: late(b"Prefer: " + many(b"await=")),
    "a path that may be an API's": lambda: late(target=many(b"/", LINE_BYTES)),
    "Accept for a missing file": calling(wants_fallback_page, "a", [many(b",")], [], {}),
    "Accept-Encoding for a file": lambda: (
        lambda: accepted_precompressed_encodings([many(b","), b"%d" % next(NUMBERS)])
    ),
    "Cache-Groups": calling(parse_cache_tags, b'\r\nCache-Groups: "' + many(b'\\"', LINE_BYTES)),
    "Connection": calling(read, b"Connection: " + many(b",")),
    "Connection lines": calling(read, b"\r\n".join([b"Connection: " + b"a," * 140] * 95)),
    "TE lines": calling(read, b"\r\n".join([b"TE: " + b"," * 280] * 95)),
    "a name of dots": lambda: lambda: read(b"%b%d: a" % (many(b"."), next(NUMBERS))),
    "names that look alike": lookalikes,
    "Cookie": calling(cookie_value, b"\r\nCookie: %bid\r\n" % many(b";"), b"id"),
    "Cookie of names": calling(cookie_value, b"\r\nCookie: %b\r\n" % many(b"id;"), b"id"),
    "Cookie to filter": calling(remove_cookies, [many(b";").decode()], ["id"]),
    "X-Forwarded-For": lambda: forwarded(b"::ffff:10.0.0.2,"),
    "X-Forwarded-For with ports": lambda: forwarded(b"[fd00:1:2:3:4:5:6:7]:80,"),
    "X-Forwarded-For of one entry": lambda: forwarded(b"1:"),
    "If-None-Match": lambda: conditional(b'If-None-Match: %b"x"' % many(b",")),
    "Range": lambda: conditional(b"Range: bytes=%bx" % many(b",")),
    "segments": lambda: path(b"/a", "//b."),
    "dot segments": lambda: path(b"/a/.."),
    "escapes": lambda: path(b"%2f"),
    "nested escapes": lambda: path(b"%2541"),
    "parameters": lambda: path(b"/;"),
    "readings of trailing dots": lambda: readings(b"a."),
    "readings of trailing blanks": lambda: readings(b"%20"),
    "escapes in a file name": calling(non_hidden_file_name, b"/" + many(b"%C3%A9", LINE_BYTES), ""),
    "a target beyond ASCII": calling(read, b"A: b", b"/" + many(b"\xff")),
    "a logged header": calling(escape, many(b'\xff"\t')),
    "jwt: another scheme": lambda: jwt(b"Authorization: " + many(b"ew-") + b" .."),
    "jwt: cookies": lambda: jwt(b"Cookie: " + many(b";")),
    "jwt: escapes in a cookie": lambda: jwt(b"Cookie: " + many(b"%41")),
    "jwt: a query": lambda: jwt(target=b"/?access_token=&" + many(b"a=b&", LINE_BYTES)),
    "cors: Vary": lambda: responding("cors", {"origins": ["https://a.example"]}, b"Vary"),
    "compress: Vary": lambda: responding("compress", {"encodings": ["gzip"]}, b"Vary"),
    "compress: Cache-Control": lambda: responding("compress", {"encodings": ["gzip"]}, b"Cache-Control"),
    "compress: codings": lambda: compress(b"Accept-Encoding: " + many(b",")),
    "compress: parameters": lambda: compress(b"Accept-Encoding: " + many(b";")),
    "compress: If-Match": lambda: compress(b"If-Match: " + many(b'W/""')),
}


def seconds(work: Work) -> float:
    def refusable() -> None:
        with suppress(AccordError):
            work()

    return cpu_seconds(refusable, 3)


@pytest.mark.parametrize("name", INPUTS)
def test_cost_is_close_to_that_of_ordinary_headers(name: str) -> None:
    work, times = INPUTS[name](), 0.0
    for _ in range(TRIES):
        times = seconds(work) / seconds(ordinary)
        if times < TIMES_MAX:
            break
    assert times < TIMES_MAX


@pytest.mark.parametrize(
    ("check", "start"),
    [
        (validate_partial_request, b""),
        (validate_partial_response, b"HTTP/1.1 200 OK\r\nA: "),
        (validate_partial_response, b"HTTP/1.1 200 OK\nA: "),
    ],
)
def test_one_more_header_byte_does_not_rescan_the_others(
    check: Callable[[bytes, int], object], start: bytes
) -> None:
    def cost(size: int) -> float:
        data = start + b"a" * size
        return cpu_seconds(lambda: [check(data, len(data) - 1) for _ in range(50)])

    assert any(cost(8_000) < 4 * cost(8) for _ in range(TRIES))


@pytest.mark.parametrize("rest", [b"\r\nA: b\n", b"\r\nA\rb", b"\nA: b\r", b"\nA\0", b"\n\n"])
def test_a_bare_line_end_is_found_however_a_response_is_split(rest: bytes) -> None:
    data = b"HTTP/1.1 200 OK" + rest

    def receive(step: int) -> None:
        for seen in range(0, len(data), step):
            validate_partial_response(data[: seen + step], seen)

    for step in (1, 2, 3, len(data)):
        with pytest.raises(BackendError, match="bare"):
            receive(step)


def test_the_client_is_found_behind_the_longest_chain_that_is_examined() -> None:
    def client(proxies: int) -> tuple[str, str]:
        chain = b"198.51.100.1, 203.0.113.9" + b", 10.0.0.2" * proxies
        info = TRUSTED.client_of(b"\r\nX-Forwarded-For: %b\r\n" % chain, PROXY)
        return info.address, info.verified_address

    assert client(HOPS_MAX - 1) == ("203.0.113.9", "203.0.113.9")
    assert client(HOPS_MAX) == ("10.0.0.2", "")
    assert client(HOPS_MAX * 2) == ("10.0.0.2", "")


def test_too_many_connection_options_are_refused_and_never_ignored() -> None:
    others = b",".join(b"a%d" % each for each in range(CONNECTION_OPTIONS_MAX - 1))
    lines = b"Connection: %b\r\nConnection: X-Hop\r\nX-Hop: 1" % others
    assert read(lines).fields.forwarded == b""
    lines += b"\r\nConnection: one-more"
    with pytest.raises(ClientError, match="more than 128 options"):
        read(lines)
    with pytest.raises(BackendError, match="more than 128 options"):
        heads.parse_response_fields(b"\r\n%b\r\n" % lines)


def test_items_beyond_the_limit_are_ignored() -> None:
    assert split_list_header([b"A ," * (LIST_ITEMS_MAX - 1) + b" b", b"c"])[-2:] == [b"a", b"b"]


def test_a_cookie_cannot_hide_behind_many_others() -> None:
    others = "a=b; " * COOKIES_MAX * 2
    assert cookie_value(f"\r\nCookie: {others}id = 7 \r\n".encode(), b"id") == b"7"
    assert "id" not in (remove_cookies([others + "id=7"], ["id"]) or "id")
    assert remove_cookies(["id=7; " + others + "c=d"], ["id"]) == others + "c=d"


def test_percent_decoding_takes_backslashes_and_malformed_escapes() -> None:
    assert percent_decode("\\x41\\%5c%C3%A9é%%41%4z%") == "\\x41\\\\éé?A?z?".encode()


def test_long_header_names_are_not_remembered() -> None:
    name = b"x" * 10_000
    read(name + b": a")
    assert name not in heads._request_rule_memo


def test_trailer_fields_are_limited() -> None:
    body = b"0\r\n" + b"a:\r\n" * TRAILER_FIELDS_MAX
    assert ChunkedDecoder().feed(body + b"\r\n")[1] == b""
    with pytest.raises(FramingError, match="trailer fields"):
        ChunkedDecoder().feed(body + b"a:\r\n\r\n")


def test_proxy_protocol_tlvs_are_limited() -> None:
    def header(padding: int) -> bytes:
        rest = bytes(12) + b"\x04\0\0" * padding + b"\x20\0\x01\x01"
        return V2_SIGNATURE + b"\x21\x11" + len(rest).to_bytes(2, "big") + rest

    found = parse_proxy_header(header(TLVS_MAX - 1))
    assert found is not None
    assert found.addresses is not None
    assert found.addresses.tls
    with pytest.raises(ProxyHeaderError, match="TLVs"):
        parse_proxy_header(header(TLVS_MAX))
