"""
Runs a command that may start programs of another architecture: `emulate.py aarch64 COMMAND...`.

Accord's supervisor executes its child processes, so starting it with QEMU is not enough: the kernel
must pass every foreign program to QEMU (binfmt_misc). If the system is not set up for that, this
script registers QEMU in a private user namespace, which needs root and Linux 6.7 or newer and
changes nothing outside the namespace.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

BINFMT = "/proc/sys/fs/binfmt_misc"
ELF_MACHINES = {"x86_64": 62, "aarch64": 183}  # The values of e_machine in the System V ABI.
# The shell reports that the namespace exists, and waits for its ID maps. It becomes root in the
# namespace only when it next executes a program.
WAIT_FOR_ID_MAPS = 'echo >"/proc/self/fd/$0" && read -r _ && exec "$@"'
REGISTER = f'mount -t binfmt_misc none {BINFMT} && printf %s "$0" >{BINFMT}/register && exec "$@"'


def binfmt_rule(architecture: str, emulator: str) -> str:
    """Return the binfmt_misc rule that runs 64-bit ELF programs of `architecture` with `emulator`."""
    magic = b"\x7fELF\x02\x01".ljust(16, b"\0") + bytes([2, 0, ELF_MACHINES[architecture], 0])
    mask = (b"\xff" * 6).ljust(16, b"\0") + b"\xfe\xff\xff\xff"  # Matches ET_EXEC and ET_DYN.
    escaped = ("".join(f"\\x{byte:02x}" for byte in each) for each in (magic, mask))
    # F opens the emulator now, so that it also works in a chroot. P preserves argv[0].
    return f":qemu-{architecture}:M::{':'.join(escaped)}:{emulator}:FP"


def emulate(architecture: str, command: list[str]) -> int:
    """Run `command` with an emulator for `architecture`, and return its exit status."""
    # Debian's cross compiler installs the target's C and C++ runtimes here.
    os.environ["QEMU_LD_PREFIX"] = f"/usr/{architecture}-linux-gnu"
    if architecture == "aarch64":
        # Debian 13 uses pointer authentication, which QEMU emulates very slowly. This CPU lacks it.
        os.environ["QEMU_CPU"] = "cortex-a72"
    if Path(BINFMT, f"qemu-{architecture}").exists():
        return subprocess.call(command)
    emulator = shutil.which(f"qemu-{architecture}-static")
    if emulator is None or os.geteuid() != 0:
        sys.exit(f"cannot run {architecture} programs: install qemu-user-static, and run this as root")
    registered = ["sh", "-c", REGISTER, binfmt_rule(architecture, emulator), *command]
    reader, writer = os.pipe()
    with subprocess.Popen(
        ["unshare", "--user", "--mount", "sh", "-c", WAIT_FOR_ID_MAPS, str(writer), *registered],
        stdin=subprocess.PIPE,
        pass_fds=[writer],
    ) as process:
        os.close(writer)
        if os.read(reader, 1):
            # `unshare` maps only one user, but Debian packages create files for several.
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{process.pid}/{name}").write_text("0 0 65536")
            process.communicate(b"\n")
    return process.returncode


if __name__ == "__main__":
    sys.exit(emulate(sys.argv[1], sys.argv[2:]))
