"""The rows of the outage benchmark, and Accord's targets."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple

from balancing.outage_rows import faults
from balancing.outage_rows.backends import Backend, Responses
from balancing.outage_rows.faults import UNAVAILABLE, UNHEALTHY, Fault, answering, broken_paths, each_backend

RATE = 8.0  # The requests per second that a site gets, unless its row is quiet.
FAILED_SUM_MAX = 100  # In all outages that have a target.
TAKEN_SUM_MAX = 0  # In all harm rows.


class Loss(NamedTuple):
    """What an outage costs."""

    failed: int  # Requests that did not get status 200.
    service_back_s: float  # From the start of the fault until clients are served again.
    pool_back_s: float  # From the repair until the last request that the standby answered.


class Harm(NamedTuple):
    """What a working pool loses."""

    at_standby: int  # Requests of any client that reached the standby.
    taken: int  # Requests of innocent clients that the pool did not serve.


class Kind(StrEnum):
    """A group of similar outages, which has one line in the summary."""

    KILLED = "Killed, or three of four killed"
    OFF = "Machine off"
    CHECK_FAILS = "503, check fails"
    ERRORS = "5xx, check passes or absent"
    FROZEN = "Frozen"
    FLAPPING = "Flapping"
    IN_TURN = "Return in turn"
    MOST_FAIL = "Three of four give 503"


@dataclass(frozen=True)
class Row:
    """Something that happens to a pool of `size` backends beside a standby."""

    name: str
    size: int
    fault: Fault
    target: Loss | Harm | None = None  # The outages outside the sum have none.
    kind: Kind | None = None  # Only outages with a target have one.
    has_check: bool = True
    rate: float = RATE
    accord_settings: str = ""  # A further line for the site's table.
    expects_errors: bool = False  # In a harm row, the pool's own errors count as served.
    grace_s: float = 0.0  # What happens this early in the fault is not counted.

    @property
    def is_harm(self) -> bool:
        """Whether the pool works, so that the proxy must keep it."""
        return isinstance(self.target, Harm)

    @property
    def label(self) -> str:
        """The text that identifies the row in the output, and that `--only` searches."""
        return f"{'harm' if self.is_harm else 'outage'} {self.size} {self.name}"


def _whole_pool_outages(size: int) -> Iterator[Row]:
    off, frozen = each_backend(Backend.power_off), each_backend(Backend.freeze)
    yield Row("killed", size, each_backend(Backend.kill), Loss(2, 2, 9), Kind.KILLED)
    yield Row("machine off", size, off, Loss(10, 7, 11), Kind.OFF)
    yield Row("machine off, no check", size, off, Loss(10, 7, 6), Kind.OFF, has_check=False)
    yield Row("503, check fails", size, answering(UNHEALTHY), Loss(4, 2, 9), Kind.CHECK_FAILS)
    yield Row("503, check passes", size, answering(UNAVAILABLE), Loss(4, 2, 4), Kind.ERRORS)
    yield Row("502, no check", size, answering(Responses(502)), Loss(4, 2, 4), Kind.ERRORS, has_check=False)
    yield Row("500, check passes", size, answering(Responses(500)), Loss(4, 2, 4), Kind.ERRORS)
    yield Row("frozen", size, frozen, Loss(10, 7, 9), Kind.FROZEN)
    yield Row("frozen, no check", size, frozen, Loss(10, 7, 4), Kind.FROZEN, has_check=False)
    yield Row("flapping", size, faults.flap, Loss(9, 2, 9), Kind.FLAPPING)


def _partial_outages() -> Iterator[Row]:
    yield Row("3 of 4 killed", 4, each_backend(Backend.kill, first=3), Loss(2, 2, 1), Kind.KILLED)
    yield Row("3 of 4 give 503", 4, answering(UNHEALTHY, first=3), Loss(25, 9, 1), Kind.MOST_FAIL)
    yield Row("return in turn", 4, faults.return_in_turn, Loss(4, 2, 4), Kind.IN_TURN)


def _further_outages() -> Iterator[Row]:
    api = answering(Responses(503, path_statuses={"/": 404}))
    yield Row("3 killed, the last is full", 4, faults.overload_survivor)
    yield Row("503, but / is 404", 2, api)
    yield Row("the same, 503 listed", 2, api, accord_settings="retries.statuses = [503]")


def _harm(name: str, size: int, fault: Fault, *, rate: float = RATE, expects_errors: bool = False) -> Row:
    return Row(name, size, fault, Harm(0, 0), rate=rate, expects_errors=expects_errors)


def _harm_rows() -> Iterator[Row]:
    maintenance = answering(Responses(503, error_headers="Retry-After: 600\r\n"))
    both_fail = faults.with_standby_503(answering(UNAVAILABLE))
    sorry_page = faults.with_standby_503(each_backend(Backend.kill, first=3))
    yield _harm("one URL gives 500", 1, broken_paths(500, "/bad", every_s=0.5))
    yield _harm("one URL gives 503", 2, broken_paths(503, "/bad", every_s=0.5))
    yield _harm("/ gives 500", 1, broken_paths(500, "/", every_s=0.5))
    yield _harm("/ and one URL give 500", 2, broken_paths(500, "/", "/bad", every_s=0.5))
    yield _harm("the same, quiet", 1, broken_paths(500, "/", "/bad", every_s=1.5), rate=1)
    yield _harm("a client only fails", 1, broken_paths(503, "/bad", every_s=0.08), rate=1)
    yield _harm("a client only hangs", 2, faults.hanging_client(), rate=1)
    yield _harm("maintenance, standby 200", 1, maintenance, expects_errors=True)
    yield _harm("maintenance, standby 503", 2, faults.with_standby_503(maintenance), expects_errors=True)
    yield _harm("shared database is down", 2, both_fail, expects_errors=True)
    yield _harm("sheds 10 % at random", 1, answering(Responses(shed_share=0.1)), expects_errors=True)
    yield _harm("sheds when full", 1, faults.limited(slots=3, page_s=0.35), expects_errors=True)
    yield _harm("sheds when full", 2, faults.limited(slots=2, page_s=0.5), expects_errors=True)
    yield _harm("quiet, some errors", 1, broken_paths(500, "/bad", every_s=1.5), rate=0.4)
    yield _harm("reports and long polls", 1, faults.reports(5, 9, every_s=1), rate=0.5)
    yield _harm("one worker, 3 s reports", 1, faults.one_worker(3), rate=2)
    # The first report cannot be told from a freeze, so only what follows it counts.
    yield Row("one worker, further 7 s reports", 1, faults.one_worker(7), Harm(0, 0), rate=2, grace_s=11)
    # The killed backends may take requests with them.
    yield Row("3 of 4 killed, sorry page", 4, sorry_page, Harm(2, 2))


ROWS = (
    *(row for size in (1, 2, 4) for row in _whole_pool_outages(size)),
    *_partial_outages(),
    *_further_outages(),
    *_harm_rows(),
)
