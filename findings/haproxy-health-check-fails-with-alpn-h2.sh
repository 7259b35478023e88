#!/usr/bin/env bash
# HAProxy 2.6.12 (as packaged in Debian 12), checking nginx 1.31.1 (conda-forge)
#
# Expected: `ssl alpn h2,http/1.1 check` checks a server with the protocol used for requests, or in
# some other way that works.
# Actual: The check also offers both protocols in TLS, and the server selects HTTP/2. The check then
# sends HTTP/1.1 and marks a healthy server as down, so it receives no more traffic.
#
#   check: down, Layer7 invalid response; asked: 503
#   check check-alpn http/1.1: up; asked: 200
#
# Behind a proxy: Enabling HTTP/2 to the server makes it unavailable, although direct requests
# succeed. The second line above is the fix.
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
openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=a.example 2> log

ports=$(python3 -c '
import socket
socks = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
print(*(sock.getsockname()[1] for sock in socks))')
read -r served asked <<< "$ports"
mkdir -p temporary
cat > nginx.conf <<CONF
daemon off;
pid $work/nginx.pid;
error_log stderr;
events {}
http {
  access_log off;
  client_body_temp_path temporary; proxy_temp_path temporary; fastcgi_temp_path temporary;
  uwsgi_temp_path temporary; scgi_temp_path temporary;
  server {
    listen 127.0.0.1:$served ssl;
    http2 on;
    ssl_certificate $work/cert.pem;
    ssl_certificate_key $work/key.pem;
    location / { return 200 "ok"; }
  }
}
CONF
nginx/bin/nginx -p "$work" -e stderr -g "user $(id -un) $(id -gn);" -c nginx.conf > log 2>&1 &
running+=($!)
until curl -sk -o answer "https://127.0.0.1:$served/"; do kill -0 "${running[0]}"; sleep 0.1; done

ask() {
  cat > haproxy.cfg <<CONF
defaults
  mode http
  timeout connect 5s
  timeout client 5s
  timeout server 5s
frontend here
  bind 127.0.0.1:$asked
  default_backend there
backend there
  option httpchk
  http-check send meth GET uri / ver HTTP/1.1 hdr Host a.example
  server nginx 127.0.0.1:$served ssl verify none alpn h2,http/1.1 inter 200ms $*
CONF
  LD_LIBRARY_PATH=$libraries root/usr/sbin/haproxy -f haproxy.cfg > said 2>&1 &
  running[1]=$!
  sleep 3  # Ten checks and more.
  kill -0 "${running[1]}"
  status=$(curl -s -o answer -w '%{http_code}' "http://127.0.0.1:$asked/")
  why=$(grep -o 'DOWN, reason: [^,]*' said || true)
  echo "$*: ${why:-up}; asked: $status" | sed 's/DOWN, reason:/down,/'
  kill "${running[1]}"
  wait "${running[1]}" || true
  unset 'running[1]'
}
ask check
without=$status
ask check check-alpn http/1.1
[ "$without $status" = "503 200" ]
