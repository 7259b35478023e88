#!/usr/bin/env bash
# GNU Wget 1.25.0 (conda-forge)
#
# Expected: `wget --post-data` sends a POST once, regardless of the response.
# Actual: After a 504, which a proxy returns when a backend is too slow, Wget sends the POST again,
# up to 20 times by default. It does the same if the connection closes without a response.
#
#   502: 1 POST
#   503: 1 POST
#   504: 20 POSTs
#   no response: 20 POSTs
#
# Behind a proxy: A cron job that uses wget to trigger a report, an import or a payment works until
# it exceeds the proxy's timeout. From then on it runs 20 times, often concurrently. Pass
# `--tries=1`, and give such paths a longer timeout.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/wget" -c conda-forge wget=1.25.0 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import socket

with socket.create_server(("127.0.0.1", 0)) as listener, open("arrived", "w") as arrived:
    with open("port", "w") as port:
        port.write(f"{listener.getsockname()[1]}\n")
    while True:
        with listener.accept()[0] as sock:
            request = b""
            while not request.endswith(b"\r\n\r\namount=5"):
                request += sock.recv(4096)
            asked = request.split()[1].decode().strip("/")
            print(asked, file=arrived, flush=True)
            if asked.isdigit():
                answer = f"HTTP/1.1 {asked} No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                sock.sendall(answer.encode())
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

counts=
for answer in 502 503 504 none; do
  wget/bin/wget --no-config --no-proxy --waitretry=0 --post-data=amount=5 -O body \
    "http://127.0.0.1:$(cat port)/$answer" 2> log || true  # It waits up to 10 s in between, else.
  count=$(grep -c "$answer" arrived)
  counts+=" $count"
  echo "${answer/none/no response}: $count POST$([ "$count" = 1 ] || echo s)"
done
[ "$counts" = " 1 1 20 20" ]
