"""Install the Debian package on a machine with a real systemd."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from e2e.harness import PATIENCE, ROOT, until

# --- Test machine: systemd as PID 1 in new namespaces, on a copy of `/` ---

CLEAN = ("env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "TERM=dumb")
# $1 is a directory that receives the written files.
BOOT = r"""
set -e
echo $$ > "$2/cgroup.procs"
exec unshare --cgroup --mount --pid --fork --net --uts --ipc --kill-child=KILL \
  --propagation private bash -ec '
  mount -t tmpfs tmpfs "$1"; r=$1/root; mkdir "$1"/up "$1"/work "$r"
  mount -t overlay overlay -o "lowerdir=/,upperdir=$1/up,workdir=$1/work" "$r"
  mount -t proc proc "$r/proc"; mount -t sysfs sysfs "$r/sys"
  mount -t cgroup2 cgroup2 "$r/sys/fs/cgroup"
  for each in run dev; do mount -t tmpfs tmpfs "$r/$each"; done
  for each in null zero full random urandom tty; do
    touch "$r/dev/$each"; mount --bind "/dev/$each" "$r/dev/$each"
  done
  mkdir -p "$r/dev/shm" "$r/dev/pts" "$r/dev/mqueue"
  mount -t devpts -o newinstance,ptmxmode=0666 devpts "$r/dev/pts"
  ln -s pts/ptmx "$r/dev/ptmx"; ln -s /proc/self/fd "$r/dev/fd"
  ip link set lo up
  rm -rf "$r"/etc/systemd/system/*; printf "[Unit]\n" > "$r/etc/systemd/system/bare.target"
  cd "$r"; mkdir -p .old; pivot_root . .old
  mount --make-rprivate /.old; umount -l /.old; rmdir /.old
  mount --make-rshared /  # systemd shows credentials by a mount that has to spread.
  exec env -i container=test PATH=/usr/sbin:/usr/bin:/sbin:/bin \
    SYSTEMD_PROC_CMDLINE=systemd.unified_cgroup_hierarchy=1 \
    /lib/systemd/systemd --system --unit=bare.target --log-target=journal --show-status=0
' boot "$1"
"""


class Machine:
    """Runs commands inside the test machine."""

    def __init__(self, init: int) -> None:
        self._enter = ("nsenter", "-t", str(init), "-m", "-p", "-n", "-u", "-i", "-C", "-r", "-w")

    def run(self, script: str, *, good: bool = True) -> str:
        """Run a shell script, and return its output."""
        done = subprocess.run(
            [*self._enter, *CLEAN, "bash", "-euo", "pipefail", "-c", f"exec 2>&1\n{script}"],
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert not good or done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def put(self, path: str, text: str) -> None:
        """Write a file inside the machine."""
        subprocess.run(
            [*self._enter, *CLEAN, "sh", "-c", f'mkdir -p "$(dirname {path})"; cat > {path}'],
            input=text.encode(),
            timeout=PATIENCE,
            check=True,
        )


def cgroups() -> Path | None:
    """Return the cgroup v2 mount point, if there is one."""
    places = (Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup"))
    return next((each for each in places if (each / "cgroup.procs").exists()), None)


@contextmanager
def machine(folder: Path) -> Iterator[Machine]:
    """Start a test machine, and stop all of its processes afterwards."""
    above = cgroups()
    assert above is not None, "no cgroup2 is mounted here"
    group = above / f"lb-test-{os.getpid()}"
    group.mkdir()
    starter = subprocess.Popen(
        ["bash", "-c", BOOT, "boot", str(folder), str(group)], stdin=subprocess.DEVNULL
    )
    try:
        init = until(lambda: _first_child(starter.pid), "systemd")
        inside = Machine(init)
        until(lambda: "running" in inside.run("systemctl is-system-running", good=False), "booted")
        yield inside
    finally:
        starter.send_signal(signal.SIGKILL)
        starter.wait(PATIENCE)
        until(lambda: _removed(group), "its control groups are free")


def _first_child(pid: int) -> int:
    """Return the child of `unshare` once it has executed systemd, or 0 until then."""
    with suppress(OSError, LookupError):
        child = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
        return child if Path(f"/proc/{child}/comm").read_text() == "systemd\n" else 0
    return 0


def _removed(group: Path) -> bool:
    for each in sorted(group.rglob("*"), reverse=True):
        if each.is_dir():
            with suppress(OSError):
                each.rmdir()
    with suppress(OSError):
        group.rmdir()
    return not group.exists()


# --- The package ----------------------------------------------------------------------------------

CONFIG = """\
[[admin.tokens]]
name = "ops"
token_file = "${CREDENTIALS_DIRECTORY:-/etc/lb}/ops.token"
role = "admin"
[access_log]
output = "/var/log/lb/access.log"
[listener.web]
address = "127.0.0.1:443"
tls = { cert = "/etc/lb/example.pem", key = "${CREDENTIALS_DIRECTORY:-/etc/lb}/example.key" }
[route.hello]
respond = { status = 200, body = "hello" }
"""
KEYS = """\
[Service]
LoadCredential=example.key:/etc/lb/example.key
LoadCredential=ops.token:/etc/lb/ops.token
"""
MAKE_KEYS = """\
umask 077
openssl rand -hex 32 > /etc/lb/ops.token
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 \\
  -subj /CN=a.example -addext subjectAltName=DNS:a.example \\
  -keyout /etc/lb/example.key -out /etc/lb/example.pem
chmod 644 /etc/lb/example.pem
"""
ASK = "curl --silent --insecure https://127.0.0.1/"
PID = "systemctl show --property MainPID --value lb"


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0 or cgroups() is None, reason="namespaces are for root")
def test_the_debian_package_from_install_to_purge(tmp_path: Path) -> None:
    """Covers a key and a token readable only by root, replacement, rotation and removal."""
    (tmp_path / "machine").mkdir()
    subprocess.run(
        ["make", "deb", f"DEB={tmp_path}"],
        cwd=ROOT,
        env={**os.environ, "DEB_LEVEL": "1"},
        check=True,
        timeout=280,
    )
    [package] = tmp_path.glob("accord-lb_*.deb")
    files = subprocess.run(["dpkg-deb", "-c", package], capture_output=True, text=True, check=True)
    assert "/usr/share/doc/accord-lb/docs/how-to/troubleshooting.md\n" in files.stdout
    with machine(tmp_path / "machine") as debian:
        debian.run(f"cp {package} /lb.deb")  # The machine must not rely on the underlying disk.
        said = debian.run("dpkg -i /lb.deb; lb version; lb check -c /etc/lb/lb.toml")
        assert "systemctl enable --now lb" in said
        debian.run(MAKE_KEYS)
        debian.put("/etc/lb/lb.toml", CONFIG)
        debian.put("/etc/systemd/system/lb.service.d/keys.conf", KEYS)
        debian.put("/etc/default/lb", "LB_TOKEN_FILE=/etc/lb/ops.token\n")
        debian.run("systemctl daemon-reload; systemctl enable --now lb")
        assert debian.run(ASK) == "hello"
        debian.run("LB_TOKEN_FILE=/etc/lb/ops.token lb status --wait ready; systemctl reload lb")
        debian.run("until test -s /var/log/lb/access.log; do sleep 0.1; done")
        debian.run("logrotate --force /etc/logrotate.d/accord-lb")
        debian.run(f"until {ASK} && test -s /var/log/lb/access.log; do sleep 0.1; done")
        assert "access.log.1" in debian.run("ls /var/log/lb/")
        before = debian.run(PID)
        debian.run(f"dpkg -i /lb.deb; until test $({PID}) != {before.strip()}; do sleep 0.1; done")
        assert debian.run(ASK) == "hello"
        debian.run("dpkg -P accord-lb")
        left = debian.run("ls -d /etc/lb /var/lib/lb /var/log/lb /usr/bin/lb", good=False)
        assert left.count("No such file") == 4
