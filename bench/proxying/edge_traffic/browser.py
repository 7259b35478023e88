"""
Builds the requests of browsers and gRPC clients, ready to be sent.

The HTTP/2 requests imitate Chromium: its SETTINGS, split cookies, Huffman coding, a dynamic table,
and headers that depend on the resource type. h2load is not suitable, because it repeats one header
block, which no browser does.
"""

import base64
import hmac
import json
import random
import struct
import time
from collections.abc import Iterable, Iterator

from hpack.huffman import HuffmanEncoder
from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

Header = tuple[str, str]
Script = list[bytes]  # The requests of one connection, in order.

HOST = "shop.example.com"
JWT_SECRET = "only-for-this-benchmark-0123456789abcdef"

# Frame types and flags (RFC 9113, section 6).
DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, ACK, END_HEADERS, PRIORITY = 0x1, 0x1, 0x4, 0x20
FRAME_HEADER_SIZE = 9
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

# Indexes in the static table (RFC 7541, appendix A).
_STATIC_HEADERS = {(":method", "GET"): 2, (":method", "POST"): 3, (":scheme", "https"): 7}
_STATIC_NAMES = {
    ":authority": 1,
    "accept-encoding": 16,
    "accept-language": 17,
    "accept": 19,
    "authorization": 23,
    "content-length": 28,
    "content-type": 31,
    "cookie": 32,
    "referer": 51,
    "user-agent": 58,
}
_STATIC_TABLE_LENGTH = 61
_DYNAMIC_TABLE_SIZE = 4096
_HUFFMAN = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH)

_USER_AGENT = (
    "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36"
)
_IMAGE_TYPES = "image/avif,image/webp,image/apng,image/svg+xml,image/*,*/*;q=0.8"
# Each resource type has a path, and values for Accept, Sec-Fetch-Mode, Sec-Fetch-Dest and Priority.
_API_CALL = (
    "/api/v1/items/{unique}?fields=price,stock&page={page}",
    "application/json",
    "cors",
    "empty",
    "u=1, i",
)
_RESOURCE_TYPES = [
    ("/assets/chunk-{common}.js", "*/*", "no-cors", "script", "u=1"),
    ("/assets/style-{common}.css", "text/css,*/*;q=0.1", "no-cors", "style", "u=0"),
    ("/media/{unique}/640.webp", _IMAGE_TYPES, "no-cors", "image", "i"),
    _API_CALL,
]
_REQUESTS_PER_PAGE = 25
FORM = b"x" * 2048  # The body of a small POST.


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Return one HTTP/2 frame."""
    return len(payload).to_bytes(3, "big") + struct.pack("!BBI", kind, flags, stream) + payload


def grpc_message(payload: bytes) -> bytes:
    """Return `payload` as an uncompressed gRPC message."""
    return struct.pack("!BI", 0, len(payload)) + payload


CHROMIUM_PREFACE = (
    PREFACE
    + frame(SETTINGS, 0, 0, struct.pack("!HIHIHIHI", 1, 65536, 2, 0, 4, 6291456, 6, 262144))
    + frame(WINDOW_UPDATE, 0, 0, struct.pack("!I", 15663105))
)


def _hpack_integer(value: int, prefix_max: int, flags: int) -> bytes:
    if value < prefix_max:
        return bytes([flags | value])
    encoded, value = [flags | prefix_max], value - prefix_max
    while value >= 128:
        encoded.append(value & 127 | 128)
        value >>= 7
    return bytes([*encoded, value])


def _hpack_string(text: str) -> bytes:
    plain = text.encode()
    compressed = _HUFFMAN.encode(plain)
    if len(compressed) >= len(plain):
        return _hpack_integer(len(plain), 127, 0) + plain
    return _hpack_integer(len(compressed), 127, 128) + compressed


class HpackEncoder:
    """An HPACK encoder that, like Chromium's, adds every header except `:path` to the dynamic table."""

    def __init__(self) -> None:
        self.use_dynamic_table = True
        self._table: dict[Header, int] = {}  # Each header's insertion number, oldest first.
        self._size = 0
        self._insertions = 0

    def encode(self, headers: Iterable[Header]) -> bytes:
        """Return the header block for `headers`."""
        return b"".join(map(self._encode_header, headers))

    def _encode_header(self, header: Header) -> bytes:
        name, value = header
        if header in _STATIC_HEADERS:
            return bytes([128 | _STATIC_HEADERS[header]])
        if header in self._table:
            return _hpack_integer(_STATIC_TABLE_LENGTH + self._insertions - self._table[header], 127, 128)
        if name == ":path":
            return b"\x04" + _hpack_string(value)
        if not self.use_dynamic_table:
            return b"\0" + _hpack_string(name) + _hpack_string(value)
        self._insert(header)
        index = _STATIC_NAMES.get(name, 0)
        return _hpack_integer(index, 63, 64) + (b"" if index else _hpack_string(name)) + _hpack_string(value)

    def _insert(self, header: Header) -> None:
        self._table[header] = self._insertions
        self._insertions += 1
        self._size += len(header[0]) + len(header[1]) + 32
        while self._size > _DYNAMIC_TABLE_SIZE:
            oldest = next(iter(self._table))
            del self._table[oldest]
            self._size -= len(oldest[0]) + len(oldest[1]) + 32


def signed_jwt(claims: dict[str, object]) -> str:
    """Return a token that is signed with `JWT_SECRET`."""

    def encode(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    signed = encode(b'{"alg":"HS256","typ":"JWT"}') + "." + encode(json.dumps(claims).encode())
    return signed + "." + encode(hmac.digest(JWT_SECRET.encode(), signed.encode(), "sha256"))


def _jwt(user: int) -> str:
    claims = {
        "sub": f"user-{user}",
        "iss": "https://login.example.com/",
        "scope": "read write",
        "exp": int(time.time()) + 86400,
    }
    return signed_jwt(claims)


def visit(user: int, prefixes: list[str], *, bearer: bool = False) -> Iterator[list[Header]]:
    """
    Yield the headers of one visitor's requests.

    Args:
        user: The random seed, which determines the visitor's cookies and paths.
        prefixes: One path prefix per request. It selects the size of the response, such as `/32k`.
        bearer: Whether the requests are API calls with a JWT.
    """
    rng = random.Random(user)

    def random_hex(digits: int) -> str:
        return f"{rng.getrandbits(4 * digits):0{digits}x}"

    cookies = [
        f"sessionid={random_hex(64)}",
        f"csrftoken={random_hex(32)}",
        "theme=dark",
        f"_ga=GA1.1.{rng.randrange(10**9)}.1766600000",
        f"consent={random_hex(120)}",
        f"_ga_X1=GS2.1.s{random_hex(40)}",
    ]
    authorization = [("authorization", "Bearer " + _jwt(user))] if bearer else []
    page, resource_type = "", _API_CALL
    for number, prefix in enumerate(prefixes):
        if number % _REQUESTS_PER_PAGE == 0:
            page = f"https://{HOST}/products/{random_hex(8)}"
            cookies[-1] = f"_ga_X1=GS2.1.s{random_hex(40)}"
        if (number == 0 or rng.random() < 0.5) and not bearer:
            resource_type = rng.choice(_RESOURCE_TYPES)
        path, accept, mode, destination, priority = resource_type
        target = path.format(common=f"{rng.randrange(60):08x}", unique=random_hex(12), page=number % 7)
        yield [
            (":method", "GET"),
            (":authority", HOST),
            (":scheme", "https"),
            (":path", prefix + target),
            ("sec-ch-ua-platform", '"Linux"'),
            *authorization,
            ("user-agent", _USER_AGENT),
            ("sec-ch-ua", '"Chromium";v="140", "Not=A?Brand";v="24"'),
            ("sec-ch-ua-mobile", "?0"),
            ("accept", accept),
            ("sec-fetch-site", "same-origin"),
            ("sec-fetch-mode", mode),
            ("sec-fetch-dest", destination),
            ("referer", page),
            ("accept-encoding", "gzip, deflate, br, zstd"),
            ("accept-language", "en-US,en;q=0.9"),
            *(("cookie", cookie) for cookie in cookies),
            ("priority", priority),
        ]


def _as_post(headers: list[Header], body: bytes) -> list[Header]:
    """Turn the headers of a GET from `visit` into those of a POST of `body`."""
    content = [("content-type", "application/json"), ("content-length", str(len(body)))]
    return [(":method", "POST"), *headers[1:], *content]


def http2_script(requests: Iterable[list[Header]], body: bytes = b"") -> Script:
    """Encode the requests of one connection as frames. With a `body` of up to 16 KiB, each is a POST."""
    encoder, priority, script = HpackEncoder(), struct.pack("!IB", 1 << 31, 219), []
    flags = END_HEADERS | PRIORITY | (0 if body else END_STREAM)
    for number, headers in enumerate(requests):
        stream, block = 2 * number + 1, encoder.encode(_as_post(headers, body) if body else headers)
        data = frame(DATA, END_STREAM, stream, body) if body else b""
        script.append(frame(HEADERS, flags, stream, priority + block) + data)
    return script


def upload_script(user: int) -> Script:
    """Return one HTTP/2 POST of 60 KB, which fits into the initial flow-control window."""
    headers = _as_post(next(visit(user, ["/1k"])), bytes(60_000))
    body = [frame(DATA, flags, 1, bytes(15_000)) for flags in (0, 0, 0, END_STREAM)]
    return [frame(HEADERS, END_HEADERS, 1, HpackEncoder().encode(headers)) + b"".join(body)]


def http1_script(
    requests: Iterable[list[Header]], connection: str = "Connection: keep-alive", body: bytes = b""
) -> Script:
    """Encode requests as HTTP/1.1. `connection` holds the lines after `Host`. A `body` makes each a POST."""
    script = []
    for request in requests:
        headers = _as_post(request, body) if body else request
        by_name = dict(headers)
        lines = [f"{by_name[':method']} {by_name[':path']} HTTP/1.1", f"Host: {HOST}", connection]
        for name, value in headers:
            if not name.startswith(":") and name not in ("cookie", "priority"):
                lines.append(f"{name.title()}: {value}")
        lines.append("Cookie: " + "; ".join(value for name, value in headers if name == "cookie"))
        script.append("\r\n".join([*lines, "", ""]).encode() + body)
    return script


def grpc_script(count: int, service: str) -> Script:
    """Encode `count` gRPC calls with one request message each, as grpc-go sends them."""
    encoder, rng, script = HpackEncoder(), random.Random(count), []
    for stream in range(1, 2 * count, 2):
        headers = [
            (":method", "POST"),
            (":scheme", "https"),
            (":path", f"/{service}/{rng.choice(['Get', 'List', 'Update'])}"),
            (":authority", HOST),
            ("content-type", "application/grpc"),
            ("user-agent", "grpc-go/1.70.0"),
            ("te", "trailers"),
            ("grpc-timeout", f"{rng.randrange(590000, 600000)}m"),
        ]
        message = grpc_message(rng.randbytes(rng.randrange(80, 160)))
        script.append(
            frame(HEADERS, END_HEADERS, stream, encoder.encode(headers))
            + frame(DATA, END_STREAM, stream, message)
        )
    return script
