#!/usr/bin/env bash
# QEMU 7.2, user-mode emulation (qemu-user-static, as packaged in Debian 12)
#
# Expected: getsockopt(TCP_INFO) fills the buffer with `struct tcp_info`, as the kernel does.
# Actual: Under emulation, the call succeeds but returns only the first four bytes, because QEMU
# treats the option as an integer.
#
#   native: 28 of 28 bytes
#   emulated: 4 of 28 bytes
#
# Behind a proxy: Container engines use this emulation to run an image of another architecture.
# A server that reads the length of its accept queue or a round-trip time from TCP_INFO must check
# the length of the result, or it uses values that the call never wrote.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
chmod 755 "$work"
cd "$work"
apt-get download -qq 'qemu-user-static=1:7.2*' > log 2>&1
dpkg -x ./*.deb root
qemu=root/usr/bin/qemu-$(uname -m)-static
"$qemu" --version | sed -n 1p

cat > measure.py <<'PYTHON'
import socket

with socket.create_server(("127.0.0.1", 0)) as server:
    print(len(server.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 28)))
PYTHON
python=$(python3 -c 'import sys; print(sys.executable)')
native=$("$python" measure.py)
emulated=$("$qemu" "$python" measure.py)
echo "native: $native of 28 bytes"
echo "emulated: $emulated of 28 bytes"
[ "$native $emulated" = "28 4" ]
