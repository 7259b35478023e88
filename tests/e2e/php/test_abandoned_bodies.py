"""The bodies of requests that end before a FastCGI backend has read them."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S
from harness.wire.fastcgi import ScriptRequest, read_request
from lb.proxy.backends.fastcgi import ORPHANS_MAX

CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = "unix:SOCKET"
protocol = "fastcgi"
outlier.errors = 0
[route.app]
upstream = "app"
fastcgi.root = "/srv"
response_timeout = "100ms"
"""
LARGE = "x" * 400_000  # This is more than a Unix socket holds.


@pytest.fixture
def busy_pool(tmp_path: Path) -> Iterator[socket.socket]:
    """The socket of a pool whose workers are all busy."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.bind(str(tmp_path / "s"))
        sock.listen(2 * ORPHANS_MAX)
        sock.settimeout(WAIT_TIMEOUT_S)
        yield sock


def accept_request(pool: socket.socket) -> ScriptRequest:
    with pool.accept()[0] as connection, connection.makefile("rb") as stream:
        connection.settimeout(WAIT_TIMEOUT_S)
        return read_request(stream.read)


def test_at_the_limit_large_bodies_are_refused_and_none_is_cut_short(
    daemon: Make, busy_pool: socket.socket
) -> None:
    one = daemon(CONFIG.replace("SOCKET", busy_pool.getsockname()), workers=1).start()

    def post(body: str) -> int:
        return one.ask("/", "POST", body=body).status

    with ThreadPoolExecutor(16) as threads:
        assert set(threads.map(post, [LARGE] * ORPHANS_MAX)) == {504}

    assert [post(LARGE), post("small")] == [503, 504]
    received = [accept_request(busy_pool) for _ in range(ORPHANS_MAX + 2)]
    assert [each.is_complete for each in received if each.variables] == [True] * (ORPHANS_MAX + 1)
    assert post(LARGE) == 504
