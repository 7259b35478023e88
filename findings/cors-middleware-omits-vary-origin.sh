#!/usr/bin/env bash
# Falcon 4.4.0, Litestar 2.25.0 and aiohttp-cors 0.8.1, each configured to allow cross-origin reads
#
# Expected: If a response includes `Access-Control-Allow-Origin` only for requests with an `Origin`,
# it always includes `Vary: Origin` so that caches separate the two variants. Starlette does this.
# Actual: A request without `Origin` receives neither header.
#
#   falcon: no Origin: -, Vary -; a page of another site: *, Vary -
#   litestar: no Origin: -, Vary -; a page of another site: *, Vary -
#   aiohttp_cors: no Origin: -, Vary -; a page of another site: https://a.example, Vary -
#   starlette: no Origin: -, Vary Origin; a page of another site: *, Vary Origin
#
# Behind a proxy: If a monitor or crawler sends the first request, a cache stores the response
# without the CORS header and serves it to browsers, which do not let the page read it. Until it
# expires, cross-origin maps, fonts and data are missing, while a test with curl succeeds. Add the
# header in the application. Accord's cache separates the two variants automatically.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq falcon==4.4.0 litestar==2.25.0 aiohttp-cors==0.8.1 \
  aiohttp==3.14.5 starlette==1.11.2 uvicorn==0.58.0 waitress==3.0.2
cd "$work"

cat > serve.py <<'SERVE'
import sys

import aiohttp_cors
import falcon
import uvicorn
import waitress
from aiohttp import web
from litestar import Litestar, get
from litestar.config.cors import CORSConfig
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.responses import PlainTextResponse
from starlette.routing import Route

name, port = sys.argv[1], int(sys.argv[2])


class Page:
    def on_get(self, _, answer):
        answer.text = "data"


@get("/")
async def page() -> str:
    return "data"


async def answer(_):
    return PlainTextResponse("data") if name == "starlette" else web.Response(text="data")


match name:
    case "falcon":
        app = falcon.App(cors_enable=True)
        app.add_route("/", Page())
        waitress.serve(app, host="127.0.0.1", port=port)
    case "litestar":
        uvicorn.run(Litestar([page], cors_config=CORSConfig()), port=port)
    case "aiohttp_cors":
        app = web.Application()
        cors = aiohttp_cors.setup(app, defaults={"*": aiohttp_cors.ResourceOptions()})
        cors.add(app.router.add_get("/", answer))
        web.run_app(app, host="127.0.0.1", port=port)
    case "starlette":
        cors = Middleware(CORSMiddleware, allow_origins=["*"])
        uvicorn.run(Starlette(routes=[Route("/", answer)], middleware=[cors]), port=port)
SERVE
cat > ask.py <<'ASK'
import sys
from urllib.request import Request, urlopen

seen = []
for who, fields in (
    ("no Origin", {}),
    ("a page of another site", {"Origin": "https://a.example"}),
):
    with urlopen(Request(f"http://127.0.0.1:{sys.argv[2]}/", headers=fields)) as answer:
        leave = answer.headers.get("Access-Control-Allow-Origin", "-")
        seen.append(f"{who}: {leave}, Vary {answer.headers.get('Vary', '-')}")
print(f"{sys.argv[1]}: {'; '.join(seen)}")
ASK

for each in falcon litestar aiohttp_cors starlette; do
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  venv/bin/python serve.py "$each" "$port" > log 2>&1 &
  server=$!
  until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 "$server"; sleep 0.1; done
  python3 ask.py "$each" "$port"
  kill "$server"
  wait "$server" || true
  server=
done > seen
cat seen
[ "$(grep -c 'no Origin: -, Vary -; a page of another site: [*h]' seen)" = 3 ]
