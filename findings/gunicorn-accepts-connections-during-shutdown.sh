#!/usr/bin/env bash
# gunicorn 27.0.1, worker class gthread (sync does the same)
#
# Expected: A server that is finishing its requests after SIGTERM accepts no new connections. New
# clients are refused and can try another server.
# Actual: The kernel still establishes new connections, but nothing reads from them. When the
# running requests finish, these connections close without a response.
#
#   the running request: HTTP/1.1 200 OK
#   a new one: connected, and closed without a response
#
# Behind a proxy: After "connection refused", any request can be retried elsewhere. This looks
# instead like a slow server, and then like one that may have processed the request, so a POST
# becomes a 502. Remove gunicorn from load balancing before you stop it.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" 2> /dev/null || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq gunicorn==27.0.1
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
import time


def app(environ, start_response):
    if environ["PATH_INFO"] == "/slow":
        time.sleep(4)
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
APP
cd "$work"
venv/bin/gunicorn --worker-class gthread --threads 4 --bind "127.0.0.1:$port" app:app 2> log &
server=$!

cat > ask.py <<'ASK'
import os
import signal
import socket
import sys
import time


def ask(path: str) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", int(sys.argv[2])), 30)
    sock.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    return sock


def answer(sock: socket.socket) -> str:
    try:
        return sock.recv(4096).partition(b"\r\n")[0].decode() or "closed without a response"
    except ConnectionResetError:
        return "closed without a response"


for _ in range(100):
    try:
        answer(ask("/"))
        break
    except OSError:
        time.sleep(0.1)
running = ask("/slow")
time.sleep(1)
os.kill(int(sys.argv[1]), signal.SIGTERM)
time.sleep(1)
try:
    late = ask("/")
except OSError as error:
    sys.exit(f"changed: {error}")
said = answer(running), answer(late)
print("the running request:", said[0])
print("a new one: connected, and", said[1])
sys.exit(said != ("HTTP/1.1 200 OK", "closed without a response"))
ASK
python3 ask.py "$server" "$port"
