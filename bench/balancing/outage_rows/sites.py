"""A site of the outage benchmark: a pool, its standby and its clients."""

from balancing.outage_rows.backends import POOL, STANDBY, Arrivals, Backend
from balancing.outage_rows.clients import Clients


class Site:
    """The backends and the clients with which one subject runs one row."""

    def __init__(self, name: str, pool_size: int, proxy_port: int) -> None:
        self.name = name
        self.host = f"{name}.test"
        self.arrivals = Arrivals()
        self.pool = [Backend(POOL, self.arrivals) for _ in range(pool_size)]
        self.standby = Backend(STANDBY, self.arrivals)
        self.clients = Clients(self.host, proxy_port)

    async def start(self) -> None:
        """Start or repair all backends."""
        for backend in (*self.pool, self.standby):
            await backend.start()

    def close(self) -> None:
        """Close all sockets."""
        for backend in (*self.pool, self.standby):
            backend.kill()
        self.clients.close()
