#!/usr/bin/env bash
# curl 7.88.1 (here from conda-forge), the version in Debian 12 for everything that uses libcurl,
# including git
#
# Expected: If a server rejects an HTTP/2 upload before it is complete (401, 413), the client
# reports that response.
# Actual: Immediately after the response, most servers signal that they want no more of the request
# (RFC 9113 8.1). If both arrive together, curl discards the response. curl 8.23.0 does not.
#
#   curl 7.88.1: curl: (92) Stream error in the HTTP/2 framing layer 000
#   curl 8.23.0: 403
#
# Behind a proxy: Users mistake "the file is too large" for "the proxy's HTTP/2 is broken" and
# disable HTTP/2. Accord waits briefly between the response and that signal.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq granian==2.8.10
for version in 7.88.1 8.23.0; do
  micromamba create -y -q -p "$work/$version" -c conda-forge "curl=$version" > "$work/log"
done
cd "$work"

cat > refuse.py <<'REFUSE'
async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 403, "headers": []})
        await send({"type": "http.response.body", "body": b"not you"})
REFUSE
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
venv/bin/granian --interface asgi --http 2 --port "$port" refuse:app > log 2>&1 &
server=$!
until (: < "/dev/tcp/127.0.0.1/$port") 2> /dev/null; do kill -0 "$server"; sleep 0.1; done

head -c 30000000 /dev/zero > upload
for version in 7.88.1 8.23.0; do
  said=$("$version/bin/curl" -sS --http2-prior-knowledge -o answer -w '%{http_code}' \
    -T upload "http://127.0.0.1:$port/" 2>&1 | tr '\n' ' ' || true)
  echo "curl $version: $said"
  [ "$version" != 7.88.1 ] || old=$said
done
[[ $old = *"(92)"* ]]
