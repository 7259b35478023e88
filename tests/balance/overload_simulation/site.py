"""The description of a simulated site."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Literal

type Curve = Callable[[float], float]
"""A value that depends on the time."""

ONSET_S = 20.0  # Most troubles begin at this time.


def constant(value: float) -> Curve:
    return lambda _: value


def step(before: float, during: float, start: float = ONSET_S, end: float = inf) -> Curve:
    return lambda now: during if start <= now < end else before


def ramp(before: float, after: float, start: float, end: float) -> Curve:
    return lambda now: before + (after - before) * min(1, max(0, (now - start) / (end - start)))


UNCHANGED, NONE = constant(1.0), constant(0.0)


@dataclass(frozen=True)
class Site:
    """A pool of backends, its clients, and what happens to them."""

    seconds: float = 100.0
    overloaded_from: float | None = None  # Goodput counts from this time. None if the site is not overloaded.
    counted: str = ""  # If set, only the requests of this kind count as served or failed.

    # The backends.
    slots: tuple[int, ...] = (4, 4, 4)  # Of each backend. All slots together are the capacity.
    spare: int = 1  # They really have this many times the slots, as asynchronous servers do.
    # If a client leaves, its backend finishes the work, cancels it, or closes the connection and works on.
    server: Literal["finishes", "cancels", "unseen"] = "finishes"
    thrash: float | None = None  # If set, pages share the slots, and each extra one per slot costs this much.
    pauses: tuple[tuple[float, float], ...] = ()  # In these periods, no work ends.
    deadline_s: float = inf  # A backend returns 503 after this time, and works on.
    listen_queue: float = inf  # It returns 502 at once if this many requests wait for each slot.
    is_nested: bool = False  # A page needs no slot, but waits for a call through the proxy.

    # The proxy.
    instances: int = 1  # Or the upstreams that name the same backends. Each decides alone.
    workers: int = 1

    # The pages.
    load: Curve = UNCHANGED  # Relative to the capacity.
    mean_s: float = 0.2
    sigma: float = 0.5  # Of the log-normal distribution of their durations.
    slowdown: Curve = UNCHANGED  # A factor on their durations.
    hanging: Curve = NONE  # The part that never gets a response.
    paths: int = 1  # The number of kinds into which they fall.
    writes: float = 0.0  # The part that changes something.
    events: float = 0.0  # If set, they are long polls, of which this part gets an event in time.
    burst: tuple[float, float] = (0, 0)  # When how many seconds of work arrive at once.

    # The clients.
    patience_s: float = 3.0
    spread: float = 0.0  # The sigma of their patience.
    retries: int = 0
    patient: float = 0.0  # The part that waits for a time in `patient_s`. Their kind is "wanted".
    patient_s: tuple[float, float] = (30, 30)
    leaving: Literal["fixed", "uniform", "exponential"] = "fixed"  # The distribution of the others' patience.
    batch: int = 0  # The connections of a client that never gives up.

    # The other requests for each page. Only `calls` need a slot.
    assets: float = 0.0
    calls: float = 0.0
    uploads: float = 0.0
    polls: float = 0.0
    poll_s: float = 30.0
    polls_from: float = 0.0
    reports: float = 0.0  # A path that shares nothing with the pages.
    report_s: Curve = UNCHANGED
    report_patience_s: float | None = None
    has_one_url: bool = False  # All requests look alike.

    @property
    def capacity(self) -> float:
        """The pages per second that keep all slots busy. A call takes a tenth as long as a page."""
        return sum(self.slots) / (self.mean_s * (1 + self.calls / 10))

    @property
    def requests(self) -> float:
        """About how many requests an overload has, which determines the time that it takes to simulate."""
        pages = self.seconds * self.capacity * self.load(self.seconds)
        return pages * (1 + self.retries) * (1 + self.assets + self.calls)
