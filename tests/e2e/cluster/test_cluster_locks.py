"""Locks in a real cluster: a run-once cron job, waiters across leader loss, and fencing."""

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import config_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import Backend, HttpResponse, until

DOCS = Path(__file__).parents[3] / "docs/guides/clustering.md"
WAIT_TIMEOUT_S = 90.0


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Cluster]:
    with running(Cluster(tmp_path_factory.mktemp("three"), config_of(farm[:1]))) as made:
        yield made


def take(instance: Instance, name: str, owner: str, wait: str = "0s") -> HttpResponse:
    body = {"owner": owner, "ttl": "5s"}
    return instance.admin(f"/v1/locks/{name}?wait={wait}", "PUT", body=body, timeout=WAIT_TIMEOUT_S)


def give_up(instance: Instance, name: str, token: int) -> HttpResponse:
    return instance.admin(f"/v1/locks/{name}?token={token}", "DELETE", timeout=WAIT_TIMEOUT_S)


def holder(instance: Instance, name: str) -> dict[str, Any]:
    response = instance.admin(f"/v1/locks/{name}")
    return dict(response.json()) if response.status == 200 else {}


def test_the_cron_job_of_the_docs_runs_once(three: Cluster, tmp_path: Path) -> None:
    """The job starts on three machines simultaneously, and on one whose clock is behind."""
    [line] = re.findall(r"^0 2 \* \* \* +(lb lock run .*)$", DOCS.read_text(), re.MULTILINE)
    ran = tmp_path / "ran"
    line = line.replace("/usr/local/bin/backup", f"sh -c 'echo $LB_LOCK_TOKEN >> {ran}'")
    assert "--hold 5m" in line
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    output_file = tmp_path / "said"

    def cron(instance: Instance) -> subprocess.Popen[bytes]:
        env = {"PATH": path, "LB_ADMIN": f"127.0.0.1:{instance.admin_port}"}
        with open(output_file, "ab") as out:
            return subprocess.Popen(
                ["sh", "-c", line], env=env, stdout=out, stderr=out, start_new_session=True
            )

    def ended() -> list[int]:
        return [job.returncode for job in jobs if job.poll() is not None]

    jobs = [cron(each) for each in three]
    try:
        until(lambda: ran.exists() and ran.read_text(), "one of them runs it")
        jobs.append(cron(three["b"]))
        until(lambda: len(ended()) == 3, "the others find it taken")
        assert ended() == [8, 8, 8]
        assert len(ran.read_text().split()) == 1
        assert output_file.read_text() == ""
    finally:
        for job in jobs:  # The first job has finished but still holds the lock.
            if job.poll() is None:
                os.killpg(job.pid, signal.SIGKILL)
            job.wait(WAIT_TIMEOUT_S)


def test_lock_queue_survives_leader_loss(three: Cluster) -> None:
    """The new leader serves the waiters on surviving instances in order."""
    leader = three.leader()
    one, two = three.followers()
    token = take(one, "line", "first").json()["token"]
    with ThreadPoolExecutor(2) as waiters:
        second = waiters.submit(take, two, "line", "second", "60s")
        until(lambda: len(holder(one, "line")["waiting"]) == 1, "the second stands in line")
        third = waiters.submit(take, one, "line", "third", "60s")
        until(lambda: len(holder(one, "line")["waiting"]) == 2, "the third stands in line")

        leader.end()
        until(lambda: one.admin("/v1/locks/line", "PUT", body={"token": token}).status == 200, "")
        assert not second.done(), "a new leader gives the holder its whole time"
        assert give_up(one, "line", token).status == 200
        response = second.result()
        assert response.status == 201, response.text
        assert response.json()["owner"] == "second"
        assert not third.done()
        # The second holder neither releases nor renews the lock.
        assert third.result().json()["token"] > response.json()["token"] > token
    leader.start()
    three.wait_formed()


class FencedResource:
    """A resource that stores a set as a whole. With `fenced`, it rejects old fencing tokens."""

    def __init__(self, *, fenced: bool) -> None:
        self.items: frozenset[str] = frozenset()
        self.writes = 0
        self._fenced = fenced
        self._newest = 0
        self._lock = threading.Lock()

    def write(self, items: frozenset[str], token: int) -> bool:
        with self._lock:
            if self._fenced and token < self._newest:
                return False
            self._newest = max(self._newest, token)
            self.items = items
            self.writes += 1
            return True

    def sleep_through(self, writes: int) -> None:
        """Wait until other clients have made the given number of writes."""
        awake = self.writes + writes
        until(lambda: self.writes >= awake, "the lock passes to the next holder", WAIT_TIMEOUT_S)


def add(
    instance: Instance, fenced_resource: FencedResource, lock: str, item: str, *, sleeps: bool = False
) -> str:
    """Read, optionally pause, and write the set under a lock; retry until accepted."""
    while True:
        response = take(instance, lock, item, "60s")
        assert response.status == 201, response.text
        token = response.json()["token"]
        seen = fenced_resource.items
        if sleeps:
            fenced_resource.sleep_through(2)
        sleeps = False
        done = fenced_resource.write(seen | {item}, token)
        give_up(instance, lock, token)
        if done:
            return item


def add_all(three: Cluster, fenced_resource: FencedResource, lock: str) -> set[str]:
    """Run three clients that each pause once while the others continue; return their additions."""
    slept = [threading.Event() for _ in range(3)]

    def work(number: int) -> set[str]:
        instance, observed = three["abc"[number]], set()
        for sleeper, over in enumerate(slept):
            if sleeper == number:
                try:
                    observed.add(add(instance, fenced_resource, lock, f"{number} slept", sleeps=True))
                finally:
                    over.set()
            while not over.is_set():
                observed.add(add(instance, fenced_resource, lock, f"{number}.{len(observed)}"))
        return observed

    with ThreadPoolExecutor(3) as pool:
        return set[str]().union(*pool.map(work, range(3)))


def test_fencing_loses_no_update_when_a_lock_expires_mid_write(three: Cluster) -> None:
    fenced, bare = FencedResource(fenced=True), FencedResource(fenced=False)
    with ThreadPoolExecutor(2) as pool:
        safe = pool.submit(add_all, three, fenced, "fenced")
        unsafe = pool.submit(add_all, three, bare, "bare")
        observed, results = safe.result(), unsafe.result()
    assert fenced.items == observed
    assert results - bare.items, "without it the lock alone loses some"
