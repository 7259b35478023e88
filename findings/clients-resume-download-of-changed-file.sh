#!/usr/bin/env bash
# curl 8.23.0, GNU Wget 1.25.0 and aria2 1.37.0 (all from conda-forge)
#
# Expected: A resumed download (`-C -`, `-c`) checks that the file is unchanged. HTTP provides
# `If-Range` for this.
# Actual: None of these clients checks. The rest of the new file is appended to the start of the old
# one. If the new file is shorter than the part already downloaded, curl and Wget treat that part as
# complete.
#
#   curl, long: 400000 old, 600000 new bytes, status 0
#   curl, short: 400000 old bytes, status 0
#   wget, long: 400000 old, 600000 new bytes, status 0
#   wget, short: 400000 old bytes, status 0
#   aria2c, long: 393216 old, 606784 new bytes, status 0
#   aria2c, short: 400000 old bytes, status 1
#
# Behind a proxy: A restart interrupts downloads of `latest.tar.gz`. Clients resume after the
# deployment and get an archive that mixes two releases. Give each release its own file name and
# publish its checksum.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/env" -c conda-forge curl=8.23.0 wget=1.25.0 aria2=1.37.0 \
  > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import re
from http.server import BaseHTTPRequestHandler, HTTPServer

FILES = {"/old": b"o" * 1_000_000, "/long": b"n" * 1_000_000, "/short": b"n" * 300_000}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        file = FILES[self.path]
        asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        start = int(asked[1]) if asked and "If-Range" not in self.headers else 0
        beyond = start >= len(file)
        self.send_response(416 if beyond else 206 if start else 200)
        self.send_header("ETag", f'"{self.path[1:]}"')
        self.send_header("Accept-Ranges", "bytes")
        if beyond:
            self.send_header("Content-Range", f"bytes */{len(file)}")
        elif start:
            self.send_header("Content-Range", f"bytes {start}-{len(file) - 1}/{len(file)}")
        self.send_header("Content-Length", str(0 if beyond else len(file) - start))
        self.end_headers()
        if self.path == "/old":  # The download is interrupted here.
            self.wfile.write(file[:400_000])
            self.close_connection = True
        elif not beyond:
            self.wfile.write(file[start:])

    def log_message(self, *_):
        pass


server = HTTPServer(("127.0.0.1", 0), Handler)
with open("port", "w") as port:
    port.write(f"{server.server_port}\n")
server.serve_forever()
SERVE
cat > parts.py <<'PARTS'
from itertools import groupby

with open("file", "rb") as file:
    parts = [(chr(byte), len(list(some))) for byte, some in groupby(file.read())]
print(", ".join(f"{size} {'old' if byte == 'o' else 'new'}" for byte, size in parts))
PARTS
python3 serve.py 2> errors &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

curl() { env/bin/curl -q -sS -C - -o file "$1"; }
wget() { env/bin/wget --no-config -q -t 1 -c -O file "$1"; }
aria2c() { env/bin/aria2c --no-conf -q -m 1 -c -o file "$1"; }
unset http_proxy HTTP_PROXY all_proxy ALL_PROXY
for tool in curl wget aria2c; do
  for release in long short; do
    rm -f file file.aria2
    "$tool" "http://127.0.0.1:$(< port)/old" > log 2>&1 || true
    "$tool" "http://127.0.0.1:$(< port)/$release" > log 2>&1 && status=0 || status=$?
    echo "$tool, $release: $(python3 parts.py) bytes, status $status"
  done
done > seen
cat seen
[ "$(grep -c 'long: .* old, .* new bytes, status 0' seen)" = 3 ]
[ "$(grep -c 'short: 400000 old bytes, status 0' seen)" = 2 ]
