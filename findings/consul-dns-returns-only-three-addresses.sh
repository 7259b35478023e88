#!/usr/bin/env bash
# Consul 1.7.3 (conda-forge), its DNS on UDP, asked by dnspython 2.8.0
#
# Expected: A DNS response lists all healthy servers of the service, or is marked as truncated (TC)
# so that the client retries over TCP.
# Actual: A client without EDNS, such as glibc or nginx by default, receives three addresses,
# different ones each time, with no indication that there are more. The TTL is 0.
#
#   8 servers are registered
#   plain: 3 3 3 3 3 3 addresses, cut: no
#   with EDNS: 8 addresses
#
# Behind a proxy: The proxy has three backends instead of eight, and they change with every lookup.
# Each change discards pooled connections and health state, and per-backend limits shrink. `options
# edns0` in resolv.conf helps proxies that use the system resolver.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq dnspython==2.8.0
micromamba create -y -q -p "$work/consul" -c conda-forge consul=1.7.3 > "$work/log"
read -r dns http rpc lan wan < <(python3 - <<'PORTS'
import socket

taken = [socket.create_server(("127.0.0.1", 0)) for _ in range(5)]
print(*(sock.getsockname()[1] for sock in taken))
PORTS
)
"$work/consul/bin/consul" agent -dev -bind 127.0.0.1 -client 127.0.0.1 -grpc-port -1 \
  -dns-port "$dns" -http-port "$http" -server-port "$rpc" -serf-lan-port "$lan" \
  -serf-wan-port "$wan" > "$work/log" &
server=$!
api=http://127.0.0.1:$http/v1
until curl -s "$api/status/leader" | grep -q :; do kill -0 "$server"; sleep 0.2; done
for number in {1..8}; do
  curl -sf -o "$work/answer" -X PUT "$api/catalog/register" \
    -d "{\"Node\": \"n$number\", \"Address\": \"10.0.0.$number\", \"Service\": {\"Service\": \"app\"}}"
done
echo "$(curl -s "$api/catalog/service/app" | grep -o '"ServiceID"' | wc -l) servers are registered"

"$work/venv/bin/python" - "$dns" <<'ASK'
import sys

import dns.flags
import dns.message
import dns.query


def ask(edns: bool) -> tuple[int, bool]:
    question = dns.message.make_query("app.service.consul", "A", use_edns=edns)
    answer = dns.query.udp(question, "127.0.0.1", 10, int(sys.argv[1]))
    return sum(map(len, answer.answer)), bool(answer.flags & dns.flags.TC)


plain = [ask(edns=False) for _ in range(6)]
count, _ = ask(edns=True)
cut = "yes" if any(marked for _, marked in plain) else "no"
print(f"plain: {' '.join(str(number) for number, _ in plain)} addresses, cut: {cut}")
print(f"with EDNS: {count} addresses")
sys.exit(plain != [(3, False)] * 6 or count != 8)
ASK
