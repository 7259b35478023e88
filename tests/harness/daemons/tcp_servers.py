"""Real PostgreSQL, MariaDB, Redis and OpenSSH servers, and the config that puts Accord in front of them."""

import contextlib
import getpass
import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import trustme

from harness.daemons.daemon import WAIT_TIMEOUT_S, free_ports, until

CA = trustme.CA()


def tcp_config(*backends: str, listener: str = "", upstream: str = "") -> str:
    """Return a config with one TCP listener and one upstream, each with optional extra lines."""
    addresses = ", ".join(f'"{each}"' for each in backends)
    return (
        f'[listener.tcp]\naddress = "127.0.0.1:{{port}}"\nprotocol = "tcp"\nupstream = "app"\n{listener}\n'
        f"[upstream.app]\nbackends = [{addresses}]\n{upstream}\n"
    )


def write_certificate(path: Path, *names: str) -> Path:
    """Write a key and a certificate for `names` to one file, and the CA's certificate next to it."""
    CA.issue_cert(*names).private_key_and_cert_chain_pem.write_to_path(path)
    path.chmod(0o600)
    CA.cert_pem.write_to_path(path.with_name("ca.pem"))
    return path


def run(*command: object, check: bool = True, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a client program to its end, and capture its output."""
    words = [str(each) for each in command]
    done = subprocess.run(
        words, capture_output=True, text=True, timeout=4 * WAIT_TIMEOUT_S, check=False, **options
    )
    assert not (check and done.returncode), done.stdout + done.stderr
    return done


@contextlib.contextmanager
def background(
    command: Sequence[object], log: Path, stop: signal.Signals = signal.SIGTERM, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program for the duration of the block, and then end it with the signal `stop`."""
    words = [str(each) for each in command]
    with log.open("ab") as out, subprocess.Popen(words, stdout=out, stderr=out, **options) as process:
        try:
            yield process
        finally:
            process.send_signal(stop)
            process.wait(WAIT_TIMEOUT_S)


def wait_for_port(port: int, host: str = "127.0.0.1") -> None:
    """Wait until a server accepts connections."""

    def is_open() -> bool:
        with socket.create_connection((host, port), WAIT_TIMEOUT_S):
            return True

    until(is_open, f"port {port}")


@contextlib.contextmanager
def server_directory(account: str) -> Iterator[tuple[Path, str]]:
    """Yield a directory and the user that owns it, which is `account` if the tests run as root."""
    user = account if os.getuid() == 0 else getpass.getuser()
    with tempfile.TemporaryDirectory() as name:  # Only the tests' own user can enter `tmp_path`.
        shutil.chown(name, user)
        yield Path(name), user


def postgres_program(name: str) -> str:
    """Return the path of a program of the newest installed PostgreSQL."""
    found = list(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    assert found, f"{name} is not installed: `packaging/install_packages.sh integration` does that"
    return str(max(found, key=lambda path: float(path.parts[-3])))


def psql_command(port: int, options: str = "") -> list[str]:
    """Return a psql command line. `options` are further connection parameters."""
    where = f"hostaddr=127.0.0.1 port={port} user=postgres dbname=postgres {options}"
    return [postgres_program("psql"), "--no-psqlrc", "--no-align", "--tuples-only", where]


def query(port: int, sql: str, options: str = "") -> str:
    """Run one statement on a new connection, and return its output."""
    return run(*psql_command(port, options), "--command", sql).stdout.strip()


class Postgres:
    """A PostgreSQL server whose `cluster_name` is `name`, with a certificate for `NAME.test`."""

    def __init__(self, directory: Path, user: str, name: str, primary: Postgres | None = None) -> None:
        """With `primary`, which must be running, the server is a streaming replica."""
        [self.port] = free_ports(1)
        self.address = f"127.0.0.1:{self.port}"
        self.name, self._data = name, directory / name
        self._as_owner: dict[str, Any] = {"user": user, "cwd": directory}
        self._running = contextlib.ExitStack()
        if primary is None:
            create = [postgres_program("initdb"), "--auth=trust"]
        else:
            create = [postgres_program("pg_basebackup"), "-R", "-cfast", "-h127.0.0.1", f"-p{primary.port}"]
        run(*create, "--no-sync", "-Upostgres", "-D", self._data, **self._as_owner)
        self._pem = write_certificate(directory / f"{name}.pem", f"{name}.test")
        shutil.chown(self._pem, user)

    def start(self) -> Postgres:
        settings = {
            "port": self.port, "cluster_name": self.name, "listen_addresses": "127.0.0.1", "fsync": "off",
            "unix_socket_directories": "", "ssl": "on", "ssl_cert_file": self._pem, "ssl_key_file": self._pem,
        }  # fmt: skip
        options = [f"--{key}={value}" for key, value in settings.items()]
        command = [postgres_program("postgres"), "-D", self._data, *options]
        log = self._data.with_suffix(".log")
        self._running.enter_context(background(command, log, signal.SIGINT, **self._as_owner))
        ready = [postgres_program("pg_isready"), "-h127.0.0.1", f"-p{self.port}"]
        until(lambda: not run(*ready, check=False).returncode, log.read_text)
        return self

    def stop(self) -> None:
        """Shut down, which ends all sessions."""
        self._running.close()
