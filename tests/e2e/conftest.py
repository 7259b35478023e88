"""Fixtures for daemons and backends, which are cleaned up even if a test fails."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import Backend, Daemon, free_ports

Make = Callable[..., Daemon]
Shared = Callable[[str], Daemon]


@pytest.fixture
def backends() -> Iterator[list[Backend]]:
    """Two backends, `a` and `b`. The kernel could choose a port that is still registered in `shared`."""
    with contextlib.ExitStack() as stack:
        made = [Backend(name, port=port) for name, port in zip("ab", free_ports(2), strict=True)]
        for backend in made:
            stack.callback(backend.close)
        yield made


@pytest.fixture(scope="module")
def farm() -> Iterator[list[Backend]]:
    """Two backends shared by all tests in a file."""
    made = [Backend(name) for name in "ab"]
    yield made
    for backend in made:
        backend.close()


@pytest.fixture
def plain(backends: list[Backend]) -> str:
    """The smallest config: one listener, one upstream with both backends."""
    return config_of(backends)


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Make]:
    """Return a factory for unstarted daemons: `daemon(config, workers=2)`."""
    with contextlib.ExitStack() as stack:

        def make(config: str, name: str = "one", **more: Any) -> Daemon:
            made = Daemon(tmp_path / name, config, **more)
            stack.callback(made.end)
            return made

        yield make


NO_BACKENDS = '[listener.web]\naddress = "127.0.0.1:{port}"\n[route.a]\nrespond = { status = 404 }\n'


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shared]:
    """
    Load a config into the file's shared, running daemon: `shared(config)`.

    A reload is much cheaper than a start, so use this for tests that do not disturb the processes.
    The previous test's upstreams are removed, and the log starts empty.
    Backends that were added through the admin API stay registered.
    """
    with contextlib.ExitStack() as stack:
        made: list[Daemon] = []

        def serve(config: str) -> Daemon:
            if not made:
                made.append(Daemon(tmp_path_factory.mktemp("shared"), config))
                stack.callback(made[0].end)
                return made[0].start()
            [one] = made
            for each in (NO_BACKENDS, config):
                one.clear_log()
                one.write(each)
                assert one.admin("/v1/config/reload", "POST").status == 200, one.log()
            return one

        yield serve


def config_of(backends: list[Backend], upstream: str = "", listener: str = "") -> str:
    """Return a config with one listener and one upstream, each with optional extra lines."""
    addresses = ", ".join(f'"{backend.address}"' for backend in backends)
    return (
        f'[listener.web]\naddress = "127.0.0.1:{{port}}"\n{listener}\n'
        f"[upstream.app]\nbackends = [{addresses}]\n{upstream}\n"
    )


MakeGroup = Callable[..., Cluster]


@pytest.fixture
def group(tmp_path: Path) -> Iterator[MakeGroup]:
    """Return a factory for unstarted clusters: `group(config, names="abc")`."""
    with contextlib.ExitStack() as stack:

        def make(config: str, names: str = "abc", **more: Any) -> Cluster:
            made = Cluster(tmp_path, config, names, **more)
            stack.callback(made.end)
            return made

        yield make


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Callable[[str], Instance]]:
    """Return a factory for instances that are not in any cluster yet: `alone("d")`."""
    with contextlib.ExitStack() as stack:

        def make(name: str, workdir: str = "") -> Instance:
            made = Instance(tmp_path / (workdir or f"{name}-alone"), name)
            stack.callback(made.end)
            return made

        yield make
