#!/usr/bin/env bash
# uWSGI 2.0.30 (pyuwsgi 2.0.30.post1), --http-socket
#
# Expected: An HTTP/1.1 server answers `Expect: 100-continue` with a 100 once the application wants
# the body, as RFC 9110 10.1.1 requires.
# Actual: uWSGI sends nothing, waits 4 s for the body and closes the connection without a response.
#
#   with Expect, and a client that waits to be invited: curl: (52) Empty reply from server
#   without: read 5
#
# Behind a proxy: curl expects a 100 for uploads over 1 MiB and waits one second for it; other
# clients wait until it arrives. A proxy that forwards the expectation must send the 100 itself if
# the backend does not.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq pyuwsgi==2.0.30.post1
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
def app(environ, start_response):
    text = b"read %d\n" % len(environ["wsgi.input"].read())
    start_response("200 OK", [("Content-Length", str(len(text)))])
    return [text]
APP
cd "$work"
venv/bin/uwsgi --http-socket "127.0.0.1:$port" --wsgi-file app.py --callable app \
  --master --die-on-term 2> log &
server=$!
until curl -s -o first "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done

status=0
echo -n "with Expect, and a client that waits to be invited: "
curl -sS --expect100-timeout 30 -H 'Expect: 100-continue' -d hello "http://127.0.0.1:$port/" 2>&1 \
  || status=$?
echo -n "without: "
curl -sS -d hello "http://127.0.0.1:$port/"
[ "$status" = 52 ]
