#!/usr/bin/env bash
# uvloop 0.24.0 (PyPI).
#
# Expected: If a client's TLS connect timeout expires just as the server's handshake arrives, the
# attempt is cancelled silently, as with asyncio's own loop.
# Actual: uvloop closes the socket without notifying its TLS layer, which then writes to the closed
# socket and logs a traceback. The window is one loop iteration. The script blocks the loop there,
# as a busy machine would.
#
# Output seen:
#   asyncio: nothing logged
#   uvloop: Fatal error on SSL protocol
#
# Behind a proxy: Ordinary connect timeouts put occasional tracebacks in the log of a loaded
# machine.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

python3 -m venv venv
venv/bin/pip install --quiet uvloop==0.24.0
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -keyout key.pem \
  -out cert.pem -subj /CN=localhost -addext subjectAltName=DNS:localhost 2> /dev/null

cat > client.py <<'CLIENT'
import asyncio
import contextlib
import select
import socket
import ssl
import sys
import threading

import uvloop

server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
server.load_cert_chain("cert.pem", "key.pem")
client = ssl.create_default_context(cafile="cert.pem")
listener = socket.create_server(("127.0.0.1", 0))


def serve():
    with contextlib.suppress(OSError):
        with server.wrap_socket(listener.accept()[0], server_side=True) as sock:
            sock.recv(1)


async def main():
    loop, logged = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: logged.append(context["message"]))
    threading.Thread(target=serve, daemon=True).start()
    sock = socket.create_connection(listener.getsockname())
    task = loop.create_task(
        asyncio.open_connection(sock=sock, ssl=client, server_hostname="localhost")
    )
    await asyncio.sleep(0)  # The task sets up the transport,
    await asyncio.sleep(0)  # which sends its ClientHello.
    select.select([sock], [], [], 10)  # The loop is blocked until the server has responded.
    task.cancel()
    await asyncio.wait({task})
    await asyncio.sleep(0.1)
    print(", ".join(logged) or "nothing logged")


{"asyncio": asyncio, "uvloop": uvloop}[sys.argv[1]].run(main())
CLIENT

for name in asyncio uvloop; do
  seen=$(venv/bin/python client.py "$name")
  echo "$name: $seen"
  case "$name $seen" in
    "asyncio nothing logged" | "uvloop Fatal error on SSL protocol") ;;
    *) echo "changed"; exit 1 ;;
  esac
done
