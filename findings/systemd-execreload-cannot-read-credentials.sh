#!/usr/bin/env bash
# systemd 252 (as packaged in Debian 12)
#
# Expected: Every command of a service with `LoadCredential=` can read its secrets in
# $CREDENTIALS_DIRECTORY. ExecReload= runs as the same user and with the same variable.
# Actual: ExecReload= has the variable but lacks permission to open the path.
#
#   ExecStart=   s3cret
#   ExecReload=  /run/credentials/own.service: cat: /run/credentials/own.service/key: Permission denied
#
# Behind a proxy: A reload that presents a token to the daemon's admin interface fails once that
# token becomes a credential. Have the reload read the file from its original location, as root.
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
  mkdir -p "$r/dev/shm" "$r/dev/pts"
  rm -rf "$r"/etc/systemd/system/*; printf '[Unit]\n' > "$r/etc/systemd/system/bare.target"
  echo s3cret > "$r/root/key"
  cat > "$r/etc/systemd/system/own.service" <<'UNIT'
[Service]
Type=oneshot
RemainAfterExit=yes
DynamicUser=yes
LoadCredential=key:/root/key
StateDirectory=own
ExecStart=sh -c 'cat $CREDENTIALS_DIRECTORY/key > /var/lib/own/start'
ExecReload=sh -c '(echo $CREDENTIALS_DIRECTORY: $(cat $CREDENTIALS_DIRECTORY/key 2>&1)) > /var/lib/own/reload'
UNIT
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

systemctl --version | head -1
inside systemctl start own
inside systemctl reload own
echo "ExecStart=   $(inside cat /var/lib/own/start)"
echo "ExecReload=  $(inside cat /var/lib/own/reload)"
inside grep -q 'Permission denied' /var/lib/own/reload
