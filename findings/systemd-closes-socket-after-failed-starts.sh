#!/usr/bin/env bash
# systemd 252 (as packaged in Debian 12), socket activation
#
# Expected: A port that systemd holds for a service stays open whatever happens to the service, and
# clients wait for it. Once the service runs again, it gets its port back.
# Actual: After five failed starts within ten seconds, systemd closes the port. One client is
# enough, because its connection immediately triggers the next start. Starting the repaired service
# does not reopen the port, but runs the service without a socket.
#
#   the first client:             curl: (56) Recv failure: Connection reset by peer
#   the second:                   curl: (7) Failed to connect to 127.0.0.1 port 80
#   the service, repaired:        active, given 0 sockets
#   its socket:                   failed
#
# Behind a proxy: If the proxy restarts with a typo in its configuration, all clients are refused,
# which socket activation was meant to prevent. With `StartLimitIntervalSec=0` in the service, they
# wait.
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

cat > "$work/boot" <<'END'
  mount -t tmpfs tmpfs "$1"; r=$1/root; mkdir "$1"/up "$1"/work "$r"
  mount -t overlay overlay -o "lowerdir=/,upperdir=$1/up,workdir=$1/work" "$r"
  mount -t proc proc "$r/proc"; mount -t sysfs sysfs "$r/sys"
  mount -t cgroup2 cgroup2 "$r/sys/fs/cgroup"
  for each in run dev; do mount -t tmpfs tmpfs "$r/$each"; done
  for each in null zero full random urandom tty; do
    touch "$r/dev/$each"; mount --bind "/dev/$each" "$r/dev/$each"
  done
  mkdir -p "$r/dev/shm" "$r/dev/pts"; ip link set lo up
  rm -rf "$r"/etc/systemd/system/*; printf '[Unit]\n' > "$r/etc/systemd/system/bare.target"
  printf '[Socket]\nListenStream=127.0.0.1:80\n' > "$r/etc/systemd/system/own.socket"
  cat > "$r/etc/systemd/system/own.service" <<'UNIT'
[Service]
ExecStartPre=test -e /run/mended
ExecStart=sh -c 'echo ${LISTEN_FDS:-0} > /run/given; exec sleep 1000'
UNIT
  cd "$r"; mkdir -p .old; pivot_root . .old
  mount --make-rprivate /.old; umount -l /.old; rmdir /.old; mount --make-rshared /
  exec env -i container=finding PATH=/usr/sbin:/usr/bin:/sbin:/bin \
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

systemctl --version | head -1
inside systemctl start own.socket
ask() { inside curl -sS -m 30 http://127.0.0.1/ 2>&1 || true; }
echo "the first client:             $(ask)"
second=$(ask)
echo "the second:                   $second"
inside touch /run/mended
inside systemctl reset-failed own.service
inside systemctl start own.service
until given=$(inside cat /run/given 2> /dev/null); do sleep 0.1; done
echo "the service, repaired:        $(inside systemctl is-active own.service), given $given sockets"
socket=$(inside systemctl is-active own.socket || true)
echo "its socket:                   $socket"
[[ $second = *"(7)"* && $given = 0 && $socket = failed ]]
