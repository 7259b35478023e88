"""Test machines: systemd as PID 1 in new namespaces, on a copy-on-write view of `/`."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, until
from harness.tested_build import IMPORT_PATH, installed_wheel

BUILD_SECONDS_MAX = 1800  # For compiling on a slow machine, while other tests run.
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
  # At boot, systemd would empty /tmp, which may contain this checkout.
  mkdir -p "$r/etc/tmpfiles.d"; ln -sf /dev/null "$r/etc/tmpfiles.d/tmp.conf"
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
        self.init = init
        self._enter = ("nsenter", "-t", str(init), "-m", "-p", "-n", "-u", "-i", "-C", "-r", "-w")

    def command(self, *words: str) -> list[str]:
        """Return the command line that runs a program inside the machine."""
        return [*self._enter, *CLEAN, *words]

    def run(self, script: str, *, good: bool = True) -> str:
        """Run a shell script, and return its output."""
        done = subprocess.run(
            self.command("bash", "-euo", "pipefail", "-c", f"exec 2>&1\n{script}"),
            capture_output=True,
            text=True,
            timeout=300,  # Installing a package takes minutes on a busy host.
            check=False,
        )
        assert not good or done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def put(self, path: str, text: str) -> None:
        """Write a file inside the machine."""
        subprocess.run(
            self.command("sh", "-c", f'mkdir -p "$(dirname {path})"; cat > {path}'),
            input=text.encode(),
            timeout=WAIT_TIMEOUT_S,
            check=True,
        )


def cgroups() -> Path | None:
    """Return the cgroup v2 mount point, if there is one."""
    places = (Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup"))
    return next((each for each in places if (each / "cgroup.procs").exists()), None)


@contextmanager
def machine(workdir: Path) -> Iterator[Machine]:
    """Start a test machine, and stop all of its processes afterwards."""
    above = cgroups()
    assert above is not None, "no cgroup2 is mounted here"
    cgroup = above / f"lb-test-{os.getpid()}-{workdir.name}"
    cgroup.mkdir()
    starter = subprocess.Popen(
        ["bash", "-c", BOOT, "boot", str(workdir), str(cgroup)], stdin=subprocess.DEVNULL
    )
    try:
        init = until(lambda: _first_child(starter.pid), "systemd")
        inside = Machine(init)
        until(lambda: "running" in inside.run("systemctl is-system-running", good=False), "booted")
        yield inside
    finally:
        starter.send_signal(signal.SIGKILL)
        starter.wait(WAIT_TIMEOUT_S)
        until(lambda: _removed(cgroup), "its control groups are free")


def connect(*machines: Machine) -> None:
    """Put machines on one private network, with the addresses 10.0.0.1, 10.0.0.2 and so on."""
    hub = machines[0]
    hub.run("ip link add hub type bridge; ip link set hub up")
    for number, each in enumerate(machines, 1):
        ends = f"port{number} netns {hub.init} type veth peer name eth0 netns {each.init}"
        subprocess.run(["ip", "link", "add", *ends.split()], check=True, timeout=WAIT_TIMEOUT_S)
        hub.run(f"ip link set port{number} master hub up")
        each.run(f"ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up")


def _first_child(pid: int) -> int:
    """Return the child of `unshare` once it has executed systemd, or 0 until then."""
    with suppress(OSError, LookupError):
        child = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
        return child if Path(f"/proc/{child}/comm").read_text() == "systemd\n" else 0
    return 0


def _removed(cgroup: Path) -> bool:
    for each in sorted(cgroup.rglob("*"), reverse=True):
        if each.is_dir():
            with suppress(OSError):
                each.rmdir()
    with suppress(OSError):
        cgroup.rmdir()
    return not cgroup.exists()


def install_program(inside: Machine, name: str, module: str, paths: Iterable[Path | str]) -> None:
    """
    Create `/opt/NAME/bin/NAME`, which calls `module.main` with the packages in the directories `paths`.

    The machine has no network for pip, and a service's sandbox may hide the directories' own places.
    """
    python, prefix = "python{}.{}".format(*sys.version_info), f"/opt/{name}"
    inside.run(f"{Path(sys.executable).resolve()} -m venv --without-pip {prefix}")
    for number, path in enumerate(paths):
        inside.run(
            f"mkdir {prefix}/{number}; mount --bind {path} {prefix}/{number}\n"
            f"echo {prefix}/{number} >> {prefix}/lib/{python}/site-packages/tested.pth"
        )
    inside.put(f"{prefix}/bin/{name}", f"#!{prefix}/bin/python\nfrom {module} import main\nexit(main())\n")
    inside.run(f"chmod 755 {prefix}/bin/{name}")


def install_tested_build(inside: Machine) -> None:
    """Install the build under test with the real unit, which is much faster than building the package."""
    libraries = [each for each in sys.path if each.endswith("site-packages")]
    install_program(inside, "lb", "lb.cli", [IMPORT_PATH, *libraries])
    inside.run(
        f"ln -sf /opt/lb/bin/lb /usr/bin/lb; cp {ROOT}/conf/lb.service /etc/systemd/system/\n"
        "id lb || useradd --system --user-group --shell /usr/sbin/nologin lb\n"
        "mkdir -p /etc/lb; systemctl daemon-reload"
    )


def build_debian_package(directory: Path, *, from_source: bool = False) -> Path:
    """
    Build the Debian package in `directory` and return its path, or use the file in $DEB_FILE.

    Compiling takes minutes, so the package gets the wheel under test.
    With `from_source`, it always gets a new wheel.
    """
    if existing := os.environ.get("DEB_FILE"):
        return Path(existing).resolve()
    environ = {**os.environ, "DEB_LEVEL": "0", "DEB_MAINTAINER": "A Tester <tester@example.com>"}
    command = ["make", "-f", "packaging/Makefile", "deb", f"DEB={directory}"]
    if (wheel := installed_wheel()) and not from_source:
        command.append(f"WHEEL={wheel}")
    subprocess.run(command, cwd=ROOT, env=environ, check=True, timeout=BUILD_SECONDS_MAX)
    [package] = directory.glob("accord-lb_*.deb")
    return package
