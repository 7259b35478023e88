"""
Three instances lose no writes while their store is killed and compacted.

`STORE_SECONDS` sets the duration for each kind of store.
"""

import os
import random
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic
from urllib.error import HTTPError

import pytest

from cluster.stores.fleet import Fleet, MemberAdmin, fleet
from cluster.stores.test_etcd import ask
from harness.daemons.daemon import until
from harness.store_servers import SERVERS, Server
from lb.cluster.stores import etcd, journal_replica, journal_snapshots, redis, zookeeper
from lb.registry.state import Registry, state_hash

SECONDS = float(os.environ.get("STORE_SECONDS", "60"))
BACKENDS = 200
WRITERS = 2 * journal_replica.DIRECT_ITEMS_MAX  # On each instance, so that they share entries.


class Writer:
    """Writes backends in turn, and records the acknowledged writes."""

    def __init__(self, node: MemberAdmin, number: int) -> None:
        self.done: dict[str, int] = {}  # The last acknowledged weight of each backend.
        self.maybe: dict[str, set[int]] = {}  # Later weights with an unknown outcome.
        self.answers = 0
        self._desk = node
        self._number = number
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        weight = 0
        while not self._end.is_set():
            weight += 1
            key = f"10.{self._number}.0.{weight % BACKENDS + 1}:80"
            body = {"weight": weight, "state": "disabled"}
            path = f"/v1/upstreams/app/backends/{key}"
            status = self._desk.ask("PUT", path, body).status
            if status in (200, 201):
                self.done[key] = weight
                self.maybe.pop(key, None)
                self.answers += 1
            elif status == 504:
                self.maybe.setdefault(key, set()).add(weight)

    def stop(self) -> None:
        self._end.set()
        self._thread.join()


def is_current(node: MemberAdmin) -> bool:
    return node.get("/v1/upstreams/app?consistent=true").status == 200


def registries(cluster: Fleet) -> list[Registry]:
    return [node.instance.store.registry for node in cluster.nodes.values()]


def strike(server: Server, rng: random.Random) -> None:
    """Inject one store fault."""
    what = rng.choice(("kill", "hold", "compact"))
    if what == "kill":
        server.kill()
        server.start()
    elif what == "hold":
        with server.held():
            threading.Event().wait(rng.uniform(0.1, 4.0))
    elif server.kind == "etcd":
        with suppress(HTTPError):  # The servers may still be electing a leader.
            revision = ask(server, "kv/range", key="eA==")["header"]["revision"]
            ask(server, "kv/compaction", revision=revision, physical=True)


@pytest.mark.long("injects faults for minutes")
@pytest.mark.timeout(SECONDS * 4 + 600)
@pytest.mark.parametrize("kind", SERVERS)
def test_no_acknowledged_write_is_lost(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal_snapshots, "SNAPSHOT_ENTRIES", 500)
    monkeypatch.setattr(journal_replica, "REQUEST_TIMEOUT_S", 4.5)
    monkeypatch.setattr(journal_replica, "DIRECT_APPEND_S", 0.5)
    for module in (etcd, redis, zookeeper):
        monkeypatch.setattr(module, "CALL_TIMEOUT_S", 2.0)
    rng = random.Random(7)
    with fleet(tmp_path, kind, "abc") as cluster:
        nodes = [*cluster.nodes.values()] * WRITERS
        writers = [Writer(node, number) for number, node in enumerate(nodes)]
        until_ = monotonic() + SECONDS
        try:
            while monotonic() < until_:
                threading.Event().wait(rng.uniform(0.5, 3.0))
                strike(cluster.server, rng)
        finally:
            for writer in writers:
                writer.stop()
        for node in cluster.nodes.values():
            until(partial(is_current, node), "it has all that was written")
        until(lambda: len({state_hash(each) for each in registries(cluster)}) == 1, "all are alike")
        backends = registries(cluster)[0].upstreams["app"].backends
        for writer in writers:
            assert writer.answers
            for key, weight in writer.done.items():
                assert backends[key].weight in {weight, *writer.maybe.get(key, ())}, key
        print(f"{kind}: {sum(writer.answers for writer in writers)} answered writes")
