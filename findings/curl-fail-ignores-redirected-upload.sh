#!/usr/bin/env bash
# curl 8.23.0 (conda-forge); 7.88.1, as packaged in Debian 12, does the same
#
# Expected: `curl -f -T dump URL` fails if the server has not accepted the file. That is the purpose
# of `-f`, and cron jobs rely on it.
# Actual: `-f` only covers statuses of 400 and above. An upload that receives a redirect is not
# stored, and the exit status is 0.
#
#   500: status 22, stored: nothing
#   308: status 0, stored: nothing
#   308, with -L: status 0, stored: all
#
# Behind a proxy: Once the proxy redirects all http traffic to https, backups, reports and
# heartbeats sent with curl stop silently. Before you forget about http, search the log for PUT and
# POST requests with status 301 or 308. Jobs should use the https URL; `-L` helps, but drops
# credentials.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/curl" -c conda-forge curl=8.23.0 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_PUT(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/stored":
            with open("stored", "wb") as stored:
                stored.write(body)
            self.send_response(201)
        else:
            self.send_response(int(self.path[1:]))
            self.send_header("Location", "/stored")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


with HTTPServer(("127.0.0.1", 0), Handler) as server:
    with open("port", "w") as port:
        port.write(f"{server.server_port}\n")
    server.serve_forever()
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done
echo "all that we have" > dump

seen=
put() {
  status=0
  curl/bin/curl -q -sS -f --noproxy '*' -T dump "${@:2}" 2> said || status=$?
  stored=$(cmp -s dump stored && echo all || echo nothing)
  seen+="$status $stored, "
  echo "$1: status $status, stored: $stored"
}
put 500 "http://127.0.0.1:$(cat port)/500"
put 308 "http://127.0.0.1:$(cat port)/308"
put "308, with -L" -L "http://127.0.0.1:$(cat port)/308"
[ "$seen" = "22 nothing, 0 nothing, 0 all, " ]
