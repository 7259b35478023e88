#!/usr/bin/env bash
# grpcio 1.86.1, granian 2.8.10, and Hypercorn 0.18.0 with several workers (PyPI)
#
# Expected: A server refuses to start on a port where another is listening, as uvicorn does, so a
# forgotten old release is noticed immediately.
# Actual: These servers share the port (SO_REUSEPORT) with any process of the same user that also
# allows sharing. Both run without a warning, and the kernel distributes new connections between
# them.
#
#   grpcio: both releases answer
#   granian: both releases answer
#   hypercorn: both releases answer
#
# Behind a proxy: The proxy sees one healthy backend, but some requests reach the old release,
# depending on the connection. `ss -ltnp` shows the listeners; each port should have only one
# process family.
set -euo pipefail

work=$(mktemp -d)
servers=()
trap 'for each in "${servers[@]}"; do kill "$each"; wait "$each" || true; done; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq grpcio==1.86.1 granian==2.8.10 hypercorn==0.18.0
cd "$work"

cat > release.py <<'RELEASE'
import os


async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": os.environ["RELEASE"].encode()})
RELEASE

cat > serve_grpc.py <<'SERVE'
import os
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc


class Handler(grpc.GenericRpcHandler):
    def service(self, details):
        return grpc.unary_unary_rpc_method_handler(lambda *_: os.environ["RELEASE"].encode())


server = grpc.server(ThreadPoolExecutor(1), [Handler()])
server.add_insecure_port(f"127.0.0.1:{sys.argv[1]}")
server.start()
server.wait_for_termination()
SERVE

cat > ask.py <<'ASK'
import sys
import time
import urllib.request

import grpc


def ask_grpc(port):
    own = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
    with grpc.insecure_channel(f"127.0.0.1:{port}", own) as channel:
        return channel.unary_unary("/app/Release")(b"", timeout=5)


def ask_http(port):
    with direct.open(f"http://127.0.0.1:{port}", timeout=5) as answer:
        return answer.read()


direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
_, name, port, wanted = sys.argv
end = time.monotonic() + 30
seen = set()
while len(seen) < int(wanted) and time.monotonic() < end:
    try:
        seen.add((ask_grpc if name == "grpcio" else ask_http)(port))
    except (OSError, grpc.RpcError):  # It is still starting.
        time.sleep(0.2)
sys.exit(len(seen) != int(wanted))
ASK

try() {
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  for release in old new; do
    RELEASE=$release "venv/bin/${@:2}" "${place/PORT/$port}" > "$release" 2>&1 &
    servers+=($!)
    venv/bin/python ask.py "$1" "$port" "$([ "$release" = old ] && echo 1 || echo 2)"
  done
  echo "$1: both releases answer"
}
place=PORT try grpcio python serve_grpc.py
place=--port=PORT try granian granian --interface asgi release:app
place=--bind=127.0.0.1:PORT try hypercorn hypercorn --workers 2 release:app
