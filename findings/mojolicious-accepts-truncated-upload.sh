#!/usr/bin/env bash
# Mojolicious 9.31 (as packaged in Debian 12), its own server
#
# Expected: An upload above the application's limit (16 MiB by default) receives a 413 and reaches
# no handler.
# Actual: The handler receives the data read so far, stores it and returns 200. It notices the
# truncation only if it checks `$c->req->is_limit_exceeded`.
#
#   16000000 bytes sent, status 200: all stored
#   20000000 bytes sent, status 200: some stored
#
# Behind a proxy: The proxy sees a successful response, and clients trust it. Have the proxy reject
# bodies that the application does not accept (`body_max`), or raise MOJO_MAX_MESSAGE_SIZE.
#
# The script needs apt-get and does not change the installed packages.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq libmojolicious-perl=9.31+dfsg-1 2> log
dpkg -x libmojolicious-perl_*.deb .
find usr -xtype l -delete  # Scripts of other packages, for its own error pages.

cat > store.pl <<'STORE'
use Mojolicious::Lite;
post '/' => sub { my $c = shift; $c->render(text => length $c->req->body) };
app->log->level('error');
app->start;
STORE
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
PERL5LIB=$work/usr/share/perl5 perl store.pl daemon -l "http://127.0.0.1:$port" > log &
server=$!
until curl -s -o answer "http://127.0.0.1:$port/"; do kill -0 "$server"; sleep 0.2; done

seen=
for size in 16000000 20000000; do
  head -c "$size" /dev/zero > upload
  status=$(curl -s -o stored -w '%{http_code}' --data-binary @upload "http://127.0.0.1:$port/")
  part=$([ "$(cat stored)" = "$size" ] && echo all || echo some)
  seen+="$status $part, "
  echo "$size bytes sent, status $status: $part stored"
done
[ "$seen" = "200 all, 200 some, " ]
