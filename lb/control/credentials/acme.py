"""The components that obtain certificates from an ACME CA. Only a controller that needs them imports this."""

from collections.abc import Callable

from lb.certificates.account_mover import AccountMover
from lb.certificates.hosts.host_dns import lookup_uncached
from lb.certificates.hosts.host_files import HostFiles
from lb.certificates.hosts.host_orders import HostOrders
from lb.certificates.hosts.host_policy import CurrentPolicy, HostDeps
from lb.certificates.peer_copies import GetCertificate
from lb.certificates.renewal import AcmeManager
from lb.certificates.reservations import APPLY_TIMEOUT_S, ChallengeReservations, ReserveChallenges
from lb.certificates.store import CertificateStore
from lb.cluster.member import ClusterMember
from lb.cluster.transport.rpc import RpcHandler
from lb.config.sections.acme import Acme
from lb.config.sections.schema import Config
from lb.control.workers.publisher import SnapshotPublisher
from lb.http.routes.runtime_hosts import NO_HOST_RULES, HostRules
from lb.support.host_shards import acme_directory_in
from lb.support.wall_clock import wall_time


class AcmeComponents:
    """
    `manager` orders certificates for the names in the config, and `host_orders` for runtime host names.

    Args:
        is_started: Whether `publisher` has published its first config snapshot.
        is_ready: Whether the instance is ready for traffic.
    """

    def __init__(
        self,
        member: ClusterMember,
        store: CertificateStore,
        publisher: SnapshotPublisher,
        config: Callable[[], Config],
        *,
        is_started: Callable[[], bool],
        is_ready: Callable[[], bool],
    ) -> None:
        def settings() -> tuple[Acme, HostRules]:
            # The published rules decide, because workers answer challenges according to them.
            return config().acme, publisher.snapshot.host_rules if is_started() else NO_HOST_RULES

        async def publish() -> None:
            if is_started():
                await publisher.wait_applied(publisher.publish().number, APPLY_TIMEOUT_S)

        self._reservations = ChallengeReservations(member, store.set_reserved_hosts, publish)
        self.manager = AcmeManager(member, store, config, is_ready, wall_time, self._reservations)
        self.account_mover = AccountMover(store, lambda: config().acme, self.manager.orders.run)
        host_deps = HostDeps(
            cluster=member,
            files=HostFiles(acme_directory_in(config().instance.data_dir)),
            holds=self.manager.holds,
            policy=CurrentPolicy(settings),
            account=lambda: store.account,
            wait_routed=publisher.wait_routed,
            run_order=self.manager.orders.run,
            lookup=lambda name: lookup_uncached(name, config().instance.resolver),
            wall=wall_time,
        )
        self.host_orders = HostOrders(host_deps)

    def rpc_handlers(self) -> list[RpcHandler]:
        """Return the handlers of the other members' calls."""
        share = GetCertificate.handled_by(self.manager.copies.share_certificate)
        reserve = ReserveChallenges.handled_by(self._reservations.apply)
        return [share, reserve, *self.host_orders.copies.rpc_handlers()]
