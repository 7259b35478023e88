"""
Smoke test for the container image in Podman: `python packaging/image_smoke_test.py IMAGE.tar`, as root.

It follows the containers guide. The container serves a request, reloads, and finishes a request while it
stops. A second container then finds the first one's runtime changes in the volume, and caches a body there.
"""

from __future__ import annotations

import argparse
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

from release_tools import run
from smoke_test import (
    READY_TIMEOUT_S,
    STOP_TIMEOUT_S,
    Backend,
    free_ports,
    get,
    poll_until,
    start_backend,
    wait_for,
)

CONTAINER = "accord"
# With these options, Podman also works without systemd, and inside the container of a CI job.
ENGINE_OPTIONS = (
    "--runtime=runc",
    "--cgroup-manager=cgroupfs",
    "--storage-driver=vfs",
    "--events-backend=none",
)
RUN_OPTIONS = (
    "--network=host",
    "--log-driver=none",
    "--pids-limit=-1",
    # Podman's default limits can exceed the hard limits of this process, and the start then fails.
    "--ulimit=nofile=4096",
    "--ulimit=nproc=1024",
)
CONFIG = """\
[admin]
address = "127.0.0.1:{admin}"
probe_address = "127.0.0.1:{probe}"

[cache]
disk = "64MiB"

[listener.web]
address = "127.0.0.1:{port}"

[site.app]
host = "*"
tls = false
backends = ["127.0.0.1:{backend}"]
health = {{ path = "/" }}
route.video = {{ path = "/video", cache = true }}
"""
NEW_ROUTE = 'route.new = { path = "/new", respond.status = 204 }\n'
VIDEO = bytes(2 * 1024**2)  # Only the disk cache stores a body of this size.


class SlowBackend(Backend):
    """A backend that delays its response to /slow until `may_respond` is set, and serves /video."""

    status = 202  # This shows which backend has responded.
    has_request, may_respond = Event(), Event()

    def do_GET(self) -> None:  # noqa: N802  # http.server chooses this name.
        """Send the response."""
        if self.path == "/video":
            self.send_response(200)
            self.send_header("Content-Length", str(len(VIDEO)))
            self.send_header("Cache-Control", "max-age=600")
            self.end_headers()
            self.wfile.write(VIDEO)
            return
        if self.path == "/slow":
            self.has_request.set()
            self.may_respond.wait(READY_TIMEOUT_S)
        super().do_GET()


class Engine:
    """Podman with its own storage in `directory`, so that the machine's containers are not affected."""

    def __init__(self, directory: Path, archive: Path) -> None:
        storage = [f"--{name}={directory / name}" for name in ("root", "runroot", "tmpdir")]
        self._command = ("podman", *ENGINE_OPTIONS, *storage)
        self.log = directory / "log"
        self.podman("load", "--quiet", f"--input={archive}")
        self._image = self.podman("images", "--quiet").strip()

    def podman(self, *arguments: str) -> str:
        """Run a Podman command, and return its output. Exit if it fails."""
        return run(*self._command, *arguments)

    def lb(self, *arguments: str) -> str:
        """Run `lb` in the container, and return its output. Exit if it fails."""
        return self.podman("exec", CONTAINER, "lb", *arguments)

    def stop(self) -> None:
        """Stop the container gracefully."""
        self.podman("stop", f"--time={STOP_TIMEOUT_S:.0f}", CONTAINER)

    @contextmanager
    def container(self, config_dir: Path) -> Iterator[subprocess.Popen[bytes]]:
        """Run a new container during the block. It must then stop with status 0, and without a traceback."""
        volumes = (f"--volume={config_dir}:/etc/lb:ro", "--volume=lb:/var/lib/lb")
        command = (*self._command, "run", f"--name={CONTAINER}", *RUN_OPTIONS, *volumes, self._image)
        with self.log.open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                yield process
                self.stop()
                status, output = process.wait(STOP_TIMEOUT_S), self.log.read_text()
                assert status == 0, f"the container exited with status {status}:\n{output}"
                assert "Traceback" not in output, f"the container logged a traceback:\n{output}"
            finally:
                self.podman("rm", "--force", "--ignore", CONTAINER)


def check_graceful_stop(engine: Engine, port: int) -> None:
    """Stop the container during a request, which must succeed after the listener has been closed."""

    def refuses_connections() -> bool:
        with socket.socket() as sock:
            return sock.connect_ex(("127.0.0.1", port)) != 0

    with ThreadPoolExecutor() as threads:
        response = threads.submit(get, port, "/slow")
        assert SlowBackend.has_request.wait(READY_TIMEOUT_S), "the slow request did not reach the backend"
        stopped = threads.submit(engine.stop)
        assert poll_until(refuses_connections, []), "the listener stayed open after `podman stop`"
        SlowBackend.may_respond.set()
        assert response.result().status == SlowBackend.status, "the request in flight failed"
        stopped.result()


def check_disk_cache(engine: Engine, port: int) -> None:
    """Check that the image's user can cache a body in the default directory, which is in the volume."""
    is_cached = poll_until(lambda: "; hit;" in get(port, "/video").headers.get("Cache-Status", ""), [])
    assert is_cached, f"the disk cache stored nothing:\n{engine.log.read_text()}"
    volume = Path(engine.podman("volume", "inspect", "--format={{.Mountpoint}}", "lb").strip())
    assert any(volume.glob("cache/*/*.body")), "the cached body is not in the volume"


def smoke_test(archive: Path) -> str:
    """Test the image in `archive`. Return the engine's version, or fail with the container's output."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        engine = Engine(directory, archive)
        original, added = start_backend(stack, Backend), start_backend(stack, SlowBackend)
        port, admin, probe = free_ports(3)
        config = directory / "conf/lb.toml"
        config.parent.mkdir()
        config.write_text(CONFIG.format(port=port, admin=admin, probe=probe, backend=original))

        with engine.container(config.parent) as process:
            wait_for(probe, "/readyz", 200, process, engine.log)
            wait_for(port, "/", Backend.status, process, engine.log)
            edited = config.with_suffix(".new")
            edited.write_text(config.read_text() + NEW_ROUTE)
            edited.replace(config)  # Many editors save a file in this way.
            engine.lb("reload")
            wait_for(port, "/new", 204, process, engine.log)
            engine.lb("backend", "add", "app", f"127.0.0.1:{added}")
            wait_for(port, "/", SlowBackend.status, process, engine.log)
            engine.lb("backend", "drain", "app", f"127.0.0.1:{original}", "--wait", "1m")
            check_graceful_stop(engine, port)

        with engine.container(config.parent) as process:
            wait_for(probe, "/readyz", 200, process, engine.log)
            wait_for(port, "/", SlowBackend.status, process, engine.log)
            engine.lb("backend", "remove", "app", f"127.0.0.1:{original}")  # The registry accepts writes.
            check_disk_cache(engine, port)
        return engine.podman("--version").strip()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("image", type=Path)
    print(smoke_test(parser.parse_args().image.absolute()))
