"""
Recognises backend connections that lead back into this instance.

A request carries headers that reveal a loop, and that tell the admin API not to trust it. A relayed
connection carries nothing of the kind, so the worker must check where it leads.
"""

from collections.abc import Collection, Mapping
from typing import Final

from lb.model import HTTPS
from lb.net.listen_table import ForbiddenBackendError, ListenTable

CONTROL: Final = ""  # The owner of the admin API's and the cluster's sockets. No listener has this name.

Hop = tuple[str, str]  # A relayed connection from one listener to another, by their names.


class OwnSockets:
    """The instance's listening sockets, and this worker's relayed connections between them."""

    def __init__(self) -> None:
        self._table = ListenTable({})
        # The results of `owner_of`, at most one per endpoint. Links and local addresses can change
        # at any time, so each tick discards them.
        self._owners: dict[str, str | None] = {}
        self._hops: dict[Hop, int] = {}  # The number of open connections for each hop.

    def configure(self, listeners: Mapping[str, str], control_addresses: Collection[str]) -> None:
        """Set the name of the listener for each address, and the addresses that no relay may reach."""
        self._table = ListenTable({**dict.fromkeys(control_addresses, CONTROL), **listeners})
        self._owners.clear()

    def on_tick(self) -> None:
        """Discard the cached results."""
        self._owners.clear()

    def owner_of(self, endpoint: str) -> str | None:
        """Return the listener that an endpoint leads to, `CONTROL`, or None. May raise OSError."""
        if endpoint not in self._owners:
            self._owners[endpoint] = self._table.owner_of(endpoint.removeprefix(HTTPS))
        return self._owners[endpoint]

    def belongs_to_another(self, listener: str, host: str, port: int) -> bool:
        """Whether TCP connections to this local address go to another owner despite `listener`'s wildcard."""
        return self._table.exact_owner_of(host, port) not in (None, listener)

    def may_be_own(self, endpoint: str) -> bool:
        """Whether an endpoint leads into this instance, or that cannot be determined."""
        try:
            return self.owner_of(endpoint) is not None
        except OSError:
            return True

    def owner_of_peer(self, name: object) -> str | None:
        """Like `owner_of`, for the peer name of a Unix socket that is already connected."""
        return self._table.owner_of_peer(name)

    def add_hop(self, source: str, target: str) -> Hop:
        """
        Record a connection from the listener `source` to the owner `target`, until `remove_hop`.

        One listener may relay to another. A loop keeps all of its hops open, so it ends as soon as
        one worker has seen each of them.

        Raises:
            ForbiddenBackendError: The target is `CONTROL`, or the connection would close a loop.
        """
        if target == CONTROL:
            raise ForbiddenBackendError(
                "this is the admin API or the cluster port, which would trust every client of the listener;"
                " to publish the admin API, set admin.tokens and use an HTTP route"
            )
        if source in self._reachable_from(target):
            raise ForbiddenBackendError(
                f"this is listener {target} of this instance, so the connection would loop;"
                " correct the backend's address"
            )
        hop = source, target
        self._hops[hop] = self._hops.get(hop, 0) + 1
        return hop

    def remove_hop(self, hop: Hop) -> None:
        """Record the end of a connection that `add_hop` allowed."""
        self._hops[hop] -= 1
        if not self._hops[hop]:
            del self._hops[hop]

    def _reachable_from(self, listener: str) -> set[str]:
        reached = {listener}
        while True:
            further = {target for source, target in self._hops if source in reached} - reached
            if not further:
                return reached
            reached |= further
