"""
Four members share a rate limit and have disk caches, while faults overlap with an operator's routine work.

In each round, one member is dead, cut off or short of disk space, and one is reloaded, upgraded or restarted.
Clients use all members throughout, and these statements must hold:

- Every request to a running member succeeds, and every byte belongs to the version that the ETag names.
- A member never serves a version after it has confirmed the purge, or if it was stopped during the purge.
- A greedy client stays within the documented bound, and a client within the rate gets no 429.
- A learner replaces a dead voter, and no acknowledged change is lost.
"""

import http.client
import re
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count, product
from pathlib import Path
from random import Random
from threading import Event, Thread
from time import monotonic
from typing import NamedTuple

import pytest

from chaos.proxy import Proxy
from e2e.cluster.test_cluster_rate_limits import Client, wait_for_counts
from e2e.cluster.test_cluster_voters import impatient_version, start, wait_for_voters
from e2e.faults.test_faults_cluster import BULKY, DISK_MIB, filled, write_until_full
from e2e.http.test_cache_restarts import indexes, stop
from e2e.http.test_disk_cache_faults import NOISE, keep_pace
from harness.daemons.cluster import Cluster, Instance
from harness.daemons.daemon import TOKEN, WAIT_TIMEOUT_S, until
from harness.daemons.programs import lb
from harness.wire.proxy import Connection, Origin, response

pytestmark = pytest.mark.needs("root")

NAMES = "abcd"
RATE, BURST = 5, 2
# The debt that is documented for the members together, and the burst that the client may have saved.
SLACK = len(NAMES) * (BURST + RATE) + BURST
CLIENT_PAUSE_S = 0.05  # With this pause, a greedy client sends each member more than the rate.
PIECE, PIECE_PAUSE_S = 64 * 1024, 0.01
PATHS = [f"/files/{size}/{number}" for size in ("small", "large") for number in range(4)]
FAULTS = ["dead voter", "partition", "full cache disk", "full data disk"]
OPERATIONS = ["reload", "upgrade", "restart"]
NODE = 'shutdown_delay = "0s"\ndrain_timeout = "30s"\ncache_dir = "cache"'
CONFIG = f"""
[cache]
disk = "8MiB"
[listener.web]
address = "127.0.0.1:{{port}}"
trusted_proxies = "127.0.0.1"
[upstream.files]
backends = "%s"
[upstream.app]  # It has no traffic, and takes the operator's changes.
backends = "127.0.0.1:9"

[route.files]
path = "/files/"
upstream = "files"
cache = true

[route.limited]
path = "/limited"
respond.status = 204
plugins = {{ use = "rate_limit", rate = "{RATE}/s", burst = {BURST} }}

[route.address]
path = "/address"
respond.status = 204
plugins = {{ use = "rate_limit", rate = "1/h", burst = 5 }}

[route.marker]
path = "/marker"
respond.status = 204
plugins = {{ use = "rate_limit", rate = "1/h", burst = 1000, send_headers = "always" }}

[route.edition]
path = "/edition"
respond = {{ status = 200, body = "edition 0" }}
"""

Ask = Callable[[Instance, Random], None]  # Sends a member one request, and checks the response.


class Round(NamedTuple):
    """A fault and an operation. With `is_same_member`, the operation is on the faulty member if that runs."""

    fault: str
    operation: str
    is_same_member: bool


def content(path: str, version: int) -> bytes:
    start = Random(f"{path} {version}").randrange(1024**2)
    return NOISE[start : start + (2_000 if "small" in path else Random(path).randrange(100_000, 600_000))]


class Files:
    """A backend script that sends the current version of each file, slowly enough for fills to overlap."""

    def __init__(self) -> None:
        self.versions: Counter[str] = Counter()

    def __call__(self, connection: Connection, _: int) -> None:
        while (request := connection.request()) is not None:
            path = request.decode().split()[1]
            version = self.versions[path]
            data = response(content(path, version), b'ETag: "%d"' % version, b"Cache-Control: max-age=3600")
            for at in range(0, len(data), PIECE):
                connection.send(data[at : at + PIECE])
                keep_pace(PIECE_PAUSE_S)


class Visitors:
    """
    The clients, which check each response.

    Attributes:
        oldest: The oldest version that a member may serve, by its name and the path.
        runs: A number for the current run of each member that is running, by name.
        seen: The numbers of hits, of admitted and limited requests, and of downloads from each member.
    """

    def __init__(self, cluster: Cluster, rng: Random) -> None:
        self.oldest: Counter[tuple[str, str]] = Counter()
        self.runs = dict.fromkeys(NAMES, 0)
        self.seen: Counter[str] = Counter()
        self.problems: list[str] = []
        self._closed = Event()
        clients: list[tuple[Ask, list[Instance], float]] = []
        clients += [(self._download, [each], CLIENT_PAUSE_S) for each in cluster]
        clients += [(self._exceed_the_rate, [each], CLIENT_PAUSE_S) for each in cluster]
        clients += [(self._keep_to_the_rate, list(cluster), 1 / RATE)]
        self._threads = [Thread(target=self._run, args=(*each, Random(rng.random()))) for each in clients]
        for each in self._threads:
            each.start()

    def close(self) -> None:
        self._closed.set()
        for each in self._threads:
            each.join(WAIT_TIMEOUT_S)

    def wait_for_more(self) -> None:
        """Wait until each running member has probably been asked for each file."""
        goals = {name: self.seen[name] + 2 * len(PATHS) for name in self.runs}
        until(lambda: self.problems or all(self.seen[name] >= goals[name] for name in goals), "downloads")
        assert not self.problems

    def _run(self, ask: Ask, members: list[Instance], pause_s: float, rng: Random) -> None:
        while not self._closed.wait(pause_s):
            member = rng.choice(members)
            run = self.runs.get(member.name)
            try:
                ask(member, rng)
            except (OSError, http.client.HTTPException) as error:
                if run is not None and self.runs.get(member.name) == run:
                    self.problems.append(f"{member.name}: {error!r}")
            except AssertionError as error:
                self.problems.append(f"{member.name}: {error}")

    def _download(self, member: Instance, rng: Random) -> None:
        path = rng.choice([*PATHS, f"/files/large/new-{rng.random()}"])  # The new files cause evictions.
        oldest, start = self.oldest[member.name, path], rng.randrange(2_000)
        reply = member.ask(path, fields=rng.choice([{}, {}, {"Range": f"bytes={start}-"}]))
        assert reply.status in (200, 206), f"{path}: {reply.text}"
        version = int(reply.headers["ETag"].strip('"'))
        assert version >= oldest, f"{path}: the purged version {version} has returned"
        is_right = reply.body == content(path, version)[start if reply.status == 206 else 0 :]
        assert is_right, f"{path}: wrong bytes"
        self.seen[member.name] += 1
        self.seen["hit"] += "; hit" in reply.headers.get("Cache-Status", "")

    def _exceed_the_rate(self, member: Instance, _: Random) -> None:
        status = member.ask("/limited", fields={"X-Forwarded-For": "192.0.2.1"}).status
        assert status in (204, 429)
        self.seen["admitted" if status == 204 else "limited"] += 1

    def _keep_to_the_rate(self, member: Instance, _: Random) -> None:
        assert member.ask("/limited", fields={"X-Forwarded-For": "192.0.2.2"}).status == 204


class Trial:
    """The faults, the operator's work, and the checks that follow each round."""

    def __init__(
        self, cluster: Cluster, network: Proxy, files: Files, visitors: Visitors, rng: Random
    ) -> None:
        self._cluster, self._network, self._files = cluster, network, files
        self._visitors, self._rng = visitors, rng
        self._acknowledged: set[str] = set()
        self._purged: Counter[str] = Counter()  # The versions below these have an acknowledged purge.
        self._numbers = count(1)

    def play(self, round_: Round) -> None:
        cluster, rng, seen = self._cluster, self._rng, self._visitors.seen
        names = sorted(wait_for_voters(cluster)) if round_.fault == "dead voter" else list(NAMES)
        victim = cluster[rng.choice([*names, cluster.leader().name])]
        target, desk = rng.sample([each for each in cluster if each is not victim], 2)
        if round_.is_same_member and round_.fault != "dead voter":
            target = victim
        print(f"{round_}: the fault is on {victim.name}, and the operation on {target.name}")
        began, admitted = monotonic(), seen["admitted"]
        with self._fault(round_.fault, victim):
            until(partial(self._make_changes, desk), cluster.log)
            self._visitors.wait_for_more()
            getattr(self, f"_{round_.operation}")(target, desk)
            self._visitors.wait_for_more()
            until(partial(self._make_changes, desk), cluster.log)
        self._check_recovery(desk)
        # Only a member that is cut off has a limit of its own. One that starts again has a new burst.
        limits = 2 if round_.fault == "partition" else 1
        assert seen["admitted"] - admitted <= limits * RATE * (monotonic() - began) + SLACK + 2 * BURST
        self._check_shared_limit(target, victim if victim is not target else desk)

    @contextmanager
    def _fault(self, fault: str, victim: Instance) -> Iterator[None]:
        if fault == "dead voter":
            del self._visitors.runs[victim.name]
            victim.end()
            until(lambda: not victim.is_running)  # `end` cannot wait for an upgraded supervisor.
            wait_for_voters(self._cluster)
            yield
            self._start(victim)
        elif fault == "partition":
            self._network.isolate(victim.name, NAMES.replace(victim.name, ""))
            yield
            self._network.heal()
        elif fault == "full cache disk":
            filler = victim.directory / "cache" / "filler"
            until(partial(has_full_cache_disk, victim, filler), victim.log)
            yield
            filler.unlink()
        else:
            with filled(victim):
                write_until_full(self._cluster, victim)
                yield

    def _make_changes(self, desk: Instance) -> bool:
        """Add a backend, and replace and purge two files. Return whether all of that was acknowledged."""
        key = f"192.0.2.3:{next(self._numbers)}"
        if desk.put(key, state="disabled").status != 201:
            return False
        self._acknowledged.add(key)
        for path in self._rng.sample(PATHS, 2):
            self._files.versions[path] += 1
            confirmed = purge_everywhere(desk, path)
            if confirmed is None:
                return False
            self._purged[path] = self._files.versions[path]
            stopped = set(NAMES) - self._visitors.runs.keys()
            self._forbid(path, confirmed | stopped)
        return True

    def _forbid(self, path: str, names: set[str]) -> None:
        for name in names:
            self._visitors.oldest[name, path] = self._purged[path]

    def _reload(self, member: Instance, _: Instance) -> None:
        edition = f"edition {next(self._numbers)}"
        member.write(re.sub(r"edition \d+", edition, member.config))
        result = lb(member, "reload")
        assert result.status == 0, result.err
        assert member.ask("/edition").text == edition

    def _upgrade(self, member: Instance, desk: Instance) -> None:
        purges = Thread(target=self._make_changes, args=(desk,))
        purges.start()
        result = lb(member, "upgrade")
        purges.join()
        assert result.status == 0, result.err + member.log()
        member.wait_upgraded()

    def _restart(self, member: Instance, desk: Instance) -> None:
        del self._visitors.runs[member.name]
        stop(member)
        self._make_changes(desk)  # There may be no quorum.
        self._start(member)

    def _start(self, member: Instance) -> None:
        member.start()
        self._visitors.runs[member.name] = next(self._numbers)

    def _check_recovery(self, desk: Instance) -> None:
        until(lambda: purge_everywhere(desk, "/none") == set(NAMES), self._cluster.log)
        for path in PATHS:
            self._forbid(path, set(NAMES))
        for member in self._cluster:
            assert self._acknowledged <= member.backends().keys()
            until(lambda: not indexes(member), member.log)  # noqa: B023  # It is called at once.
        wait_for_voters(self._cluster)
        self._visitors.wait_for_more()

    def _check_shared_limit(self, one: Instance, other: Instance) -> None:
        for sender, receiver in ((one, other), (other, one)):
            wait_for_counts(sender, receiver)
            client = Client()
            assert client.admitted(sender) == 5
            wait_for_counts(sender, receiver)
            assert client.admitted(receiver) == 0


def purge_everywhere(desk: Instance, path: str) -> set[str] | None:
    """Return the members that an operator would trust to have purged a path, or None if the purge failed."""
    reply = desk.admin("/v1/cache/purges?wait=all", "POST", body={"path": path})
    if reply.status >= 300:
        return None
    return set(NAMES).difference(reply.json()["behind"], reply.json()["unreachable"])


def has_full_cache_disk(member: Instance, filler: Path) -> bool:
    """Take the space that the cache has freed, and return whether the member has raised the alarm."""
    with filler.open("ab", buffering=0) as file, suppress(OSError):
        while True:
            file.write(bytes(PIECE))
    return "cache-disk" in member.admin("/v1/status").text


@contextmanager
def own_disk(directory: Path, mebibytes: int) -> Iterator[None]:
    directory.mkdir()
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={mebibytes}m,mode=700", "tmpfs", directory], check=True
    )
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", directory], check=True)


def run_trial(workdir: Path, rng: Random, rounds: list[Round]) -> None:
    with ExitStack() as stack:
        files, network = Files(), stack.enter_context(closing(Proxy(workdir)))
        config = CONFIG % stack.enter_context(Origin(files)).address
        cluster = Cluster(workdir, config, NAMES, network=network, node=NODE, token=TOKEN)
        for each in cluster:
            stack.enter_context(own_disk(each.data_dir, DISK_MIB))
            stack.enter_context(own_disk(each.directory / "cache", 16))
        stack.callback(cluster.end)
        leader, *_ = start(cluster, impatient_version(workdir))
        for key in BULKY:
            assert leader.put(key, state="disabled").status == 201
        visitors = stack.enter_context(closing(Visitors(cluster, rng)))
        trial = Trial(cluster, network, files, visitors, rng)
        for each_round in rounds:
            trial.play(each_round)

        assert re.search("cache: restored [1-9]", cluster.log(100_000)), "no restart has kept a response"
        assert visitors.seen["hit"] > sum(visitors.seen[name] for name in NAMES) / 3
        assert visitors.seen["limited"] > visitors.seen["admitted"]
        print(visitors.seen)
    assert not visitors.problems


def test_each_fault_with_one_operation(tmp_path: Path) -> None:
    rounds = [
        Round("dead voter", "restart", is_same_member=False),
        Round("partition", "restart", is_same_member=True),
        Round("full cache disk", "upgrade", is_same_member=True),
        Round("full data disk", "reload", is_same_member=True),
    ]
    run_trial(tmp_path, Random(0), rounds)


@pytest.mark.long("tries 24 combinations of a fault and an operation")
@pytest.mark.parametrize("seed", range(3))
def test_each_fault_with_every_operation(tmp_path: Path, seed: int) -> None:
    rng, rounds = Random(seed), [Round(*each) for each in product(FAULTS, OPERATIONS, (False, True))]
    rng.shuffle(rounds)
    run_trial(tmp_path, rng, rounds)
