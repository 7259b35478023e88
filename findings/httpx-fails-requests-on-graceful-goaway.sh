#!/usr/bin/env bash
# httpx 0.29.0 with HTTP/2 (httpcore 1.0.9, h2 4.4.1), as a client of nginx 1.31.1 (conda-forge)
#
# Expected: A graceful connection shutdown loses no requests. The server announces which requests it
# has accepted (GOAWAY) and answers them, and the client moves the others to a new connection.
# Actual: h2 treats the connection as closed from then on and responses as errors, so httpx raises
# an exception for every running request. By default, nginx sends GOAWAY after 1,000 requests.
#
#   1,500 requests, 20 at a time: 1484 answered
#   9 x httpx.RemoteProtocolError
#   7 x h2.exceptions.ProtocolError
#
# Behind a proxy: A Python service loses requests at every thousandth request and at every reload,
# more under higher load and never in a test. `except httpx.HTTPError` does not catch some of the
# errors. Use HTTP/1.1, or raise `keepalive_requests`. Accord recognizes such a client, holds its
# new requests until none is running, and only then sends GOAWAY; httpx resends the held requests
# elsewhere.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq 'httpx[http2]==0.29.0' httpcore==1.0.9 h2==4.4.1
micromamba create -y -q -p "$work/nginx" -c conda-forge nginx=1.31.1 > "$work/log"
port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
head -c 12000 /dev/zero > "$work/page"
cat > "$work/nginx.conf" <<CONF
daemon off;
pid $work/pid;
error_log $work/log;
events {}
http {
  access_log off;
  client_body_temp_path $work/a; proxy_temp_path $work/b; fastcgi_temp_path $work/c;
  uwsgi_temp_path $work/d; scgi_temp_path $work/e;
  server { listen 127.0.0.1:$port; http2 on; root $work; limit_rate 10k; }
}
CONF
[ "$(id -u)" != 0 ] || sed -i '1i user root;' "$work/nginx.conf"
"$work/nginx/bin/nginx" -e "$work/log" -c "$work/nginx.conf" &
server=$!
until curl -s -o "$work/first" "http://127.0.0.1:$port/page"; do kill -0 "$server"; sleep 0.1; done

"$work/venv/bin/python" - "$port" <<'ASK'
import asyncio
import sys
from collections import Counter

import httpx


async def main() -> Counter[str]:
    ends: Counter[str] = Counter()
    left = iter(range(1500))
    async with httpx.AsyncClient(http1=False, http2=True, timeout=30) as client:

        async def ask() -> None:
            for _ in left:
                try:
                    await client.get(f"http://127.0.0.1:{sys.argv[1]}/page")
                    ends["answered"] += 1
                except Exception as error:  # Not all are an httpx.HTTPError.
                    ends[f"{type(error).__module__}.{type(error).__name__}"] += 1

        await asyncio.gather(*(ask() for _ in range(20)))
    return ends


ends = asyncio.run(main())
print(f"1,500 requests, 20 at a time: {ends.pop('answered')} answered")
for end, count in ends.most_common():
    print(f"{count} x {end}")
sys.exit(not ends)
ASK
