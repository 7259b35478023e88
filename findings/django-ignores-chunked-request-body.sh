#!/bin/bash
# Django 5.2.20 under gunicorn 27.0.1.
#
# Expected: An upload with Transfer-Encoding: chunked is either rejected or read like one with a
# Content-Length, since gunicorn decodes it and provides it in wsgi.input.
# Actual: Django reads as many bytes as CONTENT_LENGTH specifies. That variable is absent, so
# request.body is empty. The view runs, and the client receives a 200.
#
# Output seen:
#   with a length: 200, 5 bytes
#   in chunks: 200, 0 bytes
#
# Behind a proxy: A proxy that buffers bodies and sends their length (nginx, by default) hides the
# problem. One that streams them loses uploads without an error. Accord sends the length of bodies
# that are complete within 64 KiB; the others still arrive empty.
set -euo pipefail

folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server"; wait "$server" || true; }; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet 'django==5.2.20' 'gunicorn==27.0.1'
cat > site_of_one.py <<'PYTHON'
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(SECRET_KEY="x", ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], MIDDLEWARE=[])
urlpatterns = [path("", lambda request: HttpResponse(f"{len(request.body)} bytes"))]
application = get_wsgi_application()
PYTHON
venv/bin/gunicorn --bind "unix:$folder/socket" --log-level error site_of_one:application &
server=$!
ask() {
  curl --silent --max-time 10 --unix-socket "$folder/socket" --write-out '%{http_code}' \
    --output body --data-binary hello "$@" http://localhost/
  echo ", $(cat body)"
}
for _ in $(seq 100); do
  [ -S "$folder/socket" ] && break
  sleep 0.1
done
length="with a length: $(ask)"
chunks="in chunks: $(ask --header 'Transfer-Encoding: chunked')"
printf '%s\n%s\n' "$length" "$chunks"
[ "$length" = "with a length: 200, 5 bytes" ] && [ "$chunks" = "in chunks: 200, 0 bytes" ]
