#!/usr/bin/env bash
# Apache httpd 2.4 (2.4.72, as packaged in Debian 12), mod_deflate
#
# Expected: A conditional request for an unchanged page returns 304, whether or not the page is
# compressed.
# Actual: mod_deflate appends `-gzip` to the ETag of compressed responses and does not recognize
# that ETag when a client sends it back. The full page is sent every time.
#
#   identity: "1d4d-6474846204000", then 304
#   gzip: "1d4d-6474846204000-gzip", then 200
#
# Behind a proxy: The copies that browsers and caches store for such a server save no traffic.
# Compress in the proxy instead: nginx and Accord give compressed pages a weak ETag, which the
# server accepts.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
chmod 755 "$work"
cd "$work"
apt-get download -qq apache2-bin libapr1 libaprutil1 > log 2>&1
for package in *.deb; do dpkg -x "$package" root; done

port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
mkdir site
python3 -c 'print("a line of text\n" * 500)' > site/page.txt
touch -d 2026-01-01 site/page.txt
modules=$work/root/usr/lib/apache2/modules
cat > httpd.conf <<CONF
ServerName localhost
ServerRoot $work
DefaultRuntimeDir $work
Listen 127.0.0.1:$port
PidFile $work/pid
ErrorLog $work/log
Mutex file:$work
LoadModule mpm_event_module $modules/mod_mpm_event.so
LoadModule authz_core_module $modules/mod_authz_core.so
LoadModule filter_module $modules/mod_filter.so
LoadModule deflate_module $modules/mod_deflate.so
DocumentRoot $work/site
SetOutputFilter DEFLATE
User nobody
Group nogroup
CONF
export LD_LIBRARY_PATH=$work/root/usr/lib/$(uname -m)-linux-gnu
root/usr/sbin/apache2 -v | head -1
root/usr/sbin/apache2 -X -f "$work/httpd.conf" &
server=$!
unset LD_LIBRARY_PATH
url=http://127.0.0.1:$port/page.txt
until curl -s -o page "$url"; do kill -0 "$server"; sleep 0.1; done

for coding in identity gzip; do
  etag=$(curl -s -o page -D - -H "Accept-Encoding: $coding" "$url" | tr -d '\r' | sed -n 's/^ETag: //p')
  status=$(curl -s -o page -w '%{http_code}' -H "Accept-Encoding: $coding" -H "If-None-Match: $etag" "$url")
  echo "$coding: $etag, then $status"
done
[ "$status" = 200 ] && [[ $etag = *-gzip* ]]
