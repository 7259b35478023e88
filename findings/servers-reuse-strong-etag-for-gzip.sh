#!/usr/bin/env bash
# Starlette 1.11.2, as in FastAPI, with GZipMiddleware; Tornado 6.6.2 with compress_response
#
# Expected: An interrupted download can be resumed. The client requests the rest with `Range` and
# sends the ETag in `If-Range`, so that it receives the whole file if the file has changed.
# Actual: The compressed and uncompressed files have the same strong ETag. The first part arrives
# compressed, but the rest is taken from the uncompressed file (Tornado compresses that range
# separately).
#
#   starlette: 206, bytes 1000-579999/580000; joined: no longer gzip
#   tornado: 206, bytes 1000-579999/580000; joined: no longer gzip
#
# Behind a proxy: Replacing a server during a download leaves the client with a corrupt file and no
# error. Compress in the proxy instead: nginx and Accord make such an ETag weak, so a range request
# that uses it receives the whole file.
set -euo pipefail

work=$(mktemp -d)
servers=()
trap 'for each in "${servers[@]}"; do kill "$each"; wait "$each" || true; done; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq starlette==1.11.2 tornado==6.6.2 uvicorn==0.58.0
cd "$work"

mkdir site
python3 -c 'for n in range(20000): print(f"line {n:08} of a long text")' > site/a.txt
cat > serve_starlette.py <<'SERVE'
import socket

import uvicorn
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles

site = Mount("/", StaticFiles(directory="site"))
app = Starlette(routes=[site], middleware=[Middleware(GZipMiddleware)])
sock = socket.create_server(("127.0.0.1", 0))
with open("starlette", "w") as port:
    port.write(f"{sock.getsockname()[1]}\n")
uvicorn.Server(uvicorn.Config(app, log_level="error")).run(sockets=[sock])
SERVE
cat > serve_tornado.py <<'SERVE'
import asyncio

from tornado.httpserver import HTTPServer
from tornado.netutil import bind_sockets
from tornado.web import Application, StaticFileHandler


async def main():
    site = Application([("/(.*)", StaticFileHandler, {"path": "site"})], compress_response=True)
    sockets = bind_sockets(0, "127.0.0.1")
    HTTPServer(site).add_sockets(sockets)
    with open("tornado", "w") as port:
        port.write(f"{sockets[0].getsockname()[1]}\n")
    await asyncio.Event().wait()


asyncio.run(main())
SERVE
cat > ask.py <<'ASK'
import gzip
import http.client
import sys
import zlib

changed = 0
for name in ("starlette", "tornado"):
    with open(name) as port:
        connection = http.client.HTTPConnection("127.0.0.1", int(port.read()), timeout=20)
    fields = {"Accept-Encoding": "gzip"}
    connection.request("GET", "/a.txt", headers=fields)
    answer = connection.getresponse()
    beginning = answer.read()[:1000]  # Here it breaks off.
    assert answer.headers["Content-Encoding"] == "gzip"

    fields |= {"Range": "bytes=1000-", "If-Range": answer.headers["ETag"]}
    connection.request("GET", "/a.txt", headers=fields)
    answer = connection.getresponse()
    joined = beginning + answer.read()
    try:
        end = f"{len(gzip.decompress(joined))} octets"
    except (zlib.error, OSError, EOFError):
        end = "no longer gzip"
    print(f"{name}: {answer.status}, {answer.headers['Content-Range']}; joined: {end}")
    changed |= answer.status != 206 or end != "no longer gzip"
sys.exit(changed)
ASK
for each in starlette tornado; do
  venv/bin/python "serve_$each.py" > "log_$each" 2>&1 &
  servers+=($!)
  until [ -s "$each" ]; do kill -0 $!; sleep 0.1; done
done
python3 ask.py
