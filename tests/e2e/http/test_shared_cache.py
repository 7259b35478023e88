"""The workers of a real instance share one cache, which survives their deaths and stays correct."""

import http.client
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from e2e.conftest import Make
from harness.daemons.daemon import Daemon, until
from harness.daemons.programs import lb
from harness.wire.cache import MINUTE, counting_script
from harness.wire.proxy import Connection, Origin, response

CONFIG = """
[cache]
memory = "%s"
[listener.web]
address = "127.0.0.1:{port}"
[route.all]
upstream = "app"
cache = true
[upstream.app]
backends = ["%s"]
"""
PAGES = [Random(number).randbytes((300, 20_000, 150_000)[number % 3] + number) for number in range(120)]


def serve_pages(connection: Connection, _: int) -> None:
    while (request := connection.request()) is not None:
        number = request.split(b" ")[1][1:]
        connection.send(response(PAGES[int(number)], MINUTE, b"X-Page: " + number))


class Visitors:
    """Clients that request random pages over new connections, and verify each response."""

    def __init__(self, instance: Daemon) -> None:
        self.hits = 0
        self.wrong: list[int] = []
        self.stop = threading.Event()
        self._port = instance.port

    def run(self, seed: int) -> None:
        rng = Random(seed)
        while not self.stop.is_set():
            number = rng.randrange(rng.choice([10, len(PAGES)]))
            client = http.client.HTTPConnection("127.0.0.1", self._port, timeout=0.5)
            try:
                client.request("GET", f"/{number}")
                reply = client.getresponse()
                if reply.status == 503:  # A worker that was stopped may shed load.
                    continue
                if (reply.getheader("X-Page"), reply.read()) != (str(number), PAGES[number]):
                    self.wrong.append(number)
                self.hits += "; hit;" in reply.getheader("Cache-Status", "")
            except http.client.IncompleteRead as error:
                if not PAGES[number].startswith(error.partial):
                    self.wrong.append(number)
            except ConnectionError, TimeoutError:
                continue  # The request reached the killed or stopped worker.
            finally:
                client.close()

    def await_hits(self, count: int) -> None:
        target = self.hits + count
        until(lambda: self.hits >= target, "more hits")


@contextmanager
def visitors(instance: Daemon) -> Iterator[Visitors]:
    clients = Visitors(instance)
    threads = [threading.Thread(target=clients.run, args=(seed,)) for seed in range(6)]
    for thread in threads:
        thread.start()
    try:
        yield clients
    finally:
        clients.stop.set()
        for thread in threads:
            thread.join()


def test_every_body_is_right_while_workers_are_killed_and_stopped(daemon: Make) -> None:
    with Origin(serve_pages) as origin:
        instance = daemon(CONFIG % ("3MiB", origin.address), workers=3).start()  # The ring wraps often.
        with visitors(instance) as clients:
            for pid in instance.workers():
                clients.await_hits(100)
                os.kill(pid, signal.SIGSTOP)
                clients.await_hits(15)
                os.kill(pid, signal.SIGCONT)
                clients.await_hits(100)
                os.kill(pid, signal.SIGKILL)
            instance.write(CONFIG % ("2MiB", origin.address))
            assert lb(instance, "reload").status == 0
            clients.await_hits(200)
    assert clients.wrong == []


def cache_blocks(instance: Daemon) -> int:
    """Return the number of blocks that are allocated to the shared cache."""
    [path] = [fd for fd in Path(f"/proc/{instance.supervisor}/fd").iterdir() if is_cache(fd)]
    return path.stat().st_blocks


def is_cache(fd: Path) -> bool:
    try:
        return "lb-cache" in os.readlink(fd)
    except FileNotFoundError:
        return False


def test_responses_and_purges_outlive_the_workers_and_the_controller(daemon: Make) -> None:
    def shown(path: str) -> set[str]:
        return {instance.ask(path).text for _ in range(12)}

    def is_cached_in_all_workers() -> bool:
        return lb(instance, "explain", "GET", f"http://127.0.0.1:{instance.port}/kept").out.count("hit:") == 2

    with Origin(counting_script(MINUTE)) as origin:
        instance = daemon(CONFIG % ("8MiB", origin.address)).start()
        assert lb(instance, "cache", "purge", "--path", "/").status == 0  # It must not be applied again.
        assert [shown(path) for path in ("/kept", "/local", "/everywhere")] == [{"1"}, {"2"}, {"3"}]
        assert lb(instance, "cache", "purge", "--path", "/local", "--local").status == 0
        assert lb(instance, "cache", "purge", f"http://127.0.0.1:{instance.port}/everywhere").status == 0

        for pid in (instance.controller(), *instance.workers()):
            os.kill(pid, signal.SIGKILL)
        until(is_cached_in_all_workers, "a hit in both new workers")
        assert [shown(path) for path in ("/kept", "/local", "/everywhere")] == [{"1"}, {"4"}, {"5"}]

        assert cache_blocks(instance)
        instance.write(instance.config.replace("cache = true", ""))
        assert lb(instance, "reload").status == 0
        assert cache_blocks(instance) == 0
