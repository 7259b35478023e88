#!/usr/bin/env bash
# ansible-core 2.19.15, its modules uri and get_url
#
# Expected: A truncated download fails the task, whichever module performs it.
# Actual: get_url fails. uri with `dest` replaces the file with the partial content, and reports
# status 200 and the announced size.
#
#   get_url: FAILED, 4 bytes in the file, as before
#   uri: CHANGED, OK (100000 bytes), 40000 bytes in the file
#
# Behind a proxy: A backend that dies during a download, or a proxy timeout, leaves a partial
# program or configuration file on a host, and Ansible reports success. Use get_url with `checksum`.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -qq ansible-core==2.19.15
cd "$work"

cat > cut.py <<'CUT'
import socket

with socket.create_server(("127.0.0.1", 0)) as listener:
    with open("port", "w") as port:
        port.write(f"{listener.getsockname()[1]}\n")
    while True:
        with listener.accept()[0] as sock:
            request = b""
            while b"\r\n\r\n" not in request:
                request += sock.recv(4096)
            sock.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n" + b"x" * 40000)
CUT
python3 cut.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

export ANSIBLE_HOME=$work ANSIBLE_NOCOLOR=1 ANSIBLE_LOCALHOST_WARNING=false
run() {  # module; prints its result, and how much is in the file
  echo old > "$1"
  venv/bin/ansible localhost -c local -e "ansible_python_interpreter=$work/venv/bin/python" -m "$1" \
    -a "url=http://127.0.0.1:$(cat port)/ dest=$work/$1 force=true use_proxy=false" > log 2>&1 || true
  said=$(grep -o 'FAILED\|CHANGED\|OK ([0-9]* bytes)' log | paste -sd, | sed 's/,/, /')
  echo "$1: $said, $(wc -c < "$1") bytes in the file"
}
run get_url | sed 's/$/, as before/'
uri=$(run uri)
echo "$uri"
[[ $uri = "uri: CHANGED, OK (100000 bytes), 40000 bytes in the file" ]]
