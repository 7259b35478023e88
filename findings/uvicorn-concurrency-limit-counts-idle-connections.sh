#!/usr/bin/env bash
# uvicorn 0.58.0, with --limit-concurrency
#
# Expected: `--limit-concurrency 3` returns 503 for requests that arrive while 3 requests are
# running.
# Actual: The limit also counts connections, including idle ones. With 2 idle connections open, the
# first request on a third receives a 503.
#
#   over the first connection: 200 OK
#   over the second: 200 OK
#   over the third, while nothing runs: 503 Service Unavailable
#
# Behind a proxy: The proxy keeps connections open for speed, and each counts toward the limit.
# After a short peak, a limit sized for the workload rejects requests while the server is idle.
# Limit requests in the proxy instead (`limits.requests_per_backend`).
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq uvicorn==0.58.0

cat > "$work/app.py" <<'APP'
async def app(scope, receive, send):
    if scope["type"] == "http":
        length = [(b"content-length", b"2")]
        await send({"type": "http.response.start", "status": 200, "headers": length})
        await send({"type": "http.response.body", "body": b"ok"})
APP
cd "$work"
venv/bin/uvicorn --uds socket --limit-concurrency 3 app:app > log 2>&1 &
server=$!
until [ -S socket ]; do kill -0 "$server"; sleep 0.1; done

python3 <<'ASK'
import socket
import sys
import time

connections = []
said = []
for place in ("first connection", "second", "third, while nothing runs"):
    sock = socket.socket(socket.AF_UNIX)
    connections.append(sock)  # Kept open.
    sock.settimeout(10)
    sock.connect("socket")
    sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    said.append(sock.recv(4096).partition(b"\r\n")[0].decode().partition(" ")[2])
    print(f"over the {place}: {said[-1]}")
    time.sleep(0.2)
sys.exit(said != ["200 OK", "200 OK", "503 Service Unavailable"])
ASK
