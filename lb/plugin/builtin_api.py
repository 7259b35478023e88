"""
The interfaces between the core and the built-in plugins that are not part of the public API.

They are base classes, so that a third-party plugin does not implement one by the choice of a name.
"""

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from lb.plugin.subrequests import SendSubrequest, fail_subrequest

if TYPE_CHECKING:
    from lb.limits.hint_outbox import HintOutbox
    from lb.plugin.api import Context, Request, Table


class WorkerServices(ABC):
    """What a worker offers to built-in plugins besides their `Context`. Get it from `services_of`."""

    hint_outbox: HintOutbox | None
    """Passes the counts of a limit to the other members of a cluster."""
    send_subrequest: SendSubrequest
    """Sends a request to an upstream. See `lb.plugin.subrequests`."""

    @abstractmethod
    def limit_table(self, limit_id: str) -> Table:
        """Return the table of a limit, in which the controller charges the counts of the other members."""

    @abstractmethod
    def redirect_table(self) -> dict[str, str]:
        """Return the table that the config loader has built for this plugin entry. Do not change it."""


class OfflineServices(WorkerServices):
    """The services in a test or a dry run, which has neither a cluster nor upstreams."""

    def __init__(self, context: Context) -> None:
        self.hint_outbox = None
        self.send_subrequest = fail_subrequest
        self._context = context

    def limit_table(self, limit_id: str) -> Table:
        return self._context.table(limit_id)

    def redirect_table(self) -> dict[str, str]:
        return {}


def services_of(context: Context) -> WorkerServices:
    """Return the services that belong to a plugin's context."""
    return context if isinstance(context, WorkerServices) else OfflineServices(context)


class ExplainsVerdict(ABC):
    """A plugin that gives `lb explain` the reason for its verdict."""

    @abstractmethod
    def explain(self, req: Request) -> str:
        """Return why `on_request` allows or denies a request, or "" if there is nothing to add."""


class FiltersAddresses(ABC):
    """A plugin that judges clients by their addresses."""

    @abstractmethod
    def admits_only_listed(self) -> bool:
        """Whether its settings list who may enter, as opposed to only who may not."""


class LocksOutClients(ABC):
    """A plugin whose lockouts `lb client` lists and cancels. Each `now` is monotonic time."""

    @abstractmethod
    def lockouts(self, now: float) -> dict[str, float]:
        """Return the remaining seconds of the lockouts that this worker has seen, by client."""

    @abstractmethod
    def forgive(self, client: str, now: float) -> bool:
        """Cancel a client's charges. Return whether it had any."""
