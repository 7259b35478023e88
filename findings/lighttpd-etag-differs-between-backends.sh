#!/usr/bin/env bash
# lighttpd 1.4.69 (as packaged in Debian 12)
#
# Expected: A file copied to two backends with `rsync -a` has the same ETag on both, as with nginx
# and Apache, which derive it from the size and modification time.
# Actual: lighttpd also includes the inode number, which differs on each backend.
#
#   asked with the ETag of the same backend: 304
#   asked with the ETag of the other backend: 200
#   the same without the number: 304
#
# Behind a proxy: With two backends, browsers download half of their cached files again, and with
# more backends, most of them. Set `etag.use-inode = "disable"` on all backends.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
servers=()
trap 'for each in "${servers[@]}"; do kill "$each"; wait "$each" || true; done; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq lighttpd=1.4.69-1 2> log
dpkg -x lighttpd_*.deb .
mkdir one other
echo text > one/page.txt
cp -a one/page.txt other/

echo 'import socket
print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])' > free.py
ports=()
serve() {
  ports+=("$(python3 free.py)")
  cat > "${ports[-1]}.conf" <<CONF
server.document-root = "$work/$1"
server.bind = "127.0.0.1"
server.port = ${ports[-1]}
mimetype.assign = (".txt" => "text/plain")
etag.use-inode = "$2"
CONF
  [ "$2" != default ] || sed -i /use-inode/d "${ports[-1]}.conf"
  usr/sbin/lighttpd -D -m usr/lib/lighttpd -f "${ports[-1]}.conf" 2> log &
  servers+=($!)
  until curl -s -o answer "http://127.0.0.1:${ports[-1]}"; do kill -0 "${servers[-1]}"; sleep 0.1; done
}
serve one default
serve other default
serve one disable
serve other disable

ask() {  # the ETag of one, given to another
  etag=$(curl -s -o answer -w '%header{etag}' "http://127.0.0.1:${ports[$1]}/page.txt")
  curl -s -o answer -w '%{http_code}' -H "If-None-Match: $etag" "http://127.0.0.1:${ports[$2]}/page.txt"
}
seen="$(ask 0 0) $(ask 0 1) $(ask 2 3)"
read -r same other plain <<< "$seen"
echo "asked with the ETag of the same backend: $same"
echo "asked with the ETag of the other backend: $other"
echo "the same without the number: $plain"
[ "$seen" = "304 200 304" ]
