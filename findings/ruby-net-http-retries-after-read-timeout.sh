#!/usr/bin/env bash
# Ruby 4.0.6 (conda-forge), Net::HTTP
#
# Expected: A request that exceeds `read_timeout` is abandoned and not repeated.
# Actual: It is abandoned and sent again, and only the second timeout raises an error. This applies
# to all methods except POST and PATCH.
#
#   1 GET, Net::ReadTimeout: 2 arrived
#   1 DELETE, Net::ReadTimeout: 2 arrived
#   1 POST, Net::ReadTimeout: 1 arrived
#
# Behind a proxy: When a service becomes slower than its callers' timeout (60 s by default), it
# receives each request again while the first is still running, and never recovers unaided. A
# DELETE that was merely slow returns 404. Have callers set `max_retries = 0`, and return 504 before
# they time out.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/ruby" -c conda-forge ruby=4.0.6 > "$work/log"
cd "$work"

cat > serve.py <<'SERVE'
import socket

kept = []  # Open, and never answered.
with socket.create_server(("127.0.0.1", 0)) as listener, open("arrived", "w") as arrived:
    with open("port", "w") as port:
        port.write(f"{listener.getsockname()[1]}\n")
    while True:
        kept.append(listener.accept()[0])
        print(kept[-1].recv(4096).split()[0].decode(), file=arrived, flush=True)
SERVE
python3 serve.py &
server=$!
until [ -s port ]; do kill -0 "$server"; sleep 0.1; done

cat > ask.rb <<'ASK'
require "net/http"

seen = %w[Get Delete Post].map do |method|
  client = Net::HTTP.new("127.0.0.1", Integer(File.read("port")), nil)
  client.read_timeout = 1
  request = Net::HTTP.const_get(method).new("/report")
  request.body = "" if method == "Post"
  begin
    client.request(request)
    abort "changed: it was answered"
  rescue Net::ReadTimeout => error
    count = File.readlines("arrived", chomp: true).count(method.upcase)
    puts "1 #{method.upcase}, #{error.class}: #{count} arrived"
    count
  end
end
exit seen == [2, 2, 1]
ASK
ruby/bin/ruby ask.rb
