#!/usr/bin/env bash
# Go 1.26.3 (conda-forge), net/http with http.Server.WriteTimeout
#
# Expected: A handler that exceeds WriteTimeout is stopped or notified that its output is no longer
# delivered, and the client receives a 503 or similar.
# Actual: The handler runs to completion and writes without an error. The connection then closes
# without a response, and nothing is logged.
#
#   the client: curl: (52) Empty reply from server
#   the handler: 2 bytes written, error <nil>
#
# Behind a proxy: Every report that exceeds the timeout becomes a 502 that blames the connection,
# while the service counts a success. Proxies retry an unanswered GET on the next server, which
# wastes the same work. Wrap such handlers in http.TimeoutHandler with a shorter timeout.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/go" -c conda-forge go=1.26.3 > "$work/log"
cd "$work"

cat > serve.go <<'SERVE'
package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"time"
)

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	http.HandleFunc("/report", func(answer http.ResponseWriter, _ *http.Request) {
		time.Sleep(2 * time.Second)
		count, err := io.WriteString(answer, "ok")
		fmt.Printf("the handler: %d bytes written, error %v\n", count, err)
	})
	os.WriteFile("port", []byte(listener.Addr().String()), 0o600)
	server := http.Server{WriteTimeout: time.Second}
	panic(server.Serve(listener))
}
SERVE
CGO_ENABLED=0 GOTOOLCHAIN=local GOCACHE=$work/cache GOPATH=$work/path go/bin/go build serve.go
./serve > said &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

client=$(curl -sS --max-time 20 "http://$(cat port)/report" 2>&1 || true)
echo "the client: $client"
cat said
[[ $client = *"Empty reply"* ]] && grep -q 'written, error <nil>' said
