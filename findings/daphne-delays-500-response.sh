#!/usr/bin/env bash
# daphne 4.2.3
#
# Expected: If an application raises an exception immediately, the 500 is sent immediately.
# Actual: daphne checks for failed applications only once per second. The client waits up to a
# second for its 500, and usually almost a full second if it sends the next request immediately.
#
#   what works: 1 ms
#   what raises, 5 times one after the other: 0.9 s in the median
#
# Behind a proxy: A bug in a view looks like a slow server. Latency alerts fire before error alerts,
# and failed requests fill any concurrency limit.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" 2> /dev/null || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq daphne==4.2.3
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')

cat > "$work/app.py" <<'APP'
async def app(scope, receive, send):
    if scope["path"] == "/report":
        raise KeyError("a mistake")
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"ok"})
APP
cd "$work"
venv/bin/daphne -b 127.0.0.1 -p "$port" app:app > log 2>&1 &
server=$!

python3 - "$port" <<'ASK'
import http.client
import statistics
import sys
import time

for _ in range(300):
    try:
        http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=10).connect()
        break
    except OSError:
        time.sleep(0.1)


def seconds(path: str, status: int) -> float:
    connection = http.client.HTTPConnection("127.0.0.1", int(sys.argv[1]), timeout=10)
    began = time.monotonic()
    connection.request("GET", path)
    assert connection.getresponse().status == status
    return time.monotonic() - began


good = statistics.median(seconds("/", 200) for _ in range(5))
bad = statistics.median(seconds("/report", 500) for _ in range(5))
print(f"what works: {good * 1e3:.0f} ms")
print(f"what raises, 5 times one after the other: {bad:.1f} s in the median")
sys.exit(bad < 0.5)
ASK
