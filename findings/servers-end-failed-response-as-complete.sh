#!/usr/bin/env bash
# Tornado 6.6.2 and Sanic 25.12.1 (PyPI)
#
# Expected: If an application raises an exception in the middle of a response, the client can detect
# it. The status has already been sent, but the final chunk is missing. aiohttp behaves this way.
# Actual: The traceback is logged, and the response ends normally.
#
#   tornado: 200, 50000 bytes of 100000, ended in order
#   sanic: 200, 50000 bytes of 100000, ended in order
#   aiohttp: 200, cut off
#
# Behind a proxy: The proxy sees a successful response and counts no failure, and a cache stores the
# partial body. Exports and long lists lack everything after the error. Have the application finish
# them with an end marker line, or send a Content-Length so that every recipient can detect the
# truncation.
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


class Export(RequestHandler):
    async def get(self):
        self.write("x" * 50_000)
        await self.flush()
        raise RuntimeError("the database is gone")


async def main():
    Application([("/", Export)]).listen(int(sys.argv[1]), "127.0.0.1")
    await asyncio.Event().wait()


asyncio.run(main())
SERVE
cat > serve_sanic.py <<'SERVE'
import sys

from sanic import Sanic

app = Sanic("finding")


@app.get("/")
async def export(request):
    answer = await request.respond()
    await answer.send("x" * 50_000)
    raise RuntimeError("the database is gone")


if __name__ == "__main__":
    app.run("127.0.0.1", int(sys.argv[1]), single_process=True)
SERVE
cat > serve_aiohttp.py <<'SERVE'
import sys

from aiohttp import web


async def export(request):
    answer = web.StreamResponse()
    await answer.prepare(request)
    await answer.write(b"x" * 50_000)
    raise RuntimeError("the database is gone")


app = web.Application()
app.add_routes([web.get("/", export)])
web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), print=None)
SERVE
cat > ask.py <<'ASK'
import http.client
import sys

connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[2]), timeout=20)
connection.request("GET", "/")
answer = connection.getresponse()
assert answer.headers["Transfer-Encoding"] == "chunked"
try:
    end = f"{len(answer.read())} bytes of 100000, ended in order"
except http.client.IncompleteRead:
    end = "cut off"
print(f"{sys.argv[1]}: {answer.status}, {end}")
ASK
for each in tornado sanic aiohttp; do
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  venv/bin/python "serve_$each.py" "$port" > "log_$each" 2>&1 &
  servers+=($!)
  until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 $!; sleep 0.1; done
  python3 ask.py "$each" "$port"
done > seen
cat seen
[ "$(grep -c 'ended in order' seen)" = 2 ]
