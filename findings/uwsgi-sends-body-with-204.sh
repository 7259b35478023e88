#!/usr/bin/env bash
# uWSGI 2.0.31 (PyPI), with --http11-socket.
#
# Expected: If an application gives a 204 a body, as `HttpResponse(text, status=204)` does in
# Django, the server drops it, as gunicorn and waitress do. A 204 has no body, so clients do not
# read one.
# Actual: uWSGI sends the body without a length and keeps the connection open, so the next response
# does not start where the client expects it.
#
# Output seen:
#   HTTP/1.1 204 No Content | | saved
#   HTTP/1.1 200 OK | Content-Length: 2 | | ok
#
# Behind a proxy: After a 204, the connection must not be reused immediately, even if no extra data
# has arrived yet.
set -euo pipefail

folder=$(mktemp -d)
server=""
trap '[ -z "$server" ] || { kill -INT "$server"; wait "$server" || true; }; rm -rf "$folder"' EXIT
cd "$folder"

python3 -m venv venv
venv/bin/pip install --quiet uWSGI==2.0.31

cat > app.py <<'APP'
def application(environ, start_response):
    if environ["PATH_INFO"] == "/save":
        start_response("204 No Content", [])
        return [b"saved"]
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
APP

port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
venv/bin/uwsgi --http11-socket "127.0.0.1:$port" --wsgi-file app.py --master --need-app > log 2>&1 &
server=$!

python3 - "$port" <<'CLIENT'
import socket
import sys
import time

for _ in range(300):
    try:
        sock = socket.create_connection(("127.0.0.1", int(sys.argv[1])), 10)
        break
    except OSError:
        time.sleep(0.1)

octets = b""
for path, end in (("/save", b"saved"), ("/", b"ok")):
    sock.sendall(f"GET {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
    got = b""
    sock.settimeout(5)
    try:
        while not got.endswith(end):
            got += sock.recv(4096) or sys.exit("changed: the connection was closed")
    except TimeoutError:
        sys.exit(f"changed: {got!r}")
    print(got.decode().replace("\r\n", " | "))
CLIENT
