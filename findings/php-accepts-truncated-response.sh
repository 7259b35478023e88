#!/usr/bin/env bash
# PHP 8.5.9 (conda-forge), file_get_contents() and copy() of an http:// address
#
# Expected: A response that announces 100 bytes and ends after 40 causes an error or a warning.
# Actual: PHP returns the 40 bytes and reports success. The same happens with chunked encoding and
# after a reset.
#
#   Content-Length: 100, then the end: 40 bytes, no warning
#   Content-Length: 100, then a reset: 40 bytes, no warning
#   chunks without the last: 40 bytes, no warning
#   copy(): true
#
# Behind a proxy: When a server dies or times out during a response, the proxy can notify the client
# only by closing the connection, and PHP ignores that. Half of a price list is imported, and the
# missing entries are deleted. Use the curl extension, or check the length.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/php" -c conda-forge php=8.5.9 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import socket
import struct
import time

LENGTH = b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n" + b"x" * 40
CHUNKS = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n28\r\n" + b"x" * 40 + b"\r\n"
with socket.create_server(("127.0.0.1", 0)) as listener:
    with open("port", "w") as port:
        port.write(f"{listener.getsockname()[1]}\n")
    while True:
        with listener.accept()[0] as sock:
            request = sock.recv(4096)
            sock.sendall(CHUNKS if b"/chunks" in request else LENGTH)
            if b"/reset" in request:
                time.sleep(0.5)  # Until the bytes have been read.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

cat > ask.php <<'ASK'
<?php
$site = "http://127.0.0.1:" . trim(file_get_contents("port"));
$warnings = 0;
set_error_handler(function () use (&$warnings) { return (bool) ++$warnings; });
$good = true;
foreach ([
    "/end" => "Content-Length: 100, then the end",
    "/reset" => "Content-Length: 100, then a reset",
    "/chunks" => "chunks without the last",
] as $path => $what) {
    $got = strlen(file_get_contents($site . $path));
    echo "$what: $got bytes, ", $warnings ?: "no", " warning\n";
    $good = $good && $got === 40 && !$warnings;
}
$copied = copy("$site/end", "copy");
echo "copy(): ", var_export($copied, true), "\n";
exit($good && $copied ? 0 : 1);
ASK
php/bin/php ask.php
