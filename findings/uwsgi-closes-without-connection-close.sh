#!/usr/bin/env bash
# uWSGI 2.0.30 (pyuwsgi 2.0.30.post1), --http-socket
#
# Expected: An HTTP/1.1 response without `Connection: close` leaves the connection open (RFC 9112
# 9.3), at least briefly.
# Actual: uWSGI closes the connection after every response without announcing it.
#
#   HTTP/1.1 200 OK
#   Content-Length: 2
#   closed 0.0 s later
#
# Behind a proxy: Every connection looks reusable but is closed by the time it is reused. A proxy
# that pools connections loses POSTs unless it learns not to reuse these.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq pyuwsgi==2.0.30.post1
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
def app(environ, start_response):
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
APP
cd "$work"
venv/bin/uwsgi --http-socket "127.0.0.1:$port" --wsgi-file app.py --callable app \
  --master --die-on-term 2> log &
server=$!
until curl -s -o first "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done

python3 - "$port" <<'ASK'
import socket
import sys
import time

with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 10) as sock:
    sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    answer = b""
    while not answer.endswith(b"\r\n\r\nok"):
        answer += sock.recv(65536)
    began = time.monotonic()
    sock.settimeout(1)
    print(answer.partition(b"\r\n\r\n")[0].decode().replace("\r", ""))
    assert not sock.recv(1)  # TimeoutError, were it open.
    print(f"closed {time.monotonic() - began:.1f} s later")
sys.exit(b"connection: close" in answer.lower())
ASK
