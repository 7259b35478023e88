"""
A backend that serves realistic application responses for the benchmarks.

Consecutive responses differ in length, ETag, date and cookies. The headers of Django (gunicorn),
Rails (Puma), Express and FastAPI were recorded and their values replaced. Those of Spring and
WordPress follow their manuals.

    python bench/common/sample_app.py PORT

| path | response |
|---|---|
| `/NAME` | about 1 KiB, with the headers of one of `HEADER_BLOCKS` |
| `/NAME/chunks` | the same in three chunks |
| `/mixed` | each application in rotation |
| `/1k`, `/64k` | identical headers each time |
| `/kept` | 1 KiB, publicly cacheable for an hour |
| `/events` | several events, with a pause after each |
| `/websocket` | an echo of each message |
"""

import asyncio
import itertools
import random
import re
import sys
from collections.abc import Iterator

import uvloop

HEADER_BLOCKS = {
    "django": """\
Server: gunicorn
Date: {date}
Connection: keep-alive
Content-Type: text/html; charset=utf-8
X-Frame-Options: DENY
Vary: Cookie, Accept-Language
Content-Length: {length}
ETag: "{hex}"
Content-Language: en
X-Content-Type-Options: nosniff
Referrer-Policy: same-origin
Cross-Origin-Opener-Policy: same-origin
Cache-Control: private
Set-Cookie: csrftoken={hex}; expires={date}; Max-Age=31449600; Path=/; SameSite=Lax
Set-Cookie: sessionid={hex}{hex}; expires={date}; HttpOnly; Max-Age=1209600; Path=/; SameSite=Lax
""",
    "rails": """\
X-Frame-Options: SAMEORIGIN
X-XSS-Protection: 0
X-Content-Type-Options: nosniff
X-Download-Options: noopen
X-Permitted-Cross-Domain-Policies: none
Referrer-Policy: strict-origin-when-cross-origin
Content-Type: text/html; charset=utf-8
Vary: Accept
ETag: W/"{hex}"
Cache-Control: max-age=0, private, must-revalidate
Set-Cookie: theme=dark; path=/; SameSite=Lax
Set-Cookie: _shop_session={hex}{hex}%2B{hex}%3D--{hex}%3D%3D; path=/; HttpOnly; SameSite=Lax
X-Request-Id: {hex}
X-Runtime: 0.0{number}
Transfer-Encoding: chunked
""",
    "express": """\
X-Powered-By: Express
Content-Type: text/html; charset=utf-8
Content-Length: {length}
ETag: W/"400-{hex}"
Set-Cookie: connect.sid=s%3A{hex}.{hex}%2B{hex}; Path=/; HttpOnly
Date: {date}
Connection: keep-alive
Keep-Alive: timeout=5
""",
    "spring": """\
Vary: Origin
Vary: Access-Control-Request-Method
Vary: Access-Control-Request-Headers
Set-Cookie: JSESSIONID={hex}; Path=/; HttpOnly
X-Content-Type-Options: nosniff
X-XSS-Protection: 0
Cache-Control: no-cache, no-store, max-age=0, must-revalidate
Pragma: no-cache
Expires: 0
X-Frame-Options: DENY
Content-Type: application/json
Transfer-Encoding: chunked
Date: {date}
Keep-Alive: timeout=60
Connection: keep-alive
""",
    "wordpress": """\
Server: nginx
Date: {date}
Content-Type: text/html; charset=UTF-8
Transfer-Encoding: chunked
Connection: keep-alive
Vary: Accept-Encoding, Cookie
X-Powered-By: PHP/8.2.7
Expires: Wed, 11 Jan 1984 05:00:00 GMT
Cache-Control: no-cache, must-revalidate, max-age=0
Link: <https://shop.example.com/wp-json/>; rel="https://api.w.org/"
Link: <https://shop.example.com/wp-json/wp/v2/pages/{number}>; rel="alternate"; title="JSON"
Link: <https://shop.example.com/?p={number}>; rel=shortlink
""",
    "api": """\
date: {date}
server: uvicorn
content-length: {length}
content-type: application/json
x-request-id: {hex}
x-ratelimit-remaining: {number}
cache-control: no-store
""",
}
SAME = """\
Server: nginx
Date: Thu, 24 Dec 2026 15:14:19 GMT
Content-Type: text/plain
Content-Length: {length}
Connection: keep-alive
"""
FOR_ALL = "Cache-Control: public, max-age=3600\n"
EVENTS = """\
Content-Type: text/event-stream
Cache-Control: no-cache
X-Accel-Buffering: no
Transfer-Encoding: chunked
"""
SWITCHED = """\
Upgrade: websocket
Connection: Upgrade
Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=
"""
EVENT = b'id: 7\nevent: price\ndata: {"item": 118, "price": "24.90"}\n\n'
EVENTS_A_REQUEST = 64
PAUSE_S = 0.04  # Pause between events, long enough that they arrive separately even under Valgrind.
# Variants per application. A prime, so that a connection does not soon see the same one again.
VARIANTS = 211

_LENGTH = re.compile(rb"\r\ncontent-length: *([0-9]+)", re.IGNORECASE)


def variants(head: str, chunks: int = 1) -> Iterator[bytes]:
    """Yield complete responses that vary like those of a real application."""
    rng = random.Random(7)
    if chunks > 1:
        head = head.replace("Content-Length: {length}", "Transfer-Encoding: chunked")
        head = head.replace("content-length: {length}", "transfer-encoding: chunked")
    for _ in range(VARIANTS):
        body = b"x" * rng.randrange(960, 1080)
        rendered = re.sub("{hex}", lambda _: f"{rng.getrandbits(128):032x}", head).format(
            date=f"Thu, 24 Dec 2026 {rng.randrange(10, 24)}:{rng.randrange(10, 60)}:07 GMT",
            length=len(body),
            number=rng.randrange(1000, 10000),
        )
        if "chunked" in rendered:
            size = -(-len(body) // chunks)
            parts = [body[at : at + size] for at in range(0, len(body), size)]
            body = b"".join(map(chunk, parts)) + b"0\r\n\r\n"
        yield whole(rendered, body)


def whole(head: str, body: bytes, status: str = "200 OK") -> bytes:
    """Return a serialised HTTP/1.1 response."""
    return f"HTTP/1.1 {status}\n{head}\n".replace("\n", "\r\n").encode() + body


def chunk(data: bytes) -> bytes:
    """Encode `data` as one chunk of a chunked body."""
    return b"%x\r\n%b\r\n" % (len(data), data)


def by_path() -> dict[bytes, Iterator[bytes]]:
    """Return an endless iterator of responses for each path."""
    responses = {name: list(variants(head)) for name, head in HEADER_BLOCKS.items()}
    responses |= {f"{name}/chunks": list(variants(head, 3)) for name, head in HEADER_BLOCKS.items()}
    turns = zip(*(responses[name] for name in HEADER_BLOCKS), strict=True)
    responses["mixed"] = list(itertools.chain.from_iterable(turns))
    for name, size in {"1k": 1024, "64k": 65536}.items():
        responses[name] = [whole(SAME.format(length=size), b"x" * size)]
    responses["kept"] = [whole(FOR_ALL + SAME.format(length=1024), b"x" * 1024)]
    return {f"/{name}".encode(): itertools.cycle(each) for name, each in responses.items()}


class Application(asyncio.Protocol):
    """Serves one client connection."""

    answers = by_path()

    def __init__(self) -> None:
        self._buffer = b""
        self._echoes = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self._echoes:
            self._echo(data)
            return
        self._buffer += data
        while (end := self._buffer.find(b"\r\n\r\n")) >= 0:
            head = self._buffer[:end]
            length = _LENGTH.search(head) if head.startswith(b"POST") else None
            size = end + 4 + (int(length[1]) if length else 0)
            if len(self._buffer) < size:
                return
            self._buffer = self._buffer[size:]
            self._answer(head)

    def _answer(self, head: bytes) -> None:
        path = head.split(b" ", 2)[1].partition(b"?")[0]
        if path == b"/events":
            self._transport.write(whole(EVENTS, b""))
            self._tell(EVENTS_A_REQUEST)
        elif path == b"/websocket":
            self._echoes = True
            self._transport.write(whole(SWITCHED, b"", "101 Switching Protocols"))
        else:
            self._transport.write(next(self.answers[path]))

    def _tell(self, events: int) -> None:
        if not events:
            self._transport.write(b"0\r\n\r\n")
            return
        self._transport.write(chunk(EVENT))
        asyncio.get_running_loop().call_later(PAUSE_S, self._tell, events - 1)

    def _echo(self, frame: bytes) -> None:
        """Echo a short WebSocket message. Its mask must be all zeros."""
        self._transport.write(frame[:1] + bytes([frame[1] & 0x7F]) + frame[6:])


async def serve(port: int) -> None:
    """Serve until the process is stopped."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(Application, "127.0.0.1", port, backlog=4096)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])))
