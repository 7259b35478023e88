#!/usr/bin/env bash
# libshout 2.4.6 (as packaged in Debian 12), which Ices, ezstream, MPD and others use to send to
# Icecast
#
# Expected: A station's audio passes through any HTTP proxy, because it is a PUT to Icecast.
# Actual: The PUT has neither `Content-Length` nor `Transfer-Encoding`, so it has no body (RFC 9112
# 6.3). The audio follows it anyway, and Icecast expects that.
#
#   PUT /live HTTP/1.1, Expect: 100-continue, length: none, chunks: no
#   2085 bytes of sound behind it
#
# Behind a proxy: The proxy forwards a PUT without a body and parses the audio as the next request.
# Icecast waits until it times out, and the studio receives a 502 or 400. Listeners can use the
# proxy, but the studio should send directly to Icecast's port.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq libshout3=2.4.6-1+b1 libogg0 libspeex1 libtheora0 libvorbis0a 2> log
for package in *.deb; do dpkg -x "$package" .; done

cat > send.py <<'SEND'
import ctypes
import socket
import sys
import threading

FRAME = b"\xff\xfb\x90\x00" + bytes(413)  # MP3, silent
seen = {}


def serve():
    """Answer as Icecast does: what PUT is for, who may, and then listen."""
    while "sound" not in seen:
        with server.accept()[0] as client, client.makefile("rb") as stream:
            while (line := stream.readline().decode().strip()):
                fields = {}
                while field := stream.readline().decode().strip():
                    name, _, value = field.partition(": ")
                    fields[name.lower()] = value
                if line.startswith("OPTIONS"):
                    answer = "200 OK\r\nAllow: GET, PUT, OPTIONS\r\nContent-Length: 0"
                elif "authorization" not in fields:
                    answer = "401 No\r\nWWW-Authenticate: Basic realm=radio\r\nContent-Length: 0"
                else:
                    client.sendall(b"HTTP/1.1 100 Continue\r\n\r\n")
                    seen.update(line=line, fields=fields, sound=stream.read())
                    return
                client.sendall(f"HTTP/1.1 {answer}\r\n\r\n".encode())


server = socket.create_server(("127.0.0.1", 0))
thread = threading.Thread(target=serve, daemon=True)
thread.start()

shout = ctypes.CDLL("libshout.so.3")
shout.shout_new.restype = ctypes.c_void_p
shout.shout_init()
source = ctypes.c_void_p(shout.shout_new())
shout.shout_set_host(source, b"127.0.0.1")
shout.shout_set_port(source, ctypes.c_ushort(server.getsockname()[1]))
shout.shout_set_user(source, b"source")
shout.shout_set_password(source, b"1234")
shout.shout_set_mount(source, b"/live")
shout.shout_set_format(source, 1)  # MP3
if shout.shout_open(source):
    sys.exit("it does not connect")
for _ in range(5):
    shout.shout_send(source, FRAME, ctypes.c_size_t(len(FRAME)))
shout.shout_close(source)
thread.join(10)

fields = seen["fields"]
length = fields.get("content-length", "none")
chunks = "yes" if "transfer-encoding" in fields else "no"
print(f"{seen['line']}, Expect: {fields.get('expect')}, length: {length}, chunks: {chunks}")
print(f"{len(seen['sound'])} bytes of sound behind it")
sys.exit(not (length == "none" and chunks == "no" and len(seen["sound"]) == 5 * len(FRAME)))
SEND
LD_LIBRARY_PATH=$(echo "$work"/usr/lib/*-linux-gnu) timeout 60 python3 send.py
