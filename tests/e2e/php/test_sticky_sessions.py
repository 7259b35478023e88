"""PHP keeps its sessions on one server, and eight workers must never send a client to another."""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from e2e.conftest import Make
from harness.daemons.daemon import Daemon, until
from harness.daemons.php_fpm import php_pool, write_tree

pytestmark = pytest.mark.needs("php-fpm")

USERS, PARALLEL = 4, 6
CONFIG = """
[listener.web]
address = "127.0.0.1:{port}"
[upstream.app]
backends = BACKENDS
protocol = "fastcgi"
health = { type = "tcp", timeout = "5s", interval = "5s" }
limits = { requests_per_backend = 2, queue_timeout = "60s" }
[route.app]
upstream = "app"
fastcgi.root = "ROOT"
plugins = [{ use = "sticky", secret = "kq3Zr8wYt1Lm5Xc7Vb9N" }]
"""
# The process ID of a pool's master gives each pool its own session directory, as on separate machines.
SCRIPT = """<?php
$pool = explode(' ', file_get_contents('/proc/self/stat'))[3];
@mkdir(__DIR__ . "/../sessions-$pool");
session_save_path(__DIR__ . "/../sessions-$pool");
session_start();
if (isset($_GET['user'])) $_SESSION['user'] = $_GET['user'];
session_write_close();
usleep(100000);
echo $_SESSION['user'] ?? 'logged out';
"""


class User:
    """A logged-in browser, which loads pages that need more requests at once than a pool has workers."""

    def __init__(self, one: Daemon, name: str) -> None:
        self.one, self.name, self.pages = one, name, 0
        cookies = one.ask(f"/?user={name}").headers.get_all("Set-Cookie", [])
        self.headers = {"Cookie": "; ".join(each.partition(";")[0] for each in cookies)}

    def browse(self, stop: threading.Event) -> None:
        with ThreadPoolExecutor(PARALLEL) as threads:
            while not stop.is_set():
                for got in threads.map(lambda _: self.one.ask("/", fields=self.headers), range(PARALLEL)):
                    assert (got.status, got.text, got.headers["Set-Cookie"]) == (200, self.name, None)
                self.pages += 1


def test_no_session_is_lost_through_full_pools_reloads_and_an_upgrade(daemon: Make, tmp_path: Path) -> None:
    config = CONFIG.replace("ROOT", str(write_tree(tmp_path / "www", {"index.php": SCRIPT})))
    stop = threading.Event()
    with (
        php_pool(tmp_path / "a") as a,
        php_pool(tmp_path / "b") as b,
        php_pool(tmp_path / "c") as c,
        ThreadPoolExecutor(USERS) as threads,
    ):
        one = daemon(config.replace("BACKENDS", str([a.address, b.address])), workers=8).start()
        users = [User(one, f"user{number}") for number in range(USERS)]
        browsing = [threads.submit(user.browse, stop) for user in users]

        def wait_for_pages() -> None:
            goal = sum(user.pages for user in users) + 2 * USERS
            until(lambda: sum(user.pages for user in users) >= goal or any(each.done() for each in browsing))

        try:
            wait_for_pages()
            larger = config.replace("BACKENDS", str([c.address, b.address, a.address]))
            for changed in (
                larger,
                larger.replace('"5s"', '"6s"').replace('"sticky"', '"sticky", max_age = "1h"'),
            ):
                one.write(changed)
                assert one.admin("/v1/config/reload", "POST", body={}).status == 200
                wait_for_pages()
            one.send(signal.SIGUSR2)
            one.wait_upgraded()
            wait_for_pages()
        finally:
            stop.set()
        for each in browsing:
            each.result()
