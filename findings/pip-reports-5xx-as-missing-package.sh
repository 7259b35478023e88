#!/usr/bin/env bash
# pip 26.3.1
#
# Expected: If an index returns 502 or 504, pip reports that error.
# Actual: Whatever the status, pip reports that the package does not exist. It retries after a 502
# or 503 but not after a 504, and the final message is the same.
#
#   404: ERROR: No matching distribution found for app
#   502: ERROR: No matching distribution found for app
#   503: ERROR: No matching distribution found for app
#   504: ERROR: No matching distribution found for app
#
# Behind a proxy: An index that is briefly down, or too slow for the proxy's timeout, looks like a
# nonexistent package, so users search requirements.txt for the cause. `pip -vv` and the proxy's log
# both show the status.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq pip==26.3.1
cd "$work"

cat > serve.py <<'SERVE'
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path.split("/")[1]))
        self.end_headers()

    def log_message(self, *_):
        pass


with HTTPServer(("127.0.0.1", 0), Handler) as server:
    with open("port", "w") as port:
        port.write(f"{server.server_port}\n")
    server.serve_forever()
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

for status in 404 502 503 504; do
  # Isolated, so that neither a file nor the environment names another index.
  venv/bin/pip --isolated download --retries 1 --no-cache-dir --disable-pip-version-check \
    --index-url "http://127.0.0.1:$(cat port)/$status" app 2> said > log || true
  echo "$status: $(tail -1 said)"
  grep -q "No matching distribution found for app" said
  if grep -q "$status" said; then exit 1; fi
done
