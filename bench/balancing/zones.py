"""
Measure how many requests cross zones, and what the preference for the own zone costs in latency.

    .venv/bin/python bench/balancing/zones.py --lb out/compiled/venv/bin/lb [SITUATION ...]

Two clusters of three members run side by side, one with `[zones]` and one without. Each has its own backends,
and both get the same requests at the same moments, so a busy machine affects them alike. A backend sleeps for
the duration that the request names, plus a millisecond if the request has crossed zones.

The exit status is 1 if a target is missed, and 2 if the machine was too busy for a verdict on the latency.
"""

import argparse
import asyncio
import contextlib
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Final, Literal, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from clustering.cluster_fixtures import Accord, running
from clustering.table import percentile
from common.proxy_configs import add_lb_argument, free_port, run_script
from common.raw_client import Connection, request

ZONES: Final = "abc"  # Each zone has one member of the same name.
WARM_UP_S: Final = 5.0
PATIENCE_S: Final = 5.0
ROUND_TRIP_S: Final = 0.001  # Between two zones.
SIGMA: Final = 0.5  # The durations are log-normal.
SLOWDOWN: Final = 10
NO_RESPONSE: Final = 0  # As a status, a timeout or a lost connection.
# With zones, the failures may be this multiple of those without, plus this fraction of the requests.
FAILURES_FACTOR: Final = 1.5
FAILURES_MARGIN: Final = 0.003


@dataclass(frozen=True)
class Situation:
    """
    A load and its targets.

    Attributes:
        slots: The requests on which each backend works at once. Others wait.
        load: The fraction of all slots that the traffic keeps busy.
        mean_s: The mean duration of a request.
        crossing_max: The target for the fraction of the requests that cross zones.
        p50_max, p99_max: The targets for the latency, relative to the cluster without zones.
        backends: The number of backends in each zone.
        traffic: The relative number of requests that each member receives.
        fault: What happens to the first zone's backends after the warm-up.
    """

    slots: int
    load: float
    mean_s: float
    crossing_max: float
    p50_max: float = 1.15
    p99_max: float = 1.35
    backends: tuple[int, int, int] = (1, 1, 1)
    traffic: tuple[int, int, int] = (1, 1, 1)
    fault: Literal["none", "fails", "slow"] = "none"


SITUATIONS: Final = {
    "even-4-slots": Situation(4, 0.6, 0.1, crossing_max=0.25),
    "even-60-slots": Situation(60, 0.6, 0.5, crossing_max=0.25),
    "even-short-requests": Situation(8, 0.3, 0.025, crossing_max=0.25),
    "one-busy-member": Situation(16, 0.75, 0.2, crossing_max=0.55, traffic=(8, 1, 1)),
    "backends-4-4-1": Situation(4, 0.7, 0.2, crossing_max=0.45, backends=(4, 4, 1)),
    "one-slot": Situation(1, 0.5, 0.03, crossing_max=0.5, p50_max=1.25, p99_max=1.5),
    "local-backend-fails": Situation(8, 0.4, 0.1, crossing_max=0.55, fault="fails"),
    "local-backend-is-slow": Situation(8, 0.4, 0.1, crossing_max=0.55, p99_max=1.6, fault="slow"),
}


class Arrival(NamedTuple):
    """A request that reaches the member in `zone`, `at` seconds after the start."""

    at: float
    zone: str
    duration_s: float


class Outcome(NamedTuple):
    """What a client got, and how long it waited."""

    status: int
    seconds: float


class Figures(NamedTuple):
    """The results of one cluster in one situation. `crossing` is a fraction of the backends' requests."""

    crossing: float
    p50_s: float
    p99_s: float
    failures: int


def network_of(zone: str) -> str:
    """Return the first three bytes of a zone's loopback addresses."""
    return f"127.0.{ZONES.index(zone) + 1}"


class Backend:
    """Serves `/SITUATION/ZONE/SECONDS/PHASE`, and counts the requests of the phase `measured`."""

    def __init__(self, situation: Situation, zone: str, number: int) -> None:
        self.host, self.port = f"{network_of(zone)}.{number + 1}", free_port()
        self.requests = self.crossed = 0
        self._situation = situation
        self._zone = zone
        self._slots = asyncio.Semaphore(situation.slots)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the requests of one connection."""
        ended = OSError, asyncio.IncompleteReadError, asyncio.CancelledError
        with contextlib.suppress(*ended), contextlib.closing(writer):
            while True:
                path = (await reader.readuntil(b"\r\n\r\n")).split()[1].decode()
                writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % await self._work(path))

    async def _work(self, path: str) -> int:
        probe = self._zone, str(self._situation.mean_s), "probe"  # Outlier detection asks for "/".
        zone, seconds, phase = path.split("/")[2:] or probe
        if phase == "measured":
            self.requests += 1
            self.crossed += zone != self._zone
        fault = self._situation.fault if phase != "warm-up" and self._zone == ZONES[0] else "none"
        if fault != "fails":
            async with self._slots:
                await asyncio.sleep(float(seconds) * (SLOWDOWN if fault == "slow" else 1))
        if zone != self._zone:
            await asyncio.sleep(ROUND_TRIP_S)
        return 500 if fault == "fails" else 200


class Testbed(Accord):
    """A cluster with a route and its own backends for each situation, and the clients of its members."""

    def __init__(self, workdir: Path, lb: str, names: Sequence[str], *, has_zones: bool) -> None:
        self.backends = {name: list(_backends_for(SITUATIONS[name])) for name in names}
        self._idle: dict[str, list[Connection]] = {zone: [] for zone in ZONES}
        lines = ["[zones]", *(f'{zone} = "{network_of(zone)}.0/24"' for zone in ZONES)] if has_zones else []
        for name, backends in self.backends.items():
            lines += f"[route.{name}]", f'path = "/{name}/"', f'upstream = "{name}"'
            lines += f"[upstream.{name}]", f"backends = {[f'{each.host}:{each.port}' for each in backends]}"
        super().__init__(workdir, lb, "\n".join(lines), ZONES)
        for zone in ZONES if has_zones else ():
            path = workdir / f"{zone}.toml"
            path.write_text(path.read_text().replace("[instance]", f'[instance]\nzone = "{zone}"'))

    async def send(self, name: str, arrival: Arrival) -> Outcome:
        """Send one request of the situation `name`."""
        phase = "measured" if arrival.at > WARM_UP_S else "warm-up"
        started, idle = time.monotonic(), self._idle[arrival.zone]
        connection = idle.pop() if idle else await Connection.open(self.listener_ports[arrival.zone])
        path = f"/{name}/{arrival.zone}/{arrival.duration_s:.4f}/{phase}"
        try:
            status, _ = await connection.ask(request("GET", path), PATIENCE_S)
        except OSError:
            status = NO_RESPONSE
        if status == 200:
            idle.append(connection)
        else:
            connection.close()
        return Outcome(status, time.monotonic() - started)

    def close_clients(self) -> None:
        """Close the idle connections, which would time out during a later situation."""
        for idle in self._idle.values():
            while idle:
                idle.pop().close()

    def figures(self, name: str, outcomes: Sequence[Outcome]) -> Figures:
        """Summarise a situation. A quick error does not count as a quick response."""
        backends = self.backends[name]
        seconds = [each.seconds for each in outcomes if each.status in (200, NO_RESPONSE)] or [inf]
        return Figures(
            crossing=sum(each.crossed for each in backends) / max(1, sum(each.requests for each in backends)),
            p50_s=percentile(seconds, 0.5),
            p99_s=percentile(seconds, 0.99),
            failures=sum(each.status != 200 for each in outcomes),
        )


def _backends_for(situation: Situation) -> Iterator[Backend]:
    for zone, count in zip(ZONES, situation.backends, strict=True):
        for number in range(count):
            yield Backend(situation, zone, number)


def arrivals(situation: Situation, seconds: float, rng: random.Random) -> Iterator[Arrival]:
    """Yield the requests of the warm-up and of `seconds` more, as a Poisson process."""
    rate = situation.load * situation.slots * sum(situation.backends) / situation.mean_s
    at = 0.0
    while (at := at + rng.expovariate(rate)) < WARM_UP_S + seconds:
        [zone] = rng.choices(ZONES, situation.traffic)
        yield Arrival(at, zone, situation.mean_s * rng.lognormvariate(-(SIGMA**2) / 2, SIGMA))


def missed_targets(situation: Situation, plain: Figures, zoned: Figures, requests: int) -> list[str]:
    """Return the names of the targets that the cluster with zones has missed."""
    is_met = {
        "crossing": zoned.crossing <= situation.crossing_max,
        "p50": zoned.p50_s <= situation.p50_max * plain.p50_s,
        "p99": zoned.p99_s <= situation.p99_max * plain.p99_s,
        "failures": zoned.failures <= FAILURES_FACTOR * plain.failures + FAILURES_MARGIN * requests,
    }
    return [name for name, met in is_met.items() if not met]


async def measure(name: str, testbeds: Sequence[Testbed], seconds: float, seed: int) -> int:
    """Play one situation on the clusters without and with zones, print its row, and return an exit status."""
    situation, rng = SITUATIONS[name], random.Random(f"{seed} {name}")
    measured: dict[Testbed, list[asyncio.Task[Outcome]]] = {each: [] for each in testbeds}
    start, delays_s = time.monotonic(), []
    async with asyncio.TaskGroup() as group:
        for arrival in arrivals(situation, seconds, rng):
            await asyncio.sleep(start + arrival.at - time.monotonic())
            delays_s.append(time.monotonic() - start - arrival.at)
            for testbed in rng.sample(testbeds, len(testbeds)):
                task = group.create_task(testbed.send(name, arrival))
                if arrival.at > WARM_UP_S:
                    measured[testbed].append(task)
    for testbed in testbeds:
        testbed.close_clients()
    plain, zoned = (each.figures(name, [task.result() for task in measured[each]]) for each in testbeds)
    requests = len(measured[testbeds[0]])
    missed = missed_targets(situation, plain, zoned, requests)
    # A late generator sends bursts, and its backends keep their slots for too long.
    is_late = percentile(delays_s, 0.95) > situation.mean_s / 2
    if is_late:
        missed = [each for each in missed if each == "crossing"]
    cells = (
        name,
        f"{plain.crossing:.0%}",
        f"{zoned.crossing:.0%} ({situation.crossing_max:.0%})",
        f"{zoned.p50_s / plain.p50_s:.2f} ({situation.p50_max})",
        f"{zoned.p99_s / plain.p99_s:.2f} ({situation.p99_max})",
        f"{plain.failures}, {zoned.failures} of {requests}",
        f"missed {', '.join(missed)}" if missed else "the machine was too busy" if is_late else "met",
    )
    print(f"| {' | '.join(cells)} |", flush=True)
    return 1 if missed else 2 if is_late else 0


async def measure_all(names: Sequence[str], testbeds: Sequence[Testbed], seconds: float, seed: int) -> int:
    """Run the backends, print the table, and return the exit status."""
    print("| Situation | Crossing without zones | With zones | p50 ratio | p99 ratio | Failures | Targets |")
    print("|---|--:|--:|--:|--:|--:|---|", flush=True)
    with contextlib.ExitStack() as stack:
        for backend in (each for testbed in testbeds for name in names for each in testbed.backends[name]):
            server = await asyncio.start_server(backend.serve, backend.host, backend.port, backlog=512)
            stack.callback(server.close)
        statuses = [await measure(name, testbeds, seconds, seed) for name in names]
    return 1 if 1 in statuses else max(statuses)


def main() -> int:
    """Run the selected situations, and return the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").strip().splitlines()[0])
    add_lb_argument(parser)
    parser.add_argument("situations", nargs="*", help=f"by default, all of: {', '.join(SITUATIONS)}")
    parser.add_argument("--seconds", type=float, default=30.0, help="the length of each situation")
    parser.add_argument("--seed", type=int, default=1, help="selects the requests")
    given = parser.parse_args()
    names = given.situations or list(SITUATIONS)
    if unknown := set(names) - set(SITUATIONS):
        parser.error(f"there is no situation {min(unknown)}; see --help for their names")
    with tempfile.TemporaryDirectory(prefix="zones-") as directory:
        plain = Testbed(Path(directory, "plain"), given.lb, names, has_zones=False)
        zoned = Testbed(Path(directory, "zoned"), given.lb, names, has_zones=True)
        with running(plain), running(zoned):
            return asyncio.run(measure_all(names, (plain, zoned), given.seconds, given.seed))


if __name__ == "__main__":
    run_script(main)
