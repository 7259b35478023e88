#!/usr/bin/env bash
# PHP 8.5.9 (conda-forge), with sessions in files, as they are by default
#
# Expected: With four workers, a slow report delays no request, not even from the visitor who requested it
# and continues in another tab.
# Actual: session_start() locks the visitor's session until the script ends. All other requests from
# that visitor wait, and each occupies a worker.
#
#   while a report takes 3 s, another page comes
#   to another visitor: at once
#   to the same visitor: after the report
#
# Behind a proxy: A backend that is fast for everyone else takes a minute to answer one client, or
# the client gets a 504 for a page that takes a millisecond. An impatient visitor occupies all
# workers by reloading. Call session_write_close() before slow work.
set -euo pipefail

work=$(mktemp -d)
server=
trap 'if [ -n "$server" ]; then kill "$server"; wait "$server" || true; fi; rm -rf "$work"' EXIT
micromamba create -y -q -p "$work/php" -c conda-forge php=8.5.9 > "$work/log"
cd "$work"
mkdir site sessions
echo '<?php session_start();' > site/page.php
echo '<?php session_start(); touch("../begun"); sleep(3); touch("../ended");' > site/report.php

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
PHP_CLI_SERVER_WORKERS=4 php/bin/php -d "session.save_path=$work/sessions" -S "127.0.0.1:$port" \
  -t site 2> log &
server=$!
until curl -s -c cookies -o answer "http://127.0.0.1:$port/page.php"; do kill -0 "$server"; sleep 0.1; done

curl -s -b cookies -o report "http://127.0.0.1:$port/report.php" &
report=$!
until [ -e begun ]; do kill -0 "$report"; sleep 0.1; done
echo "while a report takes 3 s, another page comes"
seen=
for who in "another visitor" "the same visitor"; do
  curl -s ${seen:+-b cookies} -o answer "http://127.0.0.1:$port/page.php"
  when=$([ -e ended ] && echo "after the report" || echo "at once")
  seen+="$when, "
  echo "to $who: $when"
done
wait "$report"
[ "$seen" = "at once, after the report, " ]
