"""
Tells the real master among an upstream's Redis servers from others that claim the role, without I/O.

Several servers can be masters at once. Sentinel leaves a former master writable for about ten seconds,
and a restarted server takes the role that its config file gives it. Having replicas proves little,
because they restart with old config files too. So the evidence is the order in which the roles changed.
"""

from collections.abc import Iterable
from typing import NamedTuple

from lb.support.fast_dataclass import dataclass


class Role(NamedTuple):
    """
    What a server reports about itself.

    Attributes:
        replicas: The number of replicas that are connected to a master.
        offset: The replication offset in bytes. A promotion keeps it, but a restart may lose it.
        connection_id: The ID of the probe's connection, or 0 if unknown. IDs increase until a restart.
    """

    is_master: bool
    replicas: int = 0
    offset: int = 0
    connection_id: int = 0


class Objection(NamedTuple):
    """Why a master must fail its check. `is_stale` means that it is known to have outdated data."""

    reason: str
    is_stale: bool = False


@dataclass(slots=True)
class _Server:
    """The history of one endpoint. The times count the probes of the upstream, and 0 means never."""

    role: Role | None = None  # Its last reply.
    probed_at: int = 0
    answered_at: int = 0
    master_since: int = 0
    promoted_at: int = 0  # When it went from replica to master without an interruption.
    replaced_by: str = ""  # The master that had the role when this one came back.

    @property
    def answers(self) -> bool:
        return self.role is not None and self.answered_at == self.probed_at

    @property
    def was_master(self) -> bool:
        return self.role is not None and self.role.is_master

    @property
    def replicas(self) -> int:
        return self.role.replicas if self.role is not None and self.answers else 0

    def has_kept_running(self, role: Role) -> bool:
        """Return whether nothing suggests a restart between the last probe and the reply `role`."""
        last = self.role
        if last is None or not self.answers:
            return False
        return role.offset >= last.offset and role.connection_id >= last.connection_id


class RedisMasters:
    """The histories of the servers of one upstream."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}
        self._now = 0

    @property
    def is_complete(self) -> bool:
        """Whether every endpoint has been probed."""
        return all(each.probed_at for each in self._servers.values())

    def set_endpoints(self, endpoints: Iterable[str]) -> None:
        """Compare exactly these endpoints from now on."""
        self._servers = {each: self._servers.get(each) or _Server() for each in endpoints}

    def record_full(self, endpoint: str) -> bool:
        """Record that a healthy server has refused the probe. Return whether it may still be a master."""
        last = self._servers[endpoint].role or Role(is_master=True)
        self.record(endpoint, last._replace(replicas=0) if last.is_master else None)
        return last.is_master

    def record(self, endpoint: str, role: Role | None) -> None:
        """Record a probe. `role` is None if the server did not report one."""
        self._now += 1
        server = self._servers[endpoint]
        if role is not None:
            if role.is_master != server.was_master:
                self._on_new_role(endpoint, role)
            server.role, server.answered_at = role, self._now
        server.probed_at = self._now
        masters = self._masters()
        for each in self._servers.values():
            if each.was_master and not each.answers:
                promoted = (name for name, new in masters.items() if new.promoted_at > each.answered_at)
                each.replaced_by = next(promoted, each.replaced_by)

    def _on_new_role(self, endpoint: str, role: Role) -> None:
        server = self._servers[endpoint]
        for each in self._servers.values():
            if each is server or each.replaced_by == endpoint:
                each.replaced_by = ""
        is_promoted = role.is_master and server.has_kept_running(role)
        server.master_since, server.promoted_at = self._now, self._now if is_promoted else 0
        if role.is_master and server.role is not None and not is_promoted:
            masters = self._masters()  # A replica has restarted as a master.
            server.replaced_by = max(masters, key=lambda name: masters[name].promoted_at, default="")

    def judge(self, endpoint: str, *, is_in_use: bool) -> Objection | None:
        """
        Return why the master that has just been recorded must fail its check, or None if it may pass.

        Args:
            is_in_use: It gets the upstream's connections, so it fails only if another has taken its role.
        """
        server, masters = self._servers[endpoint], self._masters()
        if endpoint not in masters:
            reason = f"former master, which came back while {server.replaced_by} had the role"
            return Objection(f"{reason}; make it a replica", is_stale=True)
        if server.replaced_by and is_in_use:
            # Its successor is down, and must not take the role back from a server with newer writes.
            server.replaced_by, server.master_since = "", self._now
        if server.replicas:
            return None
        for name, other in masters.items():
            if other.replicas and (other.promoted_at > server.master_since or not is_in_use):
                return Objection(f"master without replicas, while {name} is a master with replicas")
        return None

    def _masters(self) -> dict[str, _Server]:
        """Return the masters that reply, except those that were replaced by one of them."""
        claiming = {name: each for name, each in self._servers.items() if each.answers and each.was_master}
        return {name: each for name, each in claiming.items() if each.replaced_by not in claiming}
