"""
The order in which a worker that has fallen behind serves its clients.

Clients that have recently been served the least go first. A heavy client therefore gets all the capacity
that nobody else wants, and no more, however many connections it has (docs/design/decisions/0115).
Times are monotonic time in seconds.
"""

from collections import OrderedDict
from collections.abc import Callable
from heapq import nlargest
from ipaddress import IPv6Network
from typing import Final

HALF_LIFE_S: Final = 1.5  # A request counts half as much after this time.
USAGE_MIN: Final = 0.001  # A client with less usage is forgotten, 15 seconds after a single request.
CLIENTS_MAX: Final = 4096  # The clients whose usage is remembered beyond a tick. The lightest are not.
LEVEL_USAGE: Final = 32  # Clients below this usage are equal. Each doubling beyond it is another level.
LEVELS: Final = 16
HEAVY_USAGE_MIN: Final = 64.0
HEAVY_FRACTION: Final = 0.125  # A heavy client has at least this fraction of the heaviest one's usage.
SITE_FRACTION: Final = 0.0625  # The usage of an IPv6 /64 is at least this fraction of that of its /48.
_NETWORK_COLONS: Final = 3  # In the `client_key` of an IPv6 client, such as "2001:0db8:0000:0001".
_ANONYMOUS: Final = "#"


def anonymous_key(name: str) -> str:
    """Return a key for something that takes turns like a client, but is never reported or called heavy."""
    return _ANONYMOUS + name


def is_anonymous(client: str) -> bool:
    """Return whether a key is from `anonymous_key`."""
    return client.startswith(_ANONYMOUS)


def _site_of(client: str) -> str:
    """Return the /48 of an IPv6 client, all of which may belong to one subscriber, or else ""."""
    # An anonymous key keeps its prefix, so a site's readiness checks count apart from its requests.
    return client.rpartition(":")[0] if ":" in client and client.count(":") == _NETWORK_COLONS else ""


def _decay(usage: dict[str, float], factor: float) -> dict[str, float]:
    kept = list(usage) if len(usage) <= CLIENTS_MAX else nlargest(CLIENTS_MAX, usage, key=usage.__getitem__)
    return {key: usage[key] * factor for key in kept if usage[key] * factor >= USAGE_MIN}


class ClientUsage:
    """
    How many requests each client has recently had served.

    Attributes:
        heavy: The heavy clients at the last tick, heaviest first.
        is_unequal: At the last tick, heavy clients had most of the usage, and there were light ones too.
    """

    def __init__(self) -> None:
        self.heavy: list[str] = []
        self.is_unequal = False
        self._clients: dict[str, float] = {}
        self._sites: dict[str, float] = {}
        self._heavy_from = HEAVY_USAGE_MIN

    def add(self, client: str, requests: float) -> None:
        """Count work for the key `client`."""
        self._clients[client] = self._clients.get(client, 0.0) + requests
        if site := _site_of(client):
            self._sites[site] = self._sites.get(site, 0.0) + requests

    def of(self, client: str) -> float:
        """Return a client's usage."""
        own, site = self._clients.get(client, 0.0), _site_of(client)
        return max(own, SITE_FRACTION * self._sites.get(site, 0.0)) if site else own

    def level(self, client: str) -> int:
        """Return a client's place in the order, from 0 to `LEVELS` - 1."""
        return min((int(self.of(client)) // LEVEL_USAGE).bit_length(), LEVELS - 1)

    def is_heavy(self, client: str) -> bool:
        """Return whether a client is among the causes of the load."""
        return self.of(client) >= self._heavy_from and not is_anonymous(client)

    def on_tick(self, elapsed: float) -> None:
        """Let `elapsed` seconds pass, and find the heavy clients."""
        factor: float = 0.5 ** (elapsed / HALF_LIFE_S)
        self._clients, self._sites = _decay(self._clients, factor), _decay(self._sites, factor)
        named = {each: self.of(each) for each in self._clients if not is_anonymous(each)}
        self._heavy_from = max(HEAVY_USAGE_MIN, HEAVY_FRACTION * max(named.values(), default=0.0))
        heavy = [each for each, usage in named.items() if usage >= self._heavy_from]
        self.heavy = sorted(heavy, key=named.__getitem__, reverse=True)
        heavy_usage = sum((named[each] for each in heavy), 0.0)
        self.is_unequal = len(heavy) < len(named) and 2 * heavy_usage > sum(named.values(), 0.0)

    def heaviest(self, count: int) -> dict[str, float]:
        """Return the usage of up to `count` heavy clients, by the address or network to block."""
        found: dict[str, float] = {}
        for client in self.heavy[:count]:
            name, site, usage = client, _site_of(client), self.of(client)
            if site and usage > self._clients[client]:
                name, usage = str(IPv6Network(f"{site}::/48")), self._sites[site]
            elif site:
                name = str(IPv6Network(f"{client}::/64"))
            found[name] = usage
        return found


class Ticket:
    """A connection's place in the queue, since the time `since`. Its turn calls `resume`."""

    __slots__ = ("client", "resume", "since")

    def __init__(self, client: str, since: float, resume: Callable[[], None]) -> None:
        self.client = client
        self.since = since
        self.resume = resume


class _WaitingClient:
    """A client that has tickets, the oldest of which is first."""

    __slots__ = ("key", "level", "tickets")

    def __init__(self, key: str, level: int) -> None:
        self.key = key
        self.level = level
        self.tickets: OrderedDict[Ticket, None] = OrderedDict()


class RequestQueue:
    """The connections that have requests to start. Each has one ticket, so the connection limits apply."""

    def __init__(self, usage: ClientUsage) -> None:
        self._usage = usage
        self._tickets: OrderedDict[Ticket, _WaitingClient] = OrderedDict()  # The oldest is first.
        self._clients: dict[str, _WaitingClient] = {}
        self._levels: list[OrderedDict[_WaitingClient, None]] = [OrderedDict() for _ in range(LEVELS)]
        self._lowest = 0  # The levels below this one are empty.

    def __len__(self) -> int:
        return len(self._tickets)

    def oldest(self) -> Ticket | None:
        """Return the ticket that has waited longest, without removing it."""
        return next(iter(self._tickets), None)

    def add(self, ticket: Ticket) -> None:
        """Add a ticket that is no older than the others."""
        client, level = self._clients.get(ticket.client), self._usage.level(ticket.client)
        if client is None:
            client = self._clients[ticket.client] = _WaitingClient(ticket.client, level)
            self._levels[level][client] = None
        else:
            self._move(client, level)
        self._tickets[ticket], client.tickets[ticket] = client, None
        self._lowest = min(self._lowest, level)

    def remove(self, ticket: Ticket) -> None:
        """Remove a ticket, if it is in the queue."""
        client = self._tickets.get(ticket)
        if client is not None:
            del self._tickets[ticket], client.tickets[ticket]
            if len(client.tickets) == 0:
                del self._clients[client.key], self._levels[client.level][client]

    def pop(self, *, newest_first: bool) -> Ticket | None:
        """
        Remove and return a ticket of the lowest level, or None if the queue is empty.

        The clients of one level take turns, each with its oldest ticket. With `newest_first`, the client
        that arrived last is served instead, with its newest ticket.
        """
        while len(self._clients) > 0:
            level = self._lowest
            clients = self._levels[level]
            if len(clients) == 0:
                self._lowest += 1
                continue
            client = next(reversed(clients)) if newest_first else next(iter(clients))
            current = self._usage.level(client.key)  # It rises as the client's other tickets are served.
            if current > level or not newest_first:
                self._move(client, current)
                self._lowest = min(level, current)
            if current <= level:
                ticket = next(reversed(client.tickets)) if newest_first else next(iter(client.tickets))
                self.remove(ticket)
                return ticket
        return None

    def _move(self, client: _WaitingClient, level: int) -> None:
        """Move a client to the end of a level."""
        clients = self._levels[client.level]
        if level != client.level or len(clients) > 1:
            del clients[client]
            self._levels[level][client], client.level = None, level
