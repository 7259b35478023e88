#!/usr/bin/env bash
# curl 8.23.0 (conda-forge); 7.88.1, as packaged in Debian 12, does the same
#
# Expected: `dump | curl --retry 5 -T - URL` either sends all the data or fails because a pipe
# cannot be read twice.
# Actual: The second attempt sends an empty file, which the server accepts. curl prints nothing and
# exits with status 0. `--data-binary @-` works because it keeps the data in memory.
#
#   PUT of 6 bytes: 503
#   PUT of 0 bytes: 200
#   status 0, stored: 0 bytes
#
# Behind a proxy: A 503 during a backend restart, the very case that `--retry` is for, replaces the
# last good backup with an empty one. Write to a file first and upload that file.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/curl" -c conda-forge curl=8.23.0 > "$work/log"
cd "$work"

cat > store.py <<'STORE'
from http.server import BaseHTTPRequestHandler, HTTPServer


class Store(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    status = 503

    def do_PUT(self):
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        print(f"PUT of {len(body)} bytes: {Store.status}", flush=True)
        if Store.status == 200:
            open("stored", "wb").write(body)
        self.send_response(Store.status)
        self.send_header("Content-Length", "0")
        self.end_headers()
        Store.status = 200

    def log_message(self, *_):
        pass


server = HTTPServer(("127.0.0.1", 0), Store)
with open("port", "w") as port:
    port.write(f"{server.server_port}\n")
server.serve_forever()
STORE
python3 store.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

echo hello | curl/bin/curl -q -s --noproxy '*' --retry 5 -T - "http://127.0.0.1:$(cat port)/backup"
echo "status $?, stored: $(wc -c < stored) bytes"
[ ! -s stored ]
