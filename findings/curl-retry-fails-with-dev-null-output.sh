#!/usr/bin/env bash
# curl 7.88.1, as packaged in Debian 12 (here from conda-forge)
#
# Expected: `curl --retry 5 -o /dev/null URL`, which scripts use to wait for a service or call a
# hook, retries after a 503.
# Actual: curl sends one request. Before a retry it truncates the output of the first attempt, and
# /dev/null cannot be truncated. If the 503 has no body, there is nothing to truncate and curl
# retries. curl 8.23.0 always retries.
#
#   curl 7.88.1: curl: (23) Failed to truncate file, asked 1 time
#   curl 7.88.1 without a body: 200, asked 2 times
#   curl 8.23.0: 200, asked 2 times
#
# Behind a proxy: A deployment fails on the first 503 from a starting service although retries are
# enabled, and the error refers to a file. With `--fail`, nothing is written and curl retries.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
for version in 7.88.1 8.23.0; do
  micromamba create -y -q -p "$work/$version" -c conda-forge "curl=$version" > "$work/log"
done
cd "$work"

cat > serve.py <<'SERVE'
from http.server import BaseHTTPRequestHandler, HTTPServer


class Starting(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    asked = []

    def do_GET(self):
        body = b"" if self.path.startswith("/empty") else b"starting\n"
        self.send_response(200 if self.path in self.asked else 503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        self.asked.append(self.path)
        with open("asked", "a") as asked:
            asked.write(f"{self.path}\n")

    def log_message(self, *_):
        pass


server = HTTPServer(("127.0.0.1", 0), Starting)
with open("port", "w") as port:
    port.write(f"{server.server_port}\n")
server.serve_forever()
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

ask() {  # version, path
  "$1/bin/curl" -q -sS --noproxy '*' --retry 5 -o /dev/null -w '%{http_code}' \
    "http://127.0.0.1:$(cat port)/$2" 2>&1 || true
}
times() { grep -c "^/$1\$" asked; }
old=$(ask 7.88.1 old)
echo "curl 7.88.1: $old, asked $(times old) time"
echo "curl 7.88.1 without a body: $(ask 7.88.1 empty), asked $(times empty) times"
echo "curl 8.23.0: $(ask 8.23.0 new), asked $(times new) times"
[[ $old = *"(23)"* && $(times old) = 1 ]]
