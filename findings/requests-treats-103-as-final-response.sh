#!/usr/bin/env bash
# requests 2.34.2 with urllib3 2.8.1, on the http.client of Python 3.11 and 3.13
#
# Expected: A client skips interim responses, as RFC 9110 15.2 requires.
# Actual: http.client skips only `100 Continue`. It treats `103 Early Hints` as the final response,
# which counts as a success because the status is below 400.
#
#   status 103, ok True, body b''
#
# Behind a proxy: A proxy must forward interim responses. A site that starts sending hints for
# browsers (Rails and Puma have an option for it) silently breaks Python programs that use the same
# servers. Send hints only over HTTP/2, or only if Sec-Fetch-Mode is `navigate`.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq requests==2.34.2 urllib3==2.8.1

"$work/venv/bin/python" <<'ASK'
import socket
import sys
import threading

import requests

HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </style.css>; rel=preload\r\n\r\n"
ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok"
listener = socket.create_server(("127.0.0.1", 0))


def serve() -> None:
    with listener.accept()[0] as sock:
        while sock.recv(65536):
            sock.sendall(HINTS + ANSWER)


threading.Thread(target=serve, daemon=True).start()
got = requests.get(f"http://127.0.0.1:{listener.getsockname()[1]}/", timeout=10)
print(f"status {got.status_code}, ok {got.ok}, body {got.content}")
sys.exit(got.status_code != 103)
ASK
