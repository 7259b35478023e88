"""Load records and random numbers that a test sets by hand, to check one rule at a time."""

import random
from collections.abc import Mapping
from math import inf

from lb.balance import load_figures as figures
from lb.balance.load import EndpointLoad, UpstreamLoad
from lb.balance.record_table import RecordLease, RecordTable, table_bytes

Figures = Mapping[str, float]  # The words of a record, by their names in `load_figures`.

NOW = 100.0
FAILING: Figures = {"DEBT": 1, "DEBT_S": 20, "FAILED_AT": NOW, "MARKED_UNTIL": inf}
DOUBTFUL: Figures = {"DOUBTFUL": 1, "MARKED_UNTIL": inf}
DROPPING: Figures = {"DROPS_UNTIL": inf}


class Draws(random.Random):
    """Returns the given numbers in order, and then repeats the last one."""

    def __init__(self, *numbers: float) -> None:
        super().__init__(0)
        self._numbers = list(numbers)

    def random(self) -> float:
        return self._numbers.pop(0) if len(self._numbers) > 1 else self._numbers[0]


def write(record: RecordLease, **values: float) -> None:
    for name, value in values.items():
        record.words[getattr(figures, name)] = value


def read(record: RecordLease, name: str) -> float:
    return float(record.words[getattr(figures, name)])


def endpoint(own: Figures | None = None, *others: Figures, **shared: float) -> EndpointLoad:
    """Return the first endpoint of a new upstream, whose own record has the figures `shared`."""
    size = len(others) + 2
    upstream = UpstreamLoad(RecordTable(memoryview(bytearray(table_bytes(1, size))), 0, 1, size), "app", NOW)
    write(upstream, **shared)
    for index, values in enumerate([own or {}, *others]):
        upstream.peers.append(EndpointLoad(upstream, str(index), "a:1", NOW))
        write(upstream.peers[-1], **values)
    return upstream.peers[0]
