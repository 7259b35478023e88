"""The Retry-After of a running instance's errors."""

import socket
from concurrent.futures import ThreadPoolExecutor

from e2e.conftest import Make
from harness.daemons.daemon import WAIT_TIMEOUT_S
from harness.waiting import until


def test_retry_after_grows_in_all_workers_until_a_backend_answers(daemon: Make) -> None:
    with socket.socket() as backend, ThreadPoolExecutor() as pool:
        backend.bind(("127.0.0.1", 0))
        backend.settimeout(WAIT_TIMEOUT_S)
        config = f"""
            [listener.web]
            address = "127.0.0.1:{{port}}"
            [upstream.app]
            backends = "127.0.0.1:{backend.getsockname()[1]}"
        """
        instance = daemon(config, workers=2).start()

        def wait_s() -> int:
            return int(instance.ask().headers["Retry-After"])

        assert wait_s() == 1
        until(lambda: wait_s() >= 3, "a longer pause")
        assert min(wait_s() for _ in range(8)) >= 3

        backend.listen()
        page = pool.submit(instance.ask)
        with backend.accept()[0] as connection:
            backend.close()
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
            assert page.result().status == 204

        until(lambda: wait_s() < 3, "a new outage")
