"""
Parsing time is linear in the size of every part of a request.

The tests measure this thread's CPU time, which other load can only increase. They repeat the
measurement until it looks linear once, which quadratic code never does.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import thread_time_ns
from typing import Final

import pytest

from lb.errors import AccordError
from lb.http.client_info import direct_client
from lb.http.message import NAMES_CACHED_MAX, cookie_value
from lb.http.paths import normalise_aggressively, normalise_path
from lb.http.proxy_trust import ProxyTrust
from lb.http1.fast_parser import parse_request
from lb.http1.forwarding import build_request_headers, filter_request_trailers
from lb.http1.framing import ChunkedDecoder, FramingError
from lb.http1.start_lines import validate_partial_request
from lb.http2 import translate as http2
from lb.http2.fast_translate import translate_request
from lb.http2.fields import DecodedField, field_name
from lb.model import Listener

FEW: Final = 500
TIMES: Final = 8
LINEAR: Final = TIMES * 2.5  # Quadratic growth would give 64.
TRIES: Final = 40
ANY: Final = 10**9
CLIENT_PEER: Final = direct_client("192.0.2.1")
# The parsers collect these headers. Copying all earlier values for each one shows only if they are long.
COLLECTED: Final = (b"x-forwarded-a", b"if-match", b"via", b"te", b"trailer")
LONG_VALUE: Final = b"a" * 200

Work = Callable[[], object]


def path(text: str) -> Work:
    return lambda: normalise_aggressively(normalise_path(text))


def head(line: bytes = b"/", fields: bytes = b"") -> Work:
    data = b"GET %b HTTP/1.1\r\nHost: a\r\n%b\r\n" % (line, fields)
    return lambda: build_request_headers(parse_request(data, None, ANY, ANY), b"a", CLIENT_PEER, b"lb")


def http2_head(*fields: tuple[bytes, bytes]) -> Work:
    pseudo = [(b":method", b"GET"), (b":path", b"/"), (b":authority", b"a")]
    decoded = [DecodedField(field_name(name), value) for name, value in (*pseudo, *fields)]

    def work() -> object:
        read = translate_request(decoded, None, ANY, ANY, end_stream=True)
        return http2.forwardable_underscore_headers(read, [], ())

    return work


def repeated(name: bytes, count: int) -> Work:
    return head(fields=b"%b: %b\r\n" % (name, LONG_VALUE) * count)


def http2_repeated(name: bytes, count: int) -> Work:
    return http2_head(*[(name, LONG_VALUE)] * count)


def proxied(fields: bytes) -> Work:
    trust = ProxyTrust(Listener("web", (), trusted_proxies=("0.0.0.0/0",)))
    return lambda: trust.client_of(b"\r\n" + fields + b"\r\n", CLIENT_PEER)


def body(data: bytes, piece: int = 0) -> Work:
    def work() -> None:
        reader, step = ChunkedDecoder(), piece or len(data)
        for at in range(0, len(data), step):
            reader.feed(data[at : at + step])

    return work


def begun(data: bytes) -> Work:
    """Return work that parses request headers as they arrive in small pieces."""

    def work() -> None:
        for size in range(8, len(data), 8):
            validate_partial_request(data[:size], size - 8)

    return work


def distinct_names(form: bytes, size: int) -> list[bytes]:
    """Return numbered names. A memoised name is cheaper, so even those of the size FEW overflow the memo."""
    return [form % number for number in range(2 * NAMES_CACHED_MAX * size // FEW)]


def numbered(form: bytes, size: int) -> bytes:
    return b"".join(distinct_names(form, size))


PARTS: Final[dict[str, Callable[[int], Work]]] = {
    "segments": lambda n: path("/a" * n),
    "slashes": lambda n: path("/" * n),
    "dot segments": lambda n: path("/a/.." * n),
    "dots": lambda n: path("/" + "." * n + "/x"),
    "escapes": lambda n: path("/" + "%41" * n),
    "escapes of escapes": lambda n: path("/%" + "25" * n),
    "encoded slashes": lambda n: path("/a" + "%2F" * n),
    "parameters": lambda n: path("/a" + ";" * n + "/;" * n),
    "spaces at an end": lambda n: path("/a" + "%20." * n),
    "a query": lambda n: head(b"/?" + b"a=b&" * n),
    "letters beyond ASCII": lambda n: head(b"/" + b"\xc3\xa9" * n),
    "a long field": lambda n: head(fields=b"X: a" + b" " * n + b"a\r\n"),
    "a long name": lambda n: head(fields=b"X." * n + b": a\r\n"),
    "fields": lambda n: head(fields=numbered(b"X-%d: a\r\n", n)),
    "fields alike": lambda n: head(fields=b"X: a\r\n" * n),
    **{f"repeated {name.decode()}": partial(repeated, name) for name in COLLECTED},
    **{f"HTTP/2: repeated {name.decode()}": partial(http2_repeated, name) for name in COLLECTED},
    "options of a connection": lambda n: head(
        fields=b"Connection: " + numbered(b"a%d,", n) + b"\r\n" + numbered(b"a%d: b\r\n", n)
    ),
    "cookies": lambda n: lambda: cookie_value(b"\r\nCookie: " + b"a=b;" * n + b"\r\n", b"x"),
    "who it came through": lambda n: proxied(b"X-Forwarded-For: " + b"192.0.2.7:80," * n + b"192.0.2.7"),
    "chunks": lambda n: body(b"1\r\na\r\n" * n),
    "extensions": lambda n: body(b"1;a=b\r\na\r\n" * n, piece=3),
    "a chunk in pieces": lambda n: body(b"fffff\r\n" + b"a" * n * 8, piece=8),
    "trailers": lambda n: lambda: filter_request_trailers(b"a: b\r\n" * n, ()),
    "a line in pieces": lambda n: begun(b"GET /" + b"a" * n * 2),
    "fields in pieces": lambda n: begun(b"GET / HTTP/1.1\r\n" + b"a: b\r\n" * n),
    "HTTP/2: cookies": lambda n: http2_head(*[(b"cookie", b"a=b")] * n),
    "HTTP/2: fields": lambda n: http2_head(*((name, b"a") for name in distinct_names(b"x_%d", n))),
    "HTTP/2: a long name": lambda n: http2_head((b"x_" * n, b"a")),
}


def cost(work: Work) -> int:
    before = thread_time_ns()
    with suppress(AccordError, FramingError):  # Rejection must be linear too.
        work()
    return thread_time_ns() - before


@pytest.mark.parametrize("part", PARTS)
def test_parsing_time_is_linear(part: str) -> None:
    few, many = PARTS[part](FEW), PARTS[part](FEW * TIMES)
    least = cost(few), cost(many)
    for _ in range(TRIES):
        least = min(least[0], cost(few)), min(least[1], cost(many))
        if least[1] < least[0] * LINEAR:
            return
    pytest.fail(f"{TIMES} times as much costs {least[1] / least[0]:.0f} times as much")
