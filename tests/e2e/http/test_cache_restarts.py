"""A disk cache survives a graceful stop, and starts empty if there is any doubt."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import monotonic

import pytest

from e2e.conftest import Make, MakeGroup
from e2e.http.test_cache_upgrades import (
    PAGES,
    Site,
    await_rollback,
    fill,
    is_cached,
    purge,
    site,
    start_doomed_upgrade,
    upgrade,
    versions,
)
from e2e.http.test_disk_cache import paused_download
from e2e.lifecycle.test_upgrade import change, of
from harness.daemons.daemon import Daemon, copy_of_package, is_alive, until
from harness.wire.cache import body_files
from lb.proxy.cache.disk_files import INDEX_FILE
from lb.supervisor.shutdown import SHUTDOWN_MARGIN_S

__all__ = ["site"]

NO_DELAY = 'shutdown_delay = "0s"'


def indexes(instance: Daemon) -> list[Path]:
    return list(instance.directory.rglob(INDEX_FILE))


def stop(instance: Daemon, number: signal.Signals = signal.SIGTERM) -> None:
    instance.send(number)
    until(lambda: not is_alive(instance.supervisor), "the supervisor's exit")
    instance.wait()


def start(instance: Daemon) -> None:
    """Start an instance, and wait until it has restored or discarded its cache."""
    instance.start()
    until(lambda: not indexes(instance), instance.log)


def test_restart_keeps_all_but_the_purged_and_changed_responses(daemon: Make, site: Site) -> None:
    dropped = ("/purged", "/local", "/changed", "/large/purged")
    instance = daemon(site.config(), node=NO_DELAY).start()
    purge(instance, "/")  # It must not be applied again.
    fill(instance, *PAGES, *dropped, "/later")
    purge(instance, "/purged")
    purge(instance, "/large/purged")
    purge(instance, "/local", local=True)
    instance.ask("/changed", "POST")
    for _ in range(2):
        stop(instance)
        start(instance)
    purge(instance, "/later")

    until(lambda: len(body_files(instance.directory)) == 1, "the removal of the purged file")
    assert versions(instance, *PAGES, *dropped, "/later") == [1, 1, 2, 2, 2, 2, 2]


def test_restart_keeps_variants_revalidations_and_ages(daemon: Make, site: Site) -> None:
    def variant(language: str) -> int:
        return int(instance.ask("/varied/large", fields={"X-Language": language}).text.strip())

    instance = daemon(site.config(), node=NO_DELAY).start()
    fill(instance, "/small")
    stored_at = monotonic()
    assert [variant(each) for each in ("de", "en", "fr")] == [1, 2, 3]
    until(lambda: is_cached(instance, "/varied/large", **{"X-Language": "fr"}))
    until(lambda: "x-new" in instance.ask("/brief/large").headers, "a revalidation")
    assert versions(instance, "/brief/unvalidated") == [1]
    stop(instance)
    stopped_at = monotonic()
    until(lambda: monotonic() > stopped_at + 3, "the responses to age")
    start(instance)

    age_s = int(monotonic() - stored_at)
    assert int(instance.ask("/small").headers["age"]) >= age_s
    assert not is_cached(instance, "/brief/unvalidated")
    assert [variant(each) for each in ("fr", "de", "en")] == [3, 1, 2]
    assert is_cached(instance, "/brief/large")
    revalidated = instance.ask("/brief/large")
    assert (revalidated.headers["x-new"], len(revalidated.body)) == ("1", 3_000_000)


def test_kept_response_is_not_served_to_a_request_with_credentials(daemon: Make, site: Site) -> None:
    instance = daemon(site.config(), node=NO_DELAY).start()
    fill(instance, "/small")
    stop(instance)
    start(instance)
    assert is_cached(instance, "/small")
    assert not is_cached(instance, "/small", Cookie="session=ann")


def test_restart_after_an_upgrade_keeps_the_cache(daemon: Make, site: Site) -> None:
    instance = daemon(site.config(), node=NO_DELAY).start()
    fill(instance, *PAGES)
    upgrade(instance)
    until(lambda: "the old workers have exited" in instance.log(), instance.log)
    stop(instance)
    start(instance)
    assert versions(instance, *PAGES) == [1, 1]


@pytest.mark.parametrize("supervisor", ["alive", "killed"])
def test_write_that_an_old_worker_finishes_after_the_stop_is_not_lost(
    daemon: Make, site: Site, supervisor: str
) -> None:
    instance = daemon(site.config(), workers=1, node=NO_DELAY).start()
    fill(instance, "/held")
    old = instance.supervisor
    with ThreadPoolExecutor() as threads:
        write = threads.submit(instance.ask, "/held", "POST")
        until(site.is_holding.is_set, "the write to reach the backend")
        instance.send(signal.SIGUSR2)
        instance.wait_upgraded()
        until(lambda: "upgrade: done" in instance.log(), instance.log)
        if supervisor == "killed":
            os.kill(old, signal.SIGKILL)
            until(lambda: "the old workers have exited" in instance.log(), instance.log)
        instance.send(signal.SIGTERM)
        until(lambda: not is_alive(instance.supervisor), "the supervisor's exit")
        site.may_answer.set()
        assert write.result().status == 200
    instance.wait()
    start(instance)
    assert versions(instance, "/held") == [2]


@pytest.mark.parametrize(("number", "is_saved"), [(signal.SIGWINCH, True), (signal.SIGKILL, False)])
def test_stop_after_a_rollback_saves_the_cache_unless_workers_may_be_left(
    daemon: Make, site: Site, tmp_path: Path, number: signal.Signals, is_saved: bool
) -> None:
    package = copy_of_package(tmp_path)
    instance = daemon(site.config(), workers=1, environ=of(package), node=NO_DELAY).start()
    os.kill(start_doomed_upgrade(instance, package), number)
    await_rollback(instance)
    fill(instance, "/small")
    stop(instance)
    assert bool(indexes(instance)) is is_saved


def test_files_stay_while_a_download_delays_the_stop(daemon: Make, site: Site) -> None:
    instance = daemon(site.config(), workers=1, node=NO_DELAY).start()
    fill(instance, "/large", "/large/other")
    with paused_download(instance, "/large") as download:
        purge(instance, "/unrelated")  # It asks for a sweep.
        instance.send(signal.SIGTERM)
        began = monotonic()
        until(lambda: monotonic() > began + 2.5, "the time of that sweep")
        download.read()
    instance.wait()
    start(instance)
    assert versions(instance, "/large", "/large/other") == [1, 1]


@pytest.mark.heavy
@pytest.mark.parametrize(
    "doubt", ["crash", "immediate stop", "damage", "used index", "format", "clock", "memory", "no disk"]
)
def test_any_doubt_empties_the_cache(daemon: Make, site: Site, tmp_path: Path, doubt: str) -> None:
    package = copy_of_package(tmp_path) if doubt in ("format", "clock") else None
    instance = daemon(site.config(), workers=1, environ=of(package) if package else {}, node=NO_DELAY).start()
    fill(instance, *PAGES)
    if doubt == "crash":
        instance.end()
    else:
        stop(instance, signal.SIGQUIT if doubt == "immediate stop" else signal.SIGTERM)
    if doubt == "damage":
        [index] = indexes(instance)
        index.write_bytes(index.read_bytes().replace(b"max-age=600", b"max-age=900", 1))
    elif doubt == "used index":
        [index] = indexes(instance)
        content = index.read_bytes()
        start(instance)
        instance.end()
        index.write_bytes(content)
    elif package and doubt == "format":
        change(package, "ipc/cache_format.py", new='CACHE_FORMAT = "another"\n')
    elif package:
        change(package, "support/wall_clock.py", old="time.time()", new="time.time() - 5")
    elif doubt == "memory":
        instance.write(site.config().replace("[cache]", '[cache]\nmemory = "32MiB"'))
    elif doubt == "no disk":
        instance.write(site.config("0B"))
    start(instance)

    until(lambda: not body_files(instance.directory), "the removal of the file")
    assert versions(instance, *PAGES) == [2, 2]
    is_unsaved = doubt in ("crash", "immediate stop")
    until(lambda: ("the last run did not save it" in instance.log()) is is_unsaved, instance.log)


def test_changed_file_and_changed_route_are_not_served(daemon: Make, site: Site) -> None:
    route = '[route.%s]\npath = "/moved"\nupstream = "app"\ncache = true\n'
    instance = daemon(site.config() + route % "old", node=NO_DELAY).start()
    fill(instance, *PAGES, "/moved")
    stop(instance)
    [file] = body_files(instance.directory)
    with file.open("r+b") as content:
        content.write(b"7")
    instance.write(site.config() + route % "new")
    start(instance)
    assert versions(instance, *PAGES, "/moved") == [1, 2, 2]


def test_memory_cache_writes_nothing_to_the_disk(daemon: Make, site: Site) -> None:
    instance = daemon(site.config("0B"), node=NO_DELAY).start()
    fill(instance, "/small")
    stop(instance)
    assert not indexes(instance)


def test_member_serves_kept_responses_only_after_it_has_caught_up(group: MakeGroup, site: Site) -> None:
    cluster = group(site.config(), workers=1, node=NO_DELAY).start()
    member, *others = cluster
    dropped = ("/purged", "/large/purged", "/local", "/changed")
    fill(member, *PAGES, *dropped, "/hinted", "/refetched")
    stop(member)
    purge(others[0], "/purged")
    purge(others[0], "/large/purged")
    others[0].ask("/hinted", "POST")  # The member misses this hint.
    for each in others:
        stop(each)

    member.launch()
    purge(member, "/local", local=True)
    member.ask("/changed", "POST")
    began = monotonic()

    def has_waited_for_sweeps() -> bool:
        assert not any(is_cached(member, path) for path in (*PAGES, *dropped))
        return monotonic() > began + 3

    until(has_waited_for_sweeps)
    assert versions(member, "/refetched") == [2]
    cluster.restore_all()
    until(lambda: not indexes(member), member.log)

    assert versions(member, *PAGES, *dropped, "/refetched") == [1, 1, 2, 2, 2, 2, 2]


def test_hanging_disk_delays_neither_the_start_nor_the_stop(daemon: Make, site: Site, tmp_path: Path) -> None:
    package = copy_of_package(tmp_path)
    instance = daemon(site.config(), workers=1, environ=of(package), node=NO_DELAY).start()
    fill(instance, *PAGES)
    stop(instance)
    hang = "verify_index = save_index = lambda *_: __import__('threading').Event().wait()\n"
    change(package, "proxy/cache/kept_index.py", new=hang)

    instance.start()
    assert versions(instance, *PAGES) == [2, 2]
    began = monotonic()
    stop(instance)
    assert monotonic() - began < SHUTDOWN_MARGIN_S
    assert "the controller did not stop in time" in instance.log()
