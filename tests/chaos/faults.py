"""
The chaos faults ("strikes"), drawn in a seeded, shuffled order so that each one occurs.

A strike is a context manager: the fault lasts for the block and is repaired on exit. Each round has
one process fault and usually a concurrent network fault.
"""

from __future__ import annotations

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
from e2e.cluster_harness import Cluster, Instance, suspended

Strike = Callable[["Scene"], AbstractContextManager[None]]


class Wires(Protocol):
    """A network between members that can be partitioned: `Proxy`, or real interfaces."""

    def cut(self, frm: str, to: str) -> None:
        """Block traffic from one member to another."""

    def isolate(self, name: str, others: Iterable[str]) -> None:
        """Block traffic between one member and `others`."""

    def heal(self) -> None:
        """Unblock all traffic."""


@dataclass(slots=True)
class Scene:
    """The targets of faults. `fired` counts the faults that found a target."""

    group: Cluster
    proxy: Wires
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
def cut_off_the_leader(scene: Scene) -> Iterator[None]:
    """Isolate the leader in both directions. It must not return stale data."""
    leader = scene.leader()
    scene.proxy.isolate(leader.name, [each.name for each in scene.others(leader)])
    yield


@contextlib.contextmanager
def cut_off_anyone(scene: Scene) -> Iterator[None]:
    """Cut one member off, both ways."""
    victim = scene.anyone()
    scene.proxy.isolate(victim.name, [each.name for each in scene.others(victim)])
    yield


@contextlib.contextmanager
def cut_a_pair(scene: Scene) -> Iterator[None]:
    """Cut two members off from each other; a third still reaches both."""
    a, b = scene.rng.choice(scene.pairs())
    scene.proxy.cut(a, b)
    scene.proxy.cut(b, a)
    yield


@contextlib.contextmanager
def cut_one_way(scene: Scene) -> Iterator[None]:
    """Cut one direction of the link between two members."""
    scene.proxy.cut(*scene.rng.choice(scene.pairs()))
    yield


@contextlib.contextmanager
def deafen_the_leader(scene: Scene) -> Iterator[None]:
    """Block all traffic to the leader, but not from it."""
    leader = scene.leader()
    for other in scene.others(leader):
        scene.proxy.cut(other.name, leader.name)
    yield


def weather(change: Callable[[random.Random, Link], None]) -> Strike:
    """Return a fault that applies `change` to most links, with a random strength for each."""

    @contextlib.contextmanager
    def strike(scene: Scene) -> Iterator[None]:
        assert isinstance(scene.proxy, Proxy)
        pairs = scene.pairs()
        for frm, to in scene.rng.sample(pairs, len(pairs) - 1):
            scene.proxy.set(frm, to, lambda link: change(scene.rng, link))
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
def reset(scene: Scene) -> Iterator[None]:
    """Reset connections, some from each side."""
    assert isinstance(scene.proxy, Proxy)
    for frm, to in scene.proxy.connections():
        if scene.rng.random() < 0.7:
            scene.proxy.reset(frm, to)
    yield


# --- Process faults -----------------------------------------------------------------------------


@contextlib.contextmanager
def kill_the_leader(scene: Scene) -> Iterator[None]:
    """Kill the leader's whole instance, and start it again."""
    with _killed(scene.leader()):
        yield


@contextlib.contextmanager
def kill_anyone(scene: Scene) -> Iterator[None]:
    """Kill a whole instance, and start it again."""
    with _killed(scene.anyone()):
        yield


@contextlib.contextmanager
def _killed(victim: Instance) -> Iterator[None]:
    victim.end()
    yield
    victim.launch()


@contextlib.contextmanager
def kill_a_controller(scene: Scene) -> Iterator[None]:
    """Kill a controller; its supervisor starts another."""
    for pid in scene.leader().children("controller"):
        os.kill(pid, signal.SIGKILL)
    yield


@contextlib.contextmanager
def hold_the_leader(scene: Scene) -> Iterator[None]:
    """Pause the leader, so that it resumes with outdated state."""
    with contextlib.ExitStack() as stack:
        for pid in scene.leader().children("controller"):
            stack.enter_context(suspended(pid))
        yield


@contextlib.contextmanager
def hold_anyone(scene: Scene) -> Iterator[None]:
    """Pause a random controller."""
    with contextlib.ExitStack() as stack:
        for pid in scene.anyone().children("controller"):
            stack.enter_context(suspended(pid))
        yield


@contextlib.contextmanager
def stop_the_leader(scene: Scene) -> Iterator[None]:
    """Stop the leader gracefully, and start it again."""
    leader = scene.leader()
    leader.stop()
    yield
    leader.launch()


@contextlib.contextmanager
def hand_over(scene: Scene) -> Iterator[None]:
    """Request a leadership transfer."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        scene.leader().admin("/v1/cluster/transfer-leader", "POST", body={}, timeout=5.0)
    yield


@contextlib.contextmanager
def kill_two(scene: Scene) -> Iterator[None]:
    """Kill two instances: nothing can be written until one is back."""
    two = scene.rng.sample([each for each in scene.group if each.is_running], 2)
    with _killed(two[0]), _killed(two[1]):
        yield


NETWORK: dict[str, Strike] = {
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
PROCESSES: dict[str, Strike] = {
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


class Deck:
    """Deals the faults in shuffled order, and reshuffles once all have been used."""

    def __init__(self, strikes: dict[str, Strike], rng: random.Random) -> None:
        self._strikes = strikes
        self._rng = rng
        self._left: list[str] = []

    def draw(self) -> tuple[str, Strike]:
        """Return the next fault and its name."""
        if not self._left:
            self._left = list(self._strikes)
            self._rng.shuffle(self._left)
        name = self._left.pop()
        return name, self._strikes[name]
