#!/usr/bin/env bash
# glibc 2.36 (as packaged in Debian 12), getaddrinfo(), which nearly all Linux programs use to
# resolve names
#
# Expected: A name with two addresses in round-robin DNS spreads clients over both.
# Actual: This works for IPv4. IPv6 addresses are sorted regardless of the DNS order: the address
# that shares more leading bits with the client's own comes first (RFC 6724, rule 9).
#
#   IPv4, from 192.0.2.7: 10 and 10 of 20
#   IPv6, from 2001:db8:3::7: 20 of 20
#   IPv6, from 2001:db8:6::7: 10 and 10 of 20
#
# Behind a proxy: Once the name has IPv6 addresses, one of two instances in different networks may
# receive all clients of an office or data center, and the other none. Give the instances adjacent
# addresses in one network, which differ only after the prefix that they share with clients.
#
# The script needs root, or a kernel that lets users create network namespaces.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
echo nameserver 127.0.0.1 > resolv.conf

cat > ask.py <<'ASK'
import socket
import struct
import subprocess
import sys
import threading

IPV4 = ["198.51.100.10", "203.0.113.10"]
IPV6 = ["2001:db8:1::10", "2001:db8:2::10"]


def serve(server):
    """Answer as DNS does, each time with the other address first."""
    while True:
        question, client = server.recvfrom(512)
        end = question.index(b"\0", 12) + 5
        kind = question[end - 4 : end - 2]
        family, addresses = (
            (socket.AF_INET6, IPV6) if kind == b"\0\x1c" else (socket.AF_INET, IPV4)
        )
        answer = question[:2] + struct.pack(">5H", 0x8180, 1, 2, 0, 0) + question[12:end]
        for address in addresses:
            packed = socket.inet_pton(family, address)
            answer += b"\xc0\x0c" + kind + struct.pack(">HIH", 1, 0, len(packed)) + packed
        addresses.reverse()
        server.sendto(answer, client)


def ask(family, own, bits):
    version = "-6" if family == socket.AF_INET6 else "-4"
    for command in (f"addr add {own}/{bits} dev lo", f"route add default dev lo src {own}"):
        subprocess.run(["ip", version, *command.split()], check=True)
    first = [socket.getaddrinfo("app.example", 80, family)[0][4][0] for _ in range(20)]
    subprocess.run(["ip", version, "route", "del", "default"], check=True)
    subprocess.run(["ip", version, "addr", "del", f"{own}/{bits}", "dev", "lo"], check=True)
    counts = [first.count(each) for each in sorted(set(IPV4 + IPV6)) if each in first]
    print(f"IPv{version[1]}, from {own}: {' and '.join(map(str, counts))} of 20")
    return counts


server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
threading.Thread(target=serve, args=(server,), daemon=True).start()
seen = [
    ask(socket.AF_INET, "192.0.2.7", 24),
    ask(socket.AF_INET6, "2001:db8:3::7", 64),
    ask(socket.AF_INET6, "2001:db8:6::7", 64),
]
sys.exit(seen != [[10, 10], [20], [10, 10]])
ASK
unshare --map-root-user --mount --net sh -c \
  'mount --bind resolv.conf /etc/resolv.conf && ip link set lo up && exec python3 ask.py'
