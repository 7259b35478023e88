#!/usr/bin/env bash
# urllib3 2.8.1. The Kubernetes and MinIO clients use it this way; requests disables this behavior.
#
# Expected: A call with `timeout=1` returns or raises within about a second, and a 503 is returned
# to the caller.
# Actual: If the 503 has `Retry-After`, the call sleeps for that long and retries, three times by
# default. `timeout` does not cover the sleep. The same applies to 429 and 413.
#
#   503 without Retry-After: 503 after 0 s, 1 request
#   503 with Retry-After: 2: 503 after 6 s, 4 requests
#
# Behind a proxy: A maintenance page that specifies one hour blocks callers' threads for three
# hours, and they are still asleep when the service returns. Keep Retry-After short, or have callers
# pass `retries=False`.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq urllib3==2.8.1

"$work/venv/bin/python" <<'ASK'
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import urllib3

asked = []


class Closed(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        asked.append(self.path)
        self.send_response(503)
        if self.path == "/later":
            self.send_header("Retry-After", "2")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


server = ThreadingHTTPServer(("127.0.0.1", 0), Closed)
threading.Thread(target=server.serve_forever, daemon=True).start()
seen = []
for path, what in (("/", "without Retry-After"), ("/later", "with Retry-After: 2")):
    began = time.monotonic()
    try:
        url = f"http://127.0.0.1:{server.server_port}{path}"
        end = str(urllib3.PoolManager().request("GET", url, timeout=1).status)
    except urllib3.exceptions.HTTPError as error:
        end = type(error).__name__
    seconds, requests = time.monotonic() - began, asked.count(path)
    print(f"503 {what}: {end} after {seconds:.0f} s, {requests} request{'s' * (requests > 1)}")
    seen.append((requests, seconds > 5))
sys.exit(seen != [(1, False), (4, True)])
ASK
