#!/usr/bin/env bash
# Apache httpd 2.4 (2.4.72, as packaged in Debian 12; since 2.4.64), mod_ssl
#
# Expected: The `Host` header selects the site, so a proxy can connect to Apache by address and use
# one TLS connection for all sites.
# Actual: A site whose certificate differs from the first site's returns 421 Misdirected Request
# unless the TLS handshake requested the same name (SNI). Before 2.4.64, only sites that required
# client certificates were this strict.
#
#   Host b.example, no name in the handshake: 421
#   Host b.example, a.example in the handshake: 421
#   Host b.example, b.example in the handshake: 200
#
# Behind a proxy: A proxy that sends no server name, or the same name for all sites, breaks when
# Apache is updated. It must take the name from each request and reuse a connection only for that
# name.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
chmod 755 "$work"
cd "$work"
apt-get download -qq apache2-bin libapr1 libaprutil1 > log 2>&1
for package in *.deb; do dpkg -x "$package" root; done

port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
modules=$work/root/usr/lib/apache2/modules
cat > httpd.conf <<CONF
ServerRoot $work
DefaultRuntimeDir $work
Listen 127.0.0.1:$port
PidFile $work/pid
ErrorLog $work/errors
Mutex file:$work
LoadModule mpm_event_module $modules/mod_mpm_event.so
LoadModule authz_core_module $modules/mod_authz_core.so
LoadModule ssl_module $modules/mod_ssl.so
User nobody
Group nogroup
CONF
for site in a b; do
  mkdir -m 755 "$site"
  echo "$site" > "$site/page"
  openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj "/CN=$site.example" \
    -keyout "$site.key" -out "$site.pem" 2>> log
  cat >> httpd.conf <<CONF
<VirtualHost *:$port>
  ServerName $site.example
  DocumentRoot $work/$site
  SSLEngine on
  SSLCertificateFile $work/$site.pem
  SSLCertificateKeyFile $work/$site.key
</VirtualHost>
CONF
done

export LD_LIBRARY_PATH=$work/root/usr/lib/$(uname -m)-linux-gnu
root/usr/sbin/apache2 -v | head -1
root/usr/sbin/apache2 -X -f "$work/httpd.conf" -c "ServerName a.example" &
server=$!
unset LD_LIBRARY_PATH
ask() { # the name in the handshake, or an address for none
  curl -sk -o answer -w '%{http_code}' -H 'Host: b.example' \
    --connect-to "::127.0.0.1:$port" "https://$1/page"
}
until ask b.example > log; do kill -0 "$server"; sleep 0.1; done

none=$(ask 127.0.0.1)
other=$(ask a.example)
same=$(ask b.example)
echo "Host b.example, no name in the handshake: $none"
echo "Host b.example, a.example in the handshake: $other"
echo "Host b.example, b.example in the handshake: $same"
[ "$none $other $same" = "421 421 200" ]
