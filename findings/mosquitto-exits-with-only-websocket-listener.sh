#!/usr/bin/env bash
# Mosquitto 2.0.11 (as packaged in Debian 12)
#
# Expected: A broker that is reached only over WebSockets needs only a WebSocket listener.
# Actual: Mosquitto opens that listener and then exits, reporting that it has none. With an
# additional plain MQTT listener, both work.
#
#   websockets alone: Error: Unable to start any listening sockets, exiting.
#   websockets and plain MQTT: running
#
# Behind a proxy: Behind an HTTP proxy, WebSockets are the only way to connect, so this is the
# natural configuration. Add a second, unused listener on loopback: `listener 1883 127.0.0.1`.
set -euo pipefail

work=$(mktemp -d)
broker=
trap 'if [ -n "$broker" ]; then kill "$broker"; wait "$broker" || true; fi; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq mosquitto libdlt2 libwrap0 > log 2>&1
for package in *.deb; do dpkg -x "$package" package; done
export LD_LIBRARY_PATH=$PWD/package/usr/lib/$(uname -m)-linux-gnu

read -r first second <<< "$(python3 -c '
import socket
socks = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
print(*(each.getsockname()[1] for each in socks))')"
printf 'user root\nlistener %s 127.0.0.1\nprotocol websockets\n' "$first" > alone.conf
{ cat alone.conf; printf 'listener %s 127.0.0.1\n' "$second"; } > both.conf

package/usr/sbin/mosquitto -c alone.conf > alone 2>&1 && exit 1
echo "websockets alone: $(tail -1 alone | cut -d' ' -f2-)"
package/usr/sbin/mosquitto -c both.conf > both 2>&1 &
broker=$!
until grep -q running both; do kill -0 "$broker"; sleep 0.1; done
(: < "/dev/tcp/127.0.0.1/$first")
echo "websockets and plain MQTT: running"
grep -q 'Unable to start any listening sockets' alone
