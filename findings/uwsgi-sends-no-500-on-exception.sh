#!/usr/bin/env bash
# uWSGI 2.0.30 (pyuwsgi 2.0.30.post1), --http-socket
#
# Expected: An exception in the application produces a 500, as with any other WSGI server.
# Actual: uWSGI logs the traceback and closes the connection without a response.
#
#   curl: (52) Empty reply from server
#   the log has 1 traceback
#
# Behind a proxy: A bug in a view becomes a 502 that blames the backend connection. If the proxy
# retries unanswered safe requests, the same view fails two or three times.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq pyuwsgi==2.0.30.post1
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
def app(environ, start_response):
    if environ["PATH_INFO"] == "/report":
        raise KeyError("a mistake")
    start_response("200 OK", [("Content-Length", "2")])
    return [b"ok"]
APP
cd "$work"
venv/bin/uwsgi --http-socket "127.0.0.1:$port" --wsgi-file app.py --callable app \
  --master --die-on-term 2> log &
server=$!
until curl -s -o first "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done

status=0
curl -sS "http://127.0.0.1:$port/report" || status=$?
echo "the log has $(grep -c '^KeyError' log) traceback"
[ "$status" = 52 ]
