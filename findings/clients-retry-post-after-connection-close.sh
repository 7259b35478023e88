#!/usr/bin/env bash
# libcurl 8.24.0 (pycurl 7.49.1), httplib2 0.32.1, HttpURLConnection of OpenJDK 25.0.2 (conda-forge)
#
# Expected: A client automatically retries only what may be repeated, such as GET or PUT. If the
# connection of a POST closes without a response, the caller gets an error.
# Actual: These clients silently send the POST a second time. libcurl does so on a reused
# connection, and the others on any connection.
#
#   one call each of post(), to a service that ends while it works on it:
#   libcurl: 2 POSTs arrived whole
#   httplib2: 2 POSTs arrived whole
#   HttpURLConnection: 2 POSTs arrived whole
#
# Behind a proxy: If a process is killed while it handles orders and the load balancer passes the
# connection close on, as a TCP load balancer does, each order is placed twice. An HTTP load
# balancer returns 502, which all three accept as a response. Java offers
# `-Dsun.net.http.retryPost=false`, and libcurl offers CURLOPT_FRESH_CONNECT.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq pycurl==7.49.1 httplib2==0.32.1
micromamba create -y -q -p "$work/java" -c conda-forge openjdk=25.0.2 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import socket
import threading


def serve(sock: socket.socket) -> None:
    with sock:
        request = b""
        while data := sock.recv(4096):
            request += data
            if request.startswith(b"GET") and request.endswith(b"\r\n\r\n"):
                sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                request = b""
            elif request.endswith(b"\r\n\r\nan order"):
                print(request.split()[1].decode(), file=arrived, flush=True)
                return


with socket.create_server(("127.0.0.1", 0)) as listener, open("arrived", "w") as arrived:
    with open("port", "w") as port:
        port.write(f"{listener.getsockname()[1]}\n")
    while True:
        threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()
SERVE
cat > ask.py <<'ASK'
import sys
from contextlib import suppress

import httplib2
import pycurl

url = sys.argv[1]
curl = pycurl.Curl()
curl.setopt(pycurl.PROXY, "")
curl.setopt(pycurl.URL, url)
curl.perform()
curl.setopt(pycurl.URL, url + "libcurl")
curl.setopt(pycurl.POSTFIELDS, "an order")
with suppress(pycurl.error):
    curl.perform()
with suppress(OSError):
    httplib2.Http(proxy_info=None).request(url + "httplib2", "POST", "an order")
ASK
cat > Ask.java <<'ASK'
import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.URI;

class Ask {
    public static void main(String[] words) throws Exception {
        var url = URI.create(words[0] + "HttpURLConnection").toURL();
        var connection = (HttpURLConnection) url.openConnection();
        connection.setDoOutput(true);
        connection.getOutputStream().write("an order".getBytes());
        try {
            connection.getResponseCode();
        } catch (IOException error) {
            // As one would guess.
        }
    }
}
ASK
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done
venv/bin/python ask.py "http://127.0.0.1:$(cat port)/"
java/bin/java Ask.java "http://127.0.0.1:$(cat port)/"

echo "one call each of post(), to a service that ends while it works on it:"
changed=0
for client in libcurl httplib2 HttpURLConnection; do
  count=$(grep -c "/$client" arrived)
  echo "$client: $count POSTs arrived whole"
  [ "$count" = 2 ] || changed=1
done
exit $changed
