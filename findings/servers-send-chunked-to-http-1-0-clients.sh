#!/usr/bin/env bash
# uvicorn 0.58.0 with httptools 0.9.0, which `uvicorn[standard]` brings; Sanic 25.12.1
#
# Expected: An HTTP/1.0 client receives a body that it can read, whichever parser the server uses.
# Actual: A response without a length uses chunked encoding, which HTTP/1.0 does not support, so the
# chunk framing is read as content. With h11, uvicorn does not use chunked encoding.
#
#   h11: b'hello'
#   httptools: b'5\r\nhello\r\n0\r\n\r\n'
#   sanic: b'5\r\nhello\r\n0\r\n\r\n'
#
# Behind a proxy: ApacheBench and many health checkers use HTTP/1.0. A page that must contain
# exactly "ok" fails a direct check but works through a proxy: Accord uses HTTP/1.1 to the backend
# and sends such clients the plain body.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq uvicorn==0.58.0 httptools==0.9.0 sanic==25.12.1
cd "$work"

cat > page.py <<'SERVE'
async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"hello"})
SERVE
cat > on_sanic.py <<'SERVE'
import sys

from sanic import Sanic

app = Sanic("page")


@app.get("/")
async def page(request):
    answer = await request.respond()
    await answer.send("hello")
    await answer.eof()


if __name__ == "__main__":
    app.run("127.0.0.1", int(sys.argv[1]), single_process=True)
SERVE
cat > ask.py <<'ASK'
import socket
import sys

with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 60) as sock:
    sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
    print(sock.makefile("rb").read().partition(b"\r\n\r\n")[2])
ASK

changed=0
for name in h11 httptools sanic; do
  port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
  case $name in
    sanic) venv/bin/python on_sanic.py "$port" > log 2>&1 & ;;
    *) venv/bin/uvicorn --http "$name" --port "$port" page:app > log 2>&1 & ;;
  esac
  server=$!
  until curl -s -o answer "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done
  python3 ask.py "$port" > seen
  echo "$name: $(cat seen)"
  case $name in
    h11) grep -qx "b'hello'" seen || changed=1 ;;
    *) grep -q "^b'5" seen || changed=1 ;;
  esac
  kill "$server"
  wait "$server" || true
  server=
done
exit $changed
