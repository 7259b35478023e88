#!/usr/bin/env bash
# Java's com.sun.net.httpserver (OpenJDK 21.0.10), Python's http.server (3.13.16), and R's httpuv
# 1.6.17, on which Shiny and plumber run (all from conda-forge)
#
# Expected: Responses arrive sooner on a reused connection than on a new one.
# Actual: They arrive 40 ms later. These servers write the headers and the body separately and leave
# Nagle's algorithm enabled, so the body waits until the headers are acknowledged. Linux
# acknowledges immediately on a new connection but delays acknowledgments later. OpenJDK 25 does
# better.
#
#   java: new 1 ms, kept 44 ms
#   python: new 1 ms, kept 44 ms
#   r: new 1 ms, kept 44 ms
#
# Behind a proxy: The proxy reuses connections, so it makes a small service slower. Accord
# immediately acknowledges headers that arrive alone. With other proxies, disable keep-alive for
# such backends.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server" || true; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
micromamba create -y -q -p "$work/java" -c conda-forge openjdk=21.0.10 > log
micromamba create -y -q -p "$work/python" -c conda-forge python=3.13.16 > log
micromamba create -y -q -p "$work/r" -c conda-forge r-httpuv=1.6.17 > log

cat > Serve.java <<'SERVE'
import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;

public class Serve {
    public static void main(String[] words) throws Exception {
        int port = Integer.parseInt(words[0]);
        HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", port), 0);
        server.createContext("/", exchange -> {
            exchange.sendResponseHeaders(200, 2);
            exchange.getResponseBody().write("ok".getBytes());
            exchange.close();
        });
        server.start();
    }
}
SERVE
cat > serve.py <<'SERVE'
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
SERVE
cat > serve.R <<'SERVE'
port <- as.integer(commandArgs(trailingOnly = TRUE)[1])
answer <- function(request) list(status = 200L, headers = list(), body = "ok")
httpuv::runServer("127.0.0.1", port, list(call = answer))
SERVE
cat > ask.py <<'ASK'
import http.client
import statistics
import sys
import time

port = int(sys.argv[1])


def ask(connection):
    begun = time.perf_counter()
    connection.request("GET", "/")
    assert connection.getresponse().read() == b"ok"
    return (time.perf_counter() - begun) * 1000


def new():
    connection = http.client.HTTPConnection("127.0.0.1", port)
    took = ask(connection)
    connection.close()
    return took


kept = http.client.HTTPConnection("127.0.0.1", port)
fresh = statistics.median(new() for _ in range(40))
later = statistics.median([ask(kept) for _ in range(60)][20:])
print(f"new {fresh:.0f} ms, kept {later:.0f} ms")
sys.exit(later < fresh + 20)
ASK

changed=0
for name in java python r; do
  port=$(python3 -c 'import socket; s = socket.create_server(("127.0.0.1", 0)); print(s.getsockname()[1])')
  case $name in
    java) java/bin/java Serve.java "$port" > log 2>&1 & ;;
    python) python/bin/python serve.py "$port" > log 2>&1 & ;;
    r) PATH=$work/r/bin:$PATH r/bin/R --no-echo --no-restore --file=serve.R --args "$port" > log 2>&1 & ;;
  esac
  server=$!
  until curl -s -o answer "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.1; done
  python3 ask.py "$port" > seen || changed=1
  echo "$name: $(cat seen)"
  kill "$server"
  wait "$server" || true
  server=
done
exit $changed
