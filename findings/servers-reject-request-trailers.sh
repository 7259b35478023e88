#!/usr/bin/env bash
# Tornado 6.6.2 and Sanic 25.12.1 (PyPI)
#
# Expected: An upload may send trailers after its body, such as a checksum that is not known
# earlier. RFC 9112 7.1.2 allows a server to discard them, and aiohttp does.
# Actual: The upload receives a 400.
#
#   tornado: 400 with a trailer, 200 without
#   sanic: 400 with a trailer, 200 without
#   aiohttp: 200 with a trailer, 200 without
#
# Behind a proxy: The proxy determines whether such uploads succeed. nginx drops trailers, while
# Accord forwards those that the request announces (`Trailer`), so a service may start rejecting the
# uploads after a change of proxy. Have the client send the checksum first or in the body.
set -euo pipefail

work=$(mktemp -d)
servers=()
trap 'for each in "${servers[@]}"; do kill "$each"; wait "$each" || true; done; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq tornado==6.6.2 sanic==25.12.1 aiohttp
cd "$work"

cat > serve_tornado.py <<'SERVE'
import asyncio
import sys

from tornado.web import Application, RequestHandler


class Upload(RequestHandler):
    def post(self):
        self.write(self.request.body)


async def main():
    Application([("/", Upload)]).listen(int(sys.argv[1]), "127.0.0.1")
    await asyncio.Event().wait()


asyncio.run(main())
SERVE
cat > serve_sanic.py <<'SERVE'
import sys

from sanic import Sanic, text

app = Sanic("finding")


@app.post("/")
async def upload(request):
    return text(request.body.decode())


if __name__ == "__main__":
    app.run("127.0.0.1", int(sys.argv[1]), single_process=True)
SERVE
cat > serve_aiohttp.py <<'SERVE'
import sys

from aiohttp import web


async def upload(request):
    return web.Response(body=await request.read())


app = web.Application()
app.add_routes([web.post("/", upload)])
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None)
SERVE
cat > ask.py <<'ASK'
import socket
import sys

HEAD = b"POST / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n"
BODY = b"5\r\nhello\r\n0\r\n"


def status(octets):
    with socket.create_connection(("127.0.0.1", int(sys.argv[2])), timeout=20) as sock:
        sock.sendall(octets)
        return sock.recv(4096).split()[1].decode()


with_it = status(HEAD + b"Trailer: X-Checksum\r\n\r\n" + BODY + b"X-Checksum: 5d41402a\r\n\r\n")
without = status(HEAD + b"\r\n" + BODY + b"\r\n")
print(f"{sys.argv[1]}: {with_it} with a trailer, {without} without")
ASK
for each in tornado sanic aiohttp; do
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  venv/bin/python "serve_$each.py" "$port" > "log_$each" 2>&1 &
  servers+=($!)
  until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 $!; sleep 0.1; done
  python3 ask.py "$each" "$port"
done > seen
cat seen
[ "$(grep -c '400 with a trailer, 200 without' seen)" = 2 ]
