"""The probes that compare a level with its standby, and the upstream as their senders see it."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from lb.balance.load import UpstreamLoad
from lb.balance.standby.known_pages import Url
from lb.proxy.backends.dispatcher import Dispatcher
from lb.proxy.backends.ejections import EjectingUpstream, EjectionReporter
from lb.proxy.backends.endpoint import LiveEndpoint
from lb.proxy.backends.outliers import OutlierDetector
from lb.proxy.worker_state import WorkerState


class WatchedUpstream(EjectingUpstream, Protocol):
    """A `LiveUpstream` that has a standby."""

    dispatcher: Dispatcher
    load: UpstreamLoad
    outliers: OutlierDetector
    reporter: EjectionReporter
    worker: WorkerState

    def is_in_service(self, live: LiveEndpoint) -> bool: ...
    def levels(self) -> list[Level]: ...


class Level(NamedTuple):
    """The regular endpoints or the backups of an upstream, as far as they are in service."""

    upstream: WatchedUpstream
    endpoints: Sequence[LiveEndpoint]


# Takes the endpoint with its upstream, the timeout in seconds, and the function that gets the result once.
SendLevelProbe = Callable[[WatchedUpstream, LiveEndpoint, float, Callable[[str], None]], None]


class PageProbe:
    """
    Asks any endpoint of any tier for one page, without the headers or the identity of a client.

    Attributes:
        is_home: See `ProbedPage`.
        has_worked: The same. For a home page, the `LevelWatch` sets it.
        is_harmless: It may be sent to a level that works. Even a GET of an API may, for example, take a job.
    """

    def __init__(self, url: Url, send: SendLevelProbe, *, is_home: bool) -> None:
        self.url = url
        self.send = send
        self.is_home = self.is_harmless = is_home
        self.has_worked = not is_home
