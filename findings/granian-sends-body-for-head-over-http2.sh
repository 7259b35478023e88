#!/usr/bin/env bash
# granian 2.8.10 over HTTP/2, with curl and nghttp2 as the client
#
# Expected: A server omits the body of a response to HEAD, regardless of what the application
# returns. granian does so over HTTP/1.1.
# Actual: Over HTTP/2 it sends the body. That is an error (RFC 9113 8.1.1), and clients that check
# for it, such as curl, end the stream.
#
#   HTTP/1.1: 200
#   HTTP/2: curl: (92) HTTP/2 stream 1 was not closed cleanly: PROTOCOL_ERROR (err 1)
#
# Behind a proxy: Link checkers and monitors use HEAD. Once the proxy uses HTTP/2 to its backends,
# they report the site as broken although it works for everyone else.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq granian==2.8.10
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
async def app(scope, receive, send):
    if scope["type"] == "http":
        length = [(b"content-length", b"2")]
        await send({"type": "http.response.start", "status": 200, "headers": length})
        await send({"type": "http.response.body", "body": b"ok"})
APP
cd "$work"
venv/bin/granian --interface asgi --host 127.0.0.1 --port "$port" app:app > log 2>&1 &
server=$!
until curl -s -o first "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done

ask() {
  curl -sS -I --max-time 10 "$1" -o head -w '%{http_code}\n' "http://127.0.0.1:$port/" 2>&1 |
    head -1 || true
}
old=$(ask --http1.1)
new=$(ask --http2-prior-knowledge)
printf 'HTTP/1.1: %s\nHTTP/2: %s\n' "$old" "$new"
[ "$old" = 200 ] && [[ $new = *PROTOCOL_ERROR* ]]
