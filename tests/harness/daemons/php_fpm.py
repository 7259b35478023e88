"""Runs Debian's PHP-FPM. A test that uses it needs `pytest.mark.needs("php-fpm")`."""

import socket
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.daemons.daemon import free_ports, kill_process_group, until
from harness.needs import program


def php_fpm_command(directory: Path, listen: str, children: int) -> list[str]:
    """Write the config of one pool into a directory, and return the command that runs it."""
    config = directory / "fpm.conf"
    config.write_text(
        f"[global]\nerror_log = {directory}/fpm.log\n"
        f"[www]\nlisten = {listen}\npm = static\npm.max_children = {children}\nping.path = /ping.php\n"
    )
    options = "-F -R -n -d log_errors=1 -d display_errors=0 -d post_max_size=64M -y"
    return [program("php-fpm"), *options.split(), str(config)]


@dataclass(frozen=True)
class PhpPool:
    """A running pool. `address` is in the form that `backends` takes."""

    address: str
    process: subprocess.Popen[bytes]

    def kill(self) -> None:
        """Kill the pool and its workers, as in a crash."""
        kill_process_group(self.process)


@contextmanager
def php_pool(directory: Path, *, children: int = 2, unix: bool = False) -> Iterator[PhpPool]:
    """Run a pool for the duration of the block, with its config and log in `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    [port] = free_ports(1)
    listen = f"{directory}/s" if unix else f"127.0.0.1:{port}"
    command = php_fpm_command(directory, listen, children)

    def accepts() -> bool:
        with socket.socket(socket.AF_UNIX if unix else socket.AF_INET) as sock:
            return sock.connect_ex(listen if unix else ("127.0.0.1", port)) == 0

    with subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True) as process:
        pool = PhpPool(f"unix:{listen}" if unix else listen, process)
        try:
            until(accepts, "PHP-FPM accepts connections")
            yield pool
        finally:
            pool.kill()


def write_tree(root: Path, files: Mapping[str, str]) -> Path:
    """Write files, given by their relative names, and return `root`."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root
