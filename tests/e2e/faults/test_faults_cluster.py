"""
Faults in a three-member cluster: slow or full disks, clock jumps, a removed `[cluster]`.

Traffic continues throughout, and no acknowledged write is lost.
"""

import contextlib
import os
import re
import signal
import statistics
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.conftest import MakeGroup, config_of
from harness.daemons.cluster import Cluster, Instance, running
from harness.daemons.daemon import ROOT, WAIT_TIMEOUT_S, Backend, Load, copy_of_package, under_load, until
from harness.needs import program
from harness.tested_build import IMPORT_PATH
from lb.cluster.transport.handshake import PROTOCOL

UNUSED = "127.0.0.1:9"
DISK_MIB = 96  # Two segments and the reserve take 48 MiB.
BULKY = [f"10.9.9.{number}:80" for number in range(60)]  # Their labels total half a megabyte.
FILL_TIMEOUT_S = 120.0  # Time for enough such writes to fill a segment.
SLOW_S = 0.3  # Duration of one sync on a slow disk.
HOUR = 3600

pytestmark = pytest.mark.needs("root")


@pytest.fixture(scope="module")
def lasting(tmp_path_factory: pytest.TempPathFactory, farm: list[Backend]) -> Iterator[Cluster]:
    """A cluster in which each member has its own disk and wall clock."""
    made = Cluster(tmp_path_factory.mktemp("three"), config_of(farm))
    with contextlib.ExitStack() as stack:
        for each in made:
            each.data_dir.mkdir(mode=0o700)
            size = f"size={DISK_MIB}m,mode=700"
            subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", str(each.data_dir)], check=True)
            stack.callback(subprocess.run, ["umount", "-l", str(each.data_dir)], check=True)
            set_clock(each, 0)
            each.environ |= {
                "PYTHONPATH": f"{ROOT / 'tests/soak/stepped_clock'}{os.pathsep}{IMPORT_PATH}",
                "LB_CLOCK_OFFSET_FILE": str(clock_file(each)),
            }
        yield stack.enter_context(running(made))


@pytest.fixture
def three(lasting: Cluster) -> Cluster:
    return lasting.restore_all()


@contextlib.contextmanager
def in_use(cluster: Cluster) -> Iterator[list[Load]]:
    """Keep all instances under light load, and check that no request fails."""
    with contextlib.ExitStack() as stack:
        under = [stack.enter_context(under_load(each.port, clients=2)) for each in cluster]
        yield under
        for load in under:
            load.wait_for_more(10)
    assert [load.failures for load in under] == [[], [], []]


def write(instance: Instance, key: str = UNUSED, **expected: int) -> int:
    """Write to a backend that receives no traffic, and return the status."""
    return instance.put(key, state="disabled", timeout=8.0, **expected).status  # type: ignore[arg-type]


# --- Disks ----------------------------------------------------------------------------------------


@contextlib.contextmanager
def slow_disk(*instances: Instance) -> Iterator[None]:
    """Delay every sync call of these instances' controllers."""
    tracer = program("strace")
    delay = f"inject=fsync,fdatasync:delay_exit={int(SLOW_S * 1e6)}"
    fixed = [tracer, "-f", "-e", "trace=fsync,fdatasync", "-e", delay, "-o", "/dev/null"]
    tracers = [
        subprocess.Popen([*fixed, "-p", str(each.controller())], stderr=subprocess.PIPE, text=True)
        for each in instances
    ]
    try:
        for each in tracers:
            assert each.stderr is not None
            assert "attached" in each.stderr.readline()
        yield
    finally:
        for each in tracers:
            each.send_signal(signal.SIGINT)  # The tracer detaches on SIGINT.
            each.communicate(timeout=WAIT_TIMEOUT_S)


def test_slow_disks_delay_writes_only_if_a_quorum_is_slow(three: Cluster) -> None:
    """Two fast members suffice. If all are slow, only writes are affected."""
    leader = three.leader()
    term = leader.status()["term"]
    with in_use(three):
        with slow_disk(three.followers()[0]):
            took = []
            for weight in range(1, 10):
                began = time.monotonic()
                assert write(leader, weight=weight) in (200, 201)
                took.append(time.monotonic() - began)
            assert statistics.median(took) < SLOW_S, f"the slow member delays writes: {took}"
        with slow_disk(*three):
            for each in three:
                began = time.monotonic()
                assert write(each, weight=10 + ord(each.name)) == 200
                assert time.monotonic() - began > SLOW_S
                assert each.backends()[UNUSED]["weight"] == 10 + ord(each.name)
    assert three.leader().status()["term"] == term, "no election for it"


def fill(instance: Instance) -> None:
    """Take all the free space on a member's disk."""
    with open(instance.data_dir / "filler", "ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(b"x" * (1 << 16))


@contextlib.contextmanager
def filled(*instances: Instance) -> Iterator[None]:
    """Fill these members' disks, and free them afterwards, so that a failure spares the next test."""
    try:
        for each in instances:
            fill(each)
        yield
    finally:
        for each in instances:
            (each.data_dir / "filler").unlink(missing_ok=True)


def write_much(instance: Instance) -> int:
    """Write half a megabyte of incompressible data, and return the status."""
    edits = {key: {"labels": {f"label-{n}": os.urandom(125).hex() for n in range(32)}} for key in BULKY}
    path = "/v1/upstreams/app"
    return instance.admin(path, "PATCH", body={"backends": edits}, timeout=15.0).status


def reported_full(instance: Instance) -> set[str]:
    """Return the members with a full disk. One may use up its reserve before the others need theirs."""
    detail = instance.cluster_view()["detail"]
    nearly = re.findall(r"([a-z, ]+): the disk of instance.data_dir is nearly full", detail)
    completely = re.findall(r"(\w+(?:, \w+)*) cannot apply changes until the disk of its \S+ has", detail)
    return {name.strip() for names in nearly + completely for name in names.split(",")}


def write_until_full(cluster: Cluster, *members: Instance) -> None:
    """Write until the cluster knows that these disks are full, which each notices at its next segment."""
    names = {each.name for each in members}

    def write_and_check() -> bool:
        for each in members:
            if each.name not in reported_full(each):
                fill(each)  # Compaction frees space, which may be enough for the next segment.
        # While a leader with a full disk transfers leadership, writes fail or have an unknown outcome.
        assert write_much(cluster.leader()) in (200, 503, 504)
        return all(reported_full(each) == names for each in cluster)

    until(write_and_check, lambda: f"{[each.cluster_view()['detail'] for each in cluster]}", FILL_TIMEOUT_S)


def is_write_refused_for_the_disk(cluster: Cluster) -> bool:
    """Check that a write does not succeed. Return whether the reason is a disk, and not a new leader."""
    response = cluster.leader().put(UNUSED, state="disabled", weight=2)
    assert response.status in (503, 504), response.text
    return response.status == 503 and "disk" in response.text


def test_full_disks_move_leadership_and_then_reject_writes(three: Cluster) -> None:
    """A leader with a full disk transfers leadership. If all disks are full, writes fail."""
    for key in BULKY:
        assert write(three["a"], key) in (200, 201)
    controllers = [each.controller() for each in three]
    first = three.leader()
    with in_use(three):
        with filled(first):
            write_until_full(three, first)
            until(lambda: three.leader() is not first, lambda: f"another leader\n{three.log()}")
            until(lambda: write(first, weight=1) in (200, 201), lambda: f"goes on\n{three.log()}")
            with filled(*(each for each in three if each is not first)):
                write_until_full(three, *three)
                until(lambda: is_write_refused_for_the_disk(three), "a write that is refused")
                for each in three:
                    assert each.admin("/v1/upstreams/app").status == 200
                    assert each.admin("/readyz").status == 200
        three.wait_on_all(lambda each: "disk" not in each.cluster_view()["detail"], "there is room again")
        until(lambda: write(three["b"], weight=3) in (200, 201), "writes succeed again")
    three.wait_on_all(lambda each: each.backends()[UNUSED]["weight"] == 3, "what was written last")
    assert [each.controller() for each in three] == controllers, "no controller crashed"


# --- Clocks ---------------------------------------------------------------------------------------


def clock_file(instance: Instance) -> Path:
    return instance.directory / "clock"


def set_clock(instance: Instance, offset: int) -> None:
    """Step an instance's wall clock, leaving its monotonic clock unchanged."""
    new = instance.directory / "clock.new"
    new.write_text(f"{offset:+d}\n")
    new.replace(clock_file(instance))


def stamp(instance: Instance) -> float:
    """Make a write, and return its timestamp from the leader's clock."""
    weight = int(time.monotonic() * 10) % 900 + 1
    assert write(instance, weight=weight) == 200
    return float(instance.backends()[UNUSED]["changed"]["at"])


def test_wall_clock_jumps_do_not_affect_timers(three: Cluster) -> None:
    """Leases, elections and health checks use the monotonic clock."""
    until(lambda: write(three["a"]) in (200, 201), "a write after the disks of the last test have room")
    leader = three.leader()
    term = leader.status()["term"]
    lease = three["b"].put("10.9.8.1:80", state="disabled", ttl="15s")
    assert lease.status == 201, lease.text
    leased = time.monotonic()
    with in_use(three):
        for offset in (HOUR, -HOUR, 0):
            set_clock(leader, offset)
            until(lambda offset=offset: abs(stamp(leader) - time.time() - offset) < 60, "the clock change")  # type: ignore[misc]
            assert "10.9.8.1:80" in leader.backends()
        for each in three.followers():
            set_clock(each, HOUR)
        assert write(three.followers()[0], weight=999) == 200
        three.wait_on_all(lambda each: each.backends()[UNUSED]["weight"] == 999, "the write")
        assert three.leader() is leader
        assert leader.status()["term"] == term
        assert time.monotonic() - leased > 15.0 or "10.9.8.1:80" in leader.backends()
        until(lambda: "10.9.8.1:80" not in leader.backends(), "the lease expires", 40.0)
        assert time.monotonic() - leased > 14.0
        instance = three.followers()[0]
        until(lambda: stamp(instance) - time.time() > HOUR - 60, "the clock change")
        path = f"/v1/upstreams/app/backends/{UNUSED}?for=2s"
        assert instance.admin(path, "PATCH", body={"weight": 1000}).status == 200
        assert instance.backends()[UNUSED]["until"] - time.time() > HOUR - 60
        until(lambda: instance.backends()[UNUSED]["weight"] < 1000, "the temporary weight expires")
    for each in three:
        set_clock(each, 0)


# --- Files ----------------------------------------------------------------------------------------


def test_removing_the_cluster_section_takes_effect_at_restart(three: Cluster) -> None:
    """After the restart, the instance serves its last known state and commits nothing."""
    victim = three.followers()[0]
    others = [each for each in three if each is not victim]
    whole = victim.config
    cluster_start, listener = whole.index("[cluster]"), whole.index("[listener.")
    assert write(victim, weight=4) in (200, 201)
    with in_use(three):
        victim.write(whole[:cluster_start] + whole[listener:])
        response = victim.admin("/v1/config/reload", "POST")
        assert response.status == 200, response.text
        assert "cluster" in response.text, "the response reports that a restart is needed"
        assert write(victim, weight=5) == 200, "a member as before"
    assert victim.stop() == 0
    victim.start()
    with in_use(three):
        assert victim.backends()[UNUSED]["weight"] == 5
        reply = victim.put(UNUSED, state="disabled", weight=6)
        assert reply.status == 503, reply.text
        assert write(others[0], weight=7) == 200, "two of three are enough"
        assert victim.backends()[UNUSED]["weight"] == 5
    assert victim.stop() == 0
    victim.write(whole)
    victim.start()
    three.wait_formed()
    three.wait_on_all(lambda each: each.backends()[UNUSED]["weight"] == 7, "it knows what it missed")


# --- Versions -------------------------------------------------------------------------------------

HANDSHAKE = Path("lb/cluster/transport/handshake.py")
SPOKEN = f"PROTOCOL: Final = {PROTOCOL}"
NEWER = PROTOCOL[1] + 1


def test_mixed_builds_work_unless_their_protocols_are_incompatible(
    group: MakeGroup, farm: list[Backend], tmp_path: Path
) -> None:
    """Different builds replicate. A member with an unsupported protocol gets an error."""
    package = copy_of_package(tmp_path)
    handshake = package / HANDSHAKE
    text = handshake.read_text()
    handshake.write_text(text + "# Another build.\n")
    three = group(config_of(farm))
    other = three["c"]
    other.environ["PYTHONPATH"] = str(package)
    three.start()
    assert write(other) == 201
    three.wait_on_all(lambda each: UNUSED in each.backends(), "written by the newer, known to all")
    assert other.stop() == 0
    assert SPOKEN in text
    handshake.write_text(text.replace(SPOKEN, f"PROTOCOL: Final = {NEWER, NEWER}"))
    other.start()
    until(
        lambda: f"supports peer protocol {NEWER}" in other.log(),
        lambda: f"the refusal is logged\n{three.log()}",
    )
    with in_use(three):
        assert write(three["a"], weight=7) == 200
        assert other.put(UNUSED, state="disabled", weight=8).status == 503
        assert other.backends()[UNUSED]["weight"] == 1
