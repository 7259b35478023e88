"""The call with which a leader learns which voters a learner can reach."""

import asyncio
from pathlib import Path
from unittest import mock

from cluster.test_member_directory import site_in
from harness.waiting import async_until as until
from lb.cluster.membership.calls import CheckLinks


async def never_respond(*_: object) -> None:
    await asyncio.Event().wait()


async def test_learner_reports_only_the_voters_that_respond_to_it(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        a = await site.first()
        b = await site.joined("b", a, without=CheckLinks)
        c = await site.joined("c", a, role="learner")
        await until(lambda: all(each.lists(a, b, c) for each in (a, b, c)))
        await until(
            lambda: all(each.member.peers and len(each.member.peers.connected) == 2 for each in (a, c))
        )
        members, voters = a.member.registry.members, frozenset({a.id, b.id})
        ask = a.member.monitor.ask_for_links

        assert await ask(members[c.id], voters) == voters
        assert await ask(members[b.id], frozenset({a.id})) is None

        assert c.member.peers is not None
        connection = c.member.peers.send_connections[b.id]
        # The connection stays open, as it does behind a firewall that drops packets.
        with mock.patch.object(connection, "call", never_respond):
            assert await ask(members[c.id], voters) == frozenset({a.id})
