#!/usr/bin/env bash
# OpenSSL 3.6.5 (conda-forge), compared with 3.0
#
# Expected: With SSL_MODE_RELEASE_BUFFERS, which Python sets, an idle TLS 1.3 connection needs about
# as much memory after an upgrade of OpenSSL as before.
# Actual: The server needs 7 KiB more with the same key exchange, and almost twice as much with the
# default one, which has changed from X25519 to X25519MLKEM768.
#
#   OpenSSL 3.0, prime256v1 key exchange: 17 KiB
#   OpenSSL 3.0, default key exchange: 14 KiB
#   OpenSSL 3.6.5, prime256v1 key exchange: 24 KiB
#   OpenSSL 3.6.5, default key exchange: 27 KiB
#
# Behind a proxy: A server with many idle connections, such as WebSockets, grows although its own
# code has not changed. A benchmark whose client lacks ML-KEM shows only a part of the growth.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost \
  -keyout key.pem -out cert.pem 2> log

cat > measure.py <<'MEASURE'
import contextlib, ctypes, ssl, sys

class Mallinfo(ctypes.Structure):
    _fields_ = [("before", ctypes.c_size_t * 7), ("in_use", ctypes.c_size_t), ("after", ctypes.c_size_t * 2)]

mallinfo = ctypes.CDLL(None).mallinfo2
mallinfo.restype = Mallinfo
servers, clients = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context(cafile="cert.pem")
servers.load_cert_chain("cert.pem", "key.pem")
if sys.argv[1] != "default":
    clients.set_ecdh_curve(sys.argv[1])
up, down = ssl.MemoryBIO(), ssl.MemoryBIO()

def idle_server():
    server, client = servers.wrap_bio(up, down, True), clients.wrap_bio(down, up, False, "localhost")
    for end in (client, server, client, server):
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    for sender, receiver in ((client, server), (server, client)):
        sender.write(b"x")
        receiver.read()
    return server

warm_up = [idle_server() for _ in range(10)]
before = mallinfo().in_use
kept = [idle_server() for _ in range(200)]
print(round((mallinfo().in_use - before) / len(kept) / 1024))
MEASURE

declare -A kib
for version in 3.0 3.6.5; do
  micromamba create -y -q -p "$work/$version" -c conda-forge python=3.11 "openssl=$version" > log
  for group in prime256v1 default; do
    kib[$version $group]=$("$version/bin/python" measure.py "$group")
    echo "OpenSSL $version, $group key exchange: ${kib[$version $group]} KiB"
  done
done
((${kib[3.6.5 default]} * 4 > ${kib[3.0 default]} * 5))
