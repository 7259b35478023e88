"""
Starts `lb` by forking a process that has already imported it.

Imports take more than a second of CPU, which would dominate many tests. Tests of startup, and tests
that need a different environment, start a new interpreter instead.
"""

import atexit
import ctypes
import gc
import json
import os
import pkgutil
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path

import lb.cli
from harness.crash_watcher import WATCHER
from harness.daemons.dry_runs import fork_dry_runs
from harness.tested_build import IMPORT_PATH
from lb.ipc.forked_process import ForkedProcess
from lb.supervisor.fork_server import _double_fork
from lb.support.linux import close_fds_except, open_pidfd, set_process_title, set_subreaper

ROOT = Path(__file__).resolve().parents[3]
IMPORTED = (
    *("lb.supervisor", "lb.control.__main__", "lb.control.lifecycle", "lb.proxy.worker"),
    "cryptography.x509",  # Each config parser process imports it when it starts.
    # Each member of a cluster imports these when it starts.
    *("lb.cluster.limit_sharing.service", "lb.cluster.load_sharing.service", "lb.control.credentials.acme"),
    "lb.admin.api_types.dashboard",
)
WORDS_BYTES_MAX = 128 * 1024
ROOM = "-" * 1024  # Space for the command line that `ps` shows for a fork.
NAMESPACES = ("net", "mnt")
# This environment variable names a module in tests/ that a fork imports first. Unlike
# `sitecustomize`, the module runs after `lb` was imported, and never in a new interpreter.
PATCH_MODULE = "LB_TEST_PATCH_MODULE"


class Fork(ForkedProcess):
    """A running `lb`, with the parts of the `subprocess.Popen` interface that tests use."""

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its exit status."""
        if self.poll() is None:
            end = open_pidfd(self.pid)
            try:
                poll = select.poll()
                poll.register(end, select.POLLIN)
                if not poll.poll(None if timeout is None else timeout * 1000):
                    raise subprocess.TimeoutExpired("lb", timeout or 0.0)
            finally:
                os.close(end)
        status = super().wait()
        assert status is not None, "the process is our child"
        return status

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process has exited."""
        if self.poll() is None:
            os.kill(self.pid, number)


class ForkServer:
    """A handle on the fork server, which all tests in this process share."""

    def __init__(self, written: int) -> None:
        self.written = written
        self._way, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, str(theirs.fileno()), ROOM],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
                env={**os.environ, "PYTHONPATH": f"{IMPORT_PATH}{os.pathsep}{ROOT / 'tests'}"},
            )
        self.belongings = {
            f"process {self._process.pid}",
            f"descriptor {self._way.fileno()} of " + os.readlink(f"/proc/self/fd/{self._way.fileno()}"),
        }
        atexit.register(self.end)

    def start(
        self, words: Sequence[str], directory: Path, environ: Mapping[str, str], out: int, err: int
    ) -> Fork:
        """Start `lb` with these arguments in a new session; `environ` extends the environment."""
        WATCHER.watch_fd(err)
        asked = json.dumps([words, str(directory), {**os.environ, **environ}]).encode()
        with self._lock, self._namespaces() as spaces:
            set_subreaper(True)  # Its parent exits immediately, so this process adopts it.
            try:
                socket.send_fds(self._way, [asked], [out, err, *spaces])
                return Fork(int(self._way.recv(WORDS_BYTES_MAX)))
            finally:
                set_subreaper(False)

    @contextmanager
    def _namespaces(self) -> Iterator[list[int]]:
        """Open this thread's own namespaces, so that the fork can join them."""
        with ExitStack() as stack:
            found = []
            for kind in NAMESPACES:
                ours = f"/proc/thread-self/ns/{kind}"
                if os.readlink(ours) != os.readlink(f"/proc/{self._process.pid}/ns/{kind}"):
                    found.append(stack.enter_context(open(ours, "rb")).fileno())
            yield found

    def end(self) -> None:
        self._way.close()
        self._process.wait()


_servers: list[ForkServer] = []


def fork_server() -> ForkServer:
    """Return this process's fork server, replacing it if the package has changed on disk."""
    # Only a checkout is edited while the tests run, and the search costs 5 ms for each command.
    written = last_written(str(IMPORT_PATH / "lb")) if IMPORT_PATH == ROOT else 0
    if _servers and _servers[0].written != written:
        _servers.pop().end()
    if not _servers:
        _servers.append(ForkServer(written))
    return _servers[0]


def last_written(directory: str) -> int:
    """
    Return the latest modification time of the Python files below `directory`, in nanoseconds.

    This runs before every command, so it avoids `Path.rglob`, which takes several times as long.
    """
    latest = 0
    with os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.endswith(".py"):
                latest = max(latest, entry.stat().st_mtime_ns)
            elif entry.name != "__pycache__" and entry.is_dir():
                latest = max(latest, last_written(entry.path))
    return latest


def belongings() -> set[str]:
    """List the resources that stay open until this process exits."""
    return {each for server in _servers for each in server.belongings}


def serve(way: socket.socket) -> None:
    """Serve fork requests until the client disconnects."""
    gc.disable()  # Imports create little garbage.
    commands = {each.name for each in pkgutil.walk_packages(lb.cli.__path__, "lb.cli.")}
    for name in (*IMPORTED, *commands - {"lb.cli.__main__"}):  # `__main__` is the entry point.
        import_module(name)
    fork_dry_runs()
    gc.collect()
    gc.freeze()
    gc.enable()
    while data := (received := socket.recv_fds(way, WORDS_BYTES_MAX, 4))[0]:
        words, directory, environ = json.loads(data)
        way.send(_double_fork(partial(become, words, directory, environ, received[1])))
        for fd in received[1]:
            os.close(fd)


def become(words: list[str], directory: str, environ: dict[str, str], to: list[int]) -> int:
    """Run the equivalent of `python -m lb.cli` with these arguments."""
    os.setsid()
    for fd in to[2:]:
        assert ctypes.CDLL(None).setns(fd, 0) == 0, "a namespace of the test's"
    os.chdir(directory)
    for fd, number in zip(to, (1, 2), strict=False):
        os.dup2(fd, number)
    close_fds_except(0, 1, 2)
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115 - the originals were files too.
    sys.stderr = open(2, "w", buffering=1, closefd=False)  # noqa: SIM115
    os.environ.clear()
    os.environ.update(environ)
    if PATCH_MODULE in environ:
        import_module(environ[PATCH_MODULE])
    sys.path[:2] = [directory, str(IMPORT_PATH)]
    sys.argv = ["lb", *words]
    set_process_title([sys.executable, "-m", "lb.cli", *words])
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job inherits SIG_IGN.
    lb.cli.main()
    return 0


if __name__ == "__main__":
    with socket.socket(fileno=int(sys.argv[1])) as asked_here:
        serve(asked_here)
