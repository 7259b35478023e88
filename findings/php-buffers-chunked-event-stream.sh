#!/usr/bin/env bash
# PHP 8.5.9 (conda-forge), fopen() of an http:// address
#
# Expected: If the server sends each event immediately, an event stream can be read line by line as
# it arrives.
# Actual: This works if the response is delimited by closing the connection. With chunked encoding,
# as HTTP/1.1 uses, PHP returns nothing until the response ends or 8 KiB have accumulated.
#
#   ends with its connection: events after 0, 1, 2, 3 s
#   in chunks: events after 4, 4, 4, 4 s
#
# Behind a proxy: The proxy converts a close-delimited response to chunked encoding so that the
# client can detect truncation. A program that showed progress, or a language model's output word by
# word, then shows everything at the end, and the proxy is blamed for buffering. Use the curl
# extension with CURLOPT_WRITEFUNCTION instead.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/php" -c conda-forge php=8.5.9 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import socket
import time

HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
with socket.create_server(("127.0.0.1", 0)) as listener:
    with open("port", "w") as port:
        port.write(f"{listener.getsockname()[1]}\n")
    while True:
        with listener.accept()[0] as sock:
            chunks = b"/chunks" in sock.recv(4096)
            sock.sendall(HEAD + (b"Transfer-Encoding: chunked\r\n" if chunks else b"") + b"\r\n")
            time.sleep(0.1)  # Until the headers have been read separately.
            for _ in range(4):
                sock.sendall(b"8\r\ndata: 1\n\r\n" if chunks else b"data: 1\n")
                time.sleep(1)
            sock.sendall(b"0\r\n\r\n" if chunks else b"")
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

cat > ask.php <<'ASK'
<?php
$site = "http://127.0.0.1:" . trim(file_get_contents("port"));
foreach (["/end" => "ends with its connection", "/chunks" => "in chunks"] as $path => $what) {
    $events = fopen($site . $path, "r");
    $began = microtime(true);
    $came = [];
    while (fgets($events) !== false) {
        $came[] = microtime(true) - $began;
    }
    $shown = array_map(fn($seconds) => sprintf("%.0f", $seconds), $came);
    echo "$what: events after ", implode(", ", $shown), " s\n";
    $second[$path] = $came[1];
}
exit($second["/end"] < 2 && $second["/chunks"] > 3 ? 0 : 1);
ASK
php/bin/php ask.php
