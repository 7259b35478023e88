#!/usr/bin/env bash
# VictoriaMetrics 1.79.5 (as packaged in Debian 12)
#
# Expected: Data can be queried as soon as it is written, as with Prometheus.
# Actual: A query for the current time returns the state of half a minute ago
# (`-search.latencyOffset`). An export includes the data immediately.
#
#   exported:         {"metric":{"__name__":"errors_total"},"values":[7]
#   asked at once:    []
#   after 35 seconds: "errors_total"
#
# Behind a proxy: A script that sends one percent of requests to a new version, watches its errors
# for 20 seconds and then sends it all traffic has only seen data from before the change. Have the
# script wait half a minute longer.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq victoria-metrics=1.79.5+ds1-2+b5 2> log
dpkg -x ./*.deb .
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
usr/bin/victoria-metrics -storageDataPath=data -httpListenAddr="127.0.0.1:$port" 2> log &
server=$!
api=http://127.0.0.1:$port/api/v1
until curl -sf -o log "$api/labels"; do kill -0 "$server"; sleep 0.1; done

ask() { curl -s "$api/query?query=errors_total" | grep -o '\[\]\|"errors_total"'; }
curl -sf -d 'errors_total 7' "$api/import/prometheus"
until exported=$(curl -s "$api/export?match=errors_total" | grep -o '.*values":\[7\]'); do sleep 0.1; done
first=$(ask)
sleep 35
later=$(ask)
echo "exported:         $exported"
echo "asked at once:    $first"
echo "after 35 seconds: $later"
[[ $first = "[]" && $later = '"errors_total"' ]]
