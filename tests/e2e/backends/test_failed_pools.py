"""Running instances leave a pool that passes its health checks but serves nothing, and return to it."""

from contextlib import closing
from itertools import cycle
from pathlib import Path

import pytest

from e2e.backends.test_failover_tiers import HEALTH, SITE, await_only, config
from e2e.conftest import Make, MakeGroup
from harness.daemons.daemon import Backend, Daemon, under_load, until
from harness.daemons.php_fpm import php_pool, write_tree
from harness.daemons.programs import lb

UNAVAILABLE = "503 Service Unavailable"
PAGES = ("/cart", "/news", "/user")


def await_posts_at(one: Daemon, name: str) -> None:
    """Wait until one pool serves a POST, which is never retried, for every page."""
    pages = cycle(PAGES)

    def is_served() -> bool:
        one.ask(next(pages))
        answers = [one.ask(page, "POST", body="data") for page in PAGES]
        return all((each.status, each.text) == (200, name) for each in answers)

    until(is_served, f"responses from {name}")


@pytest.mark.core
def test_all_workers_leave_for_a_backup_and_the_events_say_why(daemon: Make) -> None:
    with closing(Backend("main")) as main, closing(Backend("spare")) as spare:
        backends = f'backends = ["{main.address}", {{ address = "{spare.address}", backup = true }}]\n'
        one = daemon(SITE.replace('failover = "standby"\n', backends + HEALTH), workers=2).start()
        await_posts_at(one, "main")
        with under_load(one.port) as load:
            main.status = UNAVAILABLE
            await_posts_at(one, "spare")
            await_only(load, "spare")
            until(lambda: "is ejected because it returns errors" in lb(one, "events").out, "the event")

            main.status = "200 OK"
            await_only(load, "main")
        assert "serves nothing while its standby works" in one.log()


def test_each_member_leaves_and_returns_by_itself(group: MakeGroup) -> None:
    with closing(Backend("main")) as main, closing(Backend("standby")) as standby:
        cluster = group(config([main], [standby], health=""), names="ab").start()
        first, second = cluster
        main.status = UNAVAILABLE

        await_posts_at(first, "standby")
        assert "serves nothing" not in second.log()
        await_posts_at(second, "standby")

        main.status = "200 OK"
        for member in cluster:
            await_posts_at(member, "main")


def test_a_backend_that_is_forced_up_keeps_its_pool(daemon: Make) -> None:
    with closing(Backend("main")) as main, closing(Backend("standby")) as standby:
        one = daemon(config([main], [standby]), workers=1).start()
        assert lb(one, "backend", "override", "shop", main.address, "up").status == 0
        main.status = UNAVAILABLE

        until(lambda: one.ask("/cart", "POST") and "serves nothing" in one.log(), "the verdict")

        assert one.ask("/cart", "POST").text == "main"


@pytest.mark.needs("php-fpm")
def test_a_php_pool_whose_scripts_all_fail_is_left(daemon: Make, tmp_path: Path) -> None:
    script = """<?php
        $master = explode(" ", file_get_contents("/proc/self/stat"))[3];
        http_response_code(file_exists("broken-$master") ? 500 : 200);
        echo $master;
    """
    root = write_tree(tmp_path / "www", {"index.php": script})
    with php_pool(tmp_path / "main") as main, php_pool(tmp_path / "standby") as standby:
        first = f'backends = "{main.address}"\nprotocol = "fastcgi"\nfiles = "{root}"\n'
        first += 'fallback = "/index.php"\n'
        text = f'{SITE}{first}[upstream.standby]\nbackends = "{standby.address}"\nprotocol = "fastcgi"\n'
        one = daemon(text, workers=1).start()
        await_posts_at(one, str(main.process.pid))

        (root / f"broken-{main.process.pid}").touch()
        await_posts_at(one, str(standby.process.pid))

        (root / f"broken-{main.process.pid}").unlink()
        await_posts_at(one, str(main.process.pid))
