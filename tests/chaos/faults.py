"""
The chaos faults ("strikes"), drawn in a seeded, shuffled order so that each one occurs.

A strike is a context manager: the fault lasts for the block and is repaired on exit. Each round has
one process fault and usually a concurrent network fault.
"""

import contextlib
import http.client
import os
import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol

from chaos.proxy import Link, Proxy
from harness.daemons.cluster import Cluster, Instance, suspended

FaultInjection = Callable[["FaultTargets"], AbstractContextManager[None]]


class PartitionableNetwork(Protocol):
    """A network between members that can be partitioned: `Proxy`, or real interfaces."""

    def cut(self, frm: str, to: str) -> None:
        """Block traffic from one member to another."""

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Block traffic between one member and `others`."""

    def heal(self) -> None:
        """Unblock all traffic."""


@dataclass(slots=True)
class FaultTargets:
    """The targets of faults. `fired` counts the faults that found a target."""

    group: Cluster
    proxy: PartitionableNetwork
    rng: random.Random
    fired: Counter[str]

    def anyone(self) -> Instance:
        """Return a random running instance."""
        return self.rng.choice([each for each in self.group if each.is_running])

    def leader(self) -> Instance:
        """Return the leader that any instance reports, or else a random instance."""
        for instance in self.group:
            with contextlib.suppress(OSError, http.client.HTTPException, ValueError, KeyError):
                if instance.is_running and instance.status()["role"] == "leader":
                    return instance
        return self.anyone()

    def others(self, instance: Instance) -> list[Instance]:
        """Return all other instances."""
        return [each for each in self.group if each is not instance]

    def pairs(self) -> list[tuple[str, str]]:
        """Return all directed pairs of members."""
        names = list(self.group.members)
        return [(a, b) for a in names for b in names if a != b]


# --- Network faults -----------------------------------------------------------------------------


@contextlib.contextmanager
def cut_off_the_leader(fault_targets: FaultTargets) -> Iterator[None]:
    """Isolate the leader in both directions. It must not return stale data."""
    leader = fault_targets.leader()
    fault_targets.proxy.isolate(leader.name, [each.name for each in fault_targets.others(leader)])
    yield


@contextlib.contextmanager
def cut_off_anyone(fault_targets: FaultTargets) -> Iterator[None]:
    """Cut one member off, both ways."""
    victim = fault_targets.anyone()
    fault_targets.proxy.isolate(victim.name, [each.name for each in fault_targets.others(victim)])
    yield


@contextlib.contextmanager
def cut_a_pair(fault_targets: FaultTargets) -> Iterator[None]:
    """Cut two members off from each other; a third still reaches both."""
    a, b = fault_targets.rng.choice(fault_targets.pairs())
    fault_targets.proxy.cut(a, b)
    fault_targets.proxy.cut(b, a)
    yield


@contextlib.contextmanager
def cut_one_way(fault_targets: FaultTargets) -> Iterator[None]:
    """Cut one direction of the link between two members."""
    fault_targets.proxy.cut(*fault_targets.rng.choice(fault_targets.pairs()))
    yield


@contextlib.contextmanager
def deafen_the_leader(fault_targets: FaultTargets) -> Iterator[None]:
    """Block all traffic to the leader, but not from it."""
    leader = fault_targets.leader()
    for other in fault_targets.others(leader):
        fault_targets.proxy.cut(other.name, leader.name)
    yield


def weather(change: Callable[[random.Random, Link], None]) -> FaultInjection:
    """Return a fault that applies `change` to most links, with a random strength for each."""

    @contextlib.contextmanager
    def strike(fault_targets: FaultTargets) -> Iterator[None]:
        assert isinstance(fault_targets.proxy, Proxy)
        pairs = fault_targets.pairs()
        for frm, to in fault_targets.rng.sample(pairs, len(pairs) - 1):
            fault_targets.proxy.set(frm, to, lambda link: change(fault_targets.rng, link))
        yield

    return strike


def delay(rng: random.Random, link: Link) -> None:
    link.delay, link.jitter = 0.05 * rng.random(), 0.2 * rng.random()


def slow(rng: random.Random, link: Link) -> None:
    link.pace = rng.choice((4_000.0, 20_000.0, 100_000.0))


def swap(rng: random.Random, link: Link) -> None:
    link.swaps = rng.randrange(1, 4)


def repeat(rng: random.Random, link: Link) -> None:
    link.repeats = rng.randrange(1, 4)


def spoil(rng: random.Random, link: Link) -> None:
    link.spoils = rng.randrange(1, 4)


@contextlib.contextmanager
def reset(fault_targets: FaultTargets) -> Iterator[None]:
    """Reset connections, some from each side."""
    assert isinstance(fault_targets.proxy, Proxy)
    for frm, to in fault_targets.proxy.connections():
        if fault_targets.rng.random() < 0.7:
            fault_targets.proxy.reset(frm, to)
    yield


# --- Process faults -----------------------------------------------------------------------------


@contextlib.contextmanager
def kill_the_leader(fault_targets: FaultTargets) -> Iterator[None]:
    """Kill the leader's whole instance, and start it again."""
    with _killed(fault_targets.leader()):
        yield


@contextlib.contextmanager
def kill_anyone(fault_targets: FaultTargets) -> Iterator[None]:
    """Kill a whole instance, and start it again."""
    with _killed(fault_targets.anyone()):
        yield


@contextlib.contextmanager
def _killed(victim: Instance) -> Iterator[None]:
    victim.end()
    yield
    victim.launch()


@contextlib.contextmanager
def kill_a_controller(fault_targets: FaultTargets) -> Iterator[None]:
    """Kill a controller; its supervisor starts another."""
    for pid in fault_targets.leader().children("controller"):
        os.kill(pid, signal.SIGKILL)
    yield


@contextlib.contextmanager
def hold_the_leader(fault_targets: FaultTargets) -> Iterator[None]:
    """Pause the leader, so that it resumes with outdated state."""
    with contextlib.ExitStack() as stack:
        for pid in fault_targets.leader().children("controller"):
            stack.enter_context(suspended(pid))
        yield


@contextlib.contextmanager
def hold_anyone(fault_targets: FaultTargets) -> Iterator[None]:
    """Pause a random controller."""
    with contextlib.ExitStack() as stack:
        for pid in fault_targets.anyone().children("controller"):
            stack.enter_context(suspended(pid))
        yield


@contextlib.contextmanager
def stop_the_leader(fault_targets: FaultTargets) -> Iterator[None]:
    """Stop the leader gracefully, and start it again."""
    leader = fault_targets.leader()
    leader.stop()
    yield
    leader.launch()


@contextlib.contextmanager
def hand_over(fault_targets: FaultTargets) -> Iterator[None]:
    """Request a leadership transfer."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        fault_targets.leader().admin("/v1/cluster/transfer-leader", "POST", body={}, timeout=5.0)
    yield


@contextlib.contextmanager
def kill_two(fault_targets: FaultTargets) -> Iterator[None]:
    """Kill two instances: nothing can be written until one is back."""
    two = fault_targets.rng.sample([each for each in fault_targets.group if each.is_running], 2)
    with _killed(two[0]), _killed(two[1]):
        yield


NETWORK: dict[str, FaultInjection] = {
    "leader cut off": cut_off_the_leader,
    "member cut off": cut_off_anyone,
    "pair cut": cut_a_pair,
    "one way cut": cut_one_way,
    "leader deaf": deafen_the_leader,
    "frames late": weather(delay),
    "links slow": weather(slow),
    "records swapped": weather(swap),
    "records repeated": weather(repeat),
    "records spoilt": weather(spoil),
    "connections reset": reset,
}
PROCESSES: dict[str, FaultInjection] = {
    "leader killed": kill_the_leader,
    "member killed": kill_anyone,
    "controller killed": kill_a_controller,
    "leader held": hold_the_leader,
    "controller held": hold_anyone,
    "leader stopped": stop_the_leader,
    "leadership handed over": hand_over,
    "two killed": kill_two,
}
# Faults that must actually have affected traffic.
ON_THE_WIRE = ("cut", "delayed", "slowed", "reordered", "repeated", "spoilt", "reset")


class FaultSchedule:
    """Deals the faults in shuffled order, and reshuffles once all have been used."""

    def __init__(self, strikes: dict[str, FaultInjection], rng: random.Random) -> None:
        self._strikes = strikes
        self._rng = rng
        self._left: list[str] = []

    def draw(self) -> tuple[str, FaultInjection]:
        """Return the next fault and its name."""
        if not self._left:
            self._left = list(self._strikes)
            self._rng.shuffle(self._left)
        name = self._left.pop()
        return name, self._strikes[name]
