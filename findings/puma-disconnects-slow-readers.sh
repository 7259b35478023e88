#!/usr/bin/env bash
# Puma 5.6.5 (as packaged in Debian 12), the usual server of Rails
#
# Expected: A download waits for its reader as long as the connection is open.
# Actual: If Puma cannot write for 10 s, it closes the connection. Nothing is logged, and the
# timeout is not configurable.
#
#   paused for 5 s: 20000000 of 20000000 bytes
#   paused for 15 s: 3904960 of 20000000 bytes
#
# Behind a proxy: A proxy that streams bodies reads no faster than its client, so a phone in a
# tunnel or a paused player receives only part of the file. Let the proxy buffer such responses (in
# Accord, the upstream's `buffer`), or serve them from a file server.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq puma libruby3.1 ruby3.1 ruby-nio4r ruby-rack ruby-rubygems > log 2>&1
ls puma_5.6.5-*.deb
for package in *.deb; do dpkg -x "$package" root; done
libraries=$(dirname "$work"/root/usr/lib/*/libruby-3.1.so.3.1)
folders=(
  "$work"/root/usr/lib/ruby/{vendor_ruby,3.1.0}
  "$libraries/ruby/3.1.0"
  "$libraries"/rubygems-integration/3.1.0/{gems/*/lib,extensions/*/3.1.0/*}
  "$work"/root/usr/share/rubygems-integration/all/gems/*/lib
)

echo 'run ->(_) { [200, {}, ["x" * 20_000_000]] }' > config.ru
cat > ask.py <<'ASK'
import socket
import sys
import time

port, pause = map(int, sys.argv[1:])
with socket.create_connection(("127.0.0.1", port), 60) as sock:
    sock.sendall(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    answer = sock.recv(1000)
    time.sleep(pause)
    while more := sock.recv(1_000_000):
        answer += more
body = answer.partition(b"\r\n\r\n")[2]
print(f"paused for {pause} s: {len(body)} of 20000000 bytes")
sys.exit(len(body) < 20_000_000)
ASK

port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
LD_LIBRARY_PATH=$libraries RUBYLIB=$(IFS=:; echo "${folders[*]}") \
  root/usr/bin/ruby3.1 -e 'require "puma/cli"; Puma::CLI.new(ARGV).run' -- \
  --bind "tcp://127.0.0.1:$port" config.ru > log 2>&1 &
server=$!
until curl -s -o answer "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done
python3 ask.py "$port" 5
lines=$(wc -l < log)
if python3 ask.py "$port" 15; then exit 1; fi
[ "$(wc -l < log)" = "$lines" ]
