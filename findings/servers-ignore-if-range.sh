#!/usr/bin/env bash
# WhiteNoise 6.12.0 (the usual server of static files for Django), aiohttp 3.14.5, Tornado 6.6.2,
# Bottle 0.13.5 and Falcon 4.4.0
#
# Expected: A server that supports range requests also honors `If-Range`, which browsers use to
# resume downloads. It sends the range if the file is unchanged, and otherwise the whole file (RFC
# 9110 13.1.5).
# Actual: These servers send the range even if the file has changed. Starlette and Flask behave
# correctly.
#
#   asked for the rest of a file that has another tag by now:
#   whitenoise: 206
#   aiohttp: 206
#   tornado: 206
#   bottle: 206
#   falcon: 206
#   starlette: 200
#
# Behind a proxy: A restart interrupts downloads. Browsers resume them from the new release and get
# half of each release without an error. Serve large files from a web server, or give each release
# its own file name. Accord detects from the ETag that the range belongs to a different file, and
# requests the whole file.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq whitenoise==6.12.0 aiohttp==3.14.5 tornado==6.6.2 bottle==0.13.5 \
  falcon==4.4.0 starlette==1.11.2 uvicorn==0.58.0 waitress==3.0.2
cd "$work"

mkdir site
head -c 1000 /dev/zero > site/a.bin
cat > serve.py <<'SERVE'
import asyncio
import os
import sys

import bottle
import falcon
import tornado.web
import uvicorn
import waitress
from aiohttp import web
from starlette.staticfiles import StaticFiles
from whitenoise import WhiteNoise

name, port = sys.argv[1], int(sys.argv[2])
site = os.path.abspath("site")


async def serve_tornado():
    files = ("/(.*)", tornado.web.StaticFileHandler, {"path": site})
    tornado.web.Application([files]).listen(port, "127.0.0.1")
    await asyncio.Event().wait()


match name:
    case "whitenoise":
        waitress.serve(WhiteNoise(None, root=site), host="127.0.0.1", port=port)
    case "aiohttp":
        app = web.Application()
        app.router.add_static("/", site)
        web.run_app(app, host="127.0.0.1", port=port)
    case "tornado":
        asyncio.run(serve_tornado())
    case "bottle":
        bottle.route("/<name>")(lambda name: bottle.static_file(name, root=site))
        bottle.run(host="127.0.0.1", port=port)
    case "falcon":
        app = falcon.App()
        app.add_static_route("/", site)
        waitress.serve(app, host="127.0.0.1", port=port)
    case "starlette":
        uvicorn.run(StaticFiles(directory=site), port=port)
SERVE

for each in whitenoise aiohttp tornado bottle falcon starlette; do
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  venv/bin/python serve.py "$each" "$port" > log 2>&1 &
  server=$!
  until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 "$server"; sleep 0.1; done
  status=$(curl -s -o part -w '%{http_code}' -H 'Range: bytes=500-' \
    -H 'If-Range: "of the last release"' "http://127.0.0.1:$port/a.bin")
  echo "$each: $status"
  kill "$server"
  wait "$server" || true
  server=
done > seen
cat seen
[ "$(grep -c ': 206' seen)" = 5 ]
