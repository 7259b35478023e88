#!/usr/bin/env bash
# Apache httpd 2.4 (2.4.72, as packaged in Debian 12), mod_dav
#
# Expected: If files can be listed, read and written through a proxy that terminates TLS, WebDAV
# works there.
# Actual: To rename or copy a file, a client sends an `https://` destination. Apache received the
# request over http, assumes that the destination is another server, and returns 502 without logging
# an error.
#
#   PUT: 201
#   MOVE to https://files.example/b: 502
#   the same with `ServerName https://files.example`: 201
#   lines in the error log: 0
#
# Behind a proxy: The 502 looks as if the proxy generated it, but backend health is not the cause.
# Include the scheme in `ServerName` so that Apache knows what its clients see.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
chmod 755 "$work"
cd "$work"
apt-get download -qq apache2-bin libapr1 libaprutil1 > log 2>&1
for package in *.deb; do dpkg -x "$package" root; done

port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
mkdir -m 777 site locks
modules=$work/root/usr/lib/apache2/modules
cat > httpd.conf <<CONF
ServerRoot $work
DefaultRuntimeDir $work
Listen 127.0.0.1:$port
PidFile $work/pid
ErrorLog $work/errors
LogLevel error
Mutex file:$work
LoadModule mpm_event_module $modules/mod_mpm_event.so
LoadModule authz_core_module $modules/mod_authz_core.so
LoadModule dav_module $modules/mod_dav.so
LoadModule dav_fs_module $modules/mod_dav_fs.so
DocumentRoot $work/site
DavLockDB $work/locks/all
<Location />
  Dav On
</Location>
User nobody
Group nogroup
CONF

library=$work/root/usr/lib/$(uname -m)-linux-gnu
serve() {
  LD_LIBRARY_PATH=$library root/usr/sbin/apache2 -X -c "ServerName $1" -f "$work/httpd.conf" &
  server=$!
  until curl -s -o page "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done
}
stop() {
  kill "$server"
  wait "$server" || true
  server=
}
ask() { curl -s -o page -w '%{http_code}' -H 'Host: files.example' "$@" "http://127.0.0.1:$port/a"; }
move() { ask -X MOVE -H 'Destination: https://files.example/b'; }

LD_LIBRARY_PATH=$library root/usr/sbin/apache2 -v | head -1
serve files.example
echo "PUT: $(ask -T httpd.conf)"
plain=$(move)
lines=$(wc -l < errors)
stop
serve https://files.example
told=$(move)
echo "MOVE to https://files.example/b: $plain"
echo "the same with \`ServerName https://files.example\`: $told"
echo "lines in the error log: $lines"
[ "$plain $told $lines" = "502 201 0" ]
