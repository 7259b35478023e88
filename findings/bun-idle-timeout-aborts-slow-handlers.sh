#!/usr/bin/env bash
# Bun 1.3.11 (conda-forge), Bun.serve
#
# Expected: `idleTimeout` (10 s by default) applies to connections without an active request.
# Actual: A handler that runs longer than that also counts as idle. The connection closes without a
# response while the handler keeps running. An event stream with a pause is closed too.
#
#   a response after 15 s: curl: (52) Empty reply from server
#   the handler: done
#   events, 15 s apart: data: 1, then curl: (18)
#
# Behind a proxy: Every slow report becomes a 502 that blames the connection. If the proxy retries
# an unanswered GET, the work is wasted twice. Set `idleTimeout` (at most 255 s), or call
# `server.timeout(request, 0)` for such requests.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/bun" -c conda-forge bun=1.3.11 > "$work/log"
cd "$work"

cat > serve.js <<'SERVE'
const server = Bun.serve({
  hostname: "127.0.0.1",
  port: 0,
  async fetch(request) {
    if (new URL(request.url).pathname === "/report") {
      await Bun.sleep(15000);
      console.log("the handler: done");
      return new Response("ok");
    }
    const events = async function* () {
      yield "data: 1\n\n";
      await Bun.sleep(15000);
      yield "data: 2\n\n";
    };
    return new Response(events(), { headers: { "Content-Type": "text/event-stream" } });
  },
});
await Bun.write("port", String(server.port));
SERVE
bun/bin/bun serve.js > said 2> log &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done
url=http://127.0.0.1:$(cat port)

curl -sS --max-time 30 "$url/events" > events 2> end &
report=$(curl -sS --max-time 30 "$url/report" 2>&1 || true)
wait $! || true
until [ -s said ]; do kill -0 "$server"; sleep 0.1; done

echo "a response after 15 s: $report"
cat said
echo "events, 15 s apart: $(grep data events | paste -sd' '), then $(grep -o '^curl: ([0-9]*)' end)"
[[ $report = *"Empty reply"* ]] && ! grep -q 'data: 2' events
