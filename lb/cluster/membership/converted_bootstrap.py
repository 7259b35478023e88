"""Forms the new cluster of the members whose logs were converted, by the rule in `conversion.election`."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from lb.cluster.conversion.election import Ballot, ConvertedLog, choose, is_successor, missing_voters
from lb.cluster.membership.bootstrap import Bootstrap, BootstrapHost, CreateCluster, Decision, WaitForPeers
from lb.cluster.membership.calls import IdentityReport
from lb.config.sections.schema import Cluster as ClusterConfig
from lb.support.tasks import finish_despite_cancellation


class ConvertedBootstrap(Bootstrap):
    """The `Bootstrap` that asks the members of the old log, whichever ones the config file lists."""

    def __init__(self, cluster: BootstrapHost, old: ConvertedLog) -> None:
        super().__init__(cluster)
        self._old = old
        self._bootstrapping = asyncio.Lock()

    async def resume(self) -> None:
        """Do what needs no other member: a sole voter forms the cluster, and a removed member stays out."""
        ballot = self._old.ballot
        if self._old.is_removed:
            self._cluster.on_removed()
        elif ballot.choice == ballot.own and not missing_voters(self._old, (), ()):
            await self.bootstrap(self._cluster.active.stored)
        elif self._cluster.config() is None:
            reason = (
                "the data_dir belongs to a cluster, but the config has no [cluster]; restore that section "
                "and restart, or run `lb cluster bootstrap` if the other members are permanently gone"
            )
            self._record_wait_reason(WaitForPeers(tuple(sorted(self._old.addresses)), reason))

    async def force_bootstrap(self, seconds: float) -> bool:
        if self._cluster.config() is not None:
            return await super().force_bootstrap(seconds)
        await finish_despite_cancellation(self._bootstrap_standalone())
        return self._cluster.replica is not None

    async def _bootstrap_standalone(self) -> None:
        """Without [cluster], no task queries other instances, so the operator's word decides at once."""
        async with self._bootstrapping:
            if self._cluster.replica is None:
                await self.bootstrap(self._cluster.active.stored)
                self.waiting = WaitForPeers()

    @property
    def ballot(self) -> Ballot | None:
        # A member of the new cluster has an identity, which it keeps while a recovery replaces its replica.
        return None if self._cluster.halted or self._cluster.identity else self._old.ballot

    async def query_instance(self, address: str) -> IdentityReport | None:
        """Treat a member of an unrelated cluster as missing, because joining it would discard the old log."""
        reply, ballot = await super().query_instance(address), self.ballot
        if reply is None or ballot is None or not reply.cluster:
            return reply
        if is_successor(reply.cluster, ballot.cluster):
            return reply
        self._query_errors[address] = (
            f"{reply.name} is in cluster {reply.cluster}, which may lack the changes from before the "
            "upgrade; to join it anyway, stop this instance, remove raft/ from its data_dir, and start it"
        )
        return None

    def _names_by_address(self, config: ClusterConfig) -> dict[str, str]:
        choice = self._old.ballot.choice
        known = [*self._old.addresses.items(), (choice.name, choice.address)]
        old = {address: name for name, address in known if address not in ("", self._cluster.address)}
        return old | super()._names_by_address(config)

    async def _decide(self, config: ClusterConfig, replies: Mapping[str, IdentityReport]) -> Decision:
        if any(reply.cluster for reply in replies.values()):
            return await super()._decide(config, replies)
        ballots = self._other_ballots(replies)
        if (ballot := choose(self._old.ballot, ballots)) != self._old.ballot:
            changed = replace(self._old, ballot=ballot)
            await asyncio.to_thread(self._cluster.files.write_converted_log, changed)
            self._old = changed
        if ballot.choice != ballot.own:
            name = ballot.choice.name
            reason = (
                f'"{name}" has the newest log from before the upgrade, and forms the cluster once a majority '
                "of the voters is upgraded; if it is permanently lost, run `lb cluster bootstrap`"
            )
            return WaitForPeers((name,), reason)
        without_log = [each.name for each in replies.values() if each.ballot is None and not each.halted]
        if missing := missing_voters(self._old, ballots, without_log):
            reason = (
                "the cluster forms again once a majority of its voters is upgraded; if too many are "
                "permanently lost, run `lb cluster bootstrap`"
            )
            return WaitForPeers(tuple(missing), reason)
        return CreateCluster()

    def _require_no_newer_log(self, replies: Mapping[str, IdentityReport]) -> Decision:
        own = self._old.ballot.own
        newest = max([own, *(each.own for each in self._other_ballots(replies))], key=lambda each: each.rank)
        if newest != own:
            return WaitForPeers(reason=f'"{newest.name}" has the newest log, so run this command there')
        return CreateCluster()

    def _other_ballots(self, replies: Mapping[str, IdentityReport]) -> list[Ballot]:
        ballots = (reply.ballot for reply in replies.values())
        return [each for each in ballots if each is not None and each.cluster == self._old.ballot.cluster]
