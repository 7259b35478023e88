#!/usr/bin/env bash
# hypercorn 0.18.0, HTTP/2
#
# Expected: A server that reaches its request limit for a connection sends GOAWAY and lets accepted
# requests finish (RFC 9113 6.8).
# Actual: After keep_alive_max_requests (1,000), it reports the last stream as accepted and closes
# the connection. Requests running at that moment are never answered:
#
#   GOAWAY, accepted up to stream 2003
#   10 of 10 accepted requests were never answered
#
# Behind a proxy: If clients share the proxy's connections, every thousandth request makes up to a
# hundred others fail. Opening a new connection before the limit avoids the problem.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq hypercorn==0.18.0 h2==4.4.1
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
import asyncio


async def app(scope, receive, send):
    if scope["type"] == "http":
        if scope["path"] == "/slow":
            await asyncio.sleep(1)
        await send({"type": "http.response.start", "status": 204, "headers": []})
        await send({"type": "http.response.body"})
APP
cd "$work"
venv/bin/hypercorn -b "127.0.0.1:$port" app:app 2> log &
server=$!
until curl -s "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done

venv/bin/python - "$port" <<'ASK'
import socket
import sys

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ConnectionTerminated, StreamEnded

client = H2Connection(H2Configuration())
client.initiate_connection()
answered, goodbye = set(), None
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 20) as sock:

    def ask(path):
        stream = client.get_next_available_stream_id()
        head = [(":method", "GET"), (":scheme", "http"), (":path", path), (":authority", "a")]
        client.send_headers(stream, head, end_stream=True)
        sock.sendall(client.data_to_send())
        return stream

    def read():
        global goodbye
        data = sock.recv(65536)
        for event in client.receive_data(data):
            if isinstance(event, StreamEnded):
                answered.add(event.stream_id)
            elif isinstance(event, ConnectionTerminated):
                goodbye = event
        return data

    for _ in range(980):
        stream = ask("/")
        while stream not in answered:
            read()
    slow = [ask("/slow") for _ in range(10)]
    while goodbye is None:
        ask("/")
        if not read():
            break
    while read():
        pass

accepted = [stream for stream in slow if goodbye and stream <= goodbye.last_stream_id]
lost = [stream for stream in accepted if stream not in answered]
print("GOAWAY, accepted up to stream", goodbye and goodbye.last_stream_id)
print(f"{len(lost)} of {len(accepted)} accepted requests were never answered")
sys.exit(not lost)
ASK
