#!/usr/bin/env bash
# collectd 5.12.0 (as packaged in Debian 12), its plugin write_http
#
# Expected: Values that the server temporarily rejects (503) are resent later, or an error is
# logged.
# Actual: The values are discarded and nothing is logged. write_http treats any response as success.
#
#   answers: 503 503 200 200
#   values of the first two that were sent again: 0
#   lines in the log about it: 0
#
# Behind a proxy: Every restart of the metrics store leaves a gap in all charts, as if the machines
# had been off. `LogHttpError true` at least logs the error. If the server tolerates duplicate
# values, let the proxy retry these POSTs.
#
# The script needs apt-get, and libcurl3-gnutls, which is installed with git.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq collectd-core libyajl2 > log 2>&1
for package in *.deb; do dpkg -x "$package" root; done

cat > serve.py <<'SERVE'
import json
from http.server import BaseHTTPRequestHandler, HTTPServer

statuses = [503, 503, 200, 200]
taken = []


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        values = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        taken.append({value["time"] for value in values})
        self.send_response(statuses[len(taken) - 1])
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


with HTTPServer(("127.0.0.1", 0), Handler) as server:
    with open("port", "w") as port:
        port.write(f"{server.server_port}\n")
    while len(taken) < len(statuses):
        server.handle_request()
again = (taken[0] | taken[1]) & (taken[2] | taken[3])
print("answers:", *statuses)
print("values of the first two that were sent again:", len(again))
SERVE
python3 serve.py > seen &
seeing=$!
until [ -s port ]; do kill -0 "$seeing"; sleep 0.1; done

cat > collectd.conf <<CONF
BaseDir "$work"
PIDFile "$work/pid"
PluginDir "$work/root/usr/lib/collectd"
TypesDB "$work/root/usr/share/collectd/types.db"
Interval 0.5
LoadPlugin logfile
<Plugin logfile>
  LogLevel info
  File "$work/errors"
</Plugin>
LoadPlugin load
LoadPlugin write_http
<Plugin write_http>
  <Node "store">
    URL "http://127.0.0.1:$(cat port)/"
    Format "JSON"
    BufferSize 1024
  </Node>
</Plugin>
CONF
export LD_LIBRARY_PATH=$work/root/usr/lib/$(uname -m)-linux-gnu
root/usr/sbin/collectd -h | grep -o 'collectd [0-9.]*[0-9]'
root/usr/sbin/collectd -f -C collectd.conf > log 2>&1 &
server=$!
wait "$seeing"
lines=$(grep -ci 'write_http.*\(503\|fail\|error\)' errors || true)
cat seen
echo "lines in the log about it: $lines"
grep -q 'again: 0' seen && [ "$lines" = 0 ]
