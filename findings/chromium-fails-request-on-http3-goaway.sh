#!/usr/bin/env bash
# Chromium 150.0.7871.100 (Debian 12; its shared libraries must be installed), aioquic 1.9.3
#
# Expected: After an HTTP/3 GOAWAY that refuses no stream, new requests use a new connection
# (RFC 9114 5.2), and none fails.
# Actual: Chromium chooses a connection for a request, and opens the stream in a later task. If it
# reads a GOAWAY in between, the request fails without being sent or retried. The race is more
# frequent on a busy machine, so the numbers vary.
#
#   15 GOAWAY frames, 5 ERR_CONNECTION_CLOSED, of which 0 were sent
#
# Behind a proxy: A graceful restart of a proxy that serves HTTP/3 occasionally makes a page's
# `fetch` fail with net::ERR_CONNECTION_CLOSED, and the proxy's log has no trace of the request.
# The proxy cannot prevent this. The page can repeat the request.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
venv/bin/pip install -qq aioquic==1.9.3
apt-get -qq download {chromium,chromium-common}=150.0.7871.100-1~deb12u1 2> log
for package in *.deb; do dpkg-deb -x "$package" root; done
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem \
  -subj /CN=localhost -addext subjectAltName=DNS:localhost 2> log

cat > check.py <<'CHECK'
import asyncio
import collections
import json
import random
import subprocess
import sys

from aioquic.asyncio import QuicConnectionProtocol, serve
from aioquic.buffer import encode_uint_var
from aioquic.h3.connection import FrameType, H3Connection, encode_frame
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.events import ProtocolNegotiated

CHROMIUM = "root/usr/lib/chromium/chromium"
PAGE = b"""<script>
async function client() {
  for (;;) {
    await fetch("/post", { method: "POST", body: "a" }).then((r) => r.text(), () => fetch("/failed"));
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}
client(); client();
</script>"""
seen = collections.Counter()


class Server(QuicConnectionProtocol):
    """Answers every request, and never closes a connection. Its GOAWAY refuses no stream."""

    http = timer = None

    def send_goaway(self):
        seen["GOAWAY"] += 1
        frame = encode_frame(FrameType.GOAWAY, encode_uint_var(2**62 - 4))
        self._quic.send_stream_data(self.http._local_control_stream_id, frame)
        self.transmit()

    def quic_event_received(self, event):
        if isinstance(event, ProtocolNegotiated):
            self.http = H3Connection(self._quic)
        for each in self.http.handle_event(event) if self.http else ():
            if hasattr(each, "headers"):
                seen[dict(each.headers)[b":path"].decode()] += 1
            if each.stream_ended:
                self.http.send_headers(each.stream_id, [(b":status", b"200"), (b"content-type", b"text/html")])
                self.http.send_data(each.stream_id, PAGE, end_stream=True)
                if seen["/post"] and not self.timer:
                    self.timer = self._loop.call_later(random.uniform(0.05, 0.1), self.send_goaway)


async def main():
    config = QuicConfiguration(is_client=False, alpn_protocols=["h3"])
    config.load_cert_chain("cert.pem", "key.pem")
    server = await serve("127.0.0.1", 0, configuration=config, create_protocol=Server)
    origin = f"localhost:{server._transport.get_extra_info('sockname')[1]}"
    options = [
        *("--headless", "--no-sandbox", "--disable-gpu", "--user-data-dir=profile", "--no-proxy-server"),
        *("--disable-background-networking", "--disable-component-update", "--log-net-log=net.json"),
        "--host-resolver-rules=MAP localhost 127.0.0.1, MAP * ~NOTFOUND",
        *(f"--origin-to-force-quic-on={origin}", f"--ignore-certificate-errors-spki-list={sys.argv[1]}"),
    ]
    browser = subprocess.Popen([CHROMIUM, *options, f"https://{origin}/"], stderr=subprocess.DEVNULL)
    try:
        for _ in range(300):
            await asyncio.sleep(1)
            if seen["/failed"] >= 2:
                break
    finally:
        browser.terminate()
        await asyncio.to_thread(browser.wait)


asyncio.run(main())
with open("net.json") as file:
    first, *lines = file
names = {number: name for name, number in json.loads(first.rstrip(",\n") + "}")["constants"]["logEventTypes"].items()}
failed, sent = set(), set()
for line in lines:
    if line.startswith("{") and line.endswith("},\n"):  # The log has one event on each line.
        event = json.loads(line[:-2])
        name, source = names[event["type"]], event["source"]["id"]
        if name == "REQUEST_ALIVE" and event.get("params", {}).get("net_error") == -100:
            failed.add(source)
        elif name == "HTTP_TRANSACTION_SEND_REQUEST":
            sent.add(source)
print(f"{seen['GOAWAY']} GOAWAY frames, {len(failed)} ERR_CONNECTION_CLOSED, of which {len(failed & sent)} were sent")
sys.exit(0 if failed - sent else 1)
CHECK
venv/bin/python check.py "$(openssl pkey -in key.pem -pubout -outform der | openssl dgst -sha256 -binary | base64)"
