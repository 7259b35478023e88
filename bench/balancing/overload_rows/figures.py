"""The figures of a run of the overload benchmark, and whether they meet the row's targets."""

import heapq
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from clustering.table import percentile

from balancing.overload_rows.rows import PAGES, START_S, Healthy, Overloaded, Request, Row


class Visit(NamedTuple):
    """How a request ended for its client, after any retries."""

    request: Request
    ended: float
    succeeded: bool

    @property
    def latency(self) -> float:
        return self.ended - self.request.at


class Summary(NamedTuple):
    """The figures as a cell of the table, and whether they meet the targets."""

    text: str
    is_met: bool


def summarise(row: Row, visits: Sequence[Visit]) -> Summary:
    """Return the figures that the row's targets refer to."""
    if isinstance(row.targets, Healthy):
        return _summarise_healthy(row, row.targets, visits)
    return _summarise_overloaded(row, row.targets, visits)


def _summarise_overloaded(row: Row, targets: Overloaded, visits: Sequence[Visit]) -> Summary:
    middle = (START_S + row.seconds) / 2
    served = [each for each in _served_pages(visits) if START_S <= each.ended < row.seconds]
    late = [each for each in served if each.ended >= middle]
    goodput, late_goodput = _goodput(row, served, START_S), _goodput(row, late, middle)
    p50 = statistics.median([each.latency for each in late] or [0])
    is_met = goodput >= targets.goodput and late_goodput >= targets.late_goodput and p50 <= targets.p50_s
    parts = [f"goodput {goodput:.0f}/{late_goodput:.0f} %"]
    if late:
        parts.append(f"p50 {p50:.1f} s")
    if failed_assets := sum(not each.succeeded for each in visits if each.request.kind == "asset"):
        parts.append(f"{failed_assets} assets failed")
        is_met = False
    if important := [
        each for each in visits if each.request.kind == "important" and each.request.at >= middle
    ]:
        succeeded = 100 * sum(each.succeeded for each in important) / len(important)
        parts.append(f"{succeeded:.1f} % of important served")
        is_met = is_met and succeeded >= targets.important
    return Summary(", ".join(parts), is_met)


def _summarise_healthy(row: Row, targets: Healthy, visits: Sequence[Visit]) -> Summary:
    failed = 100 * sum(not each.succeeded for each in visits) / len(visits)
    p99 = _p99([each.latency for each in _served_pages(visits)])
    ideal = _ideal_p99(row, sorted(each.request for each in visits))
    is_met = failed <= targets.failed and p99 <= targets.p99_factor * ideal + targets.p99_margin_s
    return Summary(f"{failed:.1f} % failed, p99 {p99:.1f} s (ideal {ideal:.1f})", is_met)


def _served_pages(visits: Sequence[Visit]) -> list[Visit]:
    return [each for each in visits if each.succeeded and each.request.kind in PAGES]


def _goodput(row: Row, served: Sequence[Visit], since: float) -> float:
    capacity_s = (row.seconds - since) * row.backends * row.slots
    return 100 * sum(each.request.demand for each in served) / capacity_s


def _ideal_p99(row: Row, requests: Sequence[Request]) -> float:
    """Return the p99 of one FIFO queue in front of all slots."""
    free_at = [0.0] * (row.backends * row.real_slots)
    latencies = []
    for request in requests:
        if request.kind == "page":
            end = max(free_at[0], request.at) + request.demand
            heapq.heapreplace(free_at, end)
            latencies.append(end - request.at)
    batch_latency = row.batch * row.mean / len(free_at)  # By Little's law.
    return max(_p99(latencies), batch_latency)


def _p99(values: Sequence[float]) -> float:
    return percentile(values, 0.99) if values else 0.0
