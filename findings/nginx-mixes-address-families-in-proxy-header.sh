#!/usr/bin/env bash
# nginx 1.22.1 with its stream module (as packaged in Debian 12)
#
# Expected: Both addresses in a PROXY protocol header belong to the family that the header names.
# Actual: With `set_real_ip_from`, nginx takes the source from the header that it has received, but the
# destination from its own socket. For an IPv6 visitor who is relayed over IPv4, the result is invalid.
#
#   PROXY TCP4 192.0.2.1 127.0.0.1
#   PROXY TCP6 2001:db8::1 127.0.0.1
#
# Behind a proxy: A receiver that validates the header serves IPv4 visitors and refuses IPv6 visitors.
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq nginx libnginx-mod-stream > log 2>&1
ls nginx_1.22.1-*.deb
for package in *.deb; do dpkg -x "$package" root; done

python3 - <<'PYTHON' | tee seen
import os, socket, subprocess, time

backend = socket.create_server(("127.0.0.1", 0))
backend.settimeout(30)
with socket.create_server(("127.0.0.1", 0)) as free:
    address = free.getsockname()
with open("nginx.conf", "w") as config:
    config.write(f"""
        load_module root/usr/lib/nginx/modules/ngx_stream_module.so;
        daemon off;
        pid nginx.pid;
        events {{}}
        stream {{
          server {{
            listen 127.0.0.1:{address[1]} proxy_protocol;
            set_real_ip_from 127.0.0.1;
            proxy_pass 127.0.0.1:{backend.getsockname()[1]};
            proxy_protocol on;
          }}
        }}
    """)
nginx = subprocess.Popen(["root/usr/sbin/nginx", "-p", os.getcwd(), "-e", "stderr", "-c", "nginx.conf"])
try:
    while not os.path.exists("nginx.pid") and nginx.poll() is None:
        time.sleep(0.1)
    for addresses in b"TCP4 192.0.2.1 192.0.2.2", b"TCP6 2001:db8::1 2001:db8::2":
        with socket.create_connection(address) as client:
            client.sendall(b"PROXY %b 50000 443\r\nhello" % addresses)
            with backend.accept()[0] as relayed:
                print(*relayed.makefile().readline().split()[:4])
finally:
    nginx.terminate()
    nginx.wait()
PYTHON
diff seen - <<'SEEN'
PROXY TCP4 192.0.2.1 127.0.0.1
PROXY TCP6 2001:db8::1 127.0.0.1
SEEN
