#!/usr/bin/env bash
# certbot 5.9.0 (2.1.0, as packaged in Debian 12, does the same), renewing at Pebble 2.4.0
#
# Expected: If `--deploy-hook "systemctl reload proxy"` fails, `certbot renew` fails, and the hook
# runs again next time.
# Actual: certbot prints one line to standard error, reports "all renewals succeeded" and exits with
# status 0. On the next run no renewal is due, so the hook does not run.
#
#   Hook 'deploy-hook' reported error code 1
#   Congratulations, all renewals succeeded:
#   status 0
#   the next time: No renewals were attempted.
#
# Behind a proxy: Two months after one failed overnight reload, all clients see an expired
# certificate although a new one is on disk. Monitor the served certificate, not the file. Accord
# watches its certificate files and needs no hook.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq certbot==5.9.0
cd "$work"
apt-get download -qq pebble=2.4.0+ds1-2+b4 2> log
dpkg -x ./*.deb .
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=acme 2> log
free() { python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])'; }
port=$(free)
cat > pebble.json <<END
{"pebble": {"listenAddress": "127.0.0.1:$port", "certificate": "cert", "privateKey": "key"}}
END
PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 usr/bin/pebble -config pebble.json > log 2>&1 &
server=$!
until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 "$server"; sleep 0.1; done

certbot() {
  PYTHONWARNINGS=ignore venv/bin/certbot "$@" -n --config-dir config --work-dir work \
    --logs-dir logs --server "https://127.0.0.1:$port/dir" --no-verify-ssl 2>&1
}
certbot certonly -d shop.test --standalone --http-01-port "$(free)" --agree-tos \
  --register-unsafely-without-email > log
status=0
certbot renew --force-renewal --no-random-sleep-on-renew --deploy-hook false > log || status=$?
grep -ao "Hook .*\|Congratulations.*:" log
echo "status $status"
echo "the next time: $(certbot renew --no-random-sleep-on-renew | grep -ao 'No renewals .*')"
[ "$status" = 0 ]
grep -aq "error code 1" log
