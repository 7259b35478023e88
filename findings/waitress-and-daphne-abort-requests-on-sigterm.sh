#!/usr/bin/env bash
# waitress 3.0.2 and daphne 4.2.3
#
# Expected: SIGTERM, which systemd, Docker and Kubernetes send, stops a server after it has finished
# its running requests. gunicorn, uvicorn, Hypercorn and granian behave this way.
# Actual: Both servers exit immediately and abort running requests.
#
#   waitress: no response
#   daphne: no response
#
# Behind a proxy: Each restart causes a 502 for every running request, and it is unknown whether
# those requests were processed. Drain such a server in the proxy, and stop it once no requests are
# running.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" 2> /dev/null || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq waitress==3.0.2 daphne==4.2.3

cat > "$work/app.py" <<'APP'
import asyncio
import time


def wsgi(environ, start_response):
    time.sleep(2)
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]


async def asgi(scope, receive, send):
    await asyncio.sleep(2)
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"ok"})
APP
cd "$work"

cat > ask.py <<'ASK'
import os
import signal
import socket
import sys
import time

server, port = map(int, sys.argv[1:])
for _ in range(300):
    try:
        sock = socket.create_connection(("127.0.0.1", port), 10)
        break
    except OSError:
        time.sleep(0.1)
sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
time.sleep(1)
os.kill(server, signal.SIGTERM)
try:
    print(sock.recv(4096).partition(b"\r\n")[0].decode() or "no response")
except ConnectionResetError:
    print("no response")
ASK

for name in waitress daphne; do
  port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
  case $name in
    waitress) venv/bin/waitress-serve --listen "127.0.0.1:$port" app:wsgi > log 2>&1 & ;;
    daphne) venv/bin/daphne -b 127.0.0.1 -p "$port" app:asgi > log 2>&1 & ;;
  esac
  server=$!
  answer=$(python3 ask.py "$server" "$port")
  wait "$server" || true
  server=
  echo "$name: $answer"
  [ "$answer" = "no response" ]
done
