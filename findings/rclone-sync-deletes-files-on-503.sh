#!/usr/bin/env bash
# rclone 1.73.3 (conda-forge); 1.60.1, as packaged in Debian 12, does the same
#
# Expected: If the server returns 503 for a listed file, `rclone sync` from a site to a directory
# fails or leaves that file unchanged.
# Actual: rclone treats the file as absent and deletes the local copy. It exits with status 0 and
# prints nothing without `-v`.
#
#   no errors: a.txt b.txt
#   b.txt returns 503: a.txt, status 0
#
# Behind a proxy: Every 503, 429 or 504 that the proxy returns while backends are busy or restarting
# removes a file from any mirror that is syncing at that moment. The next run, if there is one, must
# download it again. With `--http-no-head`, the file is kept and rclone fails, but every run
# downloads all files.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/rclone" -c conda-forge rclone=1.73.3 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

LIST = b'<a href="a.txt">a.txt</a> <a href="b.txt">b.txt</a>'


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = LIST if self.path == "/" else b"text"
        busy = self.path == "/b.txt" and os.path.exists("busy")
        self.send_response(503 if busy else 200)
        self.send_header("Content-Type", "text/html" if self.path == "/" else "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
    with open("port", "w") as port:
        port.write(f"{server.server_port}\n")
    server.serve_forever()
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

copy() {
  status=0
  no_proxy=127.0.0.1 RCLONE_CONFIG='' timeout 60 rclone/bin/rclone sync \
    --http-url "http://127.0.0.1:$(cat port)" :http: copy || status=$?
}
copy
before=$(cd copy && echo *)
echo "no errors: $before"
touch busy
copy
after=$(cd copy && echo *)
echo "b.txt returns 503: $after, status $status"
[ "$before, $after, $status" = "a.txt b.txt, a.txt, 0" ]
