#!/usr/bin/env bash
# daphne 4.2.3 on Twisted 26.10.0
#
# Expected: A request whose cookies are too long for the server receives a 431, or at least a 400.
# Actual: If a header line exceeds 16 KiB, the connection closes without a response and nothing is
# logged.
#
#   15,000 bytes of cookies: 200
#   17,000 bytes of cookies: curl: (52) Empty reply from server
#
# Behind a proxy: A user with more cookies than others gets a 502 for every page. A GET is retried
# on the next server, which behaves the same, so all servers appear to have failed. Enough
# consecutive failures eject healthy servers. Have the proxy reject such headers
# (`limits.header_size`).
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq daphne==4.2.3 twisted==26.10.0

cat > "$work/app.py" <<'APP'
async def app(scope, receive, send):
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"ok"})
APP
cd "$work"
venv/bin/daphne -u socket app:app > log 2>&1 &
server=$!
until [ -S socket ]; do kill -0 "$server"; sleep 0.1; done

ask() {
  curl -sS --max-time 10 --unix-socket socket -o body -w '%{http_code}' \
    -H "Cookie: session=$(printf "%0$1d" 0)" http://localhost/ 2>&1 | grep . | head -1
}
short=$(ask 15000)
long=$(ask 17000 || true)
printf '15,000 bytes of cookies: %s\n17,000 bytes of cookies: %s\n' "$short" "$long"
[ "$short" = 200 ] && [[ $long = *"Empty reply"* ]]
