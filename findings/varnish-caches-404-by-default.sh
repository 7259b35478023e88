#!/usr/bin/env bash
# Varnish 7.1.1 (as packaged in Debian 12)
#
# Expected: A cache stores what it is told to store, or at most successful responses. A 404 without
# caching headers is requested again.
# Actual: The 404 is cached for two minutes, like a page. So is a redirect (301).
#
#   200: asked once
#   301: asked once
#   404: asked once
#   503: asked twice
#
# Behind a proxy: If Varnish is in front of the proxy during a rolling release, one request to a
# backend that does not have the new script yet makes the script unavailable to everyone for two
# minutes. Have backends send `Cache-Control: no-store` with a 404.
#
# The script needs apt-get and a C compiler, and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
servers=()
trap 'for each in "${servers[@]}"; do kill "$each"; wait "$each" || true; done; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq varnish=7.1.1-2+deb12u1 libvarnishapi3=7.1.1-2+deb12u1 2> log
for package in *.deb; do dpkg -x "$package" .; done

cat > serve.py <<'SERVE'
import socket
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        with open("asked", "a") as asked:
            asked.write(f"{self.path}\n")
        self.send_response(int(self.path[1:]))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


with HTTPServer(("127.0.0.1", 0), Handler) as server:
    with socket.create_server(("127.0.0.1", 0)) as free, open("ports", "w") as ports:
        ports.write(f"{server.server_port} {free.getsockname()[1]}\n")
    server.serve_forever()
SERVE
python3 serve.py &
servers+=($!)
until [ -s ports ]; do kill -0 "${servers[0]}"; sleep 0.1; done
read -r backend port < ports

libraries=$work/usr/lib/x86_64-linux-gnu
LD_LIBRARY_PATH=$libraries:$libraries/varnish usr/sbin/varnishd -F -j none -n "$work/state" \
  -a "127.0.0.1:$port" -b "127.0.0.1:$backend" > log 2>&1 &
servers+=($!)
until curl -s -o answer "http://127.0.0.1:$port/204"; do kill -0 "${servers[1]}"; sleep 0.2; done

counts=
for status in 200 301 404 503; do
  for _ in 1 2; do curl -s -o answer "http://127.0.0.1:$port/$status"; done
  count=$(grep -c "$status" asked)
  counts+=" $count"
  echo "$status: asked $([ "$count" = 1 ] && echo once || echo twice)"
done
[ "$counts" = " 1 1 1 2" ]
