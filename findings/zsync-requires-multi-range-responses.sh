#!/usr/bin/env bash
# zsync 0.6.2 (as packaged in Debian 12; used to update AppImages and disk images), as a client of
# WhiteNoise 6.12.0, aiohttp 3.14.5, Flask 3.1.3 and Tornado 6.6.2
#
# Expected: zsync works with any server that supports range requests.
# Actual: If the file has changed in more than one place, zsync requests several ranges at once.
# These servers return the whole file or a 416, and zsync gives up although it already has most of
# the file.
#
#   one change:  whitenoise: updated, aiohttp: updated, flask: updated, tornado: updated
#   two changes: whitenoise: failed, aiohttp: failed, flask: failed, tornado: failed
#
# Behind a proxy: Small updates succeed in a test, but larger ones fail. Serve such files from a web
# server: nginx and Apache send multiple ranges. Accord's `files` sends the first range, and zsync
# then requests the others.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq whitenoise==6.12.0 aiohttp==3.14.5 flask==3.1.3 tornado==6.6.2 \
  waitress==3.0.2
cd "$work"
apt-get download -qq zsync=0.6.2-5 2> log
dpkg -x zsync*.deb .

mkdir site
cat > change.py <<'CHANGE'
import random

old = random.Random(1).randbytes(1_000_000)
for name, places in (("old", []), ("one", [300_000]), ("two", [300_000, 700_000])):
    file = bytearray(old)
    for place in places:
        file[place : place + 1000] = b"x" * 1000
    with open(f"site/{name}", "wb") as output:
        output.write(file)
CHANGE
python3 change.py
for each in one two; do usr/bin/zsyncmake -u "$each" -o "site/$each.zsync" "site/$each"; done
cat > serve.py <<'SERVE'
import asyncio
import os
import sys

import flask
import tornado.web
import waitress
from aiohttp import web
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
    case "flask":
        app = flask.Flask("site", static_folder=site, static_url_path="")
        waitress.serve(app, host="127.0.0.1", port=port)
    case "tornado":
        asyncio.run(serve_tornado())
SERVE

unset http_proxy
for each in whitenoise aiohttp flask tornado; do
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  venv/bin/python serve.py "$each" "$port" > log 2>&1 &
  server=$!
  until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 "$server"; sleep 0.1; done
  for changed in one two; do
    timeout 60 usr/bin/zsync -i site/old -o new "http://127.0.0.1:$port/$changed.zsync" \
      > log 2>&1 || true
    cmp -s new "site/$changed" && end=updated || end=failed
    rm -f new new.part
    echo "$each: $end" >> "$changed"
  done
  kill "$server"
  wait "$server" || true
  server=
done
echo "one change:  $(paste -sd, one | sed 's/,/, /g')" | tee seen
echo "two changes: $(paste -sd, two | sed 's/,/, /g')" | tee -a seen
[ "$(grep -o updated seen | wc -l) $(grep -o failed seen | wc -l)" = "4 4" ]
