#!/usr/bin/env bash
# uvicorn 0.58.0 and Hypercorn 0.18.0 (PyPI).
#
# Expected: A client that sends a complete request, closes its sending side and waits, as `nc -N`
# does, receives a response. TCP allows this, and Hypercorn, gunicorn and waitress respond.
# Actual: uvicorn treats the half-close as a disconnect and closes the connection without a
# response.
#
# Output seen:
#   uvicorn: nothing
#   hypercorn: HTTP/1.1 200
#
# Behind a proxy: Forwarding a client's half-close to the backend immediately saves work for clients
# that have left, but clients that are still waiting lose their response.
set -euo pipefail

folder=$(mktemp -d)
server=""
trap '[ -z "$server" ] || { kill "$server"; wait "$server" || true; }; rm -rf "$folder"' EXIT
cd "$folder"

python3 -m venv venv
venv/bin/pip install --quiet uvicorn==0.58.0 Hypercorn==0.18.0

cat > app.py <<'APP'
import asyncio


async def app(scope, receive, send):
    if scope["type"] == "http":
        await asyncio.sleep(0.5)
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"ok"})
APP

ask() {
  python3 - "$1" <<'CLIENT'
import socket
import sys
import time

for _ in range(300):
    try:
        sock = socket.create_connection(("127.0.0.1", int(sys.argv[1])), 10)
        break
    except OSError:
        time.sleep(0.1)
sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
sock.shutdown(socket.SHUT_WR)
print(sock.makefile("rb").readline().decode().strip() or "nothing")
CLIENT
}

for name in uvicorn hypercorn; do
  port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
  case $name in
    uvicorn) venv/bin/uvicorn --port "$port" app:app > log 2>&1 & ;;
    hypercorn) venv/bin/hypercorn --bind "127.0.0.1:$port" app:app > log 2>&1 & ;;
  esac
  server=$!
  answer=$(ask "$port")
  kill "$server"
  wait "$server" || true
  server=""
  echo "$name: $answer"
  case "$name $answer" in
    "uvicorn nothing" | "hypercorn HTTP/1.1 200"*) ;;
    *) echo "changed"; exit 1 ;;
  esac
done
