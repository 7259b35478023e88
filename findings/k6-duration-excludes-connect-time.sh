#!/usr/bin/env bash
# k6 1.2.3 (conda-forge)
#
# Expected: `http_req_duration`, which k6 shows first and on which thresholds are set, is the time
# that a client waits for its response.
# Actual: The measurement starts once the connection is established. It excludes the wait to be
# accepted and the TLS handshake, which hey includes.
#
#   http_req_duration: avg=1.28ms
#   iteration_duration: avg=1.02s
#
# Behind a proxy: An overloaded proxy delays new clients at exactly this stage, so it passes the
# test while its users wait. Also set thresholds on `http_req_connecting` and
# `http_req_tls_handshaking`.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/k6" -c conda-forge k6=1.2.3 > "$work/log"
cd "$work"
openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=busy -days 2 2> log

cat > busy.py <<'SERVER'
import socket
import ssl
import time

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert", "key")
server = socket.create_server(("127.0.0.1", 0))
with open("port", "w") as file:
    print(server.getsockname()[1], file=file)
while True:
    client, _ = server.accept()
    time.sleep(1)  # Others come first.
    with context.wrap_socket(client, server_side=True) as tls:
        tls.recv(65_536)
        tls.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok")
SERVER
python3 busy.py &
server=$!
until [ -s port ]; do sleep 0.1; done

cat > test.js <<'TEST'
import http from "k6/http";
export const options = { iterations: 4, insecureSkipTLSVerify: true };
export default () => http.get(__ENV.URL);
TEST
k6/bin/k6 run -q --no-usage-report -e "URL=https://127.0.0.1:$(< port)/" test.js > out 2>&1
for name in http_req_duration iteration_duration; do
  echo "$name: $(grep -m1 "$name" out | grep -o 'avg=[^ ]*')"
done
grep -qE "http_req_duration.*avg=[0-9.]+(m|µ)s" out && grep -q 'iteration_duration.*avg=1\.' out
