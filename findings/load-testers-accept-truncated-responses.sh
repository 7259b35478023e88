#!/usr/bin/env bash
# hey 0.1.4, siege 4.0.7 and check_http 2.3.3 of the Monitoring Plugins (as packaged in Debian 12)
#
# Expected: A load test or an alerting check treats a response that announces 100 bytes and ends
# after 40 as a failure. wrk, k6 and curl do.
# Actual: These tools count it as a normal 200.
#
#   hey:        [200] 5 responses
#   siege:      Availability: 100.00 %
#   check_http: HTTP OK: HTTP/1.1 200 OK
#
# Behind a proxy: Backends that crash in the middle of a response, and timeouts that truncate
# downloads, pass such a test. Use the proxy's log to count how responses ended.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq hey=0.1.4-2+b4 siege=4.0.7-1+b1 monitoring-plugins-basic=2.3.3-5+deb12u2 2> log
for package in *.deb; do dpkg -x "$package" .; done

cat > cut.py <<'SERVER'
import socket

server = socket.create_server(("127.0.0.1", 0))
with open("port", "w") as file:
    print(server.getsockname()[1], file=file)
while True:
    client, _ = server.accept()
    client.recv(65_536)
    client.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n" + b"x" * 40)
    client.close()
SERVER
python3 cut.py &
server=$!
until [ -s port ]; do sleep 0.1; done
port=$(< port)

echo 'protocol = HTTP/1.1' > siegerc
hey=$(usr/bin/hey -n 5 -c 1 "http://127.0.0.1:$port/" | grep responses | xargs)
siege=$(HOME=$work usr/bin/siege -R siegerc -b -c 1 -r 5 "http://127.0.0.1:$port/" 2>&1 |
  grep -o 'Availab.*%' | tr -s ' \t' ' ')
check=$(usr/lib/nagios/plugins/check_http -I 127.0.0.1 -p "$port" || true)
echo "hey:        $hey"
echo "siege:      $siege"
echo "check_http: ${check%% -*}"
[[ $hey = "[200] 5 responses" && $siege = *" 100.00 %" && $check = "HTTP OK"* ]]
