#!/usr/bin/env bash
# systemd-journal-upload 252 (as packaged in Debian 12)
#
# Expected: A log shipper tolerates a brief server outage. It records its position, and its unit has
# `Restart=on-failure`.
# Actual: A single 503 makes it exit. systemd restarts it after a tenth of a second, four times, and
# then leaves it failed until someone starts it manually. An outage of a few seconds is enough.
#
#   asked 5 times in 5.8 s, 503
#   now the server would take it, and the service is: failed
#
# Behind a proxy: The proxy responds immediately when no backend is available, so restarting the
# only log server permanently stops log uploads from all machines. Add `RestartSec=10` to the unit.
#
# The script needs root and cgroup2. It starts its own systemd in new namespaces, on a copy of `/`.
set -euo pipefail

work=$(mktemp -d)
cgroup=/sys/fs/cgroup/unified
[ -e $cgroup/cgroup.procs ] || cgroup=/sys/fs/cgroup
cgroup=$cgroup/finding$$
mkdir "$cgroup"
finish() {
  kill -KILL "$starter" 2> /dev/null || true
  wait "$starter" 2> /dev/null || true
  for _ in {1..100}; do
    find "$cgroup" -depth -type d -exec rmdir {} + 2> /dev/null && break
    sleep 0.1
  done
  rm -rf "$work"
}

(
  cd "$work"
  apt-get download -qq systemd-journal-remote libmicrohttpd12 > log 2>&1
  for package in *.deb; do dpkg -x "$package" package; done
)

cat > "$work/boot" <<'END'
  mount -t tmpfs tmpfs "$1"; r=$1/root; mkdir "$1"/up "$1"/work "$r"
  mount -t overlay overlay -o "lowerdir=/,upperdir=$1/up,workdir=$1/work" "$r"
  mount -t proc proc "$r/proc"; mount -t sysfs sysfs "$r/sys"
  mount -t cgroup2 cgroup2 "$r/sys/fs/cgroup"
  for each in run dev; do mount -t tmpfs tmpfs "$r/$each"; done
  for each in null zero full random urandom tty; do
    touch "$r/dev/$each"; mount --bind "/dev/$each" "$r/dev/$each"
  done
  mkdir -p "$r/dev/shm" "$r/dev/pts"
  rm -rf "$r"/etc/systemd/system/*; printf '[Unit]\n' > "$r/etc/systemd/system/bare.target"
  for each in lib usr; do cp -r "$1/../package/$each/." "$r/$each/"; done
  printf '[Upload]\nURL=http://127.0.0.1:19532\n' > "$r/etc/systemd/journal-upload.conf"
  # There are no devices here to keep from it.
  mkdir "$r/etc/systemd/system/systemd-journal-upload.service.d"
  printf '[Service]\nPrivateDevices=no\n' > "$r/etc/systemd/system/systemd-journal-upload.service.d/own.conf"
  cd "$r"; mkdir -p .old; pivot_root . .old
  mount --make-rprivate /.old; umount -l /.old; rmdir /.old; mount --make-rshared /
  exec env -i container=finding PATH=/usr/sbin:/usr/bin \
    SYSTEMD_PROC_CMDLINE=systemd.unified_cgroup_hierarchy=1 \
    /lib/systemd/systemd --system --unit=bare.target --log-target=journal --show-status=0
END
mkdir "$work/disk"
bash -c 'echo $$ > "$1/cgroup.procs"; exec unshare --cgroup --mount --pid --fork --net --uts --ipc \
  --kill-child=KILL --propagation private bash -e "$2/boot" "$2/disk"' - "$cgroup" "$work" &
starter=$!
trap finish EXIT

for _ in {1..300}; do
  init=$(cat /proc/$starter/task/$starter/children 2> /dev/null || true)
  [ "$(cat "/proc/${init%% *}/comm" 2> /dev/null)" = systemd ] && break
  sleep 0.1
done
inside() { nsenter -t "${init%% *}" -m -p -n -u -i -C -r -w env -i PATH=/usr/sbin:/usr/bin "$@"; }
for _ in {1..300}; do
  inside systemctl is-system-running 2> /dev/null | grep -q running && break
  sleep 0.1
done

cat > "$work/serve.py" <<'SERVE'
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

asked = []


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        while size := int(self.rfile.readline(), 16):
            self.rfile.read(size + 2)
        self.rfile.readline()
        asked.append(time.monotonic())
        status = 503 if len(asked) <= 5 else 200
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()
        print(f"asked {len(asked)} times in {asked[-1] - asked[0]:.1f} s, {status}", flush=True)

    def log_message(self, *_):
        pass


with HTTPServer(("127.0.0.1", 19532), Handler) as server:
    print("ready", flush=True)
    server.serve_forever()
SERVE

systemctl --version | head -1
inside ip link set lo up
inside systemctl start systemd-journald
inside systemd-cat echo "a line to be shipped"
inside python3 - < "$work/serve.py" > "$work/seen" 2> "$work/log" &
until [ -s "$work/seen" ]; do kill -0 $!; sleep 0.1; done
inside systemctl start systemd-journal-upload
until grep -q 'asked 5' "$work/seen"; do kill -0 $!; sleep 0.1; done
sleep 5
tail -1 "$work/seen"
state=$(inside systemctl is-active systemd-journal-upload || true)
echo "now the server would take it, and the service is: $state"
[ "$state" = failed ] && tail -1 "$work/seen" | grep -q 'asked 5'
