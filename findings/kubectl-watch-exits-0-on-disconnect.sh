#!/usr/bin/env bash
# kubectl 1.34.3 (conda-forge)
#
# Expected: When its connection breaks, `kubectl get --watch` either reconnects or reports the error
# and fails, as `kubectl logs --follow` does.
# Actual: It exits silently with status 0. (Over HTTP/2, a stream reset adds a `Failure` to the
# table, and the status is also 0.)
#
#   get --watch: nothing said, status 0
#   logs --follow: error: unexpected EOF, status 1
#
# Behind a proxy: If a proxy in front of the API servers aborts responses after a minute of
# inactivity, as most do, it ends every watch that is idle for that long. Scripts that read the
# watch continue as if there were no more events. Set the timeout of that upstream to an hour
# (`timeouts.stall`).
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/kubernetes" -c conda-forge kubernetes-client=1.34.3 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

POD = {
    "kind": "Pod",
    "apiVersion": "v1",
    "metadata": {"name": "app", "namespace": "default", "resourceVersion": "1"},
    "spec": {"containers": [{"name": "app", "image": "app"}]},
}
VERBS = ["get", "list", "watch"]
PODS = {"name": "pods", "singularName": "pod", "namespaced": True, "kind": "Pod", "verbs": VERBS}
ANSWERS = {
    "/api": {"kind": "APIVersions", "versions": ["v1"]},
    "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": []},
    "/api/v1": {"kind": "APIResourceList", "groupVersion": "v1", "resources": [PODS]},
    "/api/v1/namespaces/default/pods/app": POD,
    "/api/v1/namespaces/default/pods": {
        "kind": "PodList",
        "apiVersion": "v1",
        "metadata": {"resourceVersion": "1"},
        "items": [POD],
    },
}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        path = self.path.partition("?")[0]
        self.send_response(200)
        if "watch=true" in self.path or path.endswith("/log"):
            # It breaks before the last chunk.
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            self.wfile.write(b"1\r\n\n\r\n")
            self.close_connection = True
            return
        answer = json.dumps(ANSWERS[path]).encode()
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
    with open("port", "w") as port:
        port.write(f"{server.server_port}\n")
    server.serve_forever()
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

ask() {
  status=0
  HOME=$work KUBECONFIG= timeout 60 kubernetes/bin/kubectl --server "http://127.0.0.1:$(cat port)" "$@" \
    > shown 2> said || status=$?
  echo "$1 $2: $(grep . said || echo nothing said), status $status"
}
ask get --watch pods
watched=$status
[ ! -s said ]
ask logs --follow app
[ "$watched $status" = "0 1" ]
