#!/usr/bin/env bash
# HAProxy 2.6.12 (as packaged in Debian 12), in front of nginx 1.31.1 (conda-forge)
#
# Expected: If HAProxy uses HTTP/2 to a server (`proto h2`) that has not announced WebSocket support
# over HTTP/2 (RFC 8441), it sends WebSockets over HTTP/1.1, as browsers do.
# Actual: WebSocket requests receive a 502 and never reach the server. The health check and all
# other requests succeed, and loading the configuration gives no warning.
#
#   proto h2: a page 200, a WebSocket 502; requests that came: 1
#   proto h2 ws h1: a page 200, a WebSocket 200; requests that came: 2
#
# Behind a proxy: Pages load, but their live content does not update. The second line above is the
# fix; `alpn h2,http/1.1` over TLS needs none. (A WebSocket server would return 101 where this one
# returns 200.)
set -euo pipefail

work=$(mktemp -d)
running=()
trap 'for each in "${running[@]}"; do kill "$each" || true; wait "$each" || true; done; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/nginx" -c conda-forge nginx=1.31.1 > "$work/log"
cd "$work"
apt-get download -qq haproxy liblua5.3-0 libopentracing1 libopentracing-c-wrapper0 > log 2>&1
ls haproxy_2.6.12-*.deb
for package in *.deb; do dpkg -x "$package" root; done
libraries=$(dirname "$work"/root/usr/lib/*/liblua5.3.so.0)

ports=$(python3 -c '
import socket
socks = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
print(*(sock.getsockname()[1] for sock in socks))')
read -r served plain cured <<< "$ports"
mkdir -p temporary
cat > nginx.conf <<CONF
daemon off;
pid $work/nginx.pid;
error_log stderr;
events {}
http {
  log_format asked "\$http_x_by";
  access_log $work/asked asked;
  client_body_temp_path temporary; proxy_temp_path temporary; fastcgi_temp_path temporary;
  uwsgi_temp_path temporary; scgi_temp_path temporary;
  server {
    listen 127.0.0.1:$served;
    http2 on;
    location / { return 200 "ok"; }
  }
}
CONF
cat > haproxy.cfg <<CONF
defaults
  mode http
  timeout connect 5s
  timeout client 5s
  timeout server 5s
listen plain
  bind 127.0.0.1:$plain
  server nginx 127.0.0.1:$served proto h2
listen cured
  bind 127.0.0.1:$cured
  server nginx 127.0.0.1:$served proto h2 ws h1
CONF
nginx/bin/nginx -p "$work" -e stderr -g "user $(id -un) $(id -gn);" -c nginx.conf > log 2>&1 &
running+=($!)
LD_LIBRARY_PATH=$libraries root/usr/sbin/haproxy -f haproxy.cfg > said 2>&1 &
running+=($!)
for port in $served $plain $cured; do
  until curl -s -o answer "http://127.0.0.1:$port/"; do
    kill -0 "${running[@]}"
    sleep 0.1
  done
done

ask() {
  local by=$1 port=$2 page socket
  page=$(curl -s -o answer -w '%{http_code}' -H "X-By: $by" "http://127.0.0.1:$port/")
  socket=$(curl -s -o answer -w '%{http_code}' -H "X-By: $by" -H 'Connection: Upgrade' \
    -H 'Upgrade: websocket' -H 'Sec-WebSocket-Version: 13' \
    -H 'Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==' "http://127.0.0.1:$port/")
  echo "$by: a page $page, a WebSocket $socket; requests that came: $(grep -cx "$by" asked)"
}
ask 'proto h2' "$plain" | tee seen
ask 'proto h2 ws h1' "$cured" | tee -a seen
diff seen - <<'SEEN'
proto h2: a page 200, a WebSocket 502; requests that came: 1
proto h2 ws h1: a page 200, a WebSocket 200; requests that came: 2
SEEN
