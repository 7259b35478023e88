#!/usr/bin/env bash
# gunicorn 27.0.1, worker class gthread
#
# Expected: A response with `Connection: keep-alive` leaves the connection open.
# Actual: If the application has not read a large upload, the response specifies keep-alive but the
# connection is closed.
#
#   after GET: Connection: keep-alive, open
#   after an upload that was not read: Connection: keep-alive, closed
#
# Behind a proxy: The connection appears reusable. A request sent before the proxy notices the close
# is lost, and a POST cannot be retried, so one client's upload causes another client's 502.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq gunicorn==27.0.1

cat > "$work/app.py" <<'APP'
def app(environ, start_response):
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
APP
cd "$work"
venv/bin/gunicorn --worker-class gthread --bind "unix:$work/socket" app:app 2> log &
server=$!

cat > ask.py <<'ASK'
import socket
import sys
import time


def after(request: bytes) -> str:
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect("socket")
        sock.settimeout(1)  # It keeps idle connections for 2 s.
        sock.sendall(request)
        answer = b""
        try:
            while data := sock.recv(65536):
                answer += data
            state = "closed"
        except TimeoutError:
            state = "open"
    [said] = [line for line in answer.decode().splitlines() if line.startswith("Connection:")]
    return f"{said}, {state}"


for _ in range(100):
    try:
        get = after(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        break
    except OSError:
        time.sleep(0.1)
size = 200_000
post = after(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % size + b"x" * size)
print("after GET:", get)
print("after an upload that was not read:", post)
sys.exit((get, post) != ("Connection: keep-alive, open", "Connection: keep-alive, closed"))
ASK
python3 ask.py
