#!/usr/bin/env bash
# devpi-server 6.22.0 (PyPI)
#
# Expected: A package index behind a proxy that terminates TLS sends its users to https URLs,
# because the proxy sets X-Forwarded-Proto.
# Actual: It sends them to http URLs. After `devpi use https://...`, devpi's own client follows
# them, and `devpi login` fails if the proxy serves only TLS.
#
#   X-Forwarded-Proto: https: log in at http://pypi.example.com/+login
#   with --outside-url: log in at https://pypi.example.com/+login
#
# Behind a proxy: None of the usual proxy headers help. X-Outside-URL would, but it is specific to
# devpi. Start the server with `--outside-url https://pypi.example.com`.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq devpi-server==6.22.0
cd "$work"
venv/bin/devpi-init --serverdir data > log 2>&1

login() {
  local port
  port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
  venv/bin/devpi-server --serverdir data --offline-mode --port "$port" "$@" >> log 2>&1 &
  server=$!
  until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 "$server"; sleep 0.1; done
  curl -sS -H 'Host: pypi.example.com' -H 'X-Forwarded-Proto: https' "http://127.0.0.1:$port/+api" |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["result"]["login"])' > login
  kill "$server"
  wait "$server" || true
  server=
}

login
echo "X-Forwarded-Proto: https: log in at $(cat login)"
first=$(cat login)
login --outside-url https://pypi.example.com
echo "with --outside-url: log in at $(cat login)"
[[ $first == http:* && $(cat login) == https:* ]]
