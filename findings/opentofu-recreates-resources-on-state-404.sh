#!/usr/bin/env bash
# OpenTofu 1.11.5 (conda-forge), with its state kept by a server (`backend "http"`)
#
# Expected: If the state cannot be retrieved, `tofu apply` fails and changes nothing.
# Actual: This is true for a 502. A 404 means that nothing has been created yet, so everything is
# created a second time and the original state is overwritten.
#
#   nothing has changed: 0 added, status 0
#   the state returns 502: status 1
#   the state returns 404: 1 added, status 0
#
# Behind a proxy: The proxy's own 404 for an unknown or removed host or path looks the same. A route
# that is missing for a minute results in a second set of machines, and OpenTofu no longer knows
# about the first. Have the state server's host return 503 when no route matches, and keep old
# states.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/tofu" -c conda-forge opentofu=1.11.5 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    state = b""

    def do_GET(self):
        if os.path.exists("answer"):
            with open("answer") as answer:
                self.answer(int(answer.read()))
        else:
            self.answer(200 if self.state else 404, self.state)

    def do_POST(self):
        Handler.state = self.rfile.read(int(self.headers["Content-Length"]))
        self.answer(200)

    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
    with open("port", "w") as port:
        port.write(f"{server.server_port}\n")
    server.serve_forever()
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

cat > main.tf <<TOFU
terraform {
  backend "http" {
    address        = "http://127.0.0.1:$(cat port)/state"
    retry_wait_min = 0
  }
}
resource "terraform_data" "database" {}
TOFU
touch none
export HOME=$work no_proxy=127.0.0.1 TF_CLI_CONFIG_FILE=$work/none
tofu/bin/tofu init -input=false > log
tofu/bin/tofu apply -auto-approve > log

seen=
apply() {
  status=0
  tofu/bin/tofu apply -auto-approve -no-color > said 2>&1 || status=$?
  added=$(grep -o '[0-9]* added' said || true)
  seen+="$added $status, "
  echo "$1: ${added:+$added, }status $status"
}
apply "nothing has changed"
for answer in 502 404; do
  echo "$answer" > answer
  apply "the state returns $answer"
done
[ "$seen" = "0 added 0,  1, 1 added 0, " ]
