#!/usr/bin/env bash
# Django 5.2.20 (views that are `async`) and Quart 0.22.0 on uvicorn 0.58.0; Sanic 25.12.1
#
# Expected: A fully received POST is processed whether or not the client waits for the response.
# This holds for ordinary views and for Starlette, FastAPI, aiohttp and Tornado.
# Actual: When the client disconnects, the handler is cancelled at its next `await`.
#
#   django: taken, CancelledError
#   quart: taken, CancelledError
#   sanic: taken, CancelledError
#
# Behind a proxy: A closed page or a proxy timeout stops the work between two steps: the payment is
# taken but nothing is shipped. Run steps that belong together in a separate task, and await it with
# `asyncio.shield`.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq Django==5.2.20 Quart==0.22.0 sanic==25.12.1 uvicorn==0.58.0
cd "$work"

cat > order.py <<'ORDER'
import asyncio


def say(word):
    with open("said", "a") as said:
        said.write(f"{word}\n")


async def order():
    say("taken")
    try:
        await asyncio.sleep(3)
    except asyncio.CancelledError:
        say("CancelledError")
        raise
    say("sent")
ORDER
cat > on_django.py <<'SERVE'
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

from order import order

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])


async def view(request):
    await order()
    return HttpResponse("ok")


urlpatterns = [path("", view)]
app = get_asgi_application()
SERVE
cat > on_quart.py <<'SERVE'
from quart import Quart

from order import order

app = Quart("shop")


@app.post("/")
async def view():
    await order()
    return "ok"
SERVE
cat > on_sanic.py <<'SERVE'
import sys

from sanic import Sanic, text

from order import order

app = Sanic("shop")


@app.post("/")
async def view(request):
    await order()
    return text("ok")


if __name__ == "__main__":
    app.run("127.0.0.1", int(sys.argv[1]), single_process=True)
SERVE

changed=0
for name in django quart sanic; do
  port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
  case $name in
    sanic) venv/bin/python on_sanic.py "$port" > log 2>&1 & ;;
    *) venv/bin/uvicorn --port "$port" "on_$name:app" > log 2>&1 & ;;
  esac
  server=$!
  : > said
  until [ -s said ]; do  # The client is patient for a second, once there is a server.
    kill -0 "$server"
    curl -s -o answer --max-time 1 -d "an order" "http://127.0.0.1:$port/" || sleep 0.1
  done
  until [ "$(wc -l < said)" -ge 2 ]; do sleep 0.1; done
  echo "$name: $(paste -sd, said | sed 's/,/, /g')"
  grep -q CancelledError said || changed=1
  kill "$server"
  wait "$server" || true
  server=
done
exit $changed
